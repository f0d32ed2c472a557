//! Tests volumes that are backed by a host path: their node, their permissions, and when the host path stops backing
//! them.

use std::time::Duration;

use swarm_manager_core::api::{
    AccessVolume, ApiError, InviteOperator, RelocateService, SetBindPaths, SetVolumeHostPath, StackSpec,
    UpdateVolume, VolumeAccessKind,
};
use swarm_model::{
    Actor, HostSource, NodeId, OperatorRole, Principal, StackState, VolumeHostPath, VolumeScope, VolumeSpec,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request, with_volumes};

use crate::stacks::{deploy_and_wait, roll_back, wait_for};
use crate::volumes::{move_to, volume};

pub const VOLUME_NAME: &str = "shop.data";

pub fn host_path(node: NodeId, path: &str) -> VolumeHostPath {
    VolumeHostPath { node, path: path.to_owned(), is_file: false }
}

pub fn shop(directory: VolumeHostPath) -> StackSpec {
    let (name, scope) = (VOLUME_NAME.to_owned(), VolumeScope::Single);
    let data = VolumeSpec {
        name,
        labels: [].into(),
        scope,
        warm_copies: 0,
        max_lag: None,
        host_path: Some(directory),
    };
    StackSpec { volumes: vec![data], ..specs::stack("shop", &[&with_volumes("db", 1, &[VOLUME_NAME])]) }
}

/// Returns the world, the node with the host path and another node.
fn world() -> (TestWorld, NodeId, NodeId) {
    let world = TestWorld::with_agents(45, 1, 3);
    let (home, other) = (world.agents[2].node, world.agents[1].node);
    (world, home, other)
}

/// Returns the host path in the running task's assignment.
pub fn mounted_source(world: &mut TestWorld) -> Option<HostSource> {
    world.wait_running("db", 1);
    let task = world.running("db")[0].task.id;
    let entry =
        world.agents.iter().find_map(|agent| agent.tasks().get(&task)).expect("an agent has the task");
    entry.assignment.volume_sources.get(VOLUME_NAME).cloned()
}

pub fn allow_bind_path(world: &mut TestWorld, path: &str) {
    world
        .command(SetBindPaths { add: vec![path.to_owned()], remove: Vec::new() })
        .expect("the path is valid");
}

#[test]
fn tasks_mount_the_host_path_until_the_volume_moves() {
    let (mut world, home, other) = world();
    allow_bind_path(&mut world, "/srv");
    deploy_and_wait(&mut world, &shop(host_path(home, "/srv/shop/data")));
    assert_eq!(world.hosts("db"), [home].into());
    let source = mounted_source(&mut world).unwrap();
    assert_eq!((source.path.as_str(), source.beneath.as_deref()), ("/srv/shop/data", Some("/srv")));
    assert!(world.command(UpdateVolume { name: VOLUME_NAME.to_owned(), warm_copies: 1 }).is_err());

    // The host path is outdated after the first move, so moving back must not use it again.
    for node in [other, home] {
        world.command(move_to(VOLUME_NAME, node)).unwrap();
        world.run_until("the task runs there", |world| world.hosts("db") == [node].into());
        assert_eq!(mounted_source(&mut world), None);
    }
    assert_eq!(volume(&mut world, VOLUME_NAME).volume.host_path, None);
}

#[test]
fn a_rollback_keeps_the_current_host_path() {
    let (mut world, home, _) = world();
    deploy_and_wait(&mut world, &shop(host_path(home, "/srv/old/data")));
    let mut moved = shop(host_path(home, "/srv/new/data"));
    moved.services[0].task.container.env.push("A=1".to_owned());
    deploy_and_wait(&mut world, &moved);
    roll_back(&mut world, None).unwrap();
    wait_for(&mut world, StackState::Done);
    assert_eq!(mounted_source(&mut world).unwrap().path, "/srv/new/data");
}

#[test]
fn a_host_path_never_hides_stored_data() {
    let (mut world, _, _) = world();
    world.run_service(&with_volumes("first", 1, &[VOLUME_NAME]), 1);
    let home = *world.hosts("first").first().unwrap();
    let warnings = world.command(deploy_request(&shop(host_path(home, "/srv/data")))).unwrap().warnings;
    assert!(warnings.iter().any(|text| text.contains("already has data")), "{warnings:?}");
    assert_eq!(mounted_source(&mut world), None);
    let convert = SetVolumeHostPath {
        volume: VOLUME_NAME.to_owned(),
        host_path: host_path(home, "/srv/data"),
        dry_run: false,
    };
    assert!(world.command(convert).unwrap_err().to_string().contains("it is in use"));
}

#[test]
fn invalid_host_paths_are_rejected() {
    let (mut world, home, _) = world();
    for path in ["", "/", "data", "/srv/../etc", "/srv/a\0", &"/a".repeat(3000)] {
        assert!(world.command(deploy_request(&shop(host_path(home, path)))).is_err(), "{path:?}");
    }
    assert!(world.command(deploy_request(&shop(host_path(NodeId::from_u128(999), "/srv/data")))).is_err());
}

#[test]
fn a_cluster_with_deployers_uses_only_allowed_paths() {
    let (mut world, home, _) = world();
    let (name, token_lifetime) = ("ci".to_owned(), Duration::from_secs(60));
    world
        .command(InviteOperator {
            name,
            role: OperatorRole::Deployer,
            scope: None,
            secret_hash: [1; 32],
            token_lifetime,
        })
        .unwrap();
    allow_bind_path(&mut world, "/srv/a");
    let error = world.command(deploy_request(&shop(host_path(home, "/srv/ab/data")))).unwrap_err();
    let error = format!("{error:?}");
    assert!(error.contains("--bind-path-add /srv/ab/data"), "{error}");
    deploy_and_wait(&mut world, &shop(host_path(home, "/srv/a/data")));
}

#[test]
fn deployers_have_the_permissions_of_a_bind_mount() {
    type Attempt = fn(&mut TestWorld, NodeId, NodeId) -> Result<(), ApiError>;
    fn access(world: &mut TestWorld, node: NodeId, visit: VolumeAccessKind) -> Result<(), ApiError> {
        world.command(AccessVolume {
            volume: VOLUME_NAME.to_owned(),
            node,
            access: visit,
            target: Default::default(),
            hold: None,
        })
    }
    // Each row states whether an allowed path permits the attempt.
    let attempts: [(&str, bool, Attempt); 8] = [
        ("mount", true, |world, _, _| world.try_create(&with_volumes("reader", 1, &[VOLUME_NAME])).map(drop)),
        ("deploy", true, |world, home, _| {
            let mut spec = shop(host_path(home, "/srv/data"));
            spec.volumes[0].host_path = None;
            spec.services[0].task.container.env.push("A=1".to_owned());
            world.command(deploy_request(&spec)).map(drop)
        }),
        ("export", true, |world, home, _| access(world, home, VolumeAccessKind::Export)),
        ("back up", true, |world, home, _| access(world, home, VolumeAccessKind::BackUp)),
        ("move", true, |world, _, other| world.command(move_to(VOLUME_NAME, other)).map(drop)),
        ("import", false, |world, home, _| access(world, home, VolumeAccessKind::Import)),
        ("restore", false, |world, home, _| access(world, home, VolumeAccessKind::Restore)),
        ("choose a path", false, |world, home, _| {
            world.command(deploy_request(&shop(host_path(home, "/srv/b")))).map(drop)
        }),
    ];
    for (name, is_permitted, attempt) in attempts {
        let (mut world, home, other) = world();
        deploy_and_wait(&mut world, &shop(host_path(home, "/srv/data")));
        for is_allowed in [false, true] {
            let deployer = Principal::Operator(Actor { name: "ci".to_owned(), role: OperatorRole::Deployer });
            let admin = std::mem::replace(&mut world.caller, deployer);
            match attempt(&mut world, home, other) {
                Ok(()) => assert!(is_allowed && is_permitted, "{name}"),
                Err(error) => {
                    assert!(!(is_allowed && is_permitted), "{name}: {error}");
                    assert!(format!("{error:?}").contains("requires the admin role"), "{name}: {error:?}");
                }
            }
            world.caller = admin;
            allow_bind_path(&mut world, "/srv");
        }
    }
}

#[test]
fn a_relocation_does_not_open_the_host_path_to_deployers() {
    let (mut world, home, _) = world();
    deploy_and_wait(&mut world, &shop(host_path(home, "/srv/data")));
    world.power_off(2);
    world.run_for(Duration::from_secs(60));
    world.command(RelocateService { service: "db".to_owned(), slots: vec![1] }).unwrap();
    world.run_until("the volume has another owner", |world| {
        volume(world, VOLUME_NAME).volume.owner.node.is_some_and(|owner| owner != home)
    });
    world.caller = Principal::Operator(Actor { name: "ci".to_owned(), role: OperatorRole::Deployer });
    let error = world.try_create(&with_volumes("reader", 1, &[VOLUME_NAME])).unwrap_err();
    assert!(error.to_string().contains("requires the admin role"), "{error}");
}

#[test]
fn a_new_host_path_does_not_lead_a_recreated_service_away_from_its_bind_mount() {
    let (mut world, first, second) = world();
    let kind = swarm_model::MountKind::Bind {
        source: "/srv/db".to_owned(),
        create: true,
        flags: Default::default(),
    };
    let bind = swarm_model::Mount { kind, target: "/db".to_owned(), read_only: false };
    let mut db = specs::service("db", 1);
    db.task.container.mounts.push(bind.clone());
    world.run_service(&db, 1);
    let home = *world.hosts("db").first().unwrap();
    world.command(swarm_manager_core::api::RemoveService("db".to_owned())).unwrap();
    world.run_for(Duration::from_secs(5));
    for (node, is_accepted) in [(if home == first { second } else { first }, false), (home, true)] {
        let mut stack = shop(host_path(node, "/srv/conf"));
        stack.services[0].task.container.mounts.push(bind.clone());
        assert_eq!(world.command(deploy_request(&stack)).is_ok(), is_accepted);
    }
}

#[test]
fn a_rollback_does_not_recreate_a_removed_host_path_as_an_empty_volume() {
    let (mut world, home, _) = world();
    for name in [VOLUME_NAME, "shop.next"] {
        let mut stack = shop(host_path(home, &format!("/srv/{name}")));
        stack.volumes[0].name = name.to_owned();
        stack.volumes[0].labels.insert("swarm.path.host".to_owned(), "directory".to_owned());
        stack.services[0].update.order = Some(swarm_model::UpdateOrder::StartFirst);
        let mount = &mut stack.services[0].task.container.mounts[0];
        (mount.kind, mount.read_only) = (swarm_model::MountKind::volume(name.to_owned()), true);
        deploy_and_wait(&mut world, &stack);
    }
    world.command(swarm_manager_core::api::RemoveVolume::new(VOLUME_NAME.to_owned())).unwrap();
    world.run_for(Duration::from_secs(5));
    let error = roll_back(&mut world, None).unwrap_err();
    assert!(format!("{error:?}").contains("was backed by a host path"), "{error:?}");
}
