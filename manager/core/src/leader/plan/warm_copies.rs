//! Manages the warm copies of volumes: which nodes store them, and when a volume fails over to a copy.
//!
//! A copy is dropped only when the wanted number of other copies is up to date. A failover happens only if the volume's
//! node is lost, no task there can write any more, and a service requests it; or if an operator has abandoned that
//! node's data. A node that shuts down hands a stack's volumes over once their copy has every write.

use swarm_model::{
    Availability, Failover, MoveState, NodeId, NodeState, OnNodeLoss, Refresh, SnapshotVersion, Timestamp,
    Volume,
};

use super::PlanDraft;
use crate::observed::ObservedState;
use crate::observed::failovers::Standby;
use crate::placement::MovePlanner;
use crate::store::{Action, CopyGroup, Store};

/// The actions for one group are in one log entry, so its volumes never have different owners.
pub(super) fn advance_warm_copies(draft: &mut PlanDraft<'_>) -> Vec<Action> {
    let (store, now) = (draft.store, draft.now);
    let mut actions = Vec::new();
    // A copy's ID is the index of its log entry, so each entry may start only one copy.
    let mut has_started_copy = false;
    for group in CopyGroup::partition(draft.observed.volumes.due_for_copy_check(store, now)) {
        if group.volumes().any(|it| draft.is_volume_claimed(it)) {
            continue;
        }
        let mut next = next_copy_step(&group, draft.observed, store, now);
        if next.is_empty() && !has_started_copy {
            next.extend(add_missing_copy(draft.observed, &group, store));
            has_started_copy = !next.is_empty();
        }
        actions.extend(next);
    }
    actions
}

fn next_copy_step<'a>(
    group: &CopyGroup<'a>,
    observed: &ObservedState,
    store: &'a Store,
    now: Timestamp,
) -> Vec<Action> {
    let is_done = |volume: &Volume, node, id| {
        observed.volumes.move_state(node, id, &volume.name) == Some(&MoveState::Sent)
    };
    let mut copies =
        group.volumes().flat_map(|volume| volume.copies.iter().map(move |(node, it)| (volume, *node, it)));
    if let Some((volume, node, copy)) =
        copies.find(|(volume, node, it)| it.dropped && is_done(volume, *node, it.id))
    {
        return vec![Action::ForgetWarmCopy { volume: volume.name.clone(), node, id: copy.id }];
    }
    let moves =
        group.volumes().filter(|it| it.is_failing_over()).filter_map(|it| Some((it, it.moving.as_ref()?)));
    if let Some((_, first)) = moves.clone().next() {
        return if moves.clone().all(|(volume, it)| is_done(volume, it.to, it.id)) {
            moves.map(|(_, it)| Action::FinishMove { id: it.id }).collect()
        } else if node_state(observed, first.to) == NodeState::Down {
            let reason =
                "the node with the warm (standby) copy also went down, so the volume cannot fail over to it";
            moves.map(|(_, it)| Action::AbortMove { id: it.id, reason: reason.to_owned() }).collect()
        } else {
            Vec::new()
        };
    }
    if let Some(Standby { node: to, .. }) =
        observed.handover_standby(group, store).filter(|it| has_all_writes(it, group, observed, store))
    {
        let hand_over = |it: &Volume| Action::FailOverVolume {
            volume: it.name.clone(),
            to,
            lost_at: now,
            copied_at: now,
            lost: None,
        };
        return group.volumes().map(hand_over).collect();
    }
    if needs_failover(observed, group, store, now) {
        // Once an operator has abandoned the data, a volume that was never copied does not hold the others back.
        let is_copied = |it: &Volume| {
            it.copies.iter().any(|(node, copy)| observed.volumes.copy_snapshot(it, *node, copy.id).is_some())
        };
        let part = group
            .subset(|it| group.owner().is_some() || is_copied(it))
            .filter(|_| !observed.awaits_copy_report(group));
        return part
            .and_then(|it| {
                Some(fail_over(&it, observed.automatic_standby(&it, store).ok()?, observed, store, now))
            })
            .unwrap_or_default();
    }
    let Some(node) = surplus_copy(observed, group, store) else { return Vec::new() };
    group.copies_on(node).map(|(it, _)| Action::DropCopy { volume: it.name.clone(), node }).collect()
}

/// Whether the owner confirms that no task has mounted the volumes since the copy's snapshot.
fn has_all_writes(standby: &Standby, group: &CopyGroup<'_>, observed: &ObservedState, store: &Store) -> bool {
    let (Some(owner), volumes) = (group.owner(), &observed.volumes) else { return false };
    group.copies_on(standby.node).all(|(volume, id)| {
        let Some(MoveState::Refreshing(Refresh { unmounted_since: Some(at), .. })) =
            volumes.move_state(owner, id, &volume.name)
        else {
            return false;
        };
        volumes.copy_snapshot(volume, standby.node, id)
            >= Some(SnapshotVersion { epoch: volume.owner.epoch, at: *at })
            && !store.is_mounted_on(owner, &volume.name)
            && !volumes.may_be_outdated(volume, store)
    })
}

fn fail_over(
    group: &CopyGroup<'_>,
    standby: Standby,
    observed: &ObservedState,
    store: &Store,
    now: Timestamp,
) -> Vec<Action> {
    let (Standby { node: to, copied_at, .. }, from, fleet) = (standby, group.owner(), &observed.fleet);
    let lost_at = from
        .filter(|it| store.node(*it).is_some())
        .map_or(now, |it| fleet.state_since(it).max(fleet.last_contact(it)));
    let lost = Some(Failover { from, at: now, lost_at, copied_at }.lost_writes());
    group
        .volumes()
        .map(|it| Action::FailOverVolume { volume: it.name.clone(), to, lost_at, copied_at, lost })
        .collect()
}

fn needs_failover<'a>(
    observed: &ObservedState,
    group: &CopyGroup<'a>,
    store: &'a Store,
    now: Timestamp,
) -> bool {
    // After a cluster restore, the standby copy may mirror outdated data, so a failover could lose newer data.
    if group.volumes().any(|it| observed.volumes.may_be_outdated(it, store)) {
        return false;
    }
    // If an operator abandoned the data, fail over only if warm copies are still wanted. Otherwise start empty.
    let Some(owner) = group.owner() else { return group.wanted_copies() > 0 };
    // A node that announced its shutdown is not lost, because it is expected to return with all of the data.
    let is_lost = store.node(owner).is_none()
        || observed.failovers.half_dead_nodes.contains(&owner)
        || observed.fleet.lacks_leases(owner) && !observed.fleet.is_expected_back(owner, now);
    is_lost
        && group.services(store).any(|it| it.spec.on_node_loss() == OnNodeLoss::Warm)
        && !group.volumes().any(|it| store.is_mounted_on(owner, &it.name))
}

fn surplus_copy(observed: &ObservedState, group: &CopyGroup<'_>, store: &Store) -> Option<NodeId> {
    let (owner, nodes, wanted) = (group.owner(), group.copy_nodes(), group.wanted_copies());
    if owner.is_some_and(|it| nodes.contains(&it)) {
        return owner;
    } else if owner.is_none() && wanted > 0 || nodes.len() <= wanted {
        return None;
    }
    let is_up_to_date = |node: NodeId| {
        let keeps_up = |(volume, id): (&Volume, u64)| {
            let sent = owner.and_then(|owner| observed.volumes.move_state(owner, id, &volume.name));
            matches!(sent, Some(MoveState::Refreshing(Refresh { problem, .. })) if problem.is_empty())
                && observed.volumes.copy_snapshot(volume, node, id).is_some()
        };
        group.is_whole_on(node)
            && group.copies_on(node).all(keeps_up)
            && can_store_copy(observed, node, store)
    };
    let (current, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|it| is_up_to_date(*it));
    others.first().or(current.first()).copied().filter(|_| current.len() >= wanted)
}

fn node_state(observed: &ObservedState, node: NodeId) -> NodeState {
    if observed.failovers.half_dead_nodes.contains(&node) {
        NodeState::Down
    } else {
        observed.fleet.state(node)
    }
}

fn can_store_copy(observed: &ObservedState, node: NodeId, store: &Store) -> bool {
    let is_active = store.node(node).is_some_and(|node| node.spec.availability == Availability::Active);
    is_active && node_state(observed, node) != NodeState::Down
}

/// Adds a warm copy if the group has too few. If no node fits, the reason is cached until a node or volume changes.
fn add_missing_copy(observed: &mut ObservedState, group: &CopyGroup<'_>, store: &Store) -> Option<Action> {
    let owner = group.owner().filter(|owner| observed.fleet.session(*owner).is_some())?;
    let usable = group
        .copy_nodes()
        .into_iter()
        .filter(|it| group.is_whole_on(*it) && can_store_copy(observed, *it, store));
    if usable.count() >= group.wanted_copies()
        || observed.volumes.placement_errors.contains_key(&group.first().name)
    {
        return None;
    }
    let state = |node| node_state(observed, node);
    match (MovePlanner { store, node_state: &state, volumes: &observed.volumes })
        .node_for_warm_copy(group, owner)
    {
        Ok(node) => group
            .volumes()
            .find(|it| !it.copies.contains_key(&node))
            .map(|it| Action::AddCopy { volume: it.name.clone(), node }),
        Err(reason) => {
            observed
                .volumes
                .placement_errors
                .extend(group.volumes().map(|it| (it.name.clone(), reason.clone())));
            None
        }
    }
}
