//! Actions on volume moves: start, stop the tasks, then finish or abort. After each entry, the volume's tasks may run
//! on at most one node. The owner changes in a single entry, and never while a task that mounts the volume may run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{DataOwner, MoveStage, Node, NodeId, Volume, VolumeMove, VolumeScope};

use super::{ApplyError, EntryStamp, Result, StoreChange};
use crate::store::Store;

impl Store {
    pub(super) fn start_move(
        &mut self,
        stamp: EntryStamp,
        volumes: Vec<String>,
        to: NodeId,
        max_pause: Duration,
        max_rate_bytes: Option<u64>,
    ) -> Result {
        self.existing_node(to)?;
        let named: BTreeSet<String> = volumes.iter().cloned().collect();
        let found: Vec<&Arc<Volume>> = named.iter().filter_map(|name| self.volume(name)).collect();
        if found.len() != named.len() || found.iter().any(|volume| volume.removed) {
            return Err(ApplyError::NotFound("volume"));
        }
        let owners: BTreeSet<NodeId> = found.iter().filter_map(|volume| volume.owner.node).collect();
        let current_moves: BTreeSet<Option<(u64, NodeId)>> =
            found.iter().map(|volume| volume.moving.as_ref().map(|it| (it.id, it.to))).collect();
        let owner = owners.first().filter(|owner| owners.len() == 1 && **owner != to).copied();
        let owner = owner.ok_or(ApplyError::OwnerChanged)?;
        let is_complete_set =
            self.with_linked_volumes(volumes) == named && self.service_blocking_move(&named).is_none();
        let is_single = found.iter().all(|volume| volume.scope == VolumeScope::Single);
        let id = match current_moves.into_iter().collect::<Vec<_>>()[..] {
            [None] if is_complete_set && is_single => stamp.index,
            [Some((id, destination))] if destination == to => id,
            _ => return Err(ApplyError::OwnerChanged),
        };
        Ok(self.change_volumes(named, |volume| {
            let is_new_move = volume.moving.is_none();
            volume.move_failure = None;
            if volume.owner.node.is_none() {
                // Give an ownerless, empty volume the same owner, so that it moves too and is not created on the old
                // node.
                volume.owner = DataOwner { node: Some(owner), epoch: stamp.index };
                volume.nodes.insert(owner);
            }
            let stage = volume.moving.as_ref().map_or(MoveStage::Copying, |it| it.stage);
            volume.moving = Some(VolumeMove { id, to, stage, max_pause, max_rate_bytes });
            // Mark an old copy on the destination as stale, so that it is deleted before the transfer.
            if is_new_move && (volume.copies.remove(&to).is_some() || volume.nodes.contains(&to)) {
                volume.nodes.insert(to);
                volume.stale_copies.insert(to);
            }
        }))
    }

    /// Puts volume move `id` into the stage in which its tasks stop. Has no effect if the move has ended.
    pub(super) fn stop_for_move(&mut self, id: u64) -> Result {
        let names = self.move_volume_names(id);
        Ok(self.change_volumes(names, |volume| {
            if let Some(moving) = &mut volume.moving {
                moving.stage = MoveStage::Stopping;
            }
        }))
    }

    pub(super) fn finish_move(&mut self, stamp: EntryStamp, id: u64) -> Result {
        let is_written = |volume: &Arc<Volume>| {
            let owner = volume.owner.node;
            !volume.is_in_transit() || owner.is_some_and(|owner| self.is_mounted_on(owner, &volume.name))
        };
        if self.volumes_of_move(id).any(is_written) {
            return Err(ApplyError::InUse("volume"));
        }
        let names = self.move_volume_names(id);
        Ok(self.change_volumes(names, |volume| {
            let Some(VolumeMove { to, stage, .. }) = volume.moving.take() else { return };
            if stage == MoveStage::FailingOver {
                // After a failover, the lost node's copy is not marked for deletion, in case an operator needs it.
                volume.copies.remove(&to);
            } else {
                volume.stale_copies.extend(volume.owner.node);
                volume.failover = None;
            }
            // The data arrives in the destination's volume directory, so any host path there no longer backs the
            // volume.
            volume.host_path.take_if(|directory| directory.node == to);
            volume.stale_copies.remove(&to);
            volume.nodes.insert(to);
            volume.owner = DataOwner { node: Some(to), epoch: stamp.index };
        }))
    }

    /// Aborts volume move `id` and returns its volumes' names. The partial copies are marked for deletion.
    pub(super) fn abort_move(&mut self, epoch: u64, id: u64, reason: &str) -> Vec<String> {
        let names = self.move_volume_names(id);
        // Before format 8, an aborted failover stayed recorded as if it had happened.
        let clears_failover = self.state_format() >= 8;
        for name in &names {
            let Some(volume) = self.tables.volumes.get_mut(name) else { continue };
            let volume = Arc::make_mut(volume);
            if volume.is_failing_over() && clears_failover {
                volume.failover = None;
            }
            // After an aborted failover, the destination's data is still a valid standby copy, so it is not deleted.
            let to = volume.moving.take().filter(|it| it.stage != MoveStage::FailingOver).map(|it| it.to);
            let to = to.filter(|to| self.tables.nodes.contains_key(to));
            volume.nodes.extend(to);
            volume.stale_copies.extend(to);
            volume.owner.epoch = epoch;
            volume.move_failure = Some(reason.to_owned());
        }
        names.into_iter().collect()
    }

    pub(super) fn abort_moves_of(&mut self, epoch: u64, node: &Node) {
        let moves = self.volumes().filter_map(|volume| {
            let moving = volume.moving.as_ref()?;
            (moving.to == node.id || volume.owner.node == Some(node.id)).then_some(moving.id)
        });
        let reason = format!("{} was removed from the cluster", node.engine.hostname);
        for id in moves.collect::<BTreeSet<_>>() {
            self.abort_move(epoch, id, &reason);
        }
    }

    /// Clears the move failures of a node's volumes, so that a drain retries them.
    pub(super) fn clear_move_failures(&mut self, node: NodeId) {
        let failed = |volume: &&Arc<Volume>| volume.owner.node == Some(node) && volume.move_failure.is_some();
        let failed = self.volumes().filter(failed).map(|volume| volume.name.clone()).collect();
        self.change_volumes(failed, |volume| volume.move_failure = None);
    }

    fn move_volume_names(&self, id: u64) -> BTreeSet<String> {
        self.volumes_of_move(id).map(|volume| volume.name.clone()).collect()
    }

    fn change_volumes(
        &mut self,
        names: BTreeSet<String>,
        mut change: impl FnMut(&mut Volume),
    ) -> StoreChange {
        for name in &names {
            if let Some(volume) = self.tables.volumes.get_mut(name) {
                change(Arc::make_mut(volume));
            }
        }
        StoreChange::Volumes(names.into_iter().collect())
    }
}
