//! The volumes that nodes report, and the progress of their moves and warm copies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{
    AgentMessage, CopyProgress, DataOwner, MoveKey, MoveState, NodeId, NodeVolumes, SnapshotVersion, TaskId,
    Timestamp, Volume, VolumeOrders, VolumeSize,
};

use super::LIVENESS_CHECK_INTERVAL;
use crate::store::{Action, Store};

mod outdated;

/// The leader's view of volumes. It is not replicated, because nodes report again to a new leader.
#[derive(Debug, Default)]
pub struct ObservedVolumes {
    nodes: BTreeMap<NodeId, NodeVolumes>,
    /// The volumes that are being moved or removed, or that have stale copies.
    pub busy_volumes: BTreeSet<String>,
    /// The volumes with warm copies. There may be thousands that need no action, so they are checked only a few times a
    /// second, or while other volumes are busy.
    pub with_warm_copies: BTreeSet<String>,
    copies_decided_at: Timestamp,
    pub copies_ordered_at: Timestamp,
    /// The move progress that each node reported. Nodes without a session have no entry.
    pub move_states: BTreeMap<NodeId, BTreeMap<MoveKey, MoveState>>,
    /// When each standby volume copy last matched its volume, by the leader's clock, as node clocks may be wrong.
    copied_at: BTreeMap<(NodeId, MoveKey), Timestamp>,
    /// The volume instructions last sent to each node. `order_number` is their version counter.
    pub sent_orders: BTreeMap<NodeId, VolumeOrders>,
    /// Cached, because the orders are built on every event while a volume moves.
    pub idle_images: BTreeMap<NodeId, Vec<swarm_model::ImageRef>>,
    pub successors: BTreeMap<NodeId, BTreeMap<String, swarm_model::Successor>>,
    pub cached_at: Option<Timestamp>,
    pub order_number: u64,
    /// The volume copies that nodes reported as deleted, as (node, volume name, ownership epoch).
    deleted_copies: BTreeSet<(NodeId, String, u64)>,
    /// Deleted copies that may still appear in their node's volume list.
    deleted_but_listed: BTreeSet<(NodeId, String)>,
    /// Volumes that this leader assigned to a node that has not listed them yet. They are in transit or empty.
    expected_owners: BTreeMap<String, NodeId>,
    /// Copies that a node already had when it joined, and that the cluster has not recorded.
    discovered_copies: BTreeSet<(NodeId, String)>,
    /// The tasks that have started on storage that is still marked as unwritten.
    pub first_starts: BTreeSet<TaskId>,
    /// The tasks that run on a volume of which another node has newer data.
    outdated_writers: BTreeSet<TaskId>,
    /// Those whose stop is proposed. A discovered copy is in neither this state nor the store until that is committed.
    stopping_writers: BTreeSet<TaskId>,
    /// While the cluster [awaits its nodes](swarm_model::Cluster::awaits_nodes), those that have not reported.
    awaited_nodes: Option<BTreeSet<NodeId>>,
    ends_node_wait: bool,
    /// The successors that an operator has removed from the cluster, and so abandoned their newer data.
    abandoned_successors: BTreeSet<NodeId>,
    /// Whether to search again for volumes that must move because their node is drained together with its data.
    pub drain_check_due: bool,
    /// For each volume that lacks a standby copy, the reason why no node can hold the copy.
    pub placement_errors: BTreeMap<String, String>,
}

impl ObservedVolumes {
    pub fn new(store: &Store) -> Self {
        let named = |which: fn(&Volume) -> bool| {
            store.volumes().filter(|it| which(it)).map(|it| it.name.clone()).collect()
        };
        Self {
            busy_volumes: named(is_busy),
            with_warm_copies: named(uses_warm_copies),
            drain_check_due: true,
            awaited_nodes: store
                .cluster()
                .filter(|it| it.awaits_nodes)
                .map(|_| store.nodes().map(|it| it.id).collect()),
            ..Self::default()
        }
    }

    /// Returns `None` if the node does not have the volume or has not measured it yet.
    pub fn size(&self, node: NodeId, volume: &str) -> Option<VolumeSize> {
        self.nodes.get(&node)?.sizes.get(volume).copied().filter(|size| size.is_complete || size.bytes > 0)
    }

    fn is_listed(&self, node: NodeId, volume: &str) -> bool {
        self.nodes.get(&node).is_some_and(|report| report.sizes.contains_key(volume))
    }

    /// Returns the nodes that report the volume.
    pub fn nodes_with_volume(&self, volume: &str) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(move |(_, report)| report.sizes.contains_key(volume)).map(|(node, _)| *node)
    }

    /// Returns every reported volume that is not deleted, with its node.
    pub fn all_copies(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let named =
            self.nodes.iter().flat_map(|(node, report)| report.sizes.keys().map(|name| (*node, &**name)));
        named.filter(|(node, name)| self.has_volume(*node, name))
    }

    pub fn has_reported(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Whether the node reported the volume and has not deleted it since.
    pub fn has_volume(&self, node: NodeId, volume: &str) -> bool {
        self.is_listed(node, volume) && !self.deleted_but_listed.contains(&(node, volume.to_owned()))
    }

    /// Whether the node's volume list is complete and lacks this volume, and the volume was not just assigned to it.
    pub fn lacks_volume(&self, node: NodeId, volume: &str) -> bool {
        let sizes = self.nodes.get(&node).map(|report| &report.sizes);
        sizes.is_some_and(|sizes| sizes.len() < AgentMessage::MAX_VOLUMES && !sizes.contains_key(volume))
            && self.expected_owners.get(volume) != Some(&node)
    }

    /// Updates `expected_owners` after a log entry that may have assigned the volume to a node or removed it.
    pub fn track_owner(&mut self, name: &str, store: &Store) {
        match store.volume(name).filter(|volume| !volume.removed).map(|volume| volume.owner) {
            Some(DataOwner { epoch, .. }) if epoch != store.applied_index() => {}
            Some(DataOwner { node: Some(node), .. }) if !self.has_volume(node, name) => {
                self.expected_owners.insert(name.to_owned(), node);
            }
            Some(_) | None => drop(self.expected_owners.remove(name)),
        }
        // An undo can bring a volume back before its node has sent a list without it.
        let is_back = |node: NodeId| {
            store.volume(name).is_some_and(|it| it.nodes.contains(&node) && !it.has_stale_copy_on(node))
        };
        self.deleted_but_listed.retain(|(node, deleted)| deleted != name || !is_back(*node));
    }

    /// Returns the disk space still available to volumes on the node, if reported.
    pub fn free_bytes(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node)?.free_bytes
    }

    pub fn record_volumes(&mut self, node: NodeId, mut volumes: NodeVolumes, store: &Store) {
        outdated::drop_irrelevant_successors(&mut volumes, store);
        self.deleted_but_listed
            .retain(|(copy_node, name)| *copy_node != node || volumes.sizes.contains_key(name));
        for name in volumes.sizes.keys() {
            if self.expected_owners.get(name) == Some(&node) {
                self.expected_owners.remove(name);
            }
        }
        let unknown = volumes.sizes.keys().filter(|name| {
            store.volume(name).is_some_and(|volume| volume.is_untracked_on(node))
                && !self.deleted_but_listed.contains(&(node, (*name).clone()))
        });
        self.discovered_copies.extend(unknown.map(|name| (node, name.clone())));
        // A move may be waiting for a change of the node's volume list.
        self.drain_check_due |=
            self.nodes.get(&node).is_none_or(|before| !before.sizes.keys().eq(volumes.sizes.keys()));
        self.nodes.insert(node, volumes);
        self.awaited_nodes.iter_mut().for_each(|it| it.retain(|it| *it != node));
    }

    /// Returns the volumes that are being moved or removed, or that have stale copies.
    pub fn busy_volumes<'a>(&self, store: &'a Store) -> impl Iterator<Item = &'a Volume> {
        self.busy_volumes.iter().filter_map(|name| store.volume(name)).map(|volume| &**volume)
    }

    /// Returns the volumes with warm copies if their check is due, and none otherwise.
    pub fn due_for_copy_check<'a>(&mut self, store: &'a Store, now: Timestamp) -> Vec<&'a Volume> {
        if !self.is_copy_check_due(self.copies_decided_at, now) {
            return Vec::new();
        }
        self.copies_decided_at = now;
        self.with_warm_copies.iter().filter_map(|name| store.volume(name)).map(|volume| &**volume).collect()
    }

    pub fn is_copy_check_due(&self, last: Timestamp, now: Timestamp) -> bool {
        !self.busy_volumes.is_empty() || now.since(last) >= LIVENESS_CHECK_INTERVAL
    }

    pub fn sender_progress(&self, volume: &Volume) -> Option<&MoveState> {
        self.move_state(volume.owner.node?, volume.moving.as_ref()?.id, &volume.name)
    }

    /// Returns the node's progress with move or warm copy `id`, if reported.
    pub fn move_state(&self, node: NodeId, id: u64, volume: &str) -> Option<&MoveState> {
        self.move_states.get(&node)?.get(&MoveKey { id, volume: volume.to_owned() })
    }

    /// Schedules a new placement attempt for drained volumes and missing warm copies.
    pub fn retry_placement(&mut self) {
        self.drain_check_due = true;
        self.placement_errors.clear();
    }

    /// Returns when a warm copy last matched its volume, or `None` if the copy is incomplete or unreported.
    pub fn copied_at(&self, node: NodeId, id: u64, volume: &str) -> Option<Timestamp> {
        self.copied_at.get(&(node, MoveKey { id, volume: volume.to_owned() })).copied()
    }

    /// Returns the snapshot that a warm copy holds, or `None` if the copy is incomplete or unreported.
    pub fn copy_snapshot(&self, volume: &Volume, node: NodeId, id: u64) -> Option<SnapshotVersion> {
        let MoveState::HasCopy(snapshot) = self.move_state(node, id, &volume.name)? else { return None };
        *snapshot
    }

    pub fn record_moves(&mut self, node: NodeId, moves: BTreeMap<MoveKey, MoveState>, now: Timestamp) {
        let known = self.move_states.get(&node);
        let mut copied_at = BTreeMap::new();
        for (key, state) in &moves {
            let MoveState::HasCopy(Some(snapshot)) = state else { continue };
            let before = self.copied_at.get(&(node, key.clone()));
            let at = match (known.and_then(|known| known.get(key)), before) {
                (Some(known), Some(before)) if known == state => *before,
                (Some(MoveState::HasCopy(_)), _) => now,
                // The snapshot may be much older than this first report of it.
                (Some(_) | None, _) => snapshot.at.min(now),
            };
            copied_at.insert((node, key.clone()), at);
        }
        self.copied_at.retain(|(copy_node, _), _| *copy_node != node);
        self.copied_at.extend(copied_at);
        if moves.is_empty() {
            self.move_states.remove(&node);
        } else {
            self.move_states.insert(node, moves);
        }
    }

    pub fn record_deleted(&mut self, node: NodeId, volumes: BTreeMap<String, u64>) {
        let still_listed = volumes.keys().filter(|volume| self.is_listed(node, volume));
        self.deleted_but_listed.extend(still_listed.map(|volume| (node, volume.clone())).collect::<Vec<_>>());
        self.deleted_copies.extend(volumes.into_iter().map(|(volume, epoch)| (node, volume, epoch)));
    }

    /// Returns the state changes that record the volume copies that nodes have deleted, reported or started to use.
    pub fn copy_actions(&self) -> impl Iterator<Item = Action> {
        let deleted = self.deleted_copies.iter().cloned();
        let found = self.discovered_copies.iter().cloned();
        deleted
            .map(|(node, volume, epoch)| Action::ForgetCopy { volume, node, epoch })
            .chain(found.map(|(node, volume)| Action::RecordCopy { volume, node }))
            .chain(self.ends_node_wait.then_some(Action::SetAwaitsNodes { awaits: false }))
            .chain(self.first_starts.iter().map(|task| Action::RecordStart { task: *task }))
            .chain(
                self.outdated_writers.iter().map(|task| Action::SetDesired {
                    task: *task,
                    desired: swarm_model::DesiredState::Shutdown,
                }),
            )
    }

    /// Clears the pending copy changes. If the proposal is lost, the nodes report them again.
    pub fn clear_copy_actions(&mut self) {
        self.deleted_copies.clear();
        self.discovered_copies.clear();
        self.first_starts.clear();
        self.stopping_writers.append(&mut self.outdated_writers);
        self.ends_node_wait = false;
    }

    pub fn forget_node(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        self.abandon_successor(node);
        self.awaited_nodes.iter_mut().for_each(|it| it.retain(|it| *it != node));
        self.deleted_but_listed.retain(|(copy_node, _)| *copy_node != node);
        self.session_changed(node);
    }

    /// Forgets the volume instructions sent to the node, which may be lost, and its progress, which it resends.
    pub fn session_changed(&mut self, node: NodeId) {
        self.sent_orders.remove(&node);
        self.move_states.remove(&node);
        self.copied_at.retain(|(copy_node, _), _| *copy_node != node);
        self.placement_errors.clear();
    }

    /// Whether the volume's tasks keep running because the final copy would exceed the move's `max_pause`.
    pub fn exceeds_max_pause(&self, volume: &Volume) -> bool {
        let limit = volume.moving.as_ref().map(|moving| moving.max_pause);
        match self.sender_progress(volume) {
            Some(MoveState::Copying(CopyProgress {
                is_ready: true, last_round_time: Some(last), ..
            })) => limit.is_some_and(|limit| estimate_move_pause([*last].into_iter()) > limit),
            Some(_) | None => false,
        }
    }

    pub fn recheck_all(&mut self) {
        self.retry_placement();
        self.sent_orders.clear();
    }
}

pub fn is_busy(volume: &Volume) -> bool {
    volume.removed || volume.moving.is_some() || !volume.stale_copies.is_empty()
}

pub fn uses_warm_copies(volume: &Volume) -> bool {
    !volume.removed && (volume.warm_copies > 0 || !volume.copies.is_empty())
}

/// Estimates a move's downtime from its last copy rounds, plus 50% as the final round rechecks every file.
pub fn estimate_move_pause(last_rounds: impl Iterator<Item = Duration>) -> Duration {
    last_rounds.sum::<Duration>() * 3 / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_owner_clock_does_not_distort_the_age_of_warm_copies() {
        let (node, key) = (NodeId::from_u128(1), MoveKey { id: 7, volume: "data".to_owned() });
        let at = |seconds: u64| Timestamp::ZERO + std::time::Duration::from_secs(seconds);
        let mut volumes = ObservedVolumes::default();
        let mut check = |snapshot: u64, now: u64, expect: u64| {
            let snapshot = SnapshotVersion { epoch: 1, at: at(snapshot) };
            let moves = BTreeMap::from([(key.clone(), MoveState::HasCopy(Some(snapshot)))]);
            volumes.record_moves(node, moves, at(now));
            assert_eq!(volumes.copied_at(node, 7, "data"), Some(at(expect)), "{snapshot:?} at {now}");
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
