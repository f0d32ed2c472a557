//! Tests the data rule: a path that held data gets different storage only on the user's request.

mod project;
mod rollbacks;
mod unwritten;

use std::sync::Arc;

use swarm_manager_core::api::{
    ClientIntent, CreateService, DeployStack, EventQuery, ListStacks, ListVolumes, QueryStart, RemoveStack,
    UpdateService,
};
use swarm_model::{EventPayload, ObjectKind, Stack, StackState, VolumeScope};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request};

use crate::stacks::{deploy, deploy_and_wait, wait_for};
use project::{mounts, project, with_tag};

/// Each case has the current mounts, the next deployment's mounts, and the resulting mounts or the protected volume.
const DEPLOYMENTS: &[(&str, &str, Result<&str, &str>)] = &[
    // The user names other storage, or removes the mount.
    ("a:/data", "b:/data", Ok("b:/data")),
    ("a/x:/data", "a/y:/data", Ok("a/y:/data")),
    ("a:/data", "./data:/data", Ok("shop.data:/data")),
    ("a:/data", "", Ok("")),
    ("./data:/data", "a:/data", Ok("a:/data")),
    ("./data:/data", "/srv/db:/data", Ok("/srv/db:/data")),
    ("./data:/data", "./data:/srv", Ok("shop.data:/srv")),
    ("./data:/data", "image:/data", Ok("db_data:/data")),
    ("./data:/data", "", Ok("")),
    ("file:/data", "", Ok("")),
    ("file:/data", "file:/srv", Ok("db_srv:/srv")),
    ("image:/data", "a:/data", Ok("a:/data")),
    ("image:/data/db", "a:/data", Ok("a:/data")),
    // A project path changes.
    ("./data:/data", "./dbdata:/data", Err("shop.data")),
    ("./data:/data", "./data/pg:/data", Err("shop.data")),
    ("./data/a:/data", "./data/b:/data", Err("shop.data")),
    ("./a:/a ./b:/b", "./b:/a ./a:/b", Err("shop.a")),
    ("./data:/data", "upload:/data", Err("shop.data")),
    ("./data:/data", "host/dbdata:/data", Err("shop.data")),
    ("host/data:/data", "./dbdata:/data", Err("shop.data")),
    ("host/data:/data", "host/dbdata:/data", Ok("shop.dbdata:/data")),
    ("upload:/data", "./data:/data", Ok("shop.data:/data")),
    ("./data:/data", "external/shop.data:/data", Ok("shop.data:/data")),
    // A parent or child of a stored path gets a volume of its own.
    ("host/data-db:/db", "./data:/all", Err("shop.data-db")),
    ("./data-db:/db", "host/data:/all", Err("shop.data-db")),
    ("./data:/all", "./data-db:/db", Err("shop.data")),
    ("host/data-db:/db", "host/data:/all", Ok("shop.data:/all")),
    ("./data-db:/db", "./data:/all ./data-db:/all/db", Ok("shop.data-db:/all/db shop.data:/all")),
    ("./data:/all", "./database:/db", Ok("shop.database:/db")),
    // An older client or another image omits an anonymous volume.
    ("image:/data", "", Ok("db_data:/data")),
    ("image:/data", "replicas=0", Ok("db_data:/data")),
    ("file:/data", "task:/data", Ok("db_data:/data")),
    ("image:/data", "file:/cache", Ok("db_cache:/cache db_data:/data")),
    ("image:/data", "image:/data image:/logs", Ok("db_data:/data db_logs:/logs")),
    ("image:/data", "image:/data image:/data/db", Ok("db_data:/data")),
    ("image:/data", "image:/data/db", Ok("db_data:/data")),
    ("image:/data", "image:/srv", Err("db_data")),
    ("image:/data/db", "image:/data", Err("db_data_db")),
    ("image:/data", "external/db_data:/srv", Ok("db_data:/srv")),
    // Each task would get its own anonymous volume.
    ("image:/data", "replicas=2", Err("db_data")),
    ("file:/data", "replicas=2 task:/data", Err("db_data")),
    ("file:/data", "start-first task:/data", Err("db_data")),
    ("replicas=2 task:/data", "file:/data", Ok("db_data:/data")),
    // The service gets another name.
    ("image:/data", "name=pg image:/data", Err("db_data")),
    ("./data:/data", "name=pg ./pg:/data", Err("shop.data")),
    ("./data:/data", "name=pg ./data:/data", Ok("shop.data:/data")),
    ("image:/data", "name=pg external/db_data:/data", Ok("db_data:/data")),
    ("image:/data", "name=pg image:/other", Ok("pg_other:/other")),
];

fn running_stack(notation: &str) -> TestWorld {
    // The slot check allows a task to overlap with a replacement on another node only if the task has no mounts.
    let agents =
        if ["task:", "upload:", "/srv/db:"].iter().any(|source| notation.contains(source)) { 1 } else { 2 };
    let mut world = TestWorld::with_agents(4500, 1, agents);
    let stack = project(&world, notation);
    deploy_and_wait(&mut world, &stack);
    world
}

fn remove_stack(world: &mut TestWorld, remove_volumes: bool) {
    world
        .command(RemoveStack {
            name: "shop".to_owned(),
            remove_volumes: remove_volumes.then(Default::default),
        })
        .expect("the stack is removed");
    world.run_until("the stack is gone", |world| world.query(ListStacks).expect("a list").is_empty());
}

fn with_unmounts(request: DeployStack, volumes: &[&str]) -> DeployStack {
    let unmount_volumes = volumes.iter().map(|name| (*name).to_owned()).collect();
    DeployStack { client: ClientIntent { unmount_volumes, ..request.client }, ..request }
}

#[test]
fn a_deployment_keeps_the_data_or_is_rejected_with_a_working_flag() {
    for (before, after, expected) in DEPLOYMENTS {
        for with_down in [false, true] {
            let case = format!("{before:?} -> {after:?}, with down: {with_down}");
            let mut world = running_stack(before);
            if with_down {
                remove_stack(&mut world, false);
            }
            let next = with_tag(project(&world, after), "2");
            match (world.command(deploy_request(&next)), expected) {
                (Ok(_), Ok(expected)) => {
                    assert_eq!(mounts(&mut world, &next.services[0].name), *expected, "{case}")
                }
                (Err(error), Err(volume)) => {
                    let error = error.to_string();
                    let flagged = error.split("--unmount-volume ").skip(1);
                    let flagged: Vec<&str> = flagged.map(str::trim).collect();
                    assert!(flagged.contains(volume), "{case}: {error}");
                    assert!(
                        world.command(DeployStack { dry_run: true, ..deploy_request(&next) }).is_err(),
                        "{case}"
                    );
                    world.command(with_unmounts(deploy_request(&next), &flagged)).expect(&case);
                }
                (result, _) => panic!("{case}: {result:?}"),
            }
            wait_for(&mut world, StackState::Done);
            let again = world.command(deploy_request(&next)).expect(&case);
            assert_eq!((again.changes, again.warnings), (Vec::new(), Vec::new()), "{case}");
        }
    }
}

#[test]
fn a_replaced_bind_mount_and_a_possible_rename_get_one_warning() {
    for (before, after, expected) in [
        ("/srv/db:/data", "./data:/data", "The data in /srv/db is not copied"),
        ("image:/data", "name=pg image:/data", "If it replaces service db, its data is in volume db_data"),
    ] {
        let mut world = running_stack(before);
        let request = DeployStack { keep_removed: true, ..deploy_request(&project(&world, after)) };
        let warnings = world.command(request.clone()).expect(after).warnings;
        assert!(matches!(&warnings[..], [only] if only.contains(expected)), "{warnings:?}");
        assert_eq!(world.command(request).expect(after).warnings, [""; 0]);
    }
}

#[test]
fn a_kept_volume_can_be_unmounted_and_returns_with_one_replica() {
    let mut world = running_stack("image:/data");
    let (without, two, one) =
        (project(&world, ""), project(&world, "replicas=2"), project(&world, "image:/data"));
    let kept = deploy(&mut world, &with_tag(without, "2")).warnings;
    assert!(kept[0].ends_with("--unmount-volume db_data"), "{kept:?}");
    world.command(with_unmounts(deploy_request(&two), &["db_data"])).expect("the user accepts it");
    wait_for(&mut world, StackState::Done);
    assert_eq!(mounts(&mut world, "db"), "");
    remove_stack(&mut world, false);
    deploy_and_wait(&mut world, &two);
    deploy_and_wait(&mut world, &one);
    assert_eq!(mounts(&mut world, "db"), "db_data:/data");
    remove_stack(&mut world, true);
    deploy_and_wait(&mut world, &two);
}

#[test]
fn the_mounts_of_a_removed_service_outlast_a_partial_deployment_and_a_restart() {
    let mut world = running_stack("./data:/data");
    remove_stack(&mut world, false);
    let (other, renamed) = (project(&world, "name=web ./site:/data"), project(&world, "./dbdata:/data"));
    world
        .command(DeployStack { keep_removed: true, ..deploy_request(&other) })
        .expect("db is still in the file");
    wait_for(&mut world, StackState::Done);
    world.crash(0);
    world.start(0);
    world.run_until("there is a leader", |world| world.leader().is_some());
    let error = world.command(deploy_request(&renamed)).expect_err("the path differs").to_string();
    assert!(error.contains("without its volume shop.data at /data"), "{error}");
}

#[test]
fn an_unmounted_volume_is_reported_once_and_remembers_its_last_user() {
    let mut world = running_stack("a:/data b:/logs");
    let next = project(&world, "b:/logs");
    let warnings = deploy(&mut world, &next).warnings;
    assert!(
        matches!(&warnings[..], [only] if only.contains("no longer mounts volume a at /data")),
        "{warnings:?}"
    );
    wait_for(&mut world, StackState::Done);
    assert_eq!(deploy(&mut world, &with_tag(next, "2")).warnings, [""; 0]);
    let mut spec = (*world.service("db").service.spec).clone();
    spec.task.container.mounts.clear();
    let warnings = world.update(Arc::new(spec)).warnings;
    assert!(
        matches!(&warnings[..], [only] if only.contains("no longer mounts volume b at /logs")),
        "{warnings:?}"
    );

    let query = EventQuery { start: QueryStart::Everything, kinds: vec![ObjectKind::Volume], limit: 100 };
    let events = world.query(query).expect("the events");
    let unmounts = events.iter().filter_map(|view| match &view.event.payload {
        EventPayload::Change(it) if it.verb == "unmount" => {
            Some(format!("{}: {}", it.name, it.description()))
        }
        EventPayload::Change(_) | EventPayload::Task(_) | EventPayload::Node(_) => None,
    });
    assert_eq!(
        unmounts.collect::<Vec<_>>(),
        ["a: last mounted by db at /data", "b: last mounted by db at /logs"]
    );
    let volumes = world.query(ListVolumes).expect("the volumes");
    let last = volumes[0].volume.unmounts.last().expect("a record");
    assert_eq!((last.service.as_str(), last.mount.target.as_str()), ("db", "/data"));
}

#[test]
fn a_spec_from_another_tool_must_mount_the_derived_volumes() {
    for (before, after) in
        [("image:/data", ""), ("file:/data", "task:/data"), ("./data:/data", "/home/me/data:/data")]
    {
        let mut world = running_stack(before);
        let mut spec = project(&world, after).services.remove(0);
        spec.labels = [(Stack::LABEL.to_owned(), "shop".to_owned())].into();
        let (spec, version) = (Arc::new(spec), world.service("db").service.version);
        let rewrite =
            UpdateService { service: "db".to_owned(), version, spec: spec.clone(), all_at_once: false };
        let error = world.command(rewrite).expect_err(before).to_string();
        assert!(error.ends_with("swarmctl service update --mount-rm /data db"), "{error}");
        remove_stack(&mut world, false);
        let error = world.command(CreateService { spec, request_id: None }).expect_err(before).to_string();
        assert!(error.contains("would start without its volume"), "{error}");
    }
}

#[test]
fn a_recreated_service_returns_to_its_copy_of_a_per_node_volume() {
    assert_returns_after_down(|stack| stack.volumes[0].scope = VolumeScope::PerNode);
}

#[test]
fn a_recreated_service_returns_to_its_bind_mount() {
    assert_returns_after_down(|stack| {
        let kind = swarm_model::MountKind::Bind {
            source: "/srv/db".to_owned(),
            create: true,
            flags: Default::default(),
        };
        stack.services[0].task.container.mounts[0].kind = kind;
    });
}

fn assert_returns_after_down(choose_storage: fn(&mut swarm_manager_core::api::StackSpec)) {
    let mut world = TestWorld::with_agents(4501, 1, 3);
    let mut stack = project(&world, "a:/data");
    choose_storage(&mut stack);
    deploy_and_wait(&mut world, &stack);
    let (home, hostname) = (world.hosts("db"), world.running("db")[0].node_hostname.to_string());
    remove_stack(&mut world, false);
    // Make every other node less loaded than the node with the data.
    let mut busy = specs::service("busy", 3);
    busy.task.placement.constraints = vec![specs::constraint(&format!("node.hostname=={hostname}"))];
    world.run_service(&busy, 3);
    deploy_and_wait(&mut world, &stack);
    assert_eq!(world.hosts("db"), home);
}

#[test]
fn a_reader_keeps_the_data_of_a_removed_writer() {
    let mut world = TestWorld::with_agents(61, 1, 1);
    let mut stack = project(&world, "./data:/data");
    stack.services[0].task.container.mounts[0].read_only = true;
    stack.services.extend(project(&world, "name=writer ./data:/data").services);
    deploy_and_wait(&mut world, &stack);
    let error = world.command(deploy_request(&project(&world, "upload:/data"))).unwrap_err();
    assert!(error.to_string().contains("--unmount-volume shop.data"), "{error}");
}
