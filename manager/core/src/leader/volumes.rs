//! What nodes have of volumes, and what they are to do about them: take them, send them, delete them.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{
    AgentMessage, Availability, CopyProgress, DataOwner, ManagerMessage, MoveKey, MoveOrder, MoveStage,
    MoveState, NodeId, NodeVolumes, SendStage, ServiceSpec, TableVersion, Task, TaskState, Timestamp, Volume,
    VolumeMove, VolumeOrders, VolumeSize,
};

use super::moves::pause;
use super::{LOOK, Leader};
use crate::api::MoveVolume;
use crate::interface::Effect;
use crate::store::{Action, Store};

/// Nothing of it is replicated: nodes say it again.
#[derive(Debug, Default)]
pub(crate) struct Volumes {
    nodes: BTreeMap<NodeId, NodeVolumes>,
    /// With something to be done about them on some node.
    busy: BTreeSet<String>,
    /// With warm copies: there may be thousands, with nothing to do but to follow. So they are looked at a few times a second, and while
    /// others are busy.
    copied: BTreeSet<String>,
    copies_decided_at: Timestamp,
    copies_ordered_at: Timestamp,
    /// How far nodes are with moves. None of a node without a session.
    moves: BTreeMap<NodeId, BTreeMap<MoveKey, MoveState>>,
    /// When warm copies became what they are, by this clock: those of nodes may be wrong.
    copied_at: BTreeMap<(NodeId, MoveKey), Timestamp>,
    /// Orders that nodes were sent last. Their numbers rise.
    told: BTreeMap<NodeId, VolumeOrders>,
    number: u64,
    /// What nodes have deleted, with the epoch of its owner.
    deleted: BTreeSet<(NodeId, String, u64)>,
    /// Of it, what they may not have left out yet of what they say that they have.
    gone: BTreeSet<(NodeId, String)>,
    /// Volumes that this leader has given to a node, which has not named them yet: they are coming, or empty.
    expected: BTreeMap<String, NodeId>,
    /// Copies that the cluster does not know of: their node joined with them.
    found: BTreeSet<(NodeId, String)>,
    /// Whether another one may have to leave a node that is drained with its data.
    leaving_changed: bool,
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
    fn note_owner(&mut self, name: &str, store: &Store) {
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
    pub(super) fn busy<'a>(&self, store: &'a Store) -> impl Iterator<Item = &'a Volume> {
        self.busy.iter().filter_map(|name| store.volume(name)).map(|volume| &**volume)
    }

    /// Those with warm copies, if it is time to decide about them.
    pub(super) fn copied<'a>(&mut self, store: &'a Store, now: Timestamp) -> Vec<&'a Volume> {
        if !self.is_due(self.copies_decided_at, now) {
            return Vec::new();
        }
        self.copies_decided_at = now;
        self.copied.iter().filter_map(|name| store.volume(name)).map(|volume| &**volume).collect()
    }

    fn is_due(&self, last: Timestamp, now: Timestamp) -> bool {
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

fn is_busy(volume: &Volume) -> bool {
    volume.removed || volume.moving.is_some() || !volume.leftovers.is_empty()
}

fn has_copies(volume: &Volume) -> bool {
    !volume.removed && (volume.warm_copies > 0 || !volume.copies.is_empty())
}

impl Leader {
    /// What is to go now from nodes that are drained with their data. Looks only after a change of a volume or a node, and with
    /// every sweep.
    pub fn leaving_volumes(&mut self, store: &Store) -> Vec<MoveVolume> {
        if !std::mem::take(&mut self.volumes.leaving_changed) {
            return Vec::new();
        }
        let state = |node| self.node_state(node);
        let destinations = self.destinations(store, &state);
        let drained = store.nodes().filter(|node| node.spec.availability == Availability::DrainWithData);
        let next = drained.filter_map(|node| destinations.next(node));
        next.map(|(volume, to)| MoveVolume {
            adopt: false,
            volume,
            node: to.to_string(),
            max_pause: None,
            max_rate_bytes: None,
            force: false,
        })
        .collect()
    }

    /// Something may have been imported, or moved, and decided where they live.
    pub(super) fn volumes_changed(&mut self, names: &[String], store: &Store) {
        self.volumes.busy.extend(names.iter().cloned());
        self.volumes.copied.extend(names.iter().cloned());
        self.volumes.places_changed();
        self.volumes_named(names.iter().cloned(), store);
    }

    /// Moves to and from it have ended.
    pub(super) fn volumes_lost_node(&mut self, store: &Store) {
        self.volumes_named(self.volumes.busy.clone(), store);
    }

    /// A task was placed: if it is the first one that mounts a single volume, others have to follow it.
    pub(super) fn volumes_settled(&mut self, task: &Task, store: &Store) {
        let Some(service) = store.service(task.service) else { return };
        let Some(spec) = service.revisions.get(&task.revision).filter(|_| task.node.is_some()) else {
            return;
        };
        let is_first = store.single_volumes(spec).any(|volume| volume.owner.epoch == task.version);
        if is_first {
            self.volumes_moved(spec, store);
        }
    }

    /// Tasks that mount what the spec mounts may have to run elsewhere.
    pub(super) fn volumes_moved(&mut self, spec: &ServiceSpec, store: &Store) {
        self.volumes_named(store.volumes_together(spec), store);
    }

    fn volumes_named(&mut self, volumes: impl IntoIterator<Item = String>, store: &Store) {
        for volume in volumes {
            self.volumes.note_owner(&volume, store);
            for service in store.services_mounting(&volume) {
                self.plan.retry_service(service.id);
                self.dirty_slots.forget(service.id);
                self.dirty.insert(service.id);
                self.wake_company(&service.spec, store);
            }
        }
    }

    /// Tells nodes what they are to do about volumes, where that has changed.
    pub(super) fn order_volumes(&mut self, store: &Store, now: Timestamp, effects: &mut Vec<Effect>) {
        if !self.volumes.is_due(self.volumes.copies_ordered_at, now) {
            return;
        }
        let mut wanted = self.volume_orders(store);
        let volumes = &mut self.volumes;
        volumes.copies_ordered_at = now;
        volumes.busy.retain(|name| store.volume(name).is_some_and(|volume| is_busy(volume)));
        volumes.copied.retain(|name| store.volume(name).is_some_and(|volume| has_copies(volume)));
        let nodes: BTreeSet<NodeId> =
            wanted.keys().chain(volumes.told.keys()).chain(volumes.moves.keys()).copied().collect();
        for node in nodes {
            let orders = wanted.remove(&node).unwrap_or_default();
            let told = volumes.told.get(&node);
            if told.is_some_and(|told| (&told.moves, &told.delete) == (&orders.moves, &orders.delete)) {
                continue;
            }
            let Some(session) = self.fleet.session(node) else { continue };
            volumes.number += 1;
            let version = TableVersion { epoch: self.term, number: volumes.number };
            let orders = VolumeOrders { version, ..orders };
            effects.push(Effect::Session { session, message: ManagerMessage::Volumes(orders.clone()) });
            volumes.told.insert(node, orders);
        }
        let moves = &volumes.moves;
        volumes.told.retain(|node, told| {
            !told.moves.is_empty() || !told.delete.is_empty() || moves.contains_key(node)
        });
    }

    fn volume_orders(&self, store: &Store) -> BTreeMap<NodeId, VolumeOrders> {
        let mut orders: BTreeMap<NodeId, VolumeOrders> = BTreeMap::new();
        for volume in self.volumes.busy(store) {
            let left_over = volume.nodes.iter().filter(|node| volume.is_left_over_on(**node));
            for node in left_over.filter(|node| self.may_be_deleted(volume, **node, store)) {
                orders.entry(*node).or_default().delete.insert(volume.name.clone(), volume.owner.epoch);
            }
            let (Some(from), Some(VolumeMove { id, to, max_rate_bytes, .. })) =
                (volume.owner.node, volume.moving.as_ref().filter(|it| it.stage != MoveStage::TakingOver))
            else {
                continue;
            };
            // What it had of the volume goes first.
            let Some(receiver) = store.node(*to).filter(|_| !volume.leftovers.contains(to)) else { continue };
            let stage = match volume.is_between_nodes() {
                false => SendStage::Copy,
                true if store.volumes_of_move(*id).any(|it| store.is_mounted_on(from, &it.name)) => {
                    SendStage::GoOn
                }
                true => SendStage::Finish,
            };
            let key = MoveKey { id: *id, volume: volume.name.clone() };
            let send =
                MoveOrder::Send { to: *to, index: receiver.index, stage, max_rate_bytes: *max_rate_bytes };
            orders.entry(from).or_default().moves.insert(key.clone(), send);
            let services = store.services_mounting(&volume.name);
            let images = services.map(|service| service.spec.task.container.image.clone()).collect();
            orders.entry(*to).or_default().moves.insert(key, MoveOrder::Receive { from, images });
        }
        for volume in self.volumes.copied.iter().filter_map(|name| store.volume(name)) {
            copy_orders(volume, store, &mut orders);
        }
        orders
    }

    /// Nothing there may mount it any more. What a volume that moved left behind stays until a task runs with what it has become.
    fn may_be_deleted(&self, volume: &Volume, node: NodeId, store: &Store) -> bool {
        if store.may_be_mounted_on(node, &volume.name) {
            return false;
        }
        let is_awaited = volume.removed
            || volume.move_failure.is_some()
            || volume.moving.as_ref().is_some_and(|moving| moving.to == node);
        let services = || store.services_mounting(&volume.name);
        let mut live = services()
            .flat_map(|service| store.tasks_of_service(service.id))
            .filter(|task| task.is_live())
            .peekable();
        is_awaited
            || live.peek().is_none()
            || live.any(|task| self.observations.state(task.id) == Some(TaskState::Running))
    }
}

/// For those who have its warm copies, and for who keeps them up.
fn copy_orders(volume: &Volume, store: &Store, orders: &mut BTreeMap<NodeId, VolumeOrders>) {
    let taking_over = volume.moving.as_ref().filter(|_| volume.is_taken_over()).map(|it| it.id);
    for (node, copy) in &volume.copies {
        let Some(holder) = store.node(*node) else { continue };
        let key = MoveKey { id: copy.id, volume: volume.name.clone() };
        let order = match volume.owner.node {
            _ if copy.dropped => MoveOrder::Drop,
            _ if taking_over == Some(copy.id) => MoveOrder::TakeOver,
            Some(owner) if owner != *node => {
                let epoch = volume.owner.epoch;
                let refresh = MoveOrder::Refresh { to: *node, index: holder.index, epoch };
                orders.entry(owner).or_default().moves.insert(key.clone(), refresh);
                MoveOrder::Hold { from: owner }
            }
            // Nobody sends it anything, and it says how old it is.
            Some(_) | None => MoveOrder::Hold { from: *node },
        };
        orders.entry(*node).or_default().moves.insert(key, order);
    }
}

#[cfg(test)]
mod tests {
    use swarm_model::CopyMoment;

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
