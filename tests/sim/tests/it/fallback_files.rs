//! Tests that a service which only reads a host path leaves its node with the path's fallback files, and returns.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_manager_core::api::{PlanFallbackFiles, RemoveNode, RemoveStack, SetFallbackFiles, StackSpec};
use swarm_model::{
    AgentMessage, Availability, FallbackFile, FaultScope, FileContent, HealthReport, Mount, NodeCheck,
    NodeFault, NodeId, OnNodeLoss, ServiceSpec, ShutdownNotice, Stack, VolumeHostPath, VolumeScope,
    VolumeSpec,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs;

use crate::stacks::deploy_and_wait;
use crate::volumes::{move_to, volume};

const VOLUME: &str = "shop.conf";
const HOME: usize = 2;

fn reader(name: &str) -> ServiceSpec {
    let mut spec = specs::service(name, 1);
    spec.task.container.mounts = vec![Mount { read_only: true, ..specs::volume_mount(VOLUME, "/conf") }];
    spec
}

fn files(text: &'static str) -> BTreeMap<String, FallbackFile> {
    let file = FallbackFile { content: FileContent(text.into()), uid: 0, gid: 0, mode: 0o644 };
    [("app.conf".to_owned(), file)].into()
}

fn is_outdated(world: &mut TestWorld, files: BTreeMap<String, FallbackFile>) -> bool {
    world
        .query(PlanFallbackFiles { volume: VOLUME.to_owned(), files })
        .expect("the volume exists")
        .is_outdated
}

fn store_files(world: &mut TestWorld, text: &'static str) {
    let files = files(text);
    world
        .command(SetFallbackFiles { volume: VOLUME.to_owned(), files, pin: false })
        .expect("the files are valid");
}

/// Deploys the services with fallback files. Returns the world and the node of the host path.
fn deployed(seed: u64, services: &[&ServiceSpec]) -> (TestWorld, NodeId) {
    let mut world = TestWorld::with_agents(seed, 1, 3);
    let node = world.agents[HOME].node;
    let host_path = Some(VolumeHostPath { node, path: "/srv/shop/conf".to_owned(), is_file: false });
    let (name, scope) = (VOLUME.to_owned(), VolumeScope::Single);
    let conf = VolumeSpec { name, labels: [].into(), scope, warm_copies: 0, max_lag: None, host_path };
    deploy_and_wait(&mut world, &StackSpec { volumes: vec![conf], ..specs::stack("shop", services) });
    store_files(&mut world, "v1");
    (world, node)
}

/// Returns the fallback file of the running task, or `None` if the task mounts the host path.
fn fallback_content(world: &mut TestWorld) -> Option<FileContent> {
    let task = world.running("web")[0].task.clone();
    let entry = &world.agent_of(&task).tasks()[&task.id];
    let (container, sources) = (&entry.assignment.spec.container, &entry.assignment.volume_sources);
    assert_eq!(container.volumes().count(), sources.len(), "a volume is mounted away from its data");
    let key = container.files.first()?.file.clone();
    Some(world.agent_of(&task).files[&key].content.clone())
}

type Fault = fn(&mut TestWorld);

/// The ways in which the node of the host path stops running tasks, each with its end.
const OUTAGES: [(Fault, Fault); 4] = [
    (
        |world| world.set_availability(world.agents[HOME].node, Availability::Drain),
        |world| world.set_availability(world.agents[HOME].node, Availability::Active),
    ),
    (|world| world.power_off(HOME), |world| world.power_on(HOME)),
    (
        |world| world.notify_shutdown(HOME, Some(ShutdownNotice::Shutdown)),
        |world| world.notify_shutdown(HOME, None),
    ),
    (
        |world| {
            world.notify_shutdown(HOME, Some(ShutdownNotice::Restart));
            world.run_for(Duration::from_secs(1));
            world.stop_agent(HOME);
            world.run_for(ShutdownNotice::MAX_DOWNTIME);
        },
        |world| {
            world.notify_shutdown(HOME, None);
            world.restart_agent(HOME);
        },
    ),
];

#[test]
fn a_reader_leaves_a_dead_disk_and_returns_only_after_a_healthy_report() {
    let (mut world, home) = deployed(1, &[&reader("web")]);
    let report = |world: &mut TestWorld, faults| {
        let report = HealthReport { faults, clock: world.now() };
        world.send_from_agent(HOME, AgentMessage::Health(report));
    };
    let scope = FaultScope::DeadDisk { has_containers: true, has_volumes: true };
    report(&mut world, vec![NodeFault { check: NodeCheck::Disk, scope, detail: "read-only".to_owned() }]);
    world.wait_running_elsewhere("web", 1, home);
    world.crash(0);
    world.start(0);
    world.run_for(Duration::from_secs(10));
    assert_eq!(fallback_content(&mut world), Some(FileContent("v1".into())));
    report(&mut world, Vec::new());
    world.run_until("the task is back", |world| world.hosts("web") == [home].into());
}

#[test]
fn a_reader_follows_every_outage_of_its_node_with_the_last_files_and_returns() {
    for seed in 0..6 {
        let mut sidecar = specs::service("side", 1);
        sidecar.task.container.network_of = Some("web".to_owned());
        let services = [&reader("web"), &sidecar];
        let (mut world, home) = deployed(seed, &services[..1 + seed as usize % 2]);
        for text in ["v2", "v3", "v4"] {
            let tasks = world.running_ids("web");
            store_files(&mut world, text);
            world.run_for(Duration::from_secs(1));
            assert_eq!((world.running_ids("web"), fallback_content(&mut world)), (tasks, None));

            let (start, end) = OUTAGES[world.random(0..OUTAGES.len() as u64) as usize];
            start(&mut world);
            if world.random(0..3) == 0 {
                world.crash(0);
                world.start(0);
            }
            world.wait_running_elsewhere("web", 1, home);
            assert_eq!(fallback_content(&mut world), Some(FileContent(text.into())), "seed {seed}");
            assert_eq!(volume(&mut world, VOLUME).volume.nodes, [home].into());

            end(&mut world);
            world.run_until("the task is back", |world| {
                assert!(!world.running("web").is_empty(), "the return causes an outage");
                world.hosts("web") == [home].into()
            });
            world.run_for(Duration::from_secs(2));
        }
    }
}

#[test]
fn a_service_with_data_or_outdated_files_waits_for_its_node() {
    let mut with_data = reader("web");
    with_data.task.container.mounts.push(specs::volume_mount("shop_data", "/data"));
    let waiting = ServiceSpec { on_node_loss: Some(OnNodeLoss::Wait), ..reader("web") };
    let writer = specs::with_volumes("writer", 1, &[VOLUME]);
    for services in [&[&with_data][..], &[&waiting], &[&reader("web"), &writer]] {
        let (mut world, home) = deployed(1, services);
        world.set_availability(home, Availability::Drain);
        world.run_for(Duration::from_secs(10));
        let nodes: Vec<_> = world.tasks("web").iter().map(|view| view.task.node).collect();
        assert_eq!(nodes.iter().flatten().collect::<Vec<_>>(), [&home]);
        assert!(nodes.contains(&None), "no replacement waits");
    }
}

#[test]
fn a_reader_leaves_a_service_with_data_behind() {
    let mut db = reader("db");
    db.task.container.mounts.push(specs::volume_mount("shop_data", "/data"));
    let (mut world, home) = deployed(1, &[&reader("web"), &db]);
    assert_eq!(world.service("web").data_owners, [].into(), "a drain announces no stop");
    world.set_availability(home, Availability::Drain);
    world.wait_running_elsewhere("web", 1, home);
    assert_eq!(world.hosts("db"), [].into());
}

#[test]
fn the_node_can_be_removed_without_force() {
    let (mut world, home) = deployed(1, &[&reader("web")]);
    world.power_off(HOME);
    world.wait_running_elsewhere("web", 1, home);
    world.command(RemoveNode { node: home.to_string(), force: false }).unwrap();
    world.exit_first_task("web", 1);
    world.run_for(Duration::from_secs(10));
    assert_eq!(fallback_content(&mut world), Some(FileContent("v1".into())));
}

#[test]
fn a_moved_volume_replaces_the_fallback_files() {
    let (mut world, home) = deployed(1, &[&reader("web")]);
    world.set_availability(home, Availability::Drain);
    world.wait_running_elsewhere("web", 1, home);
    let other = world.agents[..HOME].iter().map(|it| it.node).collect::<Vec<_>>();
    let to = other.into_iter().find(|node| !world.hosts("web").contains(node)).unwrap();
    world.command(move_to(VOLUME, to)).unwrap();
    world.run_until("the task runs there", |world| world.hosts("web") == [to].into());
    let task = world.running("web")[0].task.clone();
    assert_eq!(world.agent_of(&task).tasks()[&task.id].assignment.spec.container.volumes().count(), 1);
}

#[test]
fn removing_the_stack_deletes_the_files() {
    let (mut world, _) = deployed(1, &[&reader("web")]);
    assert_eq!(volume(&mut world, VOLUME).volume.labels[Stack::LABEL], "shop");
    world.command(RemoveStack { name: "shop".to_owned(), remove_volumes: None }).unwrap();
    assert_eq!(volume(&mut world, VOLUME).volume.fallback_files, None);
}

#[test]
fn a_task_that_may_run_to_completion_does_not_return() {
    let mut migration = reader("web");
    migration.task.restart.condition = swarm_model::RestartCondition::None;
    let (mut world, home) = deployed(1, &[&migration]);
    world.set_availability(home, Availability::Drain);
    world.wait_running_elsewhere("web", 1, home);
    let tasks = world.running_ids("web");
    world.set_availability(home, Availability::Active);
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.running_ids("web"), tasks);
}

#[test]
fn only_a_different_copy_that_a_service_depends_on_is_outdated() {
    let waiting = ServiceSpec { on_node_loss: Some(OnNodeLoss::Wait), ..reader("web") };
    for (spec, fails_over) in [(reader("web"), true), (waiting, false)] {
        let (mut world, home) = deployed(1, &[&spec]);
        assert!(!is_outdated(&mut world, files("v2")), "the task mounts the host path");
        world.set_availability(home, Availability::Drain);
        let outdated = [files("v1"), files("v2"), [].into()].map(|files| is_outdated(&mut world, files));
        assert_eq!(outdated, [false, fails_over, fails_over]);
    }
}

#[test]
fn pinned_files_stay_in_use_after_every_outage_until_the_next_deployment() {
    for (start, end) in OUTAGES {
        let (mut world, home) = deployed(1, &[&reader("web")]);
        start(&mut world);
        world.wait_running_elsewhere("web", 1, home);
        world.command(SetFallbackFiles { volume: VOLUME.to_owned(), files: [].into(), pin: true }).unwrap();
        end(&mut world);
        world.run_until("the task is back", |world| world.hosts("web") == [home].into());
        assert_eq!(fallback_content(&mut world), Some(FileContent("v1".into())));
        assert!(is_outdated(&mut world, files("bad")));
        store_files(&mut world, "v1");
        world.run_for(Duration::from_secs(1));
        assert_eq!(fallback_content(&mut world), None);
    }
}
