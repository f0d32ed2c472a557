//! Tests the restart backoff of a policy with `backoff_reset`.

use std::time::Duration;

use swarm_sim::script::{TestWorld, specs};

/// Makes the task exit after each `(seconds, exit code)` run. Returns the replacements' delays in whole seconds, and
/// the last replacement's count of consecutive restarts.
fn restart_delays(runs: &[(u64, i32)]) -> (Vec<u64>, u32) {
    let mut world = TestWorld::with_agents(91, 1, 1);
    let mut spec = specs::service("worker", 1);
    spec.task.restart.delay = Duration::from_secs(1);
    spec.task.restart.backoff_reset = Some(Duration::from_secs(10));
    world.run_service(&spec, 1);
    let mut delays = Vec::new();
    for (seconds, exit_code) in runs {
        world.run_for(Duration::from_secs(*seconds));
        let task = world.exit_first_task("worker", *exit_code);
        let is_replaced =
            |world: &mut TestWorld| world.running("worker").iter().any(|it| it.task.id != task.id);
        world.run_until("the successor runs", is_replaced);
        let ended = world.tasks("worker").into_iter().find(|it| it.task.id == task.id).expect("it is kept");
        let start = world.running("worker")[0].task.not_before.expect("the successor was delayed");
        delays.push(start.since(ended.status.at).as_secs());
    }
    (delays, world.running("worker")[0].task.restarts)
}

#[test]
fn a_crash_after_a_long_run_resets_the_delay_and_still_counts() {
    assert_eq!(restart_delays(&[(1, 1), (1, 1), (1, 1), (11, 1), (1, 1)]), (vec![1, 2, 4, 1, 2], 5));
}

#[test]
fn exit_code_0_after_a_long_run_is_not_a_crash() {
    assert_eq!(restart_delays(&[(11, 0), (11, 0), (11, 0)]), (vec![1, 1, 1], 1));
    assert_eq!(restart_delays(&[(1, 0), (1, 0)]), (vec![1, 2], 2));
}

#[test]
fn a_failing_pull_is_not_retried_at_the_rate_of_crashes() {
    let mut world = TestWorld::with_agents(92, 1, 1);
    world.agents.iter_mut().for_each(|agent| agent.prepare_error = Some("image not found"));
    let mut spec = specs::service("worker", 1);
    spec.task.restart.backoff_reset = Some(Duration::from_secs(10));
    world.create(&spec);
    // The first two retries are due after 5 s and 15 s.
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.tasks("worker").len(), 2);
}

#[test]
fn scaling_down_replicas_with_an_identity_removes_exited_ones_and_then_the_highest_numbers() {
    let mut world = TestWorld::with_agents(1, 1, 4);
    let mut spec = specs::service("web", 4);
    spec.task.restart.in_place = true;
    spec.task.restart.condition = swarm_model::RestartCondition::None;
    world.run_service(&spec, 4);
    let task = |world: &mut TestWorld, slot| {
        world.running("web").into_iter().find(|view| view.task.slot == slot).unwrap().task
    };
    let scale = |world: &mut TestWorld, replicas| {
        world.update(specs::with_replicas(&spec, replicas));
        world.run_for(Duration::from_secs(60));
        world.running("web").iter().map(|view| view.task.slot).collect::<std::collections::BTreeSet<_>>()
    };
    // Slot 1 moves to the node of slot 2, which other services would lose first.
    for slot in [4, 3] {
        let node = task(&mut world, slot).node.unwrap();
        world.set_availability(node, swarm_model::Availability::Pause);
    }
    let node = task(&mut world, 1).node.unwrap();
    world.set_availability(node, swarm_model::Availability::Drain);
    world.run_for(Duration::from_secs(30));
    assert_eq!(scale(&mut world, 3), [1, 2, 3].into());

    let first = task(&mut world, 1);
    world.agent_of(&first).exit_task(first.id, 1);
    world.run_for(Duration::from_secs(10));
    assert_eq!(scale(&mut world, 2), [2, 3].into());
}
