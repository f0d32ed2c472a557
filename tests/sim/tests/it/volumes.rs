//! Tests volumes: where they are placed, which tasks must run there, and that removal deletes their data.

mod moves;
mod outdated;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{
    CreateService, CreateVolume, GetVolume, ListVolumes, MoveVolume, RelocateService, RemoveService,
    RemoveVolume, VolumeView,
};
use swarm_model::{Constraint, NodeId, OnNodeLoss, ServiceMode, ServiceSpec, ShutdownNotice, VolumeScope};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, with_volumes};

pub fn volume(world: &mut TestWorld, name: &str) -> VolumeView {
    world.query(GetVolume(name.to_owned())).expect("it is there")
}

pub fn create_volume(world: &mut TestWorld, name: &str, warm_copies: u32) {
    let scope = VolumeScope::Single;
    let create = CreateVolume {
        name: name.to_owned(),
        labels: BTreeMap::new(),
        scope,
        warm_copies,
        driver_options: [].into(),
    };
    world.command(create).expect("it is made");
}

fn is_deleted(world: &mut TestWorld, name: &str) -> bool {
    world.query(ListVolumes).expect("they are listed").iter().all(|view| view.volume.name != name)
}

pub fn creation_error(world: &mut TestWorld, spec: ServiceSpec) -> String {
    world.try_create(&spec).expect_err("it is refused").to_string()
}

fn host_constraint(world: &mut TestWorld, hostname: &str) -> Constraint {
    assert!(world.nodes().iter().any(|view| view.node.engine.hostname == hostname), "{hostname}");
    specs::constraint(&format!("node.hostname=={hostname}"))
}

fn hostnames(world: &mut TestWorld) -> Vec<String> {
    world.nodes().into_iter().map(|view| view.node.engine.hostname.clone()).collect()
}

#[test]
fn services_that_mount_the_same_volume_run_on_the_same_node() {
    let mut world = TestWorld::with_agents(81, 1, 4);
    // Create the services at the same time, so that none has a node yet when the others are scheduled.
    let requests = ["db", "backup", "web"].map(|name| {
        let spec = Arc::new(with_volumes(name, 1, &["data"]));
        world.send(CreateService { spec, request_id: None })
    });
    let mut requests = requests.to_vec();
    world.run_until("all are there", |world| {
        requests.retain(|id| world.take_reply(*id).is_none());
        requests.is_empty()
    });
    for name in ["db", "backup", "web"] {
        world.wait_running(name, 1);
    }
    let home = world.hosts("db");
    assert_eq!((home.len(), &world.hosts("backup"), &world.hosts("web")), (1, &home, &home));
    let view = volume(&mut world, "data");
    assert_eq!((view.volume.scope, view.volume.owner.node), (VolumeScope::Single, home.first().copied()));
    assert_eq!(view.services, ["backup", "db", "web"].map(str::to_owned));
    let scaled = world.update(Arc::new(with_volumes("web", 3, &["data"])));
    assert!(
        scaled.colocation_reason.contains("volume data, which exists only on that node"),
        "{}",
        scaled.colocation_reason
    );
    world.wait_running("web", 3);
    assert_eq!(world.hosts("web"), home);
}

#[test]
fn a_service_of_several_replicas_has_a_volume_on_each_node() {
    let mut world = TestWorld::with_agents(82, 1, 3);
    world.run_service(&with_volumes("cache", 3, &["data"]), 3);
    let view = volume(&mut world, "data");
    assert_eq!((view.volume.scope, view.copies.len()), (VolumeScope::PerNode, 3));
    assert_eq!(world.hosts("cache").len(), 3);
}

#[test]
fn new_volume_is_placed_with_the_services_existing_data() {
    // Without the existing data, the node with the fewest tasks would get the volume.
    for seed in 0..4 {
        let mut world = TestWorld::with_agents(90 + seed, 1, 4);
        let mut spec = with_volumes("db", 1, &[]);
        spec.task.container.mounts = vec![specs::bind_mount("/srv/db", "/data")];
        world.run_service(&spec, 1);
        let home = world.hosts("db");
        spec.task.container.mounts.extend(with_volumes("db", 1, &["cache"]).task.container.mounts);
        world.update(Arc::new(spec));
        world.run_for(Duration::from_secs(5));
        world.wait_running("db", 1);
        assert_eq!(world.hosts("db"), home);
        assert_eq!(volume(&mut world, "cache").volume.owner.node, home.first().copied());
    }
}

#[test]
fn a_volume_that_a_slot_may_mount_is_not_removed() {
    let mut world = TestWorld::with_agents(88, 1, 2);
    world.run_service(&with_volumes("db", 2, &["{{.Service.Name}}-{{.Task.Slot}}"]), 2);
    for name in ["db-1", "db-main", "web-1"] {
        create_volume(&mut world, name, 0);
    }
    for name in ["db-main", "web-1"] {
        world.command(RemoveVolume::new(name.to_owned())).unwrap();
    }
    let text = world.command(RemoveVolume::new("db-1".to_owned())).unwrap_err().to_string();
    assert!(text.contains("volume db-1 is used by db"), "{text}");
}

#[test]
fn mounting_volumes_from_different_nodes_is_rejected() {
    let mut world = TestWorld::with_agents(83, 1, 3);
    let hosts = hostnames(&mut world);
    for (name, volumes, host) in [("one", ["a"], &hosts[1]), ("two", ["b"], &hosts[2])] {
        let mut spec = with_volumes(name, 1, &volumes);
        spec.task.placement.constraints = vec![host_constraint(&mut world, host)];
        world.run_service(&spec, 1);
    }
    let text = creation_error(&mut world, with_volumes("both", 1, &["a", "b"]));
    assert!(text.contains(&format!("a is on {}, b is on {}", hosts[1], hosts[2])), "{text}");
    let mut spec = with_volumes("other", 1, &["a"]);
    spec.on_node_loss = Some(OnNodeLoss::Replace);
    let text = creation_error(&mut world, spec);
    assert!(text.contains("--on-node-loss replace cannot be used with volume a"), "{text}");
}

#[test]
fn volumes_that_a_pending_service_mounts_are_placed_on_one_node() {
    let mut world = TestWorld::with_agents(84, 1, 4);
    let mut spec = with_volumes("both", 1, &["a", "b"]);
    // The constraint keeps this service from running yet.
    spec.task.placement.constraints = vec![specs::constraint("node.labels.ready==yes")];
    world.create(&spec);
    world.create(&with_volumes("one", 1, &["a"]));
    world.create(&with_volumes("two", 1, &["b"]));
    world.wait_running("one", 1);
    world.wait_running("two", 1);
    assert_eq!(world.hosts("one"), world.hosts("two"));
}

#[test]
fn relocation_moves_all_services_that_mount_the_volume() {
    let mut world = TestWorld::with_agents(85, 1, 4);
    world.create(&with_volumes("db", 1, &["data"]));
    world.create(&with_volumes("web", 2, &["data"]));
    world.wait_running("db", 1);
    world.wait_running("web", 2);
    let home = *world.hosts("db").first().expect("it runs");
    let host = world.host_of(home);
    world.power_off(host);
    world.run_for(Duration::from_secs(60));
    world.command(RelocateService { service: "db".to_owned(), slots: vec![1] }).unwrap();
    // The tasks on the lost node are no longer live, regardless of their replacements.
    let mut left_behind = world.published().tasks.values().filter(|view| view.task.node == Some(home));
    assert!(left_behind.all(|view| !view.task.is_live()));
    let moved = |world: &mut TestWorld| {
        let (db, web) = (world.hosts("db"), world.hosts("web"));
        db.len() == 1 && db == web && !db.contains(&home) && world.running("web").len() == 2
    };
    world.run_until("all of it runs on another node", moved);
    world.power_on(host);
    world.run_for(Duration::from_secs(30));
    assert!(moved(&mut world));
}

#[test]
fn a_removed_volume_is_deleted_wherever_it_is_and_its_name_is_taken_until_then() {
    let mut world = TestWorld::with_agents(86, 1, 3);
    let spec = with_volumes("cache", 3, &["data"]);
    world.run_service(&spec, 3);
    let remove = || RemoveVolume::new("data".to_owned());
    let text = world.command(remove()).unwrap_err().to_string();
    assert!(text.contains("volume data is used by cache"), "{text}");
    let node: NodeId = world.running("cache")[0].task.node.expect("it runs");
    let host = world.host_of(node);
    world.command(RemoveService("cache".to_owned())).unwrap();
    world.run_until("no task is left", |world| world.published().tasks.is_empty());
    world.power_off(host);
    world.run_for(Duration::from_secs(60));
    world.command(remove()).unwrap();
    world.run_until("all others have deleted it", |world| volume(world, "data").copies.len() == 1);
    world.run_for(Duration::from_secs(90));
    let text = creation_error(&mut world, spec.clone());
    assert!(text.contains("the deletion cannot finish while node"), "{text}");
    world.power_on(host);
    world.run_until("it is gone", |world| is_deleted(world, "data"));
    world.run_service(&spec, 3);
}

#[test]
fn existing_volume_keeps_its_scope_and_labels() {
    let mut world = TestWorld::with_agents(87, 1, 3);
    let labels = BTreeMap::from([("team".to_owned(), "shop".to_owned())]);
    let make = |scope| CreateVolume {
        name: "data".to_owned(),
        labels: labels.clone(),
        scope,
        warm_copies: 0,
        driver_options: [].into(),
    };
    let created = world.command(make(VolumeScope::Single)).unwrap();
    assert_eq!(world.command(make(VolumeScope::Single)).unwrap(), created);
    let text = world.command(make(VolumeScope::PerNode)).unwrap_err().to_string();
    assert!(text.contains("is already in use by a volume with different labels"), "{text}");
    world.run_service(&with_volumes("web", 3, &["data"]), 3);
    assert_eq!(world.hosts("web").len(), 1);
    assert_eq!(volume(&mut world, "data").volume.labels, labels);
    world.command(RemoveService("web".to_owned())).unwrap();
    // The removal must succeed even while the service's tasks are still stopping.
    world.command(RemoveVolume::new("data".to_owned())).unwrap();
    world.run_until("it is gone", |world| is_deleted(world, "data"));
}

pub fn move_to(volume: &str, node: NodeId) -> MoveVolume {
    MoveVolume {
        volume: volume.to_owned(),
        node: node.to_string(),
        max_pause: None,
        max_rate_bytes: None,
        adopt_copy: false,
        force: false,
    }
}

/// The global service must be validated against the volume that the concurrent request creates.
#[test]
fn concurrent_creation_cannot_give_a_global_service_a_single_volume() {
    let mut world = TestWorld::with_agents(94, 3, 3);
    let global = ServiceSpec { mode: ServiceMode::Global, ..with_volumes("logs", 1, &["data"]) };
    let [first, second] = [with_volumes("db", 1, &["data"]), global.clone()]
        .map(|spec| world.send(CreateService { spec: Arc::new(spec), request_id: None }));
    world.run_for(Duration::from_secs(1));
    let created = [first, second].map(|id| world.take_reply(id).expect("it is answered").is_ok());
    assert_eq!(created, [true, false]);
    assert!(creation_error(&mut world, global).contains("volume data exists on only one node"));
}

/// A pending task must not take a database's memory between the exit of its old task and the start of its new task.
#[test]
fn capacity_of_a_task_is_reserved_for_its_replacement() {
    for seed in 93..97 {
        let mut world = TestWorld::with_agents(seed, 1, 1);
        let size = world.nodes()[0].node.engine.resources.memory_bytes;
        let mut db = with_volumes("db", 1, &["data"]);
        db.task.reservations.memory_bytes = size;
        world.run_service(&db, 1);
        for name in ["a", "b", "c"] {
            let mut waiting = specs::service(name, 1);
            waiting.task.reservations.memory_bytes = size;
            world.create(&waiting);
        }
        let before = world.running("db")[0].task.id;
        world.update(specs::with_image(&db, "2"));
        world.run_until("it was replaced", |world| {
            assert!(["a", "b", "c"].iter().all(|name| world.running(name).is_empty()), "{}", world.history());
            world.running("db").first().is_some_and(|view| view.task.id != before)
        });
        // The same holds after a shutdown of the host.
        world.notify_shutdown(0, Some(ShutdownNotice::Shutdown));
        world.run_for(Duration::from_secs(5));
        world.power_off(0);
        world.run_for(Duration::from_secs(30));
        world.power_on(0);
        world.notify_shutdown(0, None);
        world.wait_running("db", 1);
    }
}

/// The lack of capacity is known in advance, so the database must not be stopped.
#[test]
fn update_stops_no_task_if_the_data_node_lacks_capacity() {
    let mut world = TestWorld::with_agents(92, 1, 3);
    let mut spec = with_volumes("db", 1, &["data"]);
    spec.task.reservations.memory_bytes = 1 << 30;
    world.run_service(&spec, 1);
    let before = world.running("db").remove(0);
    let home = before.task.node.expect("it runs");
    let size = world.node(home);
    let mut large = spec.clone();
    large.task.reservations.memory_bytes = size.node.engine.resources.memory_bytes + 1;
    world.update(Arc::new(large.clone()));
    world.run_for(Duration::from_secs(60));
    let now = world.running("db").remove(0);
    assert_eq!(now.task.id, before.task.id, "it goes on");
    assert!(now.status.message.contains("its data, which cannot accept it now"), "{:?}", now.status);
    // Request all of the node's memory, which is free once the old task has exited.
    large.task.reservations.memory_bytes -= 1;
    world.update(Arc::new(large.clone()));
    world.run_until("it was replaced", |world| {
        world.running("db").first().is_some_and(|view| view.task.id != before.task.id)
    });
    assert_eq!(world.hosts("db"), BTreeSet::from([home]));
}
