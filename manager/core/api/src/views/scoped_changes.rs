//! Limits the published changes, which are the same for all watchers, to the scope of one watcher.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{Scope, ServiceId, TaskId};

use super::{Change, NodeView};

/// A removal carries only an ID, so this tracks the objects that the watcher has seen.
#[derive(Debug)]
pub struct ScopedChanges {
    scope: Arc<Scope>,
    services: BTreeSet<ServiceId>,
    /// Tasks outlive their service.
    tasks: BTreeMap<TaskId, ServiceId>,
}

impl ScopedChanges {
    /// `snapshot` must be the result of the watcher's own query.
    pub fn new(scope: Arc<Scope>, snapshot: &[Change]) -> Self {
        let (mut services, mut tasks) = (BTreeSet::new(), BTreeMap::new());
        for change in snapshot {
            if let Change::Service(view) = change {
                services.insert(view.service.id);
            } else if let Change::Task(view) = change {
                tasks.insert(view.task.id, view.task.service);
            }
        }
        Self { scope, services, tasks }
    }

    /// Returns the changes that the watcher may see. A published node describes foreign tasks, so its entry in `nodes`,
    /// which are the nodes as the watcher sees them, replaces it.
    pub fn limit(&mut self, changes: &[Change], nodes: &[NodeView]) -> Vec<Change> {
        let mut visible = Vec::new();
        for change in changes {
            let is_visible = match change {
                Change::Service(view) if self.scope.owns(&view.service.spec.labels) => {
                    self.services.insert(view.service.id);
                    true
                }
                Change::Service(view) => {
                    visible.extend(self.forget_service(view.service.id));
                    false
                }
                Change::Task(view) => {
                    if self.services.contains(&view.task.service) {
                        self.tasks.insert(view.task.id, view.task.service);
                    }
                    self.tasks.contains_key(&view.task.id)
                }
                Change::Node(view) => {
                    let limited = nodes.iter().find(|it| it.node.id == view.node.id);
                    visible.extend(limited.cloned().map(Change::Node));
                    false
                }
                Change::ServiceRemoved(service) => self.services.remove(service),
                Change::TaskRemoved { task, .. } => self.tasks.remove(task).is_some(),
                Change::NodeRemoved(_) => true,
                Change::Image(_) | Change::ImageRemoved(_) => false,
            };
            visible.extend(is_visible.then(|| change.clone()));
        }
        visible
    }

    /// Returns the removals of a service and its tasks, if the service has just left the scope.
    fn forget_service(&mut self, service: ServiceId) -> Vec<Change> {
        if !self.services.remove(&service) {
            return Vec::new();
        }
        let tasks = self.tasks.extract_if(.., |_, owner| *owner == service);
        let tasks = tasks.map(|(task, service)| Change::TaskRemoved { task, service });
        tasks.chain([Change::ServiceRemoved(service)]).collect()
    }
}
