//! Tests stopped services: no task runs, and all other state is kept.

use std::time::Duration;

use swarm_model::{
    OverlapPolicy, RestartCondition, Schedule, ServiceMode, ServiceSpec, TaskState, UpdateState,
};
use swarm_sim::script::{TestWorld, specs};

use crate::overview::overview;

const PAST_ALL_DEADLINES: Duration = Duration::from_secs(11 * 60);

/// Stops the service and waits for longer than any deadline.
fn stop(world: &mut TestWorld) {
    world.set_stopped("web", true);
    world.run_for(PAST_ALL_DEADLINES);
    assert!(world.tasks("web").iter().all(|view| view.task.outcome.is_some()));
    let overview = overview(world);
    assert!(overview.problems.is_empty() && overview.activities.is_empty(), "{overview:?}");
    assert!(overview.detail.contains("Stopped: web."), "{}", overview.detail);
}

#[test]
fn every_mode_stops_and_starts_at_the_same_revision() {
    let job = ServiceMode::ReplicatedJob { completions: 5, max_concurrent: 3 };
    for mode in [ServiceMode::Replicated { replicas: 3 }, ServiceMode::Global, job, ServiceMode::GlobalJob] {
        let mut world = TestWorld::with_agents(1, 1, 3);
        let mut spec = ServiceSpec { mode, ..specs::service("web", 1) };
        spec.task.restart.condition = RestartCondition::None;
        world.run_service(&spec, 3);
        let revision = world.service("web").service.revision;
        stop(&mut world);
        world.set_stopped("web", false);
        world.wait_running("web", 3);
        let service = world.service("web").service;
        assert_eq!((service.revision, &*service.spec), (revision, &spec));
    }
}

#[test]
fn a_slot_starts_where_its_data_is() {
    let mut world = TestWorld::with_agents(2, 1, 3);
    let mut spec = specs::service("web", 3);
    spec.task.container.mounts = vec![specs::volume_mount("data-{{.Task.Slot}}", "/data")];
    world.create(&spec);
    let places = |world: &mut TestWorld| {
        world.wait_running("web", 3);
        let mut places: Vec<_> = world.running("web").iter().map(|it| (it.task.slot, it.task.node)).collect();
        places.sort_unstable();
        places
    };
    let before = places(&mut world);
    stop(&mut world);
    world.create(&specs::service("other", 2));
    world.set_stopped("web", false);
    assert_eq!(places(&mut world), before);
}

#[test]
fn a_stopped_schedule_skips_its_runs() {
    let mut world = TestWorld::with_agents(3, 1, 1);
    let schedule = Some(Schedule {
        cron: "*/5 * * * *".to_owned(),
        time_zone: String::new(),
        overlap: OverlapPolicy::Queue,
    });
    let mut spec = ServiceSpec { mode: ServiceMode::GlobalJob, schedule, ..specs::service("web", 1) };
    spec.task.restart.condition = RestartCondition::None;
    world.create(&spec);
    stop(&mut world);
    assert!(world.tasks("web").is_empty());
    world.set_stopped("web", false);
    world.run_for(Duration::from_secs(5 * 60));
    world.wait_running("web", 1);
}

#[test]
fn slot_that_had_failed_starts_again() {
    let mut world = TestWorld::with_agents(4, 1, 1);
    let mut spec = specs::service("web", 1);
    spec.task.restart.condition = RestartCondition::None;
    world.run_service(&spec, 1);
    world.exit_first_task("web", 1);
    world.run_until("the task has failed", |world| world.tasks("web")[0].status.state == TaskState::Failed);
    stop(&mut world);
    world.set_stopped("web", false);
    world.wait_running("web", 1);
}

#[test]
fn an_update_of_a_stopped_service_is_monitored_when_it_starts() {
    for (fails, end) in [(None, UpdateState::Completed), (Some("cannot start"), UpdateState::RollbackStarted)]
    {
        let mut world = TestWorld::with_agents(5, 1, 3);
        let spec = specs::service("web", 3);
        world.run_service(&spec, 3);
        stop(&mut world);
        world.update(specs::with_image(&ServiceSpec { stopped: true, ..spec }, "2"));
        stop(&mut world);
        world.agents.iter_mut().for_each(|agent| agent.start_error = fails);
        world.set_stopped("web", false);

        world.run_until("the update has ended", |world| {
            world.update_state("web") != Some(UpdateState::Updating)
        });
        assert_eq!(world.update_state("web"), Some(end));
        assert!(!world.service("web").service.spec.stopped, "the rollback target was stored as stopped");
        let old = world.tasks("web").iter().filter(|view| view.task.revision == 1).count();
        assert_eq!(old, 3, "no task of the old revision was started");
    }
}

#[test]
fn a_single_slot_stays_stopped_through_an_update_and_is_no_problem() {
    use swarm_model::SystemFields;
    let mut world = TestWorld::with_agents(3, 1, 3);
    let mut spec = specs::service("web", 3);
    world.run_service(&spec, 3);
    for (stopped, version, running) in
        [(vec![1], 0, vec![2, 3]), (vec![1, 3], 1, vec![2]), (vec![], 1, vec![1, 2, 3])]
    {
        spec.labels.set_stopped_slots(stopped.into_iter().collect());
        spec.task.force_update = version;
        world.update(spec.clone().into());
        world.run_for(PAST_ALL_DEADLINES);
        let mut slots =
            Vec::from_iter(world.running("web").iter().map(|it| (it.task.slot, it.task.revision)));
        slots.sort_unstable();
        assert_eq!(slots, Vec::from_iter(running.into_iter().map(|it| (it, version + 1))));
        let overview = overview(&mut world);
        assert!(overview.problems.is_empty() && overview.activities.is_empty(), "{overview:?}");
    }
}

#[test]
fn stopped_containers_start_on_their_nodes_and_new_replicas_are_not_stopped() {
    use swarm_model::SystemFields;
    let mut world = TestWorld::with_agents(3, 1, 3);
    let mut spec = specs::service("web", 4);
    spec.labels.set_has_containers(true);
    world.run_service(&spec, 4);
    let mut apply = |replicas, stopped: &[u32]| {
        spec.mode = specs::service("web", replicas).mode;
        spec.labels.set_stopped_slots(stopped.iter().copied().collect());
        world.update(spec.clone().into());
        world.run_for(PAST_ALL_DEADLINES);
        std::collections::BTreeMap::from_iter(
            world.running("web").iter().map(|it| (it.task.slot, it.task.node)),
        )
    };
    let before = apply(4, &[]);
    for stopped in [&[1, 2, 3][..], &[1, 2], &[1]] {
        apply(4, stopped);
    }
    assert_eq!(apply(4, &[]), before);
    assert_eq!([4, 3, 4].map(|it| apply(it, &[2]).len()), [3, 3, 4]);
}

#[test]
fn replicas_keep_their_tasks_only_in_a_requested_change_of_live_settings() {
    use swarm_model::SystemFields;
    let mut world = TestWorld::with_agents(3, 1, 3);
    let mut spec = specs::service("web", 2);
    spec.labels.set_has_containers(true);
    spec.task.restart.in_place = true;
    world.run_service(&spec, 2);
    for step in 0..8_u64 {
        let (is_requested, changes_more) = (step & 1 == 1, step & 2 == 2);
        let before = Vec::from_iter(world.running("web").iter().map(|it| it.task.id));
        spec.task.limits.memory_bytes = Some((64 + step) << 20);
        spec.labels.set_live_changes(is_requested.then_some(step));
        spec.task.container.env.extend(changes_more.then(|| format!("STEP{step}=1")));
        world.update(spec.clone().into());
        world.run_for(PAST_ALL_DEADLINES);
        let after = world.running("web");
        assert_eq!(after.len(), 2);
        for view in after {
            assert_eq!(before.contains(&view.task.id), is_requested && !changes_more, "step {step}");
            let sent = &world.agent_of(&view.task).tasks()[&view.task.id].assignment;
            assert_eq!(sent.spec.limits, spec.task.limits, "step {step}");
            assert_eq!(sent.settings_version > 0, is_requested, "step {step}");
        }
    }
}
