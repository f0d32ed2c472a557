//! Tests dry runs, notices and the capacity report.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{ClusterOverview, DeployStack, GetCapacity, GetOverview};
use swarm_model::{Availability, ServiceSpec};
use swarm_sim::script::{TestWorld, specs};

use super::{PERCENT, pinned, reserving, run_reporting, use_by_name};

fn overview(world: &mut TestWorld) -> Arc<ClusterOverview> {
    world.query(GetOverview::default()).expect("the leader responds").expect("the overview is new").overview
}

fn dry_run(world: &mut TestWorld, services: &[&ServiceSpec]) -> String {
    let request = DeployStack { dry_run: true, ..specs::deploy_request(&specs::stack("app", services)) };
    world.command(request).expect("the stack is valid").warnings.join("\n")
}

#[test]
fn a_dry_run_counts_what_the_deployment_frees_and_adds() {
    let mut world = TestWorld::with_agents(1, 1, 1);
    let db = reserving("db", 60);
    world.command(specs::deploy_request(&specs::stack("app", &[&db]))).unwrap();
    world.wait_running("db", 1);
    for fitting in [&db, &specs::with_image(&db, "2"), &reserving("db", 90), &reserving("renamed", 60)] {
        assert_eq!(dry_run(&mut world, &[fitting]), "");
    }
    assert!(
        dry_run(&mut world, &[&specs::with_replicas(&db, 3)]).starts_with("two tasks of db would not fit")
    );
    assert!(dry_run(&mut world, &[&db, &reserving("web", 50)]).starts_with("one task of web would not fit"));
    assert_eq!(overview(&mut world).notices, [], "one node gets no notice about its loss");
}

#[test]
fn the_loss_of_a_node_is_a_notice_by_reservations_or_by_use() {
    for (used, reserved, is_short) in [(1, 55, true), (55, 0, true), (20, 30, false)] {
        let mut world = TestWorld::with_agents(2, 1, 3);
        for name in ["a", "b", "c"] {
            world.run_service(&reserving(&format!("{name}-{used}"), reserved), 1);
        }
        world.run_service(&pinned(reserving("pinned", 1), 0), 1);
        run_reporting(&mut world, 3);
        let overview = overview(&mut world);
        assert_eq!(
            (overview.headline.as_str(), overview.notices.len()),
            ("All is well", usize::from(is_short))
        );
        assert!(
            overview
                .notices
                .iter()
                .all(|it| it.cause.contains(&format!("without host-1, b-{used} would not fit")))
        );
        let nodes = world.query(GetCapacity::Cluster).unwrap().nodes;
        let verdicts: Vec<_> = nodes.iter().map(|it| (it.can_lose, it.can_spare)).collect();
        assert_eq!(verdicts, [(!is_short, false), (!is_short, !is_short), (!is_short, !is_short)]);
    }
}

#[test]
fn the_trial_of_a_drain_predicts_the_drain() {
    let mut outcomes = [0, 0];
    for seed in 0..30 {
        let mut world = TestWorld::with_agents(seed, 1, 3);
        let names: Vec<String> = (0..6).map(|it| format!("s{it}")).collect();
        for name in &names {
            let spec = reserving(name, world.random(10..50));
            world.run_service(&spec, 1);
        }
        run_reporting(&mut world, 3);
        let trial = world.query(GetCapacity::WithoutNode("host-1".to_owned())).unwrap();
        world.set_availability(specs::node_id(1), Availability::Drain);
        run_reporting(&mut world, 15);
        let is_empty = world.node(specs::node_id(1)).tasks == 0;
        assert_eq!(trial.nodes[0].shortfalls.is_empty(), is_empty, "seed {seed}: {trial:?}");
        outcomes[usize::from(is_empty)] += 1;
    }
    assert!(outcomes.iter().all(|count| *count >= 5), "{outcomes:?}");
}

#[test]
fn a_node_is_nearly_full_only_after_a_minute_and_while_it_reports() {
    let mut world = TestWorld::with_agents(3, 1, 1);
    world.run_service(&specs::service("search-92", 1), 1);
    run_reporting(&mut world, 54);
    assert_eq!(overview(&mut world).announced_notices, []);
    run_reporting(&mut world, 9);
    let full = overview(&mut world);
    assert!(
        full.problems.is_empty() && full.announced_notices[0].cause.contains("7.3 GiB by search-92.1"),
        "{full:?}"
    );
    world.run_for(Duration::from_secs(45));
    assert_eq!(overview(&mut world).announced_notices, []);
}

#[test]
fn an_oom_notice_names_the_victim_and_the_user_unless_a_limit_was_hit() {
    for (limit, is_shortage) in [(None, true), (Some(50), true), (Some(800), true), (Some(11), false)] {
        let mut world = TestWorld::with_agents(4, 1, 1);
        let mut victim = specs::service("victim-10", 1);
        victim.task.limits.memory_bytes = limit.map(|it| it * PERCENT);
        for spec in [victim, reserving("db-50", 55), specs::service("leak-35", 1)] {
            world.run_service(&spec, 1);
        }
        world.report_memory(0, 0, use_by_name);
        let task = world.running_ids("victim-10")[0];
        if limit.is_none() {
            // The next report may overtake the status of the killed task.
            world.report_memory(0, 0, |name| use_by_name(if name == "victim-10" { "" } else { name }));
        }
        world.agents[0].run_out_of_memory(task);
        world.run_for(Duration::from_secs(20));
        let notices = overview(&mut world).notices.clone();
        assert_eq!(notices.len(), usize::from(is_shortage));
        assert!(notices.iter().all(|it| it.cause.contains("MiB by victim-10.1")), "{notices:?}");
        assert!(
            notices.iter().all(|it| it
                .cause
                .starts_with("the kernel killed victim-10.1; last measured use: 2.7 GiB by leak-35.1")),
            "{notices:?}"
        );
    }
}

#[test]
fn suggested_sizes_cover_the_peak_and_state_their_history() {
    let mut world = TestWorld::with_agents(5, 1, 1);
    world.command(specs::deploy_request(&specs::stack("app", &[&specs::service("app_web-10", 2)]))).unwrap();
    world.wait_running("app_web-10", 2);
    world.report_memory(0, 0, |_| use_by_name("peak-25"));
    run_reporting(&mut world, 123);
    let report = world.query(GetCapacity::Services("app".to_owned())).unwrap();
    assert_eq!(
        (report.services[0].used_bytes, report.services[0].peak_bytes),
        (Some(10 * PERCENT), Some(25 * PERCENT))
    );
    let lines: Vec<&str> = report.compose["app"].lines().map(str::trim).collect();
    assert_eq!(
        lines,
        [
            "services:",
            "web-10:",
            "deploy:",
            "resources:",
            "reservations: {memory: 2464M}",
            "limits: {memory: 4096M}"
        ]
    );
    assert!(report.summary.concat().contains("minutes of history"), "{report:?}");
}

#[test]
fn suggested_reservations_fit_together() {
    let mut world = TestWorld::with_agents(6, 1, 1);
    for name in ["a-44", "b-42"] {
        world.run_service(&specs::service(name, 1), 1);
    }
    run_reporting(&mut world, 3);
    let sizes = world.query(GetCapacity::Cluster).unwrap().services;
    let sum: u64 = sizes.iter().map(|it| it.suggested_bytes.unwrap().0).sum();
    assert!((86 * PERCENT..95 * PERCENT).contains(&sum), "{sizes:?}");
}
