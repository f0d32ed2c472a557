//! Tests that tasks stay on the node with their data across task replacements and node failures.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{RelocateService, RemoveNode, RemoveService};
use swarm_model::{Availability, DesiredState, MountKind, NodeId, OnNodeLoss, PortMode, Protocol, TaskState};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, database, with_volumes};

/// Returns a cluster with a database, and the node that has the database's data.
fn with_database(seed: u64) -> (TestWorld, NodeId) {
    let mut world = TestWorld::with_agents(seed, 1, 3);
    world.run_service(&database(), 1);
    let home = world.running("db")[0].task.node.expect("it runs somewhere");
    (world, home)
}

#[test]
fn every_replacement_task_runs_on_the_node_with_the_data() {
    let (mut world, home) = with_database(51);
    // Make every other node less loaded than the database's node.
    let mut busy = specs::service("busy", 4);
    let hostname = world.running("db")[0].node_hostname.to_string();
    let on_home_node = format!("node.hostname=={hostname}");
    busy.task.placement.constraints = vec![specs::constraint(&on_home_node)];
    world.run_service(&busy, 4);
    let mut spec = database();
    for _ in 0..3 {
        spec.task.force_update += 1;
        let revision = world.update(Arc::new(spec.clone())).service.revision;
        world.run_until("the new task runs", |world| {
            world.running("db").iter().any(|view| view.task.revision == revision)
        });
        assert_eq!(world.running("db")[0].task.node, Some(home));
    }
    world.update(specs::with_replicas(&spec, 0));
    world.run_until("no task is left", |world| world.tasks("db").is_empty());
    world.update(specs::with_replicas(&spec, 1));
    world.wait_running("db", 1);
    assert_eq!(world.running("db")[0].task.node, Some(home));
}

#[test]
fn rollback_of_a_removed_mount_returns_to_the_data() {
    let mut world = TestWorld::with_agents(53, 1, 3);
    let mut spec = database();
    spec.task.container.mounts[0].kind = MountKind::volume("data-{{.Task.Slot}}".to_owned());
    world.run_service(&spec, 1);
    let home = world.running("db")[0].task.node;
    let mut without = specs::service("db", 1);
    let elsewhere = format!("node.hostname!={}", world.running("db")[0].node_hostname);
    without.task.placement.constraints = vec![specs::constraint(&elsewhere)];
    for spec in [without, spec] {
        let revision = world.update(Arc::new(spec)).service.revision;
        world.run_until("it alone runs", |world| {
            world.running("db").iter().map(|view| view.task.revision).eq([revision])
        });
        world.run_for(Duration::from_secs(1));
    }
    assert_eq!(world.running("db")[0].task.node, home);
}

#[test]
fn database_waits_for_its_lost_node_until_it_is_relocated() {
    let (mut world, home) = with_database(52);
    let relocate = || RelocateService { service: "db".to_owned(), slots: vec![1] };
    let refused = world.command(relocate()).unwrap_err().to_string();
    assert!(refused.contains("which has its data, is up"), "{refused}");
    let task = world.running("db")[0].task.id;
    let host = world.host_of(home);
    world.power_off(host);
    world.run_for(Duration::from_secs(60));
    let tasks = world.tasks("db");
    assert_eq!(tasks.iter().map(|view| view.task.id).collect::<Vec<_>>(), [task], "nothing starts elsewhere");
    let message = &tasks[0].status.message;
    assert!(
        message.contains("which is down") && message.contains("service relocate db --slot 1"),
        "{message}"
    );
    world.command(relocate()).unwrap();
    world.run_until("it runs elsewhere", |world| {
        world.running("db").iter().any(|view| view.task.node != Some(home))
    });
    world.power_on(host);
    world.run_until("the old one is stopped", |world| {
        world.agents[host].tasks().values().all(|entry| entry.state.is_final())
    });
    assert_ne!(world.service("db").service.data_node(1), Some(home));
}

#[test]
fn a_relocated_database_never_runs_twice_on_a_node_that_returns() {
    let mut world = TestWorld::with_agents(53, 1, 1);
    world.run_service(&database(), 1);
    world.stop_agent(0);
    world.run_for(Duration::from_secs(60));
    world.command(RelocateService { service: "db".to_owned(), slots: vec![1] }).unwrap();
    world.run_for(Duration::from_secs(5));
    let may_start = |world: &mut TestWorld| {
        let tasks = world.tasks("db");
        assert!(tasks.len() > 1, "the task has a replacement");
        tasks.iter().filter(|it| it.task.is_live() && it.task.desired == DesiredState::Running).count()
    };
    assert!(may_start(&mut world) <= 1, "a replacement without a node may get that of the old task");
    world.restart_agent(0);
    for _ in 0..1_000 {
        world.run_for(Duration::from_millis(1));
        assert!(world.agents[0].tasks().values().filter(|it| it.state == TaskState::Running).count() <= 1);
    }
    world.wait_running("db", 1);
}

/// Guards against a return to the first node's older data, which would lose the writes made elsewhere.
#[test]
fn service_stays_with_its_newest_data_after_a_temporary_replace_policy() {
    let mut world = TestWorld::with_agents(55, 1, 3);
    let mut spec = database();
    spec.task.container.mounts[0].kind = MountKind::bind("/srv/db".to_owned());
    world.run_service(&spec, 1);
    let first = world.running("db")[0].task.node.expect("it runs somewhere");
    world.power_off(world.host_of(first));
    spec.on_node_loss = Some(OnNodeLoss::Replace);
    world.update(Arc::new(spec.clone()));
    world.run_until("it runs elsewhere", |world| {
        world.running("db").iter().any(|view| view.task.node != Some(first))
    });
    let home = world.running("db")[0].task.node;
    spec.on_node_loss = None;
    world.update(Arc::new(spec.clone()));
    world.power_on(world.host_of(first));
    world.run_for(Duration::from_secs(60));
    spec.task.force_update += 1;
    let revision = world.update(Arc::new(spec)).service.revision;
    world.run_until("the new task runs", |world| {
        world.running("db").iter().any(|view| view.task.revision == revision)
    });
    assert_eq!(world.running("db")[0].task.node, home);
}

#[test]
fn removing_a_node_with_an_unmounted_volume_needs_force() {
    let mut world = TestWorld::with_agents(53, 1, 3);
    let mut spec = database();
    spec.task.placement.constraints = vec![specs::constraint("node.hostname==host-2")];
    world.run_service(&spec, 1);
    world.command(RemoveService("db".to_owned())).unwrap();
    world.run_for(Duration::from_secs(5));
    world.power_off(2);
    world.run_for(Duration::from_secs(10));
    let mut remove = |force| world.command(RemoveNode { node: "host-2".to_owned(), force });
    assert!(remove(false).is_err_and(|refusal| refusal.to_string().contains("has data (volume data)")));
    remove(true).unwrap();
}

#[test]
fn removing_a_node_with_a_per_node_volume_needs_force() {
    let mut world = TestWorld::with_agents(53, 1, 3);
    world.run_service(&with_volumes("cache", 3, &["data"]), 3);
    world.command(RemoveService("cache".to_owned())).unwrap();
    world.run_for(Duration::from_secs(5));
    world.power_off(2);
    world.run_for(Duration::from_secs(10));
    let removed = world.command(RemoveNode { node: "host-2".to_owned(), force: false });
    assert!(removed.is_err_and(|refusal| refusal.to_string().contains("has data (volume data)")));
}

#[test]
fn database_resumes_on_its_drained_node_after_reactivation() {
    let (mut world, home) = with_database(53);
    world.set_availability(home, Availability::Drain);
    world.run_until("the node is empty", |world| {
        world.agents[world.host_of(home)].tasks().values().all(|entry| entry.state.is_final())
    });
    world.run_for(Duration::from_secs(60));
    let waiting = world.tasks("db").into_iter().find(|view| view.task.is_live()).unwrap();
    assert_eq!((waiting.task.node, waiting.status.state), (None, TaskState::Pending));
    assert!(waiting.status.message.contains("which is drained"), "{}", waiting.status.message);
    world.set_availability(home, Availability::Active);
    world.wait_running("db", 1);
    assert_eq!(world.running("db")[0].task.node, Some(home));
}

/// The container keeps serving, so it must stay in the routing mesh.
#[test]
fn database_with_a_hung_agent_gets_traffic_while_its_host_responds() {
    let mut world = TestWorld::with_agents(54, 3, 5);
    let mut spec = database();
    spec.ports = vec![specs::port(Some(5432), PortMode::Ingress)];
    world.run_service(&spec, 1);
    let home = world.running("db")[0].task.node.expect("it runs somewhere");
    let host = world.host_of(home);
    let observer = (0..5).find(|agent| *agent != host).expect("others");
    let backends =
        |world: &TestWorld| world.agents[observer].mesh.get(&(Protocol::Tcp, 5432)).map_or(0, Vec::len);
    world.run_until("it stands in the mesh", |world| backends(world) == 1);
    world.stop_agent(host);
    world.run_for(Duration::from_secs(60));
    assert_eq!(backends(&world), 1);
    let message = world.tasks("db")[0].status.message.clone();
    assert!(message.contains("the task stays there"), "{message}");
    let leader = world.crash_leader();
    world.wait_new_leader(leader);
    // The new port shows that the new leader's routing mesh has been applied.
    let mut other = specs::service("other", 1);
    other.ports = vec![specs::port(Some(9090), PortMode::Ingress)];
    world.create(&other);
    world.run_until("the other one is reached", |world| {
        world.agents[observer].mesh.get(&(Protocol::Tcp, 9090)).is_some_and(|backends| !backends.is_empty())
    });
    assert_eq!(backends(&world), 1);
    world.power_off(host);
    world.run_until("nobody is sent to a host that is gone", |world| backends(world) == 0);
}
