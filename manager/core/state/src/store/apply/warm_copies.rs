//! Applies the actions that add and drop warm copies of volumes, and that fail over to a warm copy.
//!
//! An outdated action has no effect: the leader decides again from the current state.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    Failover, MoveStage, NodeId, Timestamp, Volume, VolumeMove, VolumeScope, WarmCopy, WarmGroup,
};

use super::{EntryStamp, StoreChange};
use crate::store::Store;

impl Store {
    pub(super) fn set_warm_copies(
        &mut self,
        stamp: EntryStamp,
        name: &str,
        copies: u32,
        group: Option<WarmGroup>,
    ) -> StoreChange {
        self.change_warm_copies(name, |volume| {
            volume.warm_copies = copies;
            volume.warm_group = group.or(volume.warm_group.take()).filter(|_| copies > 0);
            volume.version = stamp.index;
        })
    }

    /// Adds a standby copy on `node`. The log index is the copy's ID, so an entry adds at most one per volume.
    pub(super) fn add_warm_copy(&mut self, stamp: EntryStamp, name: &str, node: NodeId) -> StoreChange {
        let is_new = |volume: &Volume| {
            let used_ids = volume.copies.values().map(|copy| copy.id);
            volume.owner.node.is_some_and(|owner| owner != node)
                && !volume.copies.contains_key(&node)
                && !used_ids.chain(volume.moving.as_ref().map(|it| it.id)).any(|id| id == stamp.index)
        };
        if !self.tables.nodes.contains_key(&node) || !self.volume(name).is_some_and(|it| is_new(it)) {
            return StoreChange::Nothing;
        }
        let copy = WarmCopy { id: stamp.index, dropped: false };
        self.change_warm_copies(name, |volume| {
            volume.copies.insert(node, copy);
        })
    }

    pub(super) fn drop_warm_copy(&mut self, name: &str, node: NodeId) -> StoreChange {
        self.change_warm_copies(name, |volume| {
            if let Some(copy) = volume.copies.get_mut(&node) {
                copy.dropped = true;
            }
        })
    }

    pub(super) fn forget_warm_copy(&mut self, name: &str, node: NodeId, id: u64) -> StoreChange {
        self.change_warm_copies(name, |volume| {
            volume.copies.retain(|copy_node, copy| *copy_node != node || copy.id != id || !copy.dropped);
        })
    }

    pub(super) fn forget_warm_copies_on(&mut self, node: NodeId) {
        let has_copy = |volume: &&Arc<Volume>| volume.copies.contains_key(&node);
        let names: Vec<String> = self.volumes().filter(has_copy).map(|it| it.name.clone()).collect();
        for name in names {
            self.change_warm_copies(&name, |volume| {
                volume.copies.remove(&node);
            });
        }
    }

    /// Starts a failover to the warm copy on `to`, provided that nothing can write to the volume any more. No task may
    /// mount the volume until the copy has been renamed to the volume's name on that node.
    pub(super) fn fail_over_volume(
        &mut self,
        stamp: EntryStamp,
        name: &str,
        to: NodeId,
        (lost_at, copied_at): (Timestamp, Timestamp),
    ) -> StoreChange {
        let Some(volume) = self.volume(name).cloned() else { return StoreChange::Nothing };
        let from = volume.owner.node;
        let copy = volume.copies.get(&to).filter(|copy| !copy.dropped && from != Some(to));
        let Some(WarmCopy { id, .. }) = copy.copied() else { return StoreChange::Nothing };
        if volume.is_failing_over() || from.is_some_and(|owner| self.is_mounted_on(owner, name)) {
            return StoreChange::Nothing;
        }
        if let Some(moving) = &volume.moving {
            self.abort_move(stamp.index, moving.id, "its node was lost");
        }
        self.change_warm_copies(name, |volume| {
            let (stage, max_pause) = (MoveStage::FailingOver, Duration::ZERO);
            volume.moving = Some(VolumeMove { id, to, stage, max_pause, max_rate_bytes: None });
            volume.failover = Some(Failover { from, at: stamp.at, lost_at, copied_at });
        })
    }

    fn change_warm_copies(&mut self, name: &str, change: impl FnOnce(&mut Volume)) -> StoreChange {
        let supports_copies = |it: &&mut Arc<Volume>| !it.removed && it.scope == VolumeScope::Single;
        let Some(volume) = self.tables.volumes.get_mut(&name.to_owned()).filter(supports_copies) else {
            return StoreChange::Nothing;
        };
        change(Arc::make_mut(volume));
        StoreChange::Volumes(vec![name.to_owned()])
    }
}
