//! Tests placement by memory use. Each node has 8 GiB, and a service named `NAME-N` uses N percent of that.

mod forecasts;
mod moves;

use std::time::Duration;

use swarm_manager_core::api::Explain;
use swarm_manager_core::interface::TaskMemory;
use swarm_model::{Availability, ServiceSpec, SpreadBy, UpdateOrder, UpdateState};
use swarm_sim::script::{TestWorld, specs};

const PERCENT: u64 = (8 << 30) / 100;

fn use_by_name(name: &str) -> TaskMemory {
    let percent = name.rsplit_once('-').and_then(|(_, number)| number.parse().ok()).unwrap_or(0);
    TaskMemory { bytes: percent * PERCENT, has_anonymous_volumes: name.contains("image-volume") }
}

/// Lets all nodes report every three seconds.
pub fn run_reporting(world: &mut TestWorld, seconds: u64) {
    for _ in 0..seconds.div_ceil(3) {
        (0..world.agents.len()).for_each(|host| world.report_memory(host, 0, use_by_name));
        world.run_for(Duration::from_secs(3));
    }
}

pub fn reserving(name: &str, percent: u64) -> ServiceSpec {
    let mut spec = specs::service(name, 1);
    spec.task.reservations.memory_bytes = percent * PERCENT;
    spec
}

fn pinned(mut spec: ServiceSpec, host: usize) -> ServiceSpec {
    spec.task.placement.constraints.push(specs::constraint(&format!("node.hostname==host-{host}")));
    spec
}

fn hosts(world: &mut TestWorld, service: &str) -> Vec<usize> {
    let mut hosts: Vec<usize> =
        world.running(service).iter().filter_map(|it| Some(world.host_of(it.task.node?))).collect();
    hosts.sort_unstable();
    hosts
}

#[test]
fn a_new_task_avoids_the_full_node_and_explains_why() {
    for reserved in [0, 20] {
        let mut world = TestWorld::with_agents(1, 1, 2);
        world.run_service(&pinned(specs::service("search-88", 1), 0), 1);
        world.run_service(&pinned(specs::service("idle", 3), 1), 3);
        world.run_for(Duration::from_secs(1));
        let entries = world.entries_written();
        run_reporting(&mut world, 6);
        assert_eq!(world.entries_written(), entries, "reports write nothing to the log");
        world.run_service(&reserving("new", reserved), 1);
        assert_eq!(hosts(&mut world, "new"), [1]);
        let facts = world.query(Explain { object: "new".to_owned(), kind: None }).unwrap().facts;
        assert!(
            format!("{facts:?}")
                .contains("new.1 on host-1: the other nodes were more likely to run out of memory")
        );
    }
}

#[test]
fn services_of_unknown_size_share_the_nodes_in_proportion_to_free_memory() {
    // The services are either not measured yet, or measured before they have taken their memory.
    for (gib, is_measured) in
        [[1, 1, 2], [2, 2, 3], [1, 2, 4], [4, 4, 4]].into_iter().flat_map(|it| [(it, false), (it, true)])
    {
        let mut world = TestWorld::with_agents(2, 1, 3);
        for (host, gib) in gib.into_iter().enumerate() {
            world.agents[host].engine.memory_limit_bytes = Some(gib << 30);
            world.restart_agent(host);
        }
        run_reporting(&mut world, 3);
        let mut counts = [0_u64; 3];
        for name in (0..12).map(|it| format!("new{it}")) {
            world.run_service(&specs::service(&name, 1), 1);
            let host = hosts(&mut world, &name)[0];
            counts[host] += 1;
            if is_measured {
                world.report_memory(host, 0, use_by_name);
            }
        }
        let total: u64 = gib.iter().sum();
        assert!(
            (0..3).all(|host| counts[host] <= (12 * gib[host]).div_ceil(total) + 1),
            "{gib:?} {is_measured}: {counts:?}"
        );
    }
}

#[test]
fn a_node_whose_reports_stop_does_not_seem_empty() {
    let mut world = TestWorld::with_agents(3, 1, 2);
    world.run_service(&pinned(specs::service("web-15", 3), 1), 3);
    world.report_memory(0, 40 * PERCENT, use_by_name);
    for _ in 0..5 {
        world.report_memory(1, 0, use_by_name);
        world.run_for(Duration::from_secs(10));
    }
    world.run_service(&specs::service("new", 1), 1);
    assert_eq!(hosts(&mut world, "new"), [1]);
}

#[test]
fn updates_keep_single_replicas_apart() {
    for (name, order) in [
        ("tiny", UpdateOrder::StartFirst),
        ("web-30", UpdateOrder::StartFirst),
        ("web-60", UpdateOrder::StopFirst),
    ] {
        let mut world = TestWorld::with_agents(4, 1, 3);
        let mut all = ["a", "b", "c"].map(|it| specs::service(&format!("{it}{name}"), 1));
        all.iter_mut().for_each(|spec| spec.update.order = Some(order));
        all.iter().for_each(|spec| world.run_service(spec, 1));
        for (host, spec) in all.iter().enumerate() {
            run_reporting(&mut world, 3);
            world.update(specs::with_image(spec, "2"));
            world.wait_update(&spec.name, UpdateState::Completed);
            assert_eq!(hosts(&mut world, &spec.name), [host]);
        }
    }
}

#[test]
fn scaling_down_keeps_the_zones_even() {
    for seed in 0..12 {
        let mut world = TestWorld::with_agents(seed, 1, 5);
        let zones = [0, 1, 2, world.random(0..3), world.random(0..3)];
        for (host, zone) in zones.iter().enumerate() {
            world
                .change_node(specs::node_id(host), |it| {
                    drop(it.labels.insert("zone".to_owned(), zone.to_string()))
                })
                .unwrap();
        }
        let mut spec = specs::service("web", 4);
        spec.task.placement.preferences = vec![SpreadBy::NodeLabel("zone".to_owned())];
        let late = specs::node_id(world.random(0..3) as usize);
        world.set_availability(late, Availability::Pause);
        world.run_service(&spec, 4);
        world.set_availability(late, Availability::Active);
        for replicas in [12, world.random(6..12) as u32, world.random(2..6) as u32] {
            world.update(specs::with_replicas(&spec, replicas));
            world.wait_running("web", replicas as usize);
            let hosts = hosts(&mut world, "web");
            let sizes = [0, 1, 2].map(|zone| hosts.iter().filter(|host| zones[**host] == zone).count());
            assert!(sizes.iter().max().unwrap() - sizes.iter().min().unwrap() <= 1, "seed {seed}: {sizes:?}");
        }
    }
}

#[test]
fn a_newly_reported_cgroup_limit_moves_nothing_but_limits_new_tasks() {
    let mut world = TestWorld::with_agents(5, 1, 2);
    world.run_service(&reserving("old", 50), 1);
    let before = world.running_ids("old");
    world.agents[0].engine.memory_limit_bytes = Some(10 * PERCENT);
    world.restart_agent(0);
    run_reporting(&mut world, 3);
    world.run_service(&specs::with_replicas(&reserving("new", 20), 2), 2);
    run_reporting(&mut world, 70);
    assert_eq!((world.running_ids("old"), hosts(&mut world, "new")), (before, vec![1, 1]));
}

#[test]
fn a_stack_that_fits_overloads_no_node_when_it_is_deployed_or_updated() {
    for seed in 0..4 {
        let mut world = TestWorld::with_agents(seed, 1, 3);
        for (host, name) in ["big-73", "mid-34"].into_iter().enumerate() {
            let mut spec = pinned(specs::service(name, 1), host);
            spec.task.restart.in_place = true;
            world.run_service(&spec, 1);
        }
        run_reporting(&mut world, 36);
        let mut all: Vec<_> = (0..8).map(|it| specs::service(&format!("s{it}-15"), 1)).collect();
        for version in 0..3 {
            all.iter_mut().for_each(|spec| {
                (spec.task.force_update, spec.update.order) = (version, Some(UpdateOrder::StopFirst))
            });
            world.command(specs::deploy_request(&specs::stack("app", &Vec::from_iter(&all)))).unwrap();
            run_reporting(&mut world, 12);
            let mut used = [73, 34, 0];
            all.iter().for_each(|spec| used[hosts(&mut world, &spec.name)[0]] += 15);
            assert!(used.iter().all(|it| *it <= 95), "seed {seed}, version {version}: {used:?}");
        }
    }
}
