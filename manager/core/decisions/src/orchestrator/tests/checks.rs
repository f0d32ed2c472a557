//! The invariants that every plan must satisfy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{
    DesiredState, FAILOVER_DELAY, RestartCondition, Service, ServiceSpec, Task, TaskId, TaskState, Timestamp,
    UpdateOrder, UpdateState,
};

use super::super::{ServicePlan, StatusReason, TaskAction};
use super::world::{SimNodeState, World};

#[derive(Debug, Default)]
pub struct InvariantState {
    /// The number of restarts by slot and revision.
    restarts: BTreeMap<(u32, u64), u64>,
    /// The time at which an update took a slot out of service, by slot and target revision.
    taken_down: BTreeMap<(u32, u64), Timestamp>,
}

/// Checks a plan. `before` holds the tasks before the plan, and `world` is the state after it.
pub fn check(before: &BTreeMap<TaskId, Task>, plan: &ServicePlan, world: &mut World) {
    check_slot_count(plan, world);
    if !world.removed {
        check_unknown_nodes(before, plan, world);
        check_task_overlap(plan, world);
        check_update_parallelism(before, plan, world);
        check_restart_delays(before, plan, world);
    }
}

fn check_slot_count(plan: &ServicePlan, world: &World) {
    let slots: BTreeSet<u32> = (world.tasks.values())
        .filter(|task| task.desired < DesiredState::Remove)
        .map(|task| task.slot)
        .collect();
    if world.service.spec.mode.is_global() {
        return;
    }
    let wanted = if world.removed { 0 } else { world.service.replicas() as usize };
    let reasons = &plan.status_reasons;
    let waits = reasons.iter().any(|reason| matches!(reason, StatusReason::ScaleDownWaits { .. }));
    let later = reasons.iter().any(|reason| matches!(reason, StatusReason::CreationWaitsForFencing { .. }));
    let may_differ = waits && slots.len() > wanted || later && slots.len() < wanted;
    assert!(slots.len() == wanted || may_differ, "{wanted} slots wanted: {slots:?}");
}

/// A leader makes no decision that depends on a node that has not reported.
fn check_unknown_nodes(before: &BTreeMap<TaskId, Task>, plan: &ServicePlan, world: &World) {
    for action in &plan.actions {
        let (id, allowed) = match action {
            TaskAction::Create { .. } => continue,
            TaskAction::SetDesired { id, desired } => (id, *desired == DesiredState::Remove),
            TaskAction::Finish { id, .. } | TaskAction::SetUnleased { id, .. } => (id, false),
            TaskAction::Forget { id } => (id, before[id].outcome.is_some()),
        };
        let node = before.get(id).and_then(|task| task.node);
        let unknown = node.is_some_and(|node| world.nodes[&node] == SimNodeState::Unknown);
        assert!(!unknown || allowed, "decided about a task of an unknown node: {action:?}");
    }
}

/// Invariant 4: a slot runs at most two tasks, and two only while one serves until the other runs.
fn check_task_overlap(plan: &ServicePlan, world: &World) {
    let raised = plan.actions.iter().filter_map(|action| match action {
        TaskAction::Create { id, desired: DesiredState::Running, .. }
        | TaskAction::SetDesired { id, desired: DesiredState::Running } => world.tasks.get(id),
        TaskAction::Create { .. }
        | TaskAction::SetDesired { .. }
        | TaskAction::SetUnleased { .. }
        | TaskAction::Finish { .. }
        | TaskAction::Forget { .. } => None,
    });
    for task in raised {
        check_single_writer(task, world);
        let others = (world.tasks.values())
            .filter(|other| other.slot == task.slot && other.id != task.id && other.is_live());
        let others: Vec<&Task> = others.collect();
        assert!(others.len() <= 1, "slot {} has {} others", task.slot, others.len());
        for other in others {
            let lost = other.node.is_some_and(|node| matches!(world.nodes[&node], SimNodeState::Down(_)));
            assert!(lost || is_running(world, other), "slot {}: the other one serves nobody", task.slot);
            // A node runs tasks that share data one after the other.
            let data = world.service.spec.keeps_data()
                && (is_data_elsewhere(world, other) || other.node == task.node);
            let leaves =
                lost || data || is_on(world, other, &[SimNodeState::Draining, SimNodeState::Mismatch]);
            assert!(leaves || order(&world.service) == UpdateOrder::StartFirst, "two of slot {}", task.slot);
        }
    }
}

/// With shared storage, every other task of the slot must have reported its exit or been without a lease for long
/// enough. For a task that never had a lease, an operator must have removed the node.
fn check_single_writer(task: &Task, world: &World) {
    let of_slot = world.tasks.values().filter(|other| other.slot == task.slot && other.id != task.id);
    for other in of_slot.filter(|_| world.service.spec.is_fenced()) {
        let has_exited = world.actual.get(&other.id).is_none_or(|status| status.state.is_final());
        let unleased = match world.service.revisions[&other.revision].is_fenced() {
            true => world.unleased.get(&other.id).is_some_and(|at| world.now.since(*at) >= FAILOVER_DELAY),
            false => other.node.is_some_and(|node| world.nodes[&node] == SimNodeState::Gone),
        };
        let never_ran = !world.ever_started.contains(&other.id) || other.node.is_none();
        assert!(has_exited || unleased || never_ran, "{task:?} starts while {other:?} may write");
    }
}

/// Invariant 5: an update takes at most `parallelism` slots out of service, and none with start-first.
fn check_update_parallelism(before: &BTreeMap<TaskId, Task>, plan: &ServicePlan, world: &mut World) {
    let revision = world.service.revision;
    let mut taken = Vec::new();
    for action in &plan.actions {
        let TaskAction::SetDesired { id, desired: DesiredState::Shutdown } = action else { continue };
        let task = &before[id];
        if !is_running(world, task)
            || !is_on(world, task, &[SimNodeState::Ready])
            || !world.tasks.contains_key(id)
        {
            continue;
        }
        let mut others = world.tasks.values().filter(|other| other.slot == task.slot && other.id != *id);
        if others.any(|other| other.is_live() && is_running(world, other)) {
            continue;
        }
        assert!(is_outdated(&world.service, task.revision), "stopped {task:?} for nothing");
        assert_eq!(order(&world.service), UpdateOrder::StopFirst, "start-first lost slot {}", task.slot);
        let replacements = || {
            let of_slot = world.tasks.values().filter(|other| other.slot == task.slot);
            of_slot.filter(|other| !is_outdated(&world.service, other.revision))
        };
        let has_image = |other: &Task| {
            other.is_live()
                && world.observed.get(&other.id).is_some_and(|it| it.status.state >= TaskState::Ready)
        };
        assert!(replacements().any(has_image), "stopped {task:?} before its successor had its image");
        // The slot's deadline includes the pull.
        let started_at = replacements().filter(|it| it.revision == revision).map(|it| it.created_at).min();
        taken.push(((task.slot, revision), started_at.unwrap_or(world.now)));
    }
    let mut down = std::mem::take(&mut world.checks.taken_down);
    let serves = |slot: u32| {
        world.tasks.values().any(|task| task.slot == slot && task.is_live() && is_running(world, task))
    };
    let failed = |slot: u32| {
        let mut tasks = world.tasks.values();
        tasks.any(|task| task.slot == slot && task.revision == revision && exited_on_its_own(task))
    };
    // A slot has also failed if nodes rejected it as often as the restart policy allows.
    let restart = &world.service.spec.task.restart;
    let is_rejected = |slot: u32| {
        let ended = world.tasks.values().filter(|task| task.slot == slot && task.revision == revision);
        let ended = ended.filter(|task| task.outcome.is_some()).count() as u64;
        let spent = restart.max_attempts > 0 && ended > restart.max_attempts;
        ended > 0 && (spent || restart.condition == RestartCondition::None)
    };
    down.extend(taken.iter().copied());
    // After ten minutes the slot has failed. The failure was tolerated, or the update would have stopped.
    let stuck = |since: Timestamp| world.now.since(since) >= Duration::from_secs(600);
    let wanted =
        |slot: u32| world.tasks.values().any(|task| task.slot == slot && task.desired < DesiredState::Remove);
    down.retain(|(slot, of), since| {
        let is_current = *of == revision && wanted(*slot);
        is_current && !stuck(*since) && !serves(*slot) && !failed(*slot) && !is_rejected(*slot)
    });
    let allowed = match world.service.update.as_ref().map(|update| update.state) {
        Some(UpdateState::Updating) => world.service.spec.update.parallelism,
        Some(UpdateState::RollbackStarted) => world.service.spec.rollback.parallelism,
        // Tolerated failures are retried after the update, without a limit.
        None
        | Some(
            UpdateState::Paused
            | UpdateState::Completed
            | UpdateState::RollbackPaused
            | UpdateState::RollbackCompleted,
        ) => 0,
    };
    assert!(
        taken.is_empty() || allowed == 0 || down.len() as u64 <= allowed,
        "the update holds {down:?} down, {allowed} allowed"
    );
    world.checks.taken_down = down;
    check_paused_update(before, plan, world);
}

fn check_paused_update(before: &BTreeMap<TaskId, Task>, plan: &ServicePlan, world: &World) {
    let update = world.service.update.as_ref();
    let paused = update.is_some_and(|update| {
        update.to_revision == world.service.revision
            && matches!(update.state, UpdateState::Paused | UpdateState::RollbackPaused)
    });
    for action in plan.actions.iter().filter(|_| paused) {
        let TaskAction::Create { slot, revision, .. } = action else { continue };
        let serving = before.values().any(|task| {
            task.slot == *slot
                && task.is_live()
                && is_running(world, task)
                && is_on(world, task, &[SimNodeState::Ready])
                && !(world.service.spec.keeps_data() && is_data_elsewhere(world, task))
                && task.revision != *revision
        });
        assert!(!serving, "a paused update went on with slot {slot}");
    }
}

/// Invariant 12: restarts respect the policy's delay and attempts, across leader changes.
fn check_restart_delays(before: &BTreeMap<TaskId, Task>, plan: &ServicePlan, world: &mut World) {
    for action in &plan.actions {
        let TaskAction::Create { slot, revision, not_before, restarts, .. } = action else { continue };
        let of_slot =
            before.values().filter(|task| task.slot == *slot && task.desired < DesiredState::Remove);
        let Some(newest) = of_slot.max_by_key(|task| task.created_at) else {
            world.checks.restarts.retain(|(of, _), _| of != slot);
            continue;
        };
        let Some(ended) = world.tasks.get(&newest.id).filter(|task| exited_on_its_own(task)) else {
            continue;
        };
        let end = |task: &Task| task.outcome.as_ref().map(|outcome| outcome.at);
        let ended_at = end(ended).unwrap_or(Timestamp::ZERO);
        // If another task of the slot was lost later, the new task replaces that task instead.
        let last = world.tasks.values().filter(|task| task.slot == *slot).filter_map(end).max();
        if ended.revision != *revision || last > Some(ended_at) {
            continue;
        }
        let policy = world.service.revisions[revision].task.restart.clone();
        assert!(*restarts == 1 || *restarts == ended.restarts + 1, "{restarts} after {}", ended.restarts);
        let factor = 1u32.checked_shl(restarts - 1).unwrap_or(u32::MAX);
        let delay = policy.delay.saturating_mul(factor).min(Duration::from_secs(300));
        let starts = not_before.unwrap_or(world.now);
        assert!(starts >= ended_at + delay, "restart {restarts} after {:?}", starts.since(ended_at));
        let count = world.checks.restarts.entry((*slot, *revision)).or_default();
        *count += 1;
        let limit = policy.max_attempts;
        assert!(limit == 0 || !policy.window.is_zero() || *count <= limit, "{count} restarts of {limit}");
    }
    for action in &plan.actions {
        if let TaskAction::SetDesired { id, desired: DesiredState::Running } = action {
            let due = world.tasks[id].not_before.is_none_or(|time| time <= world.now);
            assert!(due, "started before its time");
        }
    }
}

fn exited_on_its_own(task: &Task) -> bool {
    task.desired == DesiredState::Running
        && task
            .outcome
            .as_ref()
            .is_some_and(|outcome| matches!(outcome.state, TaskState::Failed | TaskState::Complete))
}

fn is_running(world: &World, task: &Task) -> bool {
    world.observed.get(&task.id).is_some_and(|seen| seen.status.state == TaskState::Running)
}

fn is_on(world: &World, task: &Task, nodes: &[SimNodeState]) -> bool {
    task.node.is_some_and(|node| nodes.contains(&world.nodes[&node]))
}

/// Whether the slot's data now belongs to a node other than the task's.
fn is_data_elsewhere(world: &World, task: &Task) -> bool {
    world.service.data.get(&task.slot).is_some_and(|owner| owner.node != task.node)
}

/// The tests set the same order for updates and rollbacks.
fn order(service: &Service) -> UpdateOrder {
    let spec = &service.spec;
    if spec.keeps_data() || spec.is_fenced() {
        return UpdateOrder::StopFirst;
    }
    let limited = spec.task.placement.max_replicas_per_node.is_some()
        || !spec.task.container.generic_resources.is_empty();
    let shared = limited || !spec.task.container.mounts.is_empty() || !spec.ports.is_empty();
    spec.update.order.unwrap_or(if shared { UpdateOrder::StopFirst } else { UpdateOrder::StartFirst })
}

/// Whether tasks of this revision must be replaced. The walks change only image, volume and `force_update`.
pub fn is_outdated(service: &Service, revision: u64) -> bool {
    let key = |spec: &ServiceSpec| (spec.task.container.clone(), spec.task.force_update);
    service.revisions.get(&revision).is_none_or(|spec| key(spec) != key(&service.spec))
}
