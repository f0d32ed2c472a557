//! Limits a watch to the services of one stack and of its one-off containers, and to their tasks.

use std::collections::BTreeSet;

use swarm_manager_core::api::Change;
use swarm_model::{ServiceId, Stack, TaskId};

pub struct StackFilter {
    stack: String,
    services: BTreeSet<ServiceId>,
    /// Tasks outlive their removed service.
    tasks: BTreeSet<TaskId>,
}

impl StackFilter {
    pub fn new(stack: String) -> Self {
        Self { stack, services: BTreeSet::new(), tasks: BTreeSet::new() }
    }

    /// Call it with every change, in order. A service that leaves the stack stays included.
    pub fn includes(&mut self, change: &Change) -> bool {
        match change {
            Change::Service(view) => {
                let spec = &view.service.spec;
                let of_container = || spec.task.container.labels.get(Stack::COMPOSE_PROJECT_LABEL);
                if spec.labels.get(Stack::LABEL).or_else(of_container) == Some(&self.stack) {
                    self.services.insert(view.service.id);
                }
                self.services.contains(&view.service.id)
            }
            Change::Task(view) => {
                if self.services.contains(&view.task.service) {
                    self.tasks.insert(view.task.id);
                }
                self.tasks.contains(&view.task.id)
            }
            Change::ServiceRemoved(service) => self.services.remove(service),
            Change::TaskRemoved { task, .. } => self.tasks.remove(task),
            Change::Node(_) | Change::NodeRemoved(_) | Change::Image(_) | Change::ImageRemoved(_) => true,
        }
    }
}
