//! Records which service last mounted a volume or host path, and derives the event for a volume that nothing mounts any more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    Actor, ChangeDetail, ChangeRecord, EventPayload, Mount, MountKind, NodeId, ObjectKind, RemovedBinds,
    Service, Timestamp, Unmount, Verb, VolumeScope,
};

use super::StoreChange;
use crate::store::audit::PendingEvent;
use crate::store::{Store, stack_of};

/// The maximum number of replicas for which the record of a removed mount stores the node with the data.
const MAX_RECORDED_SLOTS: usize = 256;

#[derive(Default)]
struct ServiceChanges<'a> {
    created_names: BTreeSet<String>,
    /// The updated and removed services, as they were before.
    previous_states: Vec<&'a Service>,
}

impl Store {
    /// Updates the unmount records after an action. Returns an event for each volume that is no longer mounted.
    pub(super) fn record_unmounts(
        &mut self,
        at: Timestamp,
        by: Option<&Actor>,
        changed: &StoreChange,
    ) -> Vec<PendingEvent> {
        let mut changes = ServiceChanges::default();
        if self.state_format() >= 14 {
            self.collect_changes(changed, &mut changes);
        }
        self.record_removed_binds(&changes.previous_states);
        let mut unmounted = BTreeMap::new();
        for before in changes.previous_states {
            let current = self.service(before.id).map(|service| Arc::clone(&service.spec));
            let stays =
                |it: &&Mount| current.as_ref().is_some_and(|spec| spec.task.container.mounts.contains(it));
            for mount in before.spec.task.container.mounts.iter().filter(|mount| !stays(mount)) {
                let MountKind::Volume { name, .. } = &mount.kind else { continue };
                if self.record_unmount(name, at, before, mount)
                    && self.services_mounting(name).next().is_none()
                {
                    let (service, target) = (before.spec.name.clone(), mount.target.clone());
                    unmounted.insert(name, ChangeDetail::Unmounted { service, target });
                }
            }
        }
        self.clear_removal_marks(&changes.created_names);
        let event = |(name, detail): (&String, ChangeDetail)| {
            let (kind, verb, id) = (ObjectKind::Volume, Verb::Unmount.name().to_owned(), String::new());
            let (name, difference, detail) = (name.clone(), String::new(), Some(detail));
            let record = ChangeRecord { by: by.cloned(), kind, verb, id, name, difference, detail };
            PendingEvent { payload: EventPayload::Change(Box::new(record)), earlier_stack: None }
        };
        unmounted.into_iter().map(event).collect()
    }

    fn collect_changes<'a>(&self, changed: &'a StoreChange, changes: &mut ServiceChanges<'a>) {
        if let StoreChange::Stack(parts) | StoreChange::Several(parts) = changed {
            parts.iter().for_each(|part| self.collect_changes(part, changes));
        } else if let StoreChange::Service { before: Some(before), .. }
        | StoreChange::ServiceRemoved(before) = changed
        {
            changes.previous_states.push(before);
        } else if let StoreChange::Service { service, before: None } = changed {
            changes.created_names.extend(self.service(*service).map(|service| service.spec.name.clone()));
        }
    }

    fn record_removed_binds(&mut self, changed: &[&Service]) {
        let record = |service: &&Service| RemovedBinds {
            service: service.spec.name.clone(),
            sources: RemovedBinds::sources_of(&service.spec),
            slot_nodes: slot_nodes(service),
        };
        let removed = changed.iter().filter(|service| self.service(service.id).is_none());
        let new: Vec<_> = removed.map(record).filter(|it| !it.sources.is_empty()).collect();
        let Some(cluster) = self.cluster().filter(|_| !new.is_empty()) else { return };
        let mut cluster = swarm_model::Cluster::clone(cluster);
        let records = &mut cluster.removed_binds;
        records.retain(|old| new.iter().all(|it| it.service != old.service));
        records.extend(new);
        records.drain(..records.len().saturating_sub(RemovedBinds::MAX_RECORDS));
        self.put_cluster(cluster);
    }

    /// Records on the volume that `service` no longer mounts it. Returns false for an unknown or deleted volume.
    fn record_unmount(&mut self, volume: &String, at: Timestamp, service: &Service, mount: &Mount) -> bool {
        let is_service_removed = self.service(service.id).is_none();
        let Some(volume) = self.tables.volumes.get_mut(volume).filter(|it| !it.removed) else { return false };
        let volume = Arc::make_mut(volume);
        let has_copies = is_service_removed && volume.scope == VolumeScope::PerNode;
        let unmount = Unmount {
            service: service.spec.name.clone(),
            stack: stack_of(&service.spec.labels).map(str::to_owned),
            mount: mount.clone(),
            at,
            is_service_removed,
            slot_nodes: if has_copies { slot_nodes(service) } else { BTreeMap::new() },
        };
        let records = &mut volume.unmounts;
        records.retain(|old| (&old.service, &old.mount.target) != (&unmount.service, &mount.target));
        if records.len() >= Unmount::MAX_PER_VOLUME {
            // Evict other records first, as a stack's next deployment needs the records of its removed services.
            let unneeded = records.iter().position(|old| !old.is_service_removed || old.stack.is_none());
            records.remove(unneeded.unwrap_or(0));
        }
        records.push(unmount);
        true
    }

    /// Clears the "service removed" mark on the records of recreated services, whose specs define their mounts again.
    fn clear_removal_marks(&mut self, created: &BTreeSet<String>) {
        if created.is_empty() {
            return;
        }
        let is_outdated = |it: &Unmount| it.is_service_removed && created.contains(&it.service);
        let outdated = self.volumes().filter(|volume| volume.unmounts.iter().any(is_outdated));
        for mut volume in outdated.cloned().collect::<Vec<_>>() {
            for unmount in Arc::make_mut(&mut volume).unmounts.iter_mut().filter(|it| is_outdated(it)) {
                unmount.is_service_removed = false;
                unmount.slot_nodes.clear();
            }
            self.tables.volumes.put(volume);
        }
    }
}

fn slot_nodes(service: &Service) -> BTreeMap<u32, NodeId> {
    let nodes = service.data.iter().filter_map(|(slot, owner)| Some((*slot, owner.node?)));
    nodes.take(MAX_RECORDED_SLOTS).collect()
}
