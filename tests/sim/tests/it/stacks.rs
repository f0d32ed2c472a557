//! Tests stacks on a simulated cluster: atomic deployment, rollback, failure and removal.

mod dry_run;
mod intents;
mod rollbacks;

use std::time::Duration;

use swarm_manager_core::api::{
    ApiError, ChangeAction, CreateFile, DeployStack, DeploymentView, Explain, GetFile, GetStack, ListFiles,
    ListNetworks, ListServices, ListStacks, ListVolumes, RemoveStack, RollbackStack, StackSpec, StackView,
    UpdateVolume,
};
use swarm_model::{
    FileContent, FileKey, FileKind, FileTarget, FileUse, NetworkSpec, PortMode, ServiceSpec, StackState,
    TaskId, TaskState, VolumeScope, VolumeSpec,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request};

fn config(text: &str) -> CreateFile {
    CreateFile {
        kind: FileKind::Config,
        name: "shop_conf".to_owned(),
        labels: [].into(),
        content: FileContent(text.to_owned().into()),
        is_template: false,
    }
}

fn with_config(mut spec: ServiceSpec) -> ServiceSpec {
    let file = FileKey { kind: FileKind::Config, name: "shop_conf".to_owned(), version: 0 };
    let target = FileTarget::Path { path: "/conf".to_owned(), uid: 0, gid: 0, mode: 0o444, writable: false };
    spec.task.container.files = vec![FileUse { file, target }];
    spec
}

/// Returns a stack with a web server and its config, a database and its volume, and a network for both.
fn shop() -> StackSpec {
    let mut services = vec![with_config(specs::service("shop_web", 2)), specs::service("shop_db", 1)];
    for service in &mut services {
        service.task.container.networks = [("shop_net".to_owned(), [].into())].into();
    }
    services[1].task.container.mounts = vec![specs::volume_mount("shop_data", "/data")];
    services[0].ports = vec![specs::port(Some(80), PortMode::Ingress)];
    let volume = VolumeSpec {
        host_path: None,
        name: "shop_data".to_owned(),
        labels: [].into(),
        scope: VolumeScope::Single,
        warm_copies: 0,
        max_lag: None,
    };
    StackSpec {
        name: "shop".to_owned(),
        services,
        networks: vec![NetworkSpec { name: "shop_net".to_owned(), ..NetworkSpec::default() }],
        volumes: vec![volume],
        files: vec![config("one")],
    }
}

pub fn deploy(world: &mut TestWorld, spec: &StackSpec) -> DeploymentView {
    world.command(deploy_request(spec)).expect("it is deployed")
}

pub fn get(world: &mut TestWorld) -> StackView {
    world.query(GetStack("shop".to_owned())).expect("there is one")
}

pub fn wait_for(world: &mut TestWorld, state: StackState) {
    world.run_until(&format!("the stack is {state:?}"), |world| get(world).stack.status.state == state);
}

pub fn deploy_and_wait(world: &mut TestWorld, spec: &StackSpec) {
    deploy(world, spec);
    wait_for(world, StackState::Done);
}

pub fn roll_back(world: &mut TestWorld, to_revision: Option<u64>) -> Result<DeploymentView, ApiError> {
    let name = "shop".to_owned();
    world.command(RollbackStack { name, to_revision, version: None, dry_run: false, keep_failed: false })
}

/// Returns one summary line for each change of a deployment.
fn change_summary(view: &DeploymentView) -> Vec<String> {
    let changes = view.changes.iter().map(|change| {
        let act = match change.action {
            ChangeAction::Create => '+',
            ChangeAction::Update => '~',
            ChangeAction::Remove => '-',
        };
        let fields = change.fields.iter().map(|it| format!(" {} {}>{}", it.field, it.before, it.after));
        format!("{act} {} {} {}{}", change.kind, change.name, change.tasks, fields.collect::<String>())
    });
    changes.collect()
}

fn running_ids(world: &mut TestWorld, service: &str) -> Vec<TaskId> {
    let mut tasks = world.running_ids(service);
    tasks.sort_unstable();
    tasks
}

fn revision(world: &mut TestWorld, service: &str) -> u64 {
    world.service(service).service.revision
}

/// Makes all running tasks with this image tag exit at once.
pub fn break_tasks(world: &mut TestWorld, tag: &str) {
    for agent in &mut world.agents {
        let bad = agent.tasks().iter().filter(|(_, entry)| {
            entry.state == TaskState::Running && entry.assignment.spec.container.image.name.ends_with(tag)
        });
        let bad: Vec<TaskId> = bad.map(|(id, _)| *id).collect();
        bad.into_iter().for_each(|task| agent.exit_task(task, 3));
    }
}

#[test]
fn a_stack_is_deployed_whole_or_not_at_all() {
    let mut world = TestWorld::with_agents(200, 1, 3);
    let mut other = specs::service("other", 1);
    other.ports = vec![specs::port(Some(80), PortMode::Ingress)];
    world.create(&other);
    let refused = world.command(deploy_request(&shop())).expect_err("the port is taken");
    assert_eq!(refused.to_string(), "service shop_web");
    assert!(world.query(ListNetworks).expect("a list").is_empty());
    assert!(world.query(ListFiles(FileKind::Config)).expect("a list").is_empty());
    assert!(world.query(ListVolumes).expect("a list").is_empty());
    assert!(world.query(ListStacks).expect("a list").is_empty());
    assert_eq!(world.query(ListServices).expect("a list").len(), 1);

    let mut spec = shop();
    spec.services[0].ports[0].published = Some(81);
    let planned = world.command(DeployStack { dry_run: true, ..deploy_request(&spec) }).expect("a plan");
    assert!(planned.stack.is_none());
    assert!(world.query(ListNetworks).expect("a list").is_empty());
    let done = deploy(&mut world, &spec);
    assert_eq!(change_summary(&done), change_summary(&planned));
    assert_eq!(
        change_summary(&done),
        [
            "+ network shop_net 0",
            "+ volume shop_data 0",
            "+ config shop_conf 0",
            "+ service shop_db 1 image >web:1 replicas >1",
            "+ service shop_web 2 image >web:1 publish >81:80/tcp replicas >2"
        ]
    );
    wait_for(&mut world, StackState::Done);
    world.wait_running("shop_web", 2);
    let view = get(&mut world);
    assert_eq!(
        (view.services.len(), view.networks.len(), view.volumes.len(), view.files.len()),
        (2, 1, 1, 1)
    );

    // Repeating the deployment writes no log entry and changes no task.
    let before = (world.entries_written(), running_ids(&mut world, "shop_web"));
    assert_eq!(change_summary(&deploy(&mut world, &spec)), [""; 0]);
    assert_eq!((world.entries_written(), running_ids(&mut world, "shop_web")), before);
    world.command(UpdateVolume { name: "shop_data".to_owned(), warm_copies: 1 }).expect("it is done");
    let changes = change_summary(&deploy(&mut world, &spec));
    assert_eq!(changes, [""; 0], "warm copies are the operator's business");
}

#[test]
fn deployment_removes_omitted_services_unless_they_are_kept() {
    let mut world = TestWorld::with_agents(210, 1, 1);
    let mut spec = shop();
    spec.services.push(specs::service("shop_old", 1));
    deploy_and_wait(&mut world, &spec);
    spec.services.drain(1..);
    let keep_services = vec!["shop_db".to_owned(), "shop_none".to_owned()];
    let done = world.command(DeployStack { keep_services, ..deploy_request(&spec) }).expect("it is deployed");
    assert_eq!(change_summary(&done), ["- service shop_old 1"]);
    assert_eq!(get(&mut world).services.len(), 2);
}

#[test]
fn deployment_does_not_take_over_objects_outside_its_stack() {
    let mut world = TestWorld::with_agents(201, 1, 1);
    world.create(&specs::service("shop_db", 1));
    let refused = world.command(deploy_request(&shop())).expect_err("it is nobody's").to_string();
    assert_eq!(refused, "service shop_db");
    let mut spec = shop();
    spec.services.pop();
    deploy_and_wait(&mut world, &spec);
    let mut other_stack = shop();
    other_stack.name = "theirs".to_owned();
    let refused = world.command(deploy_request(&other_stack)).expect_err("it is the shop's").to_string();
    assert!(refused.starts_with("the network name shop_net is already in use by stack shop;"), "{refused}");
}

#[test]
fn a_config_that_changed_updates_its_services_once_and_a_rollback_brings_it_back() {
    let mut world = TestWorld::with_agents(202, 1, 3);
    deploy_and_wait(&mut world, &shop());
    let db = running_ids(&mut world, "shop_db");
    let newest = |world: &mut TestWorld| {
        let file = world.query(GetFile(FileKind::Config, "shop_conf".to_owned())).expect("it is there").file;
        file.newest_version()
    };
    let mut changed = shop();
    changed.files = vec![config("two")];
    changed.services[0].task.container.env = vec!["PORT=1".to_owned()];
    let done = deploy(&mut world, &changed);
    assert_eq!(
        change_summary(&done),
        [
            "~ config shop_conf 0 version 1>2",
            "~ service shop_web 2 config.shop_conf version 1>version 2 env.PORT >"
        ]
    );
    wait_for(&mut world, StackState::Done);
    assert_eq!((revision(&mut world, "shop_web"), newest(&mut world)), (2, 2));
    assert_eq!(running_ids(&mut world, "shop_db"), db);

    // An old config version is still available for a rollback many versions later.
    for text in 0..9 {
        changed.files = vec![config(&format!("{text}"))];
        deploy(&mut world, &changed);
    }

    assert!(roll_back(&mut world, Some(1)).is_err(), "ten revisions are kept");
    roll_back(&mut world, Some(2)).expect("it is done");
    wait_for(&mut world, StackState::Done);
    let web = world.service("shop_web").service;
    assert_eq!(web.spec.task.container.files[0].file.version, 2);
    assert!(roll_back(&mut world, None).is_err(), "it says no number");

    // After the rollback, deploying that revision's config changes nothing.
    changed.files = vec![config("two")];
    assert_eq!(change_summary(&deploy(&mut world, &changed)), [""; 0]);
    assert_eq!(newest(&mut world), 11);
}

#[test]
fn deployment_can_move_ports_between_services() {
    let mut world = TestWorld::with_agents(203, 1, 3);
    let mut spec = shop();
    spec.services[1].ports = vec![specs::port(Some(81), PortMode::Ingress)];
    deploy_and_wait(&mut world, &spec);
    spec.services[0].ports[0].published = Some(81);
    spec.services[1].ports[0].published = Some(80);
    deploy_and_wait(&mut world, &spec);
    let mesh_entries =
        |world: &TestWorld, port: u16| world.agents[0].mesh.keys().filter(|(_, it)| *it == port).count();
    assert_eq!((mesh_entries(&world, 80), mesh_entries(&world, 81)), (1, 1));
    // A new service takes over the port of a service that is removed.
    spec.services[0].name = "shop_front".to_owned();
    let done = deploy(&mut world, &spec);
    let changes = change_summary(&done);
    assert!(changes.contains(&"- service shop_web 2".to_owned()), "{changes:?}");
    wait_for(&mut world, StackState::Done);
}

#[test]
fn a_removed_stack_leaves_its_data_alone() {
    let mut world = TestWorld::with_agents(206, 1, 2);
    deploy_and_wait(&mut world, &shop());
    let remove = |remove_volumes: bool| RemoveStack {
        name: "shop".to_owned(),
        remove_volumes: remove_volumes.then(Default::default),
    };
    world.command(remove(false)).expect("it is done");
    assert_eq!(get(&mut world).stack.status.state, StackState::Removing);
    // An immediate redeployment reuses the objects that are not deleted yet.
    deploy_and_wait(&mut world, &shop());
    world.wait_running("shop_web", 2);
    let mut removed = change_summary(&world.command(remove(false)).expect("it is done"));
    // The services are listed in the order of their random IDs.
    removed[..2].sort();
    assert_eq!(
        removed,
        ["- service shop_db 1", "- service shop_web 2", "- network shop_net 0", "- config shop_conf 0"]
    );
    let is_gone = |world: &mut TestWorld| world.query(GetStack("shop".to_owned())).is_err();
    world.run_until("it is gone", is_gone);
    assert!(world.query(ListNetworks).expect("a list").is_empty());
    assert!(world.query(ListFiles(FileKind::Config)).expect("a list").is_empty());
    assert_eq!(world.query(ListVolumes).expect("a list").len(), 1);
    let mut spec = shop();
    let labels = [("swarm.path".to_owned(), "./rows".to_owned())].into();
    spec.volumes.push(VolumeSpec { name: "shop.rows".to_owned(), labels, ..spec.volumes[0].clone() });
    deploy_and_wait(&mut world, &spec);
    world.command(remove(true)).expect("it is done");
    world.run_until("it is gone", is_gone);
    world.run_until("its data, too, but for what Compose would have left on the disk", |world| {
        let left = world.query(ListVolumes).expect("a list");
        left.iter().map(|view| view.volume.name.as_str()).eq(["shop.rows"])
    });
}

#[test]
fn a_deployment_does_not_wait_for_a_replica_that_lost_its_node() {
    let mut world = TestWorld::with_agents(232, 1, 3);
    let mut web = specs::service("shop_web", 3);
    web.task.placement.max_replicas_per_node = Some(1);
    deploy_and_wait(&mut world, &StackSpec { services: vec![web.clone()], ..shop() });
    world.power_off(2);
    world.run_for(Duration::from_secs(60));
    deploy_and_wait(
        &mut world,
        &StackSpec { services: vec![(*specs::with_image(&web, "2")).clone()], ..shop() },
    );
    let running = world.running("shop_web");
    assert_eq!(running.iter().filter(|view| view.task.revision == 2).count(), 2);
}

#[test]
fn automatic_addresses_skip_the_fixed_addresses_of_the_same_deployment() {
    let mut world = TestWorld::with_agents(131, 1, 2);
    let service = |name: &str, fixed: Option<u8>| {
        let mut spec = specs::service(name, 1);
        let container = &mut spec.task.container;
        container.networks = [("shop_net".to_owned(), [].into())].into();
        let address =
            fixed.map(|last| swarm_model::StaticAddress { ipv4: [10, 9, 0, last].into(), ipv6: None });
        container.chosen_addresses.extend(address.map(|address| ("shop_net".to_owned(), address)));
        spec
    };
    let mut spec = shop();
    spec.networks[0].subnet = Some("10.9.0.0/24".parse().unwrap());
    spec.services = vec![service("shop_a", None), service("shop_b", Some(2)), service("shop_c", Some(3))];
    deploy_and_wait(&mut world, &spec);
    // The three virtual IPs and the task of shop_a have the addresses 4 to 7.
    spec.services.extend([service("shop_d", None), service("shop_e", Some(8))]);
    deploy_and_wait(&mut world, &spec);
    for (name, last) in [("shop_b", 2), ("shop_c", 3), ("shop_e", 8)] {
        let tasks = world.running(name);
        let addresses: Vec<_> = tasks[0].task.networks.values().map(std::net::Ipv4Addr::octets).collect();
        assert_eq!(addresses, [[10, 9, 0, last]], "{name}");
    }
    spec.services.push(service("shop_f", Some(2)));
    let error = world.command(deploy_request(&spec)).unwrap_err();
    assert!(format!("{error:?}").contains("10.9.0.2 in network shop_net"), "{error:?}");
}

#[test]
fn a_stack_with_a_missing_task_does_not_run_as_deployed() {
    let mut world = TestWorld::with_agents(220, 1, 3);
    let mut spec = shop();
    spec.services[1] = (*specs::with_image(&spec.services[1], "bad")).clone();
    spec.services[1].task.restart.delay = Duration::from_secs(20);
    deploy_and_wait(&mut world, &spec);
    let verdict = |world: &mut TestWorld| {
        world.run_for(Duration::from_secs(1));
        world.query(Explain { object: "shop".to_owned(), kind: None }).unwrap().state
    };
    assert_eq!(verdict(&mut world), "runs as deployed");
    world.run_for(Duration::from_secs(60));
    break_tasks(&mut world, ":bad");
    assert_eq!(verdict(&mut world), "deployed, but not all tasks are running");
    world.wait_running("shop_db", 1);
    assert_eq!(verdict(&mut world), "runs as deployed");
}
