//! Detects volumes whose owner changed after the cluster backup that the state was restored from.
//!
//! The new owner reports a later epoch. The former owner reports its successor, if it was connected after the change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{DataOwner, NodeId, NodeVolumes, Service, Successor, Task, Volume, VolumeScope};

use super::ObservedVolumes;
use crate::store::{MIN_RAFT_JUMP, Store};

fn precedes_recovery(epoch: u64, store: &Store) -> bool {
    store.applied_index().saturating_sub(epoch) >= MIN_RAFT_JUMP
}

/// A successor matters only after a recovery, and unless the data has since come back.
pub(super) fn drop_irrelevant_successors(report: &mut NodeVolumes, store: &Store) {
    report
        .successors
        .retain(|name, it| precedes_recovery(it.epoch, store) && report.epochs.get(name) < Some(&it.epoch));
}

/// Returns the volumes of the task whose owner was chosen before a recovery, and so may have been replaced.
fn recovered_volumes<'a>(task: &'a Task, store: &'a Store) -> impl Iterator<Item = (String, DataOwner)> {
    let is_recovered = |owner: &DataOwner| owner.node.is_some() && precedes_recovery(owner.epoch, store);
    let spec = store.spec_of(task);
    let single = spec.into_iter().flat_map(|spec| store.single_node_volumes(spec));
    let single = single.filter(move |it| is_recovered(&it.owner)).map(|it| (it.name.clone(), it.owner));
    let owner = store.service(task.service).and_then(|it| it.data.get(&task.slot).copied());
    let of_slot = spec.zip(owner.filter(is_recovered)).into_iter();
    single.chain(of_slot.flat_map(|(spec, owner)| spec.volumes_of_slot(task.slot).map(move |it| (it, owner))))
}

impl ObservedVolumes {
    /// Returns the current owner of each volume that a node has mounted as an earlier owner, by that node.
    pub fn find_successors(&self, store: &Store) -> BTreeMap<NodeId, BTreeMap<String, Successor>> {
        let of_slots: BTreeMap<String, DataOwner> = store
            .slot_volumes()
            .filter(|(name, ..)| store.volume_users(name).len() == 1)
            .filter_map(|(name, service, slot)| Some((name, *service.data.get(&slot)?)))
            .collect();
        let mut found = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (former, report) in &self.nodes {
            for (name, mounted) in &report.epochs {
                let owner = store.volume(name).map(|it| it.owner).or_else(|| of_slots.get(name).copied());
                if let Some(DataOwner { node: Some(node), epoch }) = owner
                    && node != *former
                    && epoch > *mounted
                {
                    found.entry(*former).or_default().insert(name.clone(), Successor { node, epoch });
                }
            }
            // The node becomes its own successor, so that a later leader knows that the newer data was abandoned.
            for (name, it) in
                report.successors.iter().filter(|it| self.abandoned_successors.contains(&it.1.node))
            {
                let own = Successor { node: *former, epoch: it.epoch };
                found.entry(*former).or_default().entry(name.clone()).or_insert(own);
            }
        }
        found
    }

    fn successor(&self, name: &str, owner: DataOwner) -> Option<NodeId> {
        let successor = self.nodes.get(&owner.node?)?.successors.get(name)?;
        (successor.epoch > owner.epoch).then_some(successor.node)
    }

    /// Returns the node that `owner` names as its successor, until that node has reported or is removed.
    pub fn awaited_successor(&self, name: &str, owner: DataOwner, store: &Store) -> Option<NodeId> {
        self.successor(name, owner).filter(|it| store.node(*it).is_some() && !self.has_reported(*it))
    }

    /// The same for the per-replica volumes of a slot. Also returns the volume's name.
    pub fn awaited_slot_successor(
        &self,
        service: &Service,
        slot: u32,
        store: &Store,
    ) -> Option<(String, NodeId)> {
        let owner = *service.data.get(&slot)?;
        service
            .spec
            .volumes_of_slot(slot)
            .find_map(|name| self.awaited_successor(&name, owner, store).map(|node| (name, node)))
    }

    /// Whether `owner` names a successor that is not a member: a former manager, or a node that joined after the
    /// backup. Such a node cannot report, so the tasks do not wait for it.
    pub fn has_lost_successor(&self, name: &str, owner: DataOwner, store: &Store) -> bool {
        self.successor(name, owner)
            .is_some_and(|it| store.node(it).is_none() && !self.abandoned_successors.contains(&it))
    }

    pub(super) fn abandon_successor(&mut self, node: NodeId) {
        if self.nodes.values().flat_map(|it| it.successors.values()).any(|it| it.node == node) {
            self.abandoned_successors.insert(node);
        }
    }

    /// Returns the volumes with a [lost successor](Self::has_lost_successor) and no known newer copy, and their owners.
    pub fn with_lost_successors(&self, store: &Store) -> BTreeMap<String, NodeId> {
        if !self.has_successors() {
            return BTreeMap::new();
        }
        let single = store.volumes().filter(|it| !it.removed && self.node_with_newer_copy(it).is_none());
        let of_slots = store
            .slot_volumes()
            .filter(|(name, service, slot)| {
                self.node_with_newer_slot_copy(name, service, *slot, store).is_none()
            })
            .filter_map(|(name, service, slot)| Some((name, *service.data.get(&slot)?)));
        let all = single.map(|it| (it.name.clone(), it.owner)).chain(of_slots);
        all.filter(|(name, owner)| self.has_lost_successor(name, *owner, store))
            .filter_map(|(name, owner)| Some((name, owner.node?)))
            .collect()
    }

    pub fn has_successors(&self) -> bool {
        self.nodes.values().any(|it| !it.successors.is_empty())
    }

    /// Returns a node that mounted the volume after its owner did. That happens only if the state comes from a cluster
    /// backup and the owner has changed since. An owner that no longer has the volume rejects its tasks itself.
    pub fn node_with_newer_copy(&self, volume: &Volume) -> Option<NodeId> {
        let epoch = |node: NodeId| self.nodes.get(&node)?.epochs.get(&volume.name).copied();
        let current = volume.owner.node.and_then(epoch).unwrap_or(0).max(volume.owner.epoch);
        let discovered = self.discovered_copies.iter().filter(|it| it.1 == volume.name).map(|it| &it.0);
        let others = volume.nodes.iter().chain(volume.copies.keys()).chain(discovered);
        let (newest, node) = others.filter_map(|node| Some((epoch(*node)?, *node))).max()?;
        let is_outdated = newest > current && volume.scope == VolumeScope::Single && !volume.removed;
        (is_outdated && !volume.owner.node.is_some_and(|owner| self.lacks_volume(owner, &volume.name)))
            .then_some(node)
    }

    /// Whether the task's node must report its volumes before it is known if they are outdated.
    pub fn awaits_report_for(&self, task: &Task, store: &Store) -> bool {
        task.node.is_some_and(|it| !self.has_reported(it)) && recovered_volumes(task, store).next().is_some()
    }

    /// Whether another node has newer data of one of the task's volumes. Such a task is stopped.
    pub fn uses_outdated_volume(&self, task: &Task, store: &Store) -> bool {
        if self.stopping_writers.contains(&task.id) {
            return true;
        }
        recovered_volumes(task, store).any(|(name, owner)| {
            let newer = match store.volume(&name) {
                Some(volume) => self.node_with_newer_copy(volume),
                None => store
                    .service(task.service)
                    .and_then(|it| self.node_with_newer_slot_copy(&name, it, task.slot, store)),
            };
            newer.or(self.awaited_successor(&name, owner, store)).is_some()
        })
    }

    pub fn stop_if_outdated(&mut self, task: &Task, store: &Store) {
        if !self.stopping_writers.contains(&task.id) && self.uses_outdated_volume(task, store) {
            self.outdated_writers.insert(task.id);
        }
    }

    /// Call this after a report of `node`. The writes of such tasks would be lost once the newer copy is adopted.
    pub fn stop_outdated_writers(&mut self, node: NodeId, store: &Store) {
        self.stopping_writers.retain(|it| store.task(*it).is_some_and(|it| it.is_live()));
        let reported = self
            .nodes
            .get(&node)
            .into_iter()
            .flat_map(|it| it.epochs.keys())
            .filter_map(|it| store.volume(it));
        let outdated = reported.filter(|it| {
            self.node_with_newer_copy(it).or(self.awaited_successor(&it.name, it.owner, store)).is_some()
        });
        let writers =
            outdated.filter_map(|it| Some(store.writers_on(it.owner.node?, vec![&it.name]))).flatten();
        let is_reported =
            |name: &String| self.nodes.get(&node).is_some_and(|it| it.epochs.contains_key(name));
        let slots = store.slot_volumes().filter(|(name, service, slot)| {
            is_reported(name)
                && (self.node_with_newer_slot_copy(name, service, *slot, store).is_some()
                    || self.awaited_slot_successor(service, *slot, store).is_some())
        });
        let of_slots = slots.flat_map(|(_, service, slot)| store.tasks_of_slot(service.id, slot));
        let writers = writers.chain(of_slots.filter(|it| it.is_live() && it.node.is_some()));
        self.outdated_writers.extend(Vec::from_iter(writers.map(|it| it.id)));
    }

    /// Like [`Self::node_with_newer_copy`], for all per-replica volumes. Returns the node by volume name.
    pub fn newer_slot_copies(&self, store: &Store) -> BTreeMap<String, NodeId> {
        let newer = |(name, service, slot): (String, &Arc<Service>, u32)| {
            self.node_with_newer_slot_copy(&name, service, slot, store).map(|node| (name, node))
        };
        store.slot_volumes().filter_map(newer).collect()
    }

    /// Returns an outdated per-replica volume of the slot, and the node with its newer data.
    pub fn outdated_slot_volume(
        &self,
        service: &Service,
        slot: u32,
        store: &Store,
    ) -> Option<(String, NodeId)> {
        service.spec.volumes_of_slot(slot).find_map(|name| {
            self.node_with_newer_slot_copy(&name, service, slot, store).map(|node| (name, node))
        })
    }

    fn node_with_newer_slot_copy(
        &self,
        name: &str,
        service: &Service,
        slot: u32,
        store: &Store,
    ) -> Option<NodeId> {
        // Without a recovery in between, a newer epoch is that of another service that used the same name.
        let owner = service.data.get(&slot).filter(|it| precedes_recovery(it.epoch, store))?;
        let epochs = self.nodes.iter().filter_map(|(node, report)| Some((*report.epochs.get(name)?, *node)));
        let (epoch, node) = epochs.max()?;
        // Services that share a name may each have their own data, on different nodes.
        let is_newer = owner.node.is_some_and(|owner| owner != node)
            && epoch > owner.epoch
            && precedes_recovery(epoch, store)
            && store.volume(name).is_none()
            && store.volume_users(name).len() == 1;
        is_newer.then_some(node)
    }

    /// Returns a node with a standby copy that has not reported and may have become owner after the restored backup.
    pub fn unreported_copy_node(&self, volume: &Volume) -> Option<NodeId> {
        let mut holders = volume.active_copies().map(|(node, _)| node);
        holders.find(|node| volume.owner_unverified && !self.has_reported(*node))
    }

    /// Returns a node that has not reported since `cluster restore --wait-for-nodes`.
    pub fn awaited_node(&self) -> Option<NodeId> {
        self.awaited_nodes.as_ref()?.first().copied()
    }

    /// The wait lasts until no volume is outdated, because a new leader would not know of a newer copy at first.
    pub fn check_node_wait(&mut self, store: &Store) {
        if self.awaited_nodes.as_ref().is_some_and(BTreeSet::is_empty)
            && store.volumes().all(|it| self.node_with_newer_copy(it).is_none())
            && self.newer_slot_copies(store).is_empty()
        {
            (self.awaited_nodes, self.ends_node_wait) = (None, true);
        }
    }

    /// Whether another node has, or may have, newer data than the owner.
    pub fn may_be_outdated(&self, volume: &Volume, store: &Store) -> bool {
        self.node_with_newer_copy(volume).is_some()
            || self.awaited_successor(&volume.name, volume.owner, store).is_some()
            || self.unreported_copy_node(volume).is_some()
            || volume.owner.node.and(self.awaited_node()).is_some()
    }

    /// Whether this report is the node's first, or can change the result of [`Self::node_with_newer_copy`].
    pub fn has_new_epochs(&self, node: NodeId, report: &NodeVolumes) -> bool {
        self.nodes.get(&node).is_none_or(|before| before.epochs != report.epochs)
    }
}
