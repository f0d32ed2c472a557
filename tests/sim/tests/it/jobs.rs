//! Tests jobs: completions, concurrency limits, global jobs and schedules.

use std::time::Duration;

use swarm_model::{
    Availability, OverlapPolicy, RestartCondition, Schedule, ServiceMode, ServiceSpec, UpdateState,
};
use swarm_sim::script::{TestWorld, specs};

fn job(mode: ServiceMode) -> ServiceSpec {
    let mut spec = ServiceSpec { mode, ..specs::service("job", 1) };
    spec.task.restart.condition = RestartCondition::OnFailure;
    spec
}

fn replicated(completions: u32, max_concurrent: u32) -> ServiceSpec {
    job(ServiceMode::ReplicatedJob { completions, max_concurrent })
}

/// Completes the job's tasks one by one until none runs for a while. Returns the peak number of concurrent tasks.
fn complete_tasks(world: &mut TestWorld) -> usize {
    let (mut peak, mut idle) = (0, 0);
    let mut steps = 0;
    while idle < 20 {
        steps += 1;
        assert!(steps < 10_000, "the job keeps starting tasks");
        let running = world.running("job");
        peak = peak.max(running.len());
        idle = if running.is_empty() { idle + 1 } else { 0 };
        running.first().into_iter().for_each(|task| world.agent_of(&task.task).exit_task(task.task.id, 0));
        world.run_for(Duration::from_millis(200));
    }
    peak
}

fn succeeded_count(world: &mut TestWorld) -> usize {
    let tasks = world.tasks("job");
    tasks.iter().filter(|view| view.status.exit_code == Some(0)).count()
}

#[test]
fn job_reaches_its_completions_within_its_concurrency_limit() {
    let mut world = TestWorld::with_agents(41, 1, 3);
    let spec = replicated(7, 2);
    world.create(&spec);
    assert_eq!((complete_tasks(&mut world), succeeded_count(&mut world)), (2, 7));
    assert_eq!(world.service("job").completed_slots, Some(7));
    let written = world.entries_written();
    world.run_for(Duration::from_secs(120));
    assert_eq!(world.entries_written(), written, "done is done");
    world.update(specs::with_image(&spec, "2"));
    assert_eq!((complete_tasks(&mut world), succeeded_count(&mut world)), (2, 14));
    let status = world.service("job").service.update.clone().expect("it ran again");
    assert_eq!((status.state, &*status.message), (UpdateState::Completed, "completed: 7 of 7 succeeded"));
}

#[test]
fn failed_task_is_retried_up_to_max_attempts() {
    let mut world = TestWorld::with_agents(42, 1, 1);
    let mut spec = replicated(1, 0);
    spec.task.restart.max_attempts = 2;
    world.create(&spec);
    for _ in 0..3 {
        world.wait_running("job", 1);
        world.exit_first_task("job", 3);
        world.run_until("it ended", |world| world.running("job").is_empty());
    }
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.tasks("job").len(), 3);
    // Without restarts, the next run fails after its first failed task.
    spec.task.restart.max_attempts = 0;
    spec.task.restart.condition = RestartCondition::None;
    world.update(specs::with_image(&spec, "2"));
    world.wait_running("job", 1);
    world.exit_first_task("job", 3);
    world.run_until("the run failed", |world| {
        let status = world.service("job").service.update.clone().expect("it ran again");
        status.state == UpdateState::Paused && status.message.contains("exit code 3")
    });
}

#[test]
fn job_completes_despite_a_lost_or_drained_node() {
    let mut world = TestWorld::with_agents(43, 1, 3);
    world.create(&replicated(3, 0));
    world.wait_running("job", 3);
    world.power_off(2);
    let lost = world.agents[2].node;
    world.run_until("it runs elsewhere", |world| !world.hosts("job").contains(&lost));
    world.wait_running("job", 3);
    let drained = world.agents[1].node;
    world.set_availability(drained, Availability::Drain);
    world.run_until("it is empty", |world| !world.hosts("job").contains(&drained));
    world.wait_running("job", 3);
    assert_eq!((complete_tasks(&mut world), succeeded_count(&mut world)), (3, 3));
}

#[test]
fn a_global_job_runs_once_on_each_node_and_on_those_that_join_later() {
    let mut world = TestWorld::with_agents(44, 1, 2);
    world.create(&job(ServiceMode::GlobalJob));
    assert_eq!((complete_tasks(&mut world), succeeded_count(&mut world)), (2, 2));
    world.join(2);
    assert_eq!((complete_tasks(&mut world), succeeded_count(&mut world)), (1, 3));
    let node = world.nodes()[1].node.id;
    for availability in [Availability::Drain, Availability::Active] {
        world.set_availability(node, availability);
        world.run_for(Duration::from_secs(5));
    }
    assert_eq!((world.running("job").len(), world.tasks("job").len()), (0, 3));
}

fn scheduled(overlap: OverlapPolicy) -> ServiceSpec {
    let schedule = Schedule { cron: "*/5 * * * *".to_owned(), time_zone: String::new(), overlap };
    ServiceSpec { schedule: Some(schedule), ..replicated(1, 0) }
}

fn minutes(minutes: u64) -> Duration {
    Duration::from_secs(60 * minutes)
}

/// The simulated clock starts 13 minutes and 20 seconds past the hour.
#[test]
fn scheduled_job_runs_on_time_and_once_for_all_missed_runs() {
    let mut world = TestWorld::with_agents(45, 1, 1);
    let spec = scheduled(OverlapPolicy::Skip);
    world.create(&spec);
    let reasons: Vec<_> = world.service("job").status_reasons.iter().map(ToString::to_string).collect();
    assert_eq!(reasons, ["next run at 2023-11-14 22:15 UTC"]);
    world.run_for(minutes(1));
    assert_eq!(world.tasks("job").len(), 0);
    world.run_for(minutes(1));
    assert_eq!((complete_tasks(&mut world), succeeded_count(&mut world)), (1, 1));
    // A new version does not run before the next scheduled time.
    world.update(specs::with_image(&spec, "2"));
    world.run_for(minutes(2));
    assert_eq!(world.tasks("job").len(), 1);
    world.run_for(minutes(3));
    assert_eq!((complete_tasks(&mut world), succeeded_count(&mut world)), (1, 2));
    let newest = |world: &mut TestWorld| {
        let tasks = world.tasks("job");
        let newest = tasks.into_iter().max_by_key(|view| view.task.created_at).expect("it ran");
        newest.spec.expect("it is known").task.container.image.name.clone()
    };
    assert_eq!(newest(&mut world), "docker.io/library/web:2");
    world.crash(0);
    world.run_for(minutes(13));
    world.start(0);
    world.run_for(Duration::from_secs(20));
    assert_eq!((complete_tasks(&mut world), succeeded_count(&mut world)), (1, 3));
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.tasks("job").len(), 3);
    assert!(world.service("job").service.revisions.len() <= 5, "runs are no versions");
}

#[test]
fn scheduled_runs_do_not_overlap() {
    for (overlap, expect) in [(OverlapPolicy::Skip, 0), (OverlapPolicy::Queue, 1)] {
        let mut world = TestWorld::with_agents(46, 1, 1);
        world.create(&scheduled(overlap));
        world.run_for(minutes(2 + 11));
        assert_eq!(world.tasks("job").len(), 1);
        world.exit_first_task("job", 0);
        world.run_for(minutes(1));
        assert_eq!(world.running("job").len(), expect, "{overlap:?}");
    }
}

#[test]
fn a_node_that_is_down_does_not_keep_the_others_from_their_next_run() {
    let mut world = TestWorld::with_agents(47, 1, 3);
    let schedule = scheduled(OverlapPolicy::Skip).schedule;
    world.create(&ServiceSpec { schedule, ..job(ServiceMode::GlobalJob) });
    world.run_for(minutes(2));
    world.wait_running("job", 3);
    let lost = world.agents[2].node;
    world.power_off(2);
    for _ in 0..2 {
        let open = world.running("job").into_iter().filter(|view| view.task.node != Some(lost));
        open.for_each(|task| world.agent_of(&task.task).exit_task(task.task.id, 0));
        world.run_for(minutes(5));
    }
    assert!(succeeded_count(&mut world) >= 4, "{}", world.history());
}

#[test]
fn schedule_without_a_future_date_is_rejected() {
    let mut world = TestWorld::with_agents(47, 1, 1);
    let mut spec = scheduled(OverlapPolicy::Skip);
    spec.schedule.as_mut().expect("it has one").cron = "0 0 30 2 *".to_owned();
    let refused = world.try_create(&spec).expect_err("never");
    let cause = std::error::Error::source(&refused).map(ToString::to_string).unwrap_or_default();
    assert!(cause.contains("matches no future date"), "{cause}");
}

#[test]
fn slots_that_are_added_to_a_scheduled_job_wait_for_its_next_run() {
    let mut world = TestWorld::with_agents(48, 1, 1);
    let spec = scheduled(OverlapPolicy::Skip);
    world.create(&spec);
    world.run_for(minutes(2));
    complete_tasks(&mut world);
    world.update(ServiceSpec { mode: replicated(3, 0).mode, ..spec }.into());
    world.run_for(minutes(2));
    assert_eq!(world.tasks("job").len(), 1);
    assert_eq!(world.service("job").smaller_run_slots, Some(1));
    assert_eq!(crate::overview::overview(&mut world).problems, []);
    world.run_for(minutes(3));
    assert_eq!(complete_tasks(&mut world), 3);
    assert_eq!(world.service("job").smaller_run_slots, None);
}

#[test]
fn a_rollback_of_a_jobs_label_keeps_its_image_and_runs_nothing() {
    let mut world = TestWorld::with_agents(49, 1, 1);
    world.create(&replicated(1, 0));
    complete_tasks(&mut world);
    let second = world.update(specs::with_image(&replicated(1, 0), "2")).service.spec.clone();
    complete_tasks(&mut world);
    world.update(
        ServiceSpec { labels: [("team".to_owned(), "a".to_owned())].into(), ..(*second).clone() }.into(),
    );
    let labelled = world.service("job").service.spec.clone();
    world.update(ServiceSpec { mode: replicated(1, 1).mode, ..(*labelled).clone() }.into());
    world.update(labelled);
    [true, false].into_iter().for_each(|it| world.set_stopped("job", it));
    assert_eq!(world.roll_back("job", None).unwrap().service.spec, second);
    assert_eq!(complete_tasks(&mut world), 0);
}

#[test]
fn a_job_does_not_wait_for_a_service_that_a_stack_rollback_has_removed() {
    let mut world = TestWorld::with_agents(50, 1, 1);
    let (first, cache) = (replicated(1, 0), specs::service("cache", 1));
    let mut second = (*specs::with_image(&first, "2")).clone();
    second
        .depends_on
        .insert("cache".to_owned(), specs::dependency(swarm_model::DependencyCondition::Started));
    for services in [&[&first][..], &[&second, &cache]] {
        world.command(specs::deploy_request(&specs::stack("shop", services))).unwrap();
        assert_eq!(complete_tasks(&mut world), 1);
        world.run_for(minutes(1));
    }
    let rollback = swarm_manager_core::api::RollbackStack {
        name: "shop".to_owned(),
        to_revision: None,
        version: None,
        dry_run: false,
        keep_failed: false,
    };
    world.command(rollback).unwrap();
    world.run_for(minutes(10));
    let mut partial = specs::deploy_request(&specs::stack("shop", &[&specs::service("web", 1)]));
    partial.keep_removed = true;
    world.command(partial).unwrap();
    world.run_for(minutes(1));
    let mut kept = (*world.service("job").service.spec).clone();
    assert_eq!(kept.depends_on, second.depends_on);
    kept.task.force_update += 1;
    world.update(kept.into());
    assert_eq!(complete_tasks(&mut world), 1);
}

#[test]
fn the_plan_for_a_scheduled_job_between_runs_counts_no_tasks() {
    let (mut world, spec) = (TestWorld::with_agents(51, 1, 1), scheduled(OverlapPolicy::Skip));
    let created = world.command(specs::deploy_request(&specs::stack("shop", &[&spec]))).unwrap();
    assert!(created.changes.iter().all(|it| it.tasks == 0));
    let larger = ServiceSpec { mode: replicated(3, 0).mode, ..spec };
    let view = world.command(specs::deploy_request(&specs::stack("shop", &[&larger]))).unwrap();
    assert_eq!(Vec::from_iter(view.changes.iter().map(|it| it.tasks)), [0]);
}
