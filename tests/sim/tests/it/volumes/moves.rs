//! Tests moves of volumes between nodes, and the adoption of data that a node already has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{
    DrainData, DrainOutcome, ListDrainData, ListVolumes, MoveVolume, RemoveNode, RemoveService,
};
use swarm_model::{AgentMessage, Availability, MountKind, NodeId, NodeState, NodeVolumes, VolumeSize};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, with_volumes};

use super::{creation_error, host_constraint, move_to, volume};
use crate::overview::overview;

fn another_node(world: &mut TestWorld, home: NodeId) -> NodeId {
    let mut nodes = world.nodes().into_iter().map(|view| view.node.id);
    nodes.rfind(|node| *node != home).expect("there are several")
}

#[test]
fn volumes_that_are_mounted_together_move_together_and_their_tasks_with_them() {
    let mut world = TestWorld::with_agents(88, 1, 4);
    world.create(&with_volumes("db", 1, &["data", "wal"]));
    world.create(&with_volumes("backup", 1, &["wal"]));
    world.wait_running("db", 1);
    world.wait_running("backup", 1);
    let home = *world.hosts("db").first().expect("it runs");
    let to = another_node(&mut world, home);
    let started = world.command(move_to("wal", to)).unwrap();
    assert!(started.active_move.is_some_and(|moving| !moving.hostname.is_empty()));
    let text = creation_error(&mut world, with_volumes("late", 1, &["data", "other"]));
    assert!(text.contains("volumes of service late is being moved to another node"), "{text}");
    world.run_until("both run there", |world| {
        world.hosts("db") == BTreeSet::from([to]) && world.hosts("backup") == BTreeSet::from([to])
    });
    for name in ["data", "wal"] {
        world.run_until("the old copies are deleted", |world| {
            volume(world, name).volume.nodes == BTreeSet::from([to])
        });
        let moved = volume(&mut world, name).volume;
        assert_eq!((moved.owner.node, &moved.moving, &moved.move_failure), (Some(to), &None, &None));
    }
    // Move the volumes back.
    world.command(move_to("data", home)).unwrap();
    world.run_until("both run there", |world| {
        world.hosts("db") == BTreeSet::from([home]) && world.hosts("backup") == BTreeSet::from([home])
    });
}

#[test]
fn unsafe_move_is_rejected_and_a_running_move_can_be_cancelled() {
    let mut world = TestWorld::with_agents(89, 1, 3);
    let mut spec = with_volumes("db", 1, &["data"]);
    spec.task.container.mounts.push(specs::bind_mount("/srv", "/srv"));
    world.run_service(&spec, 1);
    let home = *world.hosts("db").first().expect("it runs");
    let to = another_node(&mut world, home);
    let text = world.command(move_to("data", to)).unwrap_err().to_string();
    assert!(text.contains("also has data at /srv, which would stay behind"), "{text}");
    // No move can meet this pause limit, so the move never finishes.
    let max_pause = Some(Duration::from_nanos(1));
    world.command(MoveVolume { force: true, max_pause, ..move_to("data", to) }).unwrap();
    world.run_for(Duration::from_secs(5));
    assert_eq!((world.running("db").len(), world.hosts("db")), (1, BTreeSet::from([home])));
    let running = world.running("db").remove(0);
    assert!(running.status.message.contains("volume data is moving to"), "{:?}", running.status);
    let before = volume(&mut world, "data").volume;
    let stays = world.command(move_to("data", home)).unwrap().volume;
    assert!(stays.moving.is_none() && stays.owner.epoch > before.owner.epoch, "{stays:?}");
    assert!(stays.move_failure.is_some());
    world.run_until("nothing is left there", |world| volume(world, "data").copies.len() == 1);
    assert_eq!(world.hosts("db"), BTreeSet::from([home]));
    // With the default pause limit, the move succeeds.
    world.command(MoveVolume { force: true, ..move_to("data", to) }).unwrap();
    world.run_until("it runs there", |world| world.hosts("db") == BTreeSet::from([to]));
}

#[test]
fn removing_the_target_node_cancels_a_move() {
    let mut world = TestWorld::with_agents(90, 1, 3);
    world.run_service(&with_volumes("db", 1, &["data"]), 1);
    let home = *world.hosts("db").first().expect("it runs");
    let to = another_node(&mut world, home);
    let max_pause = Some(Duration::from_nanos(1));
    world.command(MoveVolume { max_pause, ..move_to("data", to) }).unwrap();
    world.power_off(world.host_of(to));
    world.run_for(Duration::from_secs(60));
    world.command(RemoveNode { node: to.to_string(), force: true }).unwrap();
    let stays = volume(&mut world, "data").volume;
    assert_eq!((stays.owner.node, &stays.moving, stays.nodes.len()), (Some(home), &None, 1));
    assert!(
        stays.move_failure.as_ref().is_some_and(|reason| reason.contains("was removed from the cluster"))
    );
    assert_eq!(world.running("db").len(), 1);
}

/// A machine that rejoins the cluster as a new node still has its data, and the cluster must find it.
#[test]
fn data_on_a_joining_node_can_be_adopted() {
    let mut world = TestWorld::with_agents(92, 1, 3);
    let mut spec = with_volumes("db", 1, &["data"]);
    spec.task.placement.constraints = vec![specs::constraint("node.role==worker")];
    world.run_service(&spec, 1);
    let home = *world.hosts("db").first().expect("it runs");
    world.power_off(world.host_of(home));
    world.run_for(Duration::from_secs(60));
    world.command(RemoveNode { node: home.to_string(), force: true }).unwrap();
    world.join(3);
    let to = specs::node_id(3);
    world.run_until("it is ready", |world| {
        world.nodes().iter().any(|view| view.node.id == to && view.state == NodeState::Ready)
    });
    let refused = world.command(move_to("data", to)).expect_err("it has nothing of it").to_string();
    assert!(refused.contains("was on a node that was removed"), "{refused}");
    let sizes = BTreeMap::from([("data".to_owned(), VolumeSize { bytes: 7, is_complete: true })]);
    world.send_from_agent(3, AgentMessage::Volumes(NodeVolumes { sizes, ..NodeVolumes::default() }));
    world.run_until("its copy is known", |world| volume(world, "data").volume.nodes.contains(&to));
    assert_eq!(world.running("db").len(), 0, "whether it is the right one, an operator knows");
    world.command(move_to("data", to)).unwrap();
    world.run_until("it goes on with that", |world| world.hosts("db") == BTreeSet::from([to]));
}

/// The remedies must not offer only an older copy or, for a per-slot volume, only a start without data.
#[test]
fn data_on_a_joining_node_is_suggested_before_older_copies() {
    let mut world = TestWorld::with_agents(92, 1, 3);
    let mut db = with_volumes("db", 1, &["data"]);
    let mut kv = with_volumes("kv", 1, &["kv"]);
    kv.task.container.mounts[0].kind = MountKind::volume("kv-{{.Task.Slot}}".to_owned());
    for spec in [&mut db, &mut kv] {
        spec.task.placement.constraints = vec![host_constraint(&mut world, "host-2")];
        world.run_service(spec, 1);
    }
    let home = *world.hosts("db").first().expect("it runs");
    world.power_off(2);
    world.run_for(Duration::from_secs(60));
    world.command(RemoveNode { node: home.to_string(), force: true }).unwrap();
    world.join(3);
    world.run_for(Duration::from_secs(5));
    let status = |world: &mut TestWorld| format!("{:?}", overview(world).problems);
    assert!(!status(&mut world).contains("host-3"));
    for (host, volumes) in [(1, &["data"][..]), (3, &["data", "kv-1"])] {
        world.agents[host].volumes.extend(volumes.iter().map(|name| (*name).to_owned()));
    }
    world.run_for(Duration::from_secs(5));
    let status = status(&mut world);
    assert!(status.contains("volume move data host-3") && status.contains("is on host-3"), "{status}");
    let mut status_text = |service| {
        let tasks = world.tasks(service);
        tasks.iter().map(|view| format!("{} {}", view.status.message, view.status.error)).collect::<String>()
    };
    let (db, kv) = (status_text("db"), status_text("kv"));
    let [new, old] = ["host-3", "host-1"].map(|host| db.find(&format!("swarmctl volume move data {host}")));
    assert!(new.is_some() && new < old && db.contains("some may be outdated"), "{db}");
    assert!(kv.contains("a possibly outdated copy of volume kv-1 is on host-3"), "{kv}");
    assert!(kv.contains("swarmctl volume move --adopt kv-1 host-3"), "{kv}");
    let (volume, node) = ("kv-1".to_owned(), "host-3".to_owned());
    let adopt =
        MoveVolume { volume, node, max_pause: None, max_rate_bytes: None, force: false, adopt_copy: true };
    world.command(adopt).unwrap();
    let mut spec = (*world.service("kv").service.spec).clone();
    spec.task.placement.constraints.clear();
    world.update(spec.into());
    world.wait_running("kv", 1);
    assert_eq!(world.hosts("kv"), [world.agents[3].node].into());
}

/// This state arises when managers are restored from before a move. Sending the empty volume would overwrite the only
/// copy.
#[test]
fn move_from_an_owner_without_the_data_is_rejected() {
    let mut world = TestWorld::with_agents(93, 1, 4);
    world.run_service(&with_volumes("db", 1, &["data"]), 1);
    let home = *world.hosts("db").first().expect("it runs");
    world.command(RemoveService("db".to_owned())).unwrap();
    world.run_for(Duration::from_secs(1));
    let others: Vec<NodeId> = world.nodes().iter().map(|it| it.node.id).filter(|it| *it != home).collect();
    let (holder, third) = (others[0], others[1]);
    let (from, to) = (world.host_of(home), world.host_of(holder));
    world.agents[from].volumes.clear();
    world.run_for(Duration::from_secs(2));
    // The other node has not reported its copy yet.
    let forced = MoveVolume { force: true, ..move_to("data", holder) };
    let text = world.command(forced).unwrap_err().to_string();
    assert!(
        text.contains("volume data: its data was not found") && text.contains("service relocate"),
        "{text}"
    );
    world.agents[to].volumes.insert("data".to_owned());
    world.run_for(Duration::from_secs(2));
    let text = world.command(move_to("data", third)).unwrap_err().to_string();
    assert!(text.contains("swarmctl volume move --adopt data"), "{text}");
    world.set_availability(home, Availability::DrainWithData);
    world.run_for(Duration::from_secs(10));
    assert_eq!(volume(&mut world, "data").volume.owner.node, Some(home));
    world.command(MoveVolume { adopt_copy: true, ..move_to("data", holder) }).unwrap();
    world.run_for(Duration::from_secs(10));
    assert_eq!(volume(&mut world, "data").volume.owner.node, Some(holder));
    assert!(world.agents[to].volumes.contains("data"));
}

/// This state arises after a restore from a backup that predates the volume.
#[test]
fn new_service_uses_the_unregistered_volume_on_a_node() {
    let mut world = TestWorld::with_agents(95, 1, 4);
    for (host, name) in [(2, "data"), (3, "files"), (1, "twice"), (2, "twice")] {
        world.agents[host].volumes.insert(name.to_owned());
    }
    world.run_for(Duration::from_secs(2));
    for (service, name, host) in [("db", "data", 2), ("web", "files", 3)] {
        world.run_service(&with_volumes(service, 1, &[name]), 1);
        assert_eq!(world.hosts(service), BTreeSet::from([specs::node_id(host)]));
    }
    assert!(
        creation_error(&mut world, with_volumes("other", 1, &["twice"])).contains("only one can be used")
    );
}

/// The `--force` that is suggested for the bind mount would also delete the other node's copy.
#[test]
fn copy_on_the_target_is_reported_before_a_forced_move_and_can_be_adopted() {
    let mut world = TestWorld::with_agents(96, 1, 3);
    let mut spec = with_volumes("db", 1, &["data"]);
    spec.task.container.mounts.push(specs::bind_mount("/srv", "/srv"));
    world.run_service(&spec, 1);
    let home = *world.hosts("db").first().expect("it runs");
    let to = another_node(&mut world, home);
    let hosts = [home, to].map(|node| world.host_of(node));
    world.agents[hosts[1]].volumes.insert("data".to_owned());
    world.run_for(Duration::from_secs(2));
    let text = world.command(move_to("data", to)).unwrap_err().to_string();
    assert!(text.contains("would stay behind") && text.contains("to delete it"), "{text}");
    let adopt = MoveVolume { adopt_copy: true, ..move_to("data", to) };
    assert!(world.command(adopt.clone()).unwrap_err().to_string().contains("scale its service to 0"));
    world.command(RemoveService("db".to_owned())).unwrap();
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.command(adopt).unwrap().volume.owner.node, Some(to));
    world.run_for(Duration::from_secs(5));
    assert!(hosts.iter().all(|host| world.agents[*host].volumes.contains("data")));
}

#[test]
fn move_ignores_tasks_whose_volume_has_a_similar_name() {
    let mut world = TestWorld::with_agents(91, 1, 3);
    world.create(&with_volumes("db", 1, &["data-main"]));
    world.create(&with_volumes("shard", 3, &["data-{{.Task.Slot}}"]));
    world.wait_running("db", 1);
    world.wait_running("shard", 3);
    let shards = |world: &mut TestWorld| -> BTreeSet<_> {
        world.running("shard").into_iter().map(|view| view.task.id).collect()
    };
    let before = shards(&mut world);
    let home = *world.hosts("db").first().expect("it runs");
    let to = another_node(&mut world, home);
    world.command(move_to("data-main", to)).unwrap();
    world.run_until("it runs there", |world| world.hosts("db") == BTreeSet::from([to]));
    world.run_until("the old copy is deleted", |world| volume(world, "data-main").copies.len() == 1);
    assert_eq!(shards(&mut world), before);
}

/// Returns what `node update --availability drain --move-data` predicts for each item of the node's data.
fn drain_forecast(world: &mut TestWorld, home: NodeId) -> Vec<String> {
    let items = world.query(ListDrainData(home.to_string())).expect("there is a leader");
    let prospect = |data: &DrainData| match &data.drain_outcome {
        DrainOutcome::WillMoveTo(to) => {
            assert_ne!(*to, home);
            "goes".to_owned()
        }
        DrainOutcome::MovingTo(_) => "is under way".to_owned(),
        DrainOutcome::Stays(reason) => reason.chars().take(35).collect(),
    };
    let describe = |data: &DrainData| {
        // The services come in the order of their random IDs.
        let mut services = data.services.clone();
        services.sort();
        format!("{}: {}", services.join(", "), prospect(data))
    };
    items.iter().map(describe).collect()
}

#[test]
fn drain_moves_data_across_leader_changes_and_keeps_immovable_tasks() {
    let mut world = TestWorld::with_agents(92, 3, 5);
    let nodes: Vec<NodeId> = world.nodes().into_iter().map(|view| view.node.id).collect();
    let (home, others) = nodes.split_last().expect("there are some");
    others.iter().for_each(|node| world.set_availability(*node, Availability::Drain));
    let mut bound = with_volumes("bound", 1, &["own"]);
    bound.task.placement.constraints = vec![specs::constraint(&format!("node.id=={home}"))];
    let mut files = with_volumes("files", 1, &[]);
    files.task.container.mounts = vec![specs::bind_mount("/srv/files", "/files")];
    let moving = ["db", "shop", "wiki"].map(|name| with_volumes(name, 1, &[name]));
    let specs: Vec<_> = moving
        .iter()
        .chain([&bound, &files, &with_volumes("web", 2, &[]), &with_volumes("backup", 1, &["db"])])
        .cloned()
        .collect();
    for spec in &specs {
        world.create(spec);
    }
    for spec in &specs {
        world.wait_running(&spec.name, if spec.name == "web" { 2 } else { 1 });
    }
    others.iter().for_each(|node| world.set_availability(*node, Availability::Active));
    let kept: Vec<_> = ["bound", "files"].map(|name| world.running(name)[0].task.id).into();

    let forecast = drain_forecast(&mut world, *home);
    assert_eq!(
        forecast,
        [
            "backup, db: goes",
            "bound: service bound cannot run on host-0:",
            "shop: goes",
            "wiki: goes",
            "files.1: the data at /files cannot move: onl",
        ]
    );
    world.set_availability(*home, Availability::DrainWithData);
    for name in ["db", "shop", "wiki"] {
        world.run_until("the next one is on its way, and alone", |world| {
            let moving: Vec<_> = world.query(ListVolumes).unwrap_or_default();
            let moving: Vec<_> = moving.iter().filter(|it| it.volume.moving.is_some()).collect();
            assert!(moving.len() <= 1);
            moving.first().is_some_and(|it| it.volume.name == name)
        });
        let leader = world.crash_leader();
        world.start(leader);
    }
    world.run_until("all that can run elsewhere does", |world| {
        let runs = |world: &mut TestWorld, name: &str, count: usize| {
            world.running(name).len() == count && !world.hosts(name).contains(home)
        };
        ["db", "shop", "wiki", "backup"].iter().all(|name| runs(world, name, 1)) && runs(world, "web", 2)
    });
    world.run_for(Duration::from_secs(90));
    assert_eq!(["bound", "files"].map(|name| world.running(name)[0].task.id).to_vec(), kept);
    // The replacement of a task that cannot move starts on the same node.
    bound.task.force_update += 1;
    world.update(Arc::new(bound));
    world.run_until("it does", |world| {
        let running = world.running("bound");
        running.len() == 1 && running[0].task.id != kept[0] && running[0].task.node == Some(*home)
    });
    // A drain without `--move-data` stops all remaining tasks.
    world.set_availability(*home, Availability::Drain);
    world.run_until("the node is empty", |world| {
        let agent = &world.agents[world.host_of(*home)];
        agent.tasks().values().all(|entry| entry.state.is_final())
    });
}

#[test]
fn move_stops_no_task_if_the_target_runs_out_of_capacity() {
    let mut world = TestWorld::with_agents(91, 1, 3);
    let mut spec = with_volumes("db", 1, &["data"]);
    spec.task.reservations.memory_bytes = 1 << 30;
    world.run_service(&spec, 1);
    let home = *world.hosts("db").first().expect("it runs");
    let to = another_node(&mut world, home);
    let task = world.running("db").remove(0).task.id;
    // Stop the source agent, so that nothing is copied before the large task fills the target node.
    let source = world.host_of(home);
    world.stop_agent(source);
    world.command(move_to("data", to)).unwrap();
    let view = world.node(to);
    let mut large = specs::service("large", 1);
    large.task.reservations.memory_bytes = view.node.engine.resources.memory_bytes;
    large.task.placement.constraints = vec![specs::constraint(&format!("node.id=={to}"))];
    world.run_service(&large, 1);
    world.restart_agent(source);
    world.run_until("the move is given up", |world| volume(world, "data").volume.moving.is_none());
    let stays = volume(&mut world, "data").volume;
    let failure = stays.move_failure.clone().expect("it says why");
    assert!(
        stays.owner.node == Some(home) && failure.contains("has insufficient CPU or memory"),
        "{failure}"
    );
    assert_eq!(world.running("db").remove(0).task.id, task, "it was not stopped");
}
