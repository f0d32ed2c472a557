//! Image pulls for tasks that have no node yet.
//!
//! A pull is sent as an assignment that is only prepared and never started, so agents of every version perform it. A
//! pull has its own ID and is not replicated, so a new leader starts it again.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{Assignment, ContainerSpec, DesiredState, NodeId, TaskId, TaskSpec, TaskStatus, Timestamp};

use crate::store::Store;

#[derive(Debug)]
pub(crate) struct ImagePull {
    pub id: TaskId,
    pub node: NodeId,
    /// The node's last status report for the pull, and when it arrived.
    pub status: Option<(TaskStatus, Timestamp)>,
}

#[derive(Debug, Default)]
pub(crate) struct ImagePulls {
    by_task: BTreeMap<TaskId, ImagePull>,
    /// The task that waits for each pull, by [`ImagePull::id`].
    tasks: BTreeMap<TaskId, TaskId>,
}

impl ImagePulls {
    pub fn for_task(&self, task: TaskId) -> Option<&ImagePull> {
        self.by_task.get(&task)
    }

    /// Records a node's report about the pull `id`. Returns the task that waits for it.
    pub fn record_status(
        &mut self,
        node: NodeId,
        id: TaskId,
        status: TaskStatus,
        now: Timestamp,
    ) -> Option<TaskId> {
        let task = *self.tasks.get(&id)?;
        self.by_task.get_mut(&task).filter(|pull| pull.node == node)?.status = Some((status, now));
        Some(task)
    }

    pub(super) fn insert(&mut self, task: TaskId, id: TaskId, node: NodeId) {
        self.tasks.insert(id, task);
        self.by_task.insert(task, ImagePull { id, node, status: None });
    }

    pub(super) fn remove(&mut self, task: TaskId) -> Option<ImagePull> {
        let pull = self.by_task.remove(&task)?;
        self.tasks.remove(&pull.id);
        Some(pull)
    }

    pub(super) fn assignments(&self, node: NodeId, store: &Store) -> impl Iterator<Item = Assignment> {
        self.tasks.keys().filter_map(move |id| self.build_assignment(node, *id, store))
    }

    /// Builds the assignment for a pull, which claims no address, port, volume or secret.
    pub(super) fn build_assignment(&self, node: NodeId, id: TaskId, store: &Store) -> Option<Assignment> {
        let task =
            self.tasks.get(&id).filter(|task| self.for_task(**task).is_some_and(|it| it.node == node))?;
        let task = store.task(*task)?;
        let service = store.service(task.service)?;
        let spec = service.task_spec(task.revision)?;
        // Keep the command, because an agent rejects a container without one even if it never starts.
        let container = ContainerSpec {
            entrypoint: spec.container.entrypoint.clone(),
            args: spec.container.args.clone(),
            ..ContainerSpec::new(spec.container.image.clone())
        };
        Some(Assignment {
            task: id,
            service: service.id,
            service_name: service.spec.name.clone(),
            service_labels: BTreeMap::new(),
            slot: task.slot,
            desired: DesiredState::Ready,
            address: Ipv4Addr::UNSPECIFIED,
            spec: Arc::new(TaskSpec { container, ..spec.clone() }),
            ports: Vec::new(),
            keeps_data: false,
            is_fenced: false,
            bind_paths: Vec::new(),
            volume_epochs: BTreeMap::new(),
            volume_sources: BTreeMap::new(),
            named_resources: BTreeMap::new(),
            networks: BTreeMap::new(),
            network_of: None,
            privileges: swarm_model::PrivilegeProfile::default(),
            earlier_restarts: 0,
            route_ports: [].into(),
            required_ports: [].into(),
            waivable_ports: Default::default(),
            reports_listeners: false,
            expected_ports: [].into(),
            keeps_files: false,
            can_sleep: false,
            is_wake: false,
            file_rollbacks: BTreeMap::new(),
            settings_version: 0,
        })
    }
}
