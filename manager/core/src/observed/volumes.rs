//! What nodes have of volumes, and how far they are with moves and warm copies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{
    AgentMessage, CopyMoment, CopyProgress, DataOwner, MoveKey, MoveState, NodeId, NodeVolumes, Timestamp,
    Volume, VolumeOrders, VolumeScope, VolumeSize,
};

use super::LOOK;
use crate::store::{Action, Store};

/// Nothing of it is replicated: nodes say it again.
#[derive(Debug, Default)]
pub(crate) struct Volumes {
    nodes: BTreeMap<NodeId, NodeVolumes>,
    /// With something to be done about them on some node.
    pub busy: BTreeSet<String>,
    /// With warm copies: there may be thousands, with nothing to do but to follow. So they are looked at a few times a second, and while
    /// others are busy.
    pub copied: BTreeSet<String>,
    copies_decided_at: Timestamp,
    pub copies_ordered_at: Timestamp,
    /// How far nodes are with moves. None of a node without a session.
    pub moves: BTreeMap<NodeId, BTreeMap<MoveKey, MoveState>>,
    /// When warm copies became what they are, by this clock: those of nodes may be wrong.
    copied_at: BTreeMap<(NodeId, MoveKey), Timestamp>,
    /// Orders that nodes were sent last. Their numbers rise.
    pub told: BTreeMap<NodeId, VolumeOrders>,
    pub number: u64,
    /// What nodes have deleted, with the epoch of its owner.
    deleted: BTreeSet<(NodeId, String, u64)>,
    /// Of it, what they may not have left out yet of what they say that they have.
    gone: BTreeSet<(NodeId, String)>,
    /// Volumes that this leader has given to a node, which has not named them yet: they are coming, or empty.
    expected: BTreeMap<String, NodeId>,
    /// Copies that the cluster does not know of: their node joined with them.
    found: BTreeSet<(NodeId, String)>,
    /// Whether another one may have to leave a node that is drained with its data.
    pub leaving_changed: bool,
    /// Why no node takes another warm copy of a volume.
    pub no_place: BTreeMap<String, String>,
}

impl Volumes {
    pub fn of(store: &Store) -> Self {
        let named = |which: fn(&Volume) -> bool| {
            store.volumes().filter(|it| which(it)).map(|it| it.name.clone()).collect()
        };
        Self { busy: named(is_busy), copied: named(has_copies), leaving_changed: true, ..Self::default() }
    }

    /// `None`: the node has none, or has not measured it yet.
    pub fn size(&self, node: NodeId, volume: &str) -> Option<VolumeSize> {
        self.nodes.get(&node)?.sizes.get(volume).copied().filter(|size| size.is_whole || size.bytes > 0)
    }

    fn is_named(&self, node: NodeId, volume: &str) -> bool {
        self.nodes.get(&node).is_some_and(|said| said.sizes.contains_key(volume))
    }

    /// The nodes that say that they have a volume.
    pub fn holders(&self, volume: &str) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(move |(_, said)| said.sizes.contains_key(volume)).map(|(node, _)| *node)
    }

    /// Every volume that a node has, with that node.
    pub fn all(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let named = self.nodes.iter().flat_map(|(node, said)| said.sizes.keys().map(|name| (*node, &**name)));
        named.filter(|(node, name)| self.has(*node, name))
    }

    /// A node that mounted the volume after its owner did. That happens only if the state comes from a cluster backup, and the
    /// volume has changed its owner since. An owner that no longer has the volume refuses its tasks itself.
    pub fn newer_copy(&self, volume: &Volume) -> Option<NodeId> {
        let epoch = |node: NodeId| self.nodes.get(&node)?.epochs.get(&volume.name).copied();
        let current = volume.owner.node.and_then(epoch).unwrap_or(0).max(volume.owner.epoch);
        let others = volume.nodes.iter().chain(volume.copies.keys());
        let (newest, node) = others.filter_map(|node| Some((epoch(*node)?, *node))).max()?;
        let is_outdated = newest > current && volume.scope == VolumeScope::Single && !volume.removed;
        (is_outdated && !volume.owner.node.is_some_and(|owner| self.lacks(owner, &volume.name)))
            .then_some(node)
    }

    /// Like [`Self::newer_copy`], for all per-slot volumes.
    pub fn newer_slot_copies(&self, store: &Store) -> BTreeMap<String, NodeId> {
        let mut newest: BTreeMap<&str, (u64, NodeId)> = BTreeMap::new();
        for (node, report) in &self.nodes {
            for (name, epoch) in &report.epochs {
                let known = newest.entry(name).or_insert((*epoch, *node));
                *known = (*known).max((*epoch, *node));
            }
        }
        let newer = store.slot_volumes().filter_map(|(name, service, slot)| {
            let ((epoch, node), owner) = (*newest.get(&*name)?, service.data.get(&slot)?);
            // Services that share a name may each have their own data, on different nodes.
            let is_newer = owner.node.is_some_and(|owner| owner != node)
                && epoch > owner.epoch
                && store.volume(&name).is_none()
                && store.users_of(&name).len() == 1;
            is_newer.then_some((name, node))
        });
        newer.collect()
    }

    /// A node with a warm copy that may have taken over since the cluster backup, and that has not reported yet.
    pub fn awaited_copy(&self, volume: &Volume) -> Option<NodeId> {
        let mut holders = volume.kept_copies().map(|(node, _)| node);
        holders.find(|node| volume.owner_unverified && !self.has_said(*node))
    }

    /// Whether another node has, or may have, newer data than the owner.
    pub fn may_be_outdated(&self, volume: &Volume) -> bool {
        self.newer_copy(volume).is_some() || self.awaited_copy(volume).is_some()
    }

    /// Whether this report is the node's first, or can change the result of [`Self::newer_copy`].
    pub fn has_new_epochs(&self, node: NodeId, report: &NodeVolumes) -> bool {
        self.nodes.get(&node).is_none_or(|before| before.epochs != report.epochs)
    }

    /// Whether the node has told this leader which volumes it has.
    pub fn has_said(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Whether the node says that it has the volume, and has not deleted it since.
    pub fn has(&self, node: NodeId, volume: &str) -> bool {
        self.is_named(node, volume) && !self.gone.contains(&(node, volume.to_owned()))
    }

    /// Whether the node has named all volumes that it has, and this is none of them, nor one that it was just given.
    pub fn lacks(&self, node: NodeId, volume: &str) -> bool {
        let sizes = self.nodes.get(&node).map(|said| &said.sizes);
        sizes.is_some_and(|sizes| sizes.len() < AgentMessage::MAX_VOLUMES && !sizes.contains_key(volume))
            && self.expected.get(volume) != Some(&node)
    }

    /// The entry that was just applied may have given the volume an owner, or removed it.
    pub fn note_owner(&mut self, name: &str, store: &Store) {
        match store.volume(name).filter(|volume| !volume.removed).map(|volume| volume.owner) {
            Some(DataOwner { epoch, .. }) if epoch != store.applied() => {}
            Some(DataOwner { node: Some(node), .. }) if !self.has(node, name) => {
                self.expected.insert(name.to_owned(), node);
            }
            Some(_) | None => drop(self.expected.remove(name)),
        }
    }

    /// What volumes may still take of its disk; `None`: the node did not say.
    pub fn free_bytes(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node)?.free_bytes
    }

    pub fn note_volumes(&mut self, node: NodeId, volumes: NodeVolumes, store: &Store) {
        self.gone.retain(|(of, name)| *of != node || volumes.sizes.contains_key(name));
        for name in volumes.sizes.keys() {
            if self.expected.get(name) == Some(&node) {
                self.expected.remove(name);
            }
        }
        let unknown = volumes.sizes.keys().filter(|name| {
            store.volume(name).is_some_and(|volume| volume.may_be_found_on(node))
                && !self.gone.contains(&(node, (*name).clone()))
        });
        self.found.extend(unknown.map(|name| (node, name.clone())));
        // A move may have waited for that.
        self.leaving_changed |=
            self.nodes.get(&node).is_none_or(|before| !before.sizes.keys().eq(volumes.sizes.keys()));
        self.nodes.insert(node, volumes);
    }

    /// Volumes with something to be done about them.
    pub fn busy<'a>(&self, store: &'a Store) -> impl Iterator<Item = &'a Volume> {
        self.busy.iter().filter_map(|name| store.volume(name)).map(|volume| &**volume)
    }

    /// Those with warm copies, if it is time to decide about them.
    pub fn copied<'a>(&mut self, store: &'a Store, now: Timestamp) -> Vec<&'a Volume> {
        if !self.is_due(self.copies_decided_at, now) {
            return Vec::new();
        }
        self.copies_decided_at = now;
        self.copied.iter().filter_map(|name| store.volume(name)).map(|volume| &**volume).collect()
    }

    pub fn is_due(&self, last: Timestamp, now: Timestamp) -> bool {
        !self.busy.is_empty() || now.since(last) >= LOOK
    }

    /// How far the volume's owner is with its move; `None`: it did not say.
    pub fn sent(&self, volume: &Volume) -> Option<&MoveState> {
        self.state(volume.owner.node?, volume.moving.as_ref()?.id, &volume.name)
    }

    /// How far a node is with what it is to do; `None`: it did not say.
    pub fn state(&self, node: NodeId, id: u64, volume: &str) -> Option<&MoveState> {
        self.moves.get(&node)?.get(&MoveKey { id, volume: volume.to_owned() })
    }

    /// Something else may be possible by now.
    pub fn places_changed(&mut self) {
        self.leaving_changed = true;
        self.no_place.clear();
    }

    /// When a warm copy was as its volume; `None`: it is not whole, or its node did not say.
    pub fn copied_at(&self, node: NodeId, id: u64, volume: &str) -> Option<Timestamp> {
        self.copied_at.get(&(node, MoveKey { id, volume: volume.to_owned() })).copied()
    }

    /// `None`: it is not whole, or its node did not say.
    pub fn copy_moment(&self, volume: &Volume, node: NodeId, id: u64) -> Option<CopyMoment> {
        let MoveState::Holds(moment) = self.state(node, id, &volume.name)? else { return None };
        *moment
    }

    pub fn note_moves(&mut self, node: NodeId, moves: BTreeMap<MoveKey, MoveState>, now: Timestamp) {
        let known = self.moves.get(&node);
        let mut copied_at = BTreeMap::new();
        for (key, state) in &moves {
            let MoveState::Holds(Some(moment)) = state else { continue };
            let before = self.copied_at.get(&(node, key.clone()));
            let at = match (known.and_then(|known| known.get(key)), before) {
                (Some(known), Some(before)) if known == state => *before,
                (Some(MoveState::Holds(_)), _) => now,
                // It may have been so for long.
                (Some(_) | None, _) => moment.at.min(now),
            };
            copied_at.insert((node, key.clone()), at);
        }
        self.copied_at.retain(|(of, _), _| *of != node);
        self.copied_at.extend(copied_at);
        if moves.is_empty() {
            self.moves.remove(&node);
        } else {
            self.moves.insert(node, moves);
        }
    }

    pub fn note_deleted(&mut self, node: NodeId, volumes: BTreeMap<String, u64>) {
        let still_named = volumes.keys().filter(|volume| self.is_named(node, volume));
        self.gone.extend(still_named.map(|volume| (node, volume.clone())).collect::<Vec<_>>());
        self.deleted.extend(volumes.into_iter().map(|(volume, epoch)| (node, volume, epoch)));
    }

    /// What nodes deleted, and what they were found to have, as actions.
    pub fn copies_changed(&self) -> impl Iterator<Item = Action> {
        let deleted = self.deleted.iter().cloned();
        let found = self.found.iter().cloned();
        deleted
            .map(|(node, volume, epoch)| Action::ForgetCopy { volume, node, epoch })
            .chain(found.map(|(node, volume)| Action::NoteCopy { volume, node }))
    }

    /// Should that be lost, the nodes say it again.
    pub fn copies_proposed(&mut self) {
        self.deleted.clear();
        self.found.clear();
    }

    pub fn forget_node(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        self.gone.retain(|(of, _)| *of != node);
        self.session_changed(node);
    }

    /// What it was told it may not have heard, and what it does it says again.
    pub fn session_changed(&mut self, node: NodeId) {
        self.told.remove(&node);
        self.moves.remove(&node);
        self.copied_at.retain(|(of, _), _| *of != node);
        self.no_place.clear();
    }

    /// Whether the volume's tasks run on, because the rest would take longer to send than an operator allows.
    pub fn is_held_up(&self, volume: &Volume) -> bool {
        let limit = volume.moving.as_ref().map(|moving| moving.max_pause);
        match self.sent(volume) {
            Some(MoveState::Copying(CopyProgress { is_ready: true, last_round: Some(last), .. })) => {
                limit.is_some_and(|limit| pause([*last].into_iter()) > limit)
            }
            Some(_) | None => false,
        }
    }

    pub fn look_again(&mut self) {
        self.places_changed();
        self.told.clear();
    }
}

pub(crate) fn is_busy(volume: &Volume) -> bool {
    volume.removed || volume.moving.is_some() || !volume.leftovers.is_empty()
}

pub(crate) fn has_copies(volume: &Volume) -> bool {
    !volume.removed && (volume.warm_copies > 0 || !volume.copies.is_empty())
}

/// The last round has to ask the disk for every file, and takes somewhat longer than the one before.
pub(crate) fn pause(last_rounds: impl Iterator<Item = Duration>) -> Duration {
    last_rounds.sum::<Duration>() * 3 / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_clock_of_the_owner_made_copies_as_old_as_nobody_would_believe() {
        let (node, key) = (NodeId::from_u128(1), MoveKey { id: 7, volume: "data".to_owned() });
        let at = |seconds: u64| Timestamp::ZERO + std::time::Duration::from_secs(seconds);
        let mut volumes = Volumes::default();
        let mut check = |moment: u64, now: u64, expect: u64| {
            let moment = CopyMoment { epoch: 1, at: at(moment) };
            let moves = BTreeMap::from([(key.clone(), MoveState::Holds(Some(moment)))]);
            volumes.note_moves(node, moves, at(now));
            assert_eq!(volumes.copied_at(node, 7, "data"), Some(at(expect)), "{moment:?} at {now}");
        };
        check(90, 100, 90);
        check(90, 103, 90);
        check(3_700, 105, 105);
        check(3_700, 200, 105);
        check(3_701, 210, 210);
        volumes.session_changed(node);
        assert_eq!(volumes.copied_at(node, 7, "data"), None);
    }
}
