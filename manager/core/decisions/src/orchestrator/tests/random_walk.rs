//! Applies random events and checks every plan. Then all faults are repaired, and the service must converge.

use std::time::Duration;

use swarm_model::{
    DesiredState, FailureAction, NodeId, RestartCondition, ServiceMode, ServiceSpec, TaskId, TaskState,
    UpdateOrder, UpdateState,
};

use super::checks::is_outdated;
use super::world::{SimNodeState, World, status};
use super::{script, spec};

const WALKS: u64 = 300;
const STEPS: usize = 120;
/// The number of plans without an event after which the orchestrator counts as looping.
const MAX_DECISIONS: usize = 10;
/// The number of wake-ups within which a repaired cluster must converge. Backoffs and small updates need far fewer.
const MAX_WAKEUPS: usize = 5_000;

#[test]
fn random_events_keep_all_invariants_and_converge() {
    for seed in 0..WALKS {
        let mut rng = SplitMix64(seed);
        let mut spec = spec::default_spec("web");
        if seed % 4 == 0 {
            spec::set(&mut spec, "volume=data");
        }
        if seed % 5 == 0 {
            spec::set(&mut spec, "node-loss=fence");
        }
        randomize_spec(&mut spec, &mut rng);
        let mut world = World::new(spec, 3);
        let walked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| walk(&mut world, &mut rng)));
        assert!(
            walked.is_ok(),
            "seed {seed} failed for the reason above; last plans:\n{}\ntasks:\n  {}\n{:?}\n{:?}",
            Vec::from(world.recent_plans.clone()).join("\n"),
            script::describe_tasks(&world).join("\n  "),
            world.service.update,
            world.nodes
        );
    }
}

fn walk(world: &mut World, rng: &mut SplitMix64) {
    plan_until_stable(world);
    for _ in 0..STEPS {
        apply_random_event(world, rng);
        plan_until_stable(world);
    }
    repair_all(world);
    assert_converged(world);
}

fn apply_random_event(world: &mut World, rng: &mut SplitMix64) {
    match rng.below(24) {
        0..8 => report_random_status(world, rng),
        8..11 => drop(world.run_agents()),
        11 => {
            let mut spec = (*world.service.spec).clone();
            spec.mode = ServiceMode::Replicated { replicas: rng.below(6) as u32 };
            world.change_spec(spec);
        }
        12 => {
            let mut spec = (*world.service.spec).clone();
            randomize_spec(&mut spec, rng);
            world.change_spec(spec);
        }
        13 if world.service.revisions.len() > 1 => {
            let revisions: Vec<u64> = world.service.revisions.keys().copied().collect();
            let to = revisions[rng.below(revisions.len() as u64) as usize];
            if to != world.service.revision {
                world.roll_back_manually(to);
            }
        }
        14..17 => {
            let node = NodeId::from_u128(u128::from(1 + rng.below(world.nodes.len() as u64)));
            if world.nodes[&node] == SimNodeState::Gone {
                return;
            }
            let is = match rng.below(8) {
                0 => SimNodeState::Draining,
                1 => SimNodeState::Mismatch,
                2 => SimNodeState::Down(world.now),
                3 => SimNodeState::Gone,
                _ => SimNodeState::Ready,
            };
            if is == SimNodeState::Gone && rng.below(4) > 0 {
                return;
            }
            if is == SimNodeState::Gone {
                world.nodes.insert(NodeId::from_u128(world.nodes.len() as u128 + 1), SimNodeState::Ready);
            }
            world.set_node(node, is);
            world.place();
        }
        17 => world.change_leader(),
        18 if world.service.spec.keeps_data() && rng.below(2) == 0 => {
            relocate(world, |is| !matches!(is, SimNodeState::Ready | SimNodeState::Unknown))
        }
        18 => {
            world.has_capacity = rng.below(3) > 0;
            world.place();
        }
        19 => drop(world.failing_images.insert(random_image(rng), 1)),
        20 => world.failing_images.clear(),
        21 => {
            if world.missing_images.is_empty() {
                world.missing_images.insert(random_image(rng));
            } else {
                world.missing_images.clear();
            }
        }
        _ => {
            let millis = [1, 100, 5_000, 20_000, 400_000][rng.below(5) as usize];
            let time = world.now + Duration::from_millis(1 + rng.below(millis));
            world.now = world.next_wakeup.filter(|_| rng.below(2) == 0).unwrap_or(time).max(world.now);
        }
    }
}

/// Abandons the data on nodes whose state matches `is_abandoned`, as an operator would.
fn relocate(world: &mut World, is_abandoned: impl Fn(SimNodeState) -> bool) {
    for owner in world.service.data.values_mut() {
        if owner.node.is_some_and(|node| is_abandoned(world.nodes[&node])) {
            owner.node = None;
        }
    }
    world.place();
}

/// Reports a random valid next state for a random task.
fn report_random_status(world: &mut World, rng: &mut SplitMix64) {
    let placed: Vec<TaskId> =
        world.tasks.values().filter(|task| task.node.is_some()).map(|task| task.id).collect();
    if placed.is_empty() {
        return;
    }
    let id = placed[rng.below(placed.len() as u64) as usize];
    let before = world.actual.get(&id).map_or(TaskState::Assigned, |status| status.state);
    let wanted = world.tasks[&id].desired;
    let next = match rng.below(12) {
        0 => TaskState::Preparing,
        1..6 if wanted == DesiredState::Running => TaskState::Running,
        6 if wanted == DesiredState::Running => TaskState::Complete,
        7 | 8 => TaskState::Failed,
        9 if before < TaskState::Starting => TaskState::Rejected,
        _ if wanted >= DesiredState::Shutdown => TaskState::Shutdown,
        _ => TaskState::Ready,
    };
    if next > before && !before.is_final() {
        world.report(id, status(next, None, ""));
    }
}

fn random_image(rng: &mut SplitMix64) -> String {
    format!("v{}", rng.below(4))
}

fn randomize_spec(spec: &mut ServiceSpec, rng: &mut SplitMix64) {
    spec.mode = ServiceMode::Replicated { replicas: rng.below(6) as u32 };
    spec.task.container.image.name = random_image(rng);
    spec.task.force_update += u64::from(rng.below(8) == 0);
    // A version with data may follow a version without data, and be rolled back.
    if rng.below(6) == 0 {
        match spec.task.container.mounts.pop() {
            Some(_) => {}
            None => spec::set(spec, "volume=data"),
        }
    }
    let order = [None, Some(UpdateOrder::StartFirst), Some(UpdateOrder::StopFirst)][rng.below(3) as usize];
    for policy in [&mut spec.update, &mut spec.rollback] {
        policy.order = order;
        policy.parallelism = rng.below(4);
        policy.delay = Duration::from_secs(rng.below(2) * 7);
        policy.monitor = Duration::from_secs(rng.below(3) * 5);
        policy.max_failure_ratio_millionths = [0, 0, 340_000, 1_000_000][rng.below(4) as usize];
        policy.failure_action = match rng.below(3) {
            0 => FailureAction::Pause,
            1 => FailureAction::Continue,
            _ => FailureAction::Rollback,
        };
    }
    if spec.rollback.failure_action == FailureAction::Rollback {
        spec.rollback.failure_action = FailureAction::Pause;
    }
    let restart = &mut spec.task.restart;
    restart.condition = match rng.below(6) {
        0 => RestartCondition::None,
        1 => RestartCondition::OnFailure,
        _ => RestartCondition::Any,
    };
    restart.delay = Duration::from_millis([0, 100, 5_000][rng.below(3) as usize]);
    restart.max_attempts = [0, 0, 2, 7][rng.below(4) as usize];
    restart.window = Duration::from_secs([0, 0, 30][rng.below(3) as usize]);
}

/// Plans until a plan is empty, which must take only a few plans without events.
fn plan_until_stable(world: &mut World) {
    for _ in 0..MAX_DECISIONS {
        if world.decide().is_empty() {
            return;
        }
    }
    panic!("plans go on without anything happening");
}

/// Repairs all faults, lets agents act, and advances the clock until nothing more is planned.
fn repair_all(world: &mut World) {
    world.has_capacity = true;
    world.failing_images.clear();
    world.missing_images.clear();
    for node in world.nodes.clone().into_keys() {
        if world.nodes[&node] != SimNodeState::Gone {
            world.set_node(node, SimNodeState::Ready);
        }
    }
    world.nodes.insert(NodeId::from_u128(world.nodes.len() as u128 + 1), SimNodeState::Ready);
    relocate(world, |is| is == SimNodeState::Gone);
    plan_until_stable(world);
    for _ in 0..MAX_WAKEUPS {
        if !world.run_agents().is_empty() {
            plan_until_stable(world);
            continue;
        }
        let Some(wakeup) = world.next_wakeup else { return };
        world.now = world.now.max(wakeup);
        plan_until_stable(world);
    }
    panic!("it does not come to rest");
}

fn assert_converged(world: &World) {
    let service = &world.service;
    let update = service.update.as_ref().filter(|update| update.to_revision == service.revision);
    let state = update.map(|update| update.state);
    assert!(!matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted)), "{update:?}");
    let paused = matches!(state, Some(UpdateState::Paused | UpdateState::RollbackPaused));
    let policy = &service.spec.task.restart;
    let may_end = policy.condition != RestartCondition::Any || policy.max_attempts > 0;
    let mut slots: std::collections::BTreeMap<u32, Vec<_>> = std::collections::BTreeMap::new();
    for task in world.tasks.values() {
        slots.entry(task.slot).or_default().push(task);
    }
    assert_eq!(slots.len(), service.replicas() as usize);
    for (slot, tasks) in slots {
        let live: Vec<_> = tasks.iter().filter(|task| task.is_live()).collect();
        let running = live.iter().filter(|task| {
            world.observed.get(&task.id).is_some_and(|seen| seen.status.state == TaskState::Running)
        });
        assert_eq!(running.count(), live.len(), "slot {slot}: not all live tasks run: {live:?}");
        assert!(
            live.len() == 1 || live.is_empty() && (may_end || paused),
            "slot {slot}: {live:?}, {update:?}"
        );
        // If a failure of the new version is tolerated and not retried, the old version keeps serving.
        assert!(
            paused || may_end || live.iter().all(|task| !is_outdated(service, task.revision)),
            "slot {slot}: {live:?}"
        );
        let ended = tasks.iter().filter(|task| task.outcome.is_some()).count();
        assert_eq!(ended + live.len(), tasks.len(), "slot {slot}: something is still stopping");
        assert!(ended <= 8, "slot {slot} keeps {ended} records");
    }
}

/// A SplitMix64 generator, so that a seed reproduces a walk.
struct SplitMix64(u64);

impl SplitMix64 {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }
}
