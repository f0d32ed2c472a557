//! Gives a container's revisions and task its new name and live settings. See [`swarm_model::standalone`].

use std::sync::Arc;

use swarm_model::{Network, Service, ServiceId, ServiceSpec, Task};

use super::{EntryStamp, StoreChange};
use crate::store::Store;

impl Store {
    /// Whether the service's task stays, and gets the name and live settings of `next`.
    pub fn changes_live(&self, current: &ServiceSpec, next: &ServiceSpec) -> bool {
        self.state_format() >= 14 && current.changes_live_to(next)
            || self.state_format() >= 16 && current.changes_replicas_live_to(next)
    }

    /// Makes the addresses of the service's running tasks match the networks of their revisions.
    pub(super) fn update_task_networks(&mut self, stamp: EntryStamp, id: ServiceId) -> Vec<StoreChange> {
        let tasks: Vec<Arc<Task>> = self.tasks_of_service(id).filter(|it| it.is_live()).cloned().collect();
        let mut changes = Vec::new();
        for before in tasks {
            let spec = self.service(id).and_then(|service| service.revisions.get(&before.revision));
            let (Some(spec), Some(node)) = (spec, before.node) else { continue };
            let mut missing = ServiceSpec::clone(spec);
            let held = |network: &Arc<Network>| {
                let address = *before.networks.get(&network.id)?;
                let chosen = spec.task.container.chosen_addresses.get(&network.spec.name);
                chosen.is_none_or(|it| it.ipv4 == address).then_some(address)
            };
            let mut task = Task { version: stamp.index, networks: [].into(), ..Task::clone(&before) };
            for (network, address) in self.networks_of(spec).filter_map(|it| Some((it, held(it)?))) {
                task.networks.insert(network.id, address);
                missing.task.container.networks.remove(&network.spec.name);
            }
            // Admission has checked that the addresses are free. If they are not, the next update tries again.
            let (joined, displaced) = self.join_networks((id, task.slot), &missing, node).unwrap_or_default();
            task.networks.extend(joined);
            changes.extend(displaced);
            if task.networks != before.networks {
                self.indexes.release_address(&before);
                self.record_releases(&before);
                self.put_task(Arc::new(task));
                changes.push(StoreChange::TaskUpdated(before));
            }
        }
        changes
    }
}

/// Copies the name and live settings of `next` into the stored revisions. Earlier definitions of a replica keep theirs.
pub(super) fn amend_revisions(service: &mut Service, next: &ServiceSpec) {
    let current = Arc::clone(&service.spec);
    let is_amended =
        |spec: &ServiceSpec| current.is_standalone() || spec.with_live_settings_of(&current) == *spec;
    for spec in service.revisions.values_mut().filter(|it| is_amended(it)) {
        let amended = ServiceSpec { name: next.name.clone(), ..spec.with_live_settings_of(next) };
        if amended != **spec {
            *spec = Arc::new(amended);
        }
    }
}
