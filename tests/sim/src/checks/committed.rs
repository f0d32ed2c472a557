//! The replicated state of the most advanced manager. Applied entries are committed, so it never goes backwards.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_manager_core::AppliedState;
use swarm_model::{
    FileObject, Image, Network, Node, NodeId, Service, ServiceId, ServiceSpec, Stack, Task, TaskId, TaskSpec,
    Volume, VolumeScope,
};

#[derive(Debug, Default, Clone)]
pub struct CommittedState {
    pub applied: u64,
    pub clock: swarm_model::Timestamp,
    pub cluster: Option<Arc<swarm_model::Cluster>>,
    pub nodes: BTreeMap<NodeId, Arc<Node>>,
    /// The services that have not been removed.
    pub services: BTreeMap<ServiceId, Arc<Service>>,
    /// The services that have tasks, including removed services.
    services_with_tasks: BTreeMap<ServiceId, Arc<Service>>,
    pub tasks: BTreeMap<TaskId, Arc<Task>>,
    pub images: BTreeMap<String, Arc<Image>>,
    /// Secrets and configs, by name.
    pub secrets: BTreeMap<String, Arc<FileObject>>,
    pub volumes: BTreeMap<String, Arc<Volume>>,
    pub networks: BTreeMap<String, Arc<Network>>,
    pub stacks: BTreeMap<String, Arc<Stack>>,
}

impl CommittedState {
    pub fn from_replica(replica: AppliedState<'_>) -> Self {
        let tasks: BTreeMap<_, _> = replica.tasks().map(|task| (task.id, task.clone())).collect();
        let records = tasks.values().filter_map(|task| replica.service(task.service));
        Self {
            applied: replica.applied_index(),
            clock: replica.capture().timestamp(),
            cluster: replica.cluster().cloned(),
            nodes: replica.nodes().map(|node| (node.id, node.clone())).collect(),
            services: replica.services().map(|service| (service.id, service.clone())).collect(),
            services_with_tasks: records.map(|service| (service.id, service.clone())).collect(),
            secrets: replica.files().map(|file| (file.name.clone(), file.clone())).collect(),
            images: replica.images().map(|image| (image.name.clone(), image.clone())).collect(),
            volumes: replica.volumes().map(|volume| (volume.name.clone(), volume.clone())).collect(),
            stacks: replica.stacks().map(|it| (it.name.clone(), it.clone())).collect(),
            networks: replica.networks().map(|it| (it.spec.name.clone(), it.clone())).collect(),
            tasks,
        }
    }

    pub fn format(&self) -> u32 {
        self.cluster.as_ref().map_or(0, |it| it.format)
    }

    pub fn service_named(&self, name: &str) -> Option<&Arc<Service>> {
        self.services.values().find(|it| it.spec.name == name)
    }

    /// Applies `change` to both service tables. Mutations use this to restore the specs that the operator submitted.
    pub fn edit_service_tables(&mut self, mut change: impl FnMut(&mut BTreeMap<ServiceId, Arc<Service>>)) {
        change(&mut self.services);
        change(&mut self.services_with_tasks);
    }

    /// Returns the spec from which the task was created; `None` once that revision has been deleted.
    pub fn spec_of(&self, task: &Task) -> Option<&Arc<ServiceSpec>> {
        self.services_with_tasks.get(&task.service)?.revisions.get(&task.revision)
    }

    /// Returns the volumes of the kind "single" that the spec mounts.
    pub fn single_volumes<'a>(&'a self, spec: &'a TaskSpec) -> impl Iterator<Item = &'a Arc<Volume>> {
        let mounted = spec.container.volumes().filter_map(|name| self.volumes.get(name));
        mounted.filter(|volume| volume.scope == VolumeScope::Single)
    }

    pub fn networks_of<'a>(&'a self, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a Arc<Network>> {
        spec.task.container.networks.keys().filter_map(|name| self.networks.get(name))
    }

    /// Whether the task's data may be on a node other than `node`.
    pub fn lacks_data(&self, service: &Service, task: &Task, node: Option<NodeId>) -> bool {
        let spec = self.spec_of(task).unwrap_or(&service.spec);
        let mut volumes = self.single_volumes(&spec.task).peekable();
        if volumes.peek().is_some() {
            return volumes.any(|volume| volume.owner.node != node);
        }
        service.spec.keeps_data() && service.data.get(&task.slot).is_some_and(|owner| owner.node != node)
    }

    /// Returns the tasks without an outcome, which may still hold addresses, ports and reservations.
    pub fn unfinished_tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.values().filter(|task| task.outcome.is_none())
    }

    pub fn slot_tasks(&self, service: ServiceId, slot: u32) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.values().filter(move |task| task.service == service && task.slot == slot)
    }
}
