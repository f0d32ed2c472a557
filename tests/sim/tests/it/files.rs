//! Tests secrets and configs: which nodes receive them, and which version tasks get.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{
    CreateFile, GetFile, RecordTaskAccess, RemoveFile, RemoveService, UpdateFile, UpdateService,
};
use swarm_model::{
    Actor, FileContent, FileKey, FileKind, FileTarget, FileUse, OperatorRole, PortMode, Principal,
    RestartCondition, ServiceSpec,
};
use swarm_sim::script::{TestWorld, specs};

const KIND: FileKind = FileKind::Secret;

fn content(text: &str) -> FileContent {
    FileContent(text.to_owned().into())
}

fn service_with_secret(name: &str) -> ServiceSpec {
    let mut spec = specs::service(name, 2);
    let path = "/run/secrets/key".to_owned();
    let file = FileKey { kind: KIND, name: "key".to_owned(), version: 0 };
    let target = FileTarget::Path { path, uid: 0, gid: 0, mode: 0o444, writable: false };
    spec.task.container.files = vec![FileUse { file, target }];
    spec
}

fn create_secret(name: &str, text: &str) -> CreateFile {
    let name = name.to_owned();
    CreateFile { kind: KIND, name, labels: [].into(), content: content(text), is_template: false }
}

fn update_secret(world: &mut TestWorld, text: &str, signal: Option<&str>) {
    let version = world.query(GetFile(KIND, "key".to_owned())).expect("it is there").file.version;
    let update = UpdateFile {
        kind: KIND,
        file: "key".to_owned(),
        version,
        labels: [].into(),
        content: Some(content(text)),
        signal: signal.map(str::to_owned),
    };
    world.command(update).expect("it is done");
}

/// Returns the version and content of the files that each agent holds.
fn agent_files(world: &TestWorld) -> Vec<Vec<(u64, String)>> {
    let text = |content: &FileContent| String::from_utf8_lossy(&content.0).into_owned();
    let files = world.agents.iter().map(|agent| &agent.files);
    files.map(|files| files.iter().map(|(key, it)| (key.version, text(&it.content))).collect()).collect()
}

/// Waits until the agents with tasks hold exactly this version, and the other agents hold no file.
fn wait_for_version(world: &mut TestWorld, version: u64, text: &str) {
    let expect = vec![(version, text.to_owned())];
    world.run_until(&format!("the hosts know {expect:?}"), |world| {
        let hosts = world.hosts("web");
        let known = agent_files(world).into_iter().zip(&world.agents);
        let per_agent: Vec<_> = known.map(|(known, agent)| (hosts.contains(&agent.node), known)).collect();
        hosts.len() == 2
            && per_agent.iter().all(|(has, known)| if *has { *known == expect } else { known.is_empty() })
    });
}

#[test]
fn node_holds_a_secret_only_while_one_of_its_tasks_needs_it() {
    let mut world = TestWorld::with_agents(91, 1, 4);
    let service = |world: &mut TestWorld| world.service("web").service;
    let spec = service_with_secret("web");
    let refused = world.try_create(&spec).expect_err("there is no secret").to_string();
    assert_eq!(refused, "secret \"key\" not found; run `swarmctl secret ls` to list them");
    world.command(create_secret("key", "one")).expect("it is done");
    assert!(world.command(create_secret("key", "two")).is_err(), "the name is taken");
    world.run_service(&spec, 2);
    wait_for_version(&mut world, 1, "one");

    // Services that use the secret are updated according to their update policies.
    update_secret(&mut world, "two", None);
    assert_eq!(service(&mut world).revision, 2);
    wait_for_version(&mut world, 2, "two");

    // An unrelated change keeps the version, and a rollback restores the old version.
    world.roll_back("web", Some(1)).expect("it is done");
    wait_for_version(&mut world, 1, "one");
    let current = service(&mut world);
    let mut spec = ServiceSpec::clone(&current.spec);
    spec.labels.insert("a".to_owned(), "b".to_owned());
    assert_eq!(world.update(Arc::new(spec)).service.revision, current.revision);

    // An in-place update replaces no task.
    world.run_for(Duration::from_secs(8));
    let tasks = |world: &TestWorld| -> Vec<_> {
        world.agents.iter().flat_map(|agent| agent.tasks().keys().copied().collect::<Vec<_>>()).collect()
    };
    let before = (service(&mut world).revision, tasks(&world));
    update_secret(&mut world, "three", Some("sighup"));
    wait_for_version(&mut world, 1, "three");
    assert_eq!((service(&mut world).revision, tasks(&world)), before);

    let remove = RemoveFile { kind: KIND, file: "key".to_owned() };
    let refused = world.command(remove.clone()).expect_err("it is in use").to_string();
    assert!(refused.starts_with("secret key is used by web;"), "{refused}");
    world.command(RemoveService("web".to_owned())).expect("it is done");
    world.run_until("nobody knows it", |world| agent_files(world).iter().all(Vec::is_empty));
    world.command(remove).expect("nobody needs it");
}

#[test]
fn completed_task_is_not_rerun_for_a_new_secret() {
    let mut world = TestWorld::with_agents(5, 1, 2);
    world.command(create_secret("key", "1")).expect("it is made");
    let mut spec = service_with_secret("migrate");
    spec.task.restart.condition = RestartCondition::OnFailure;
    world.run_service(&spec, 2);
    for task in world.running("migrate") {
        world.agent_of(&task.task).exit_task(task.task.id, 0);
    }
    world.run_for(Duration::from_secs(1));
    update_secret(&mut world, "2", None);
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.tasks("migrate").len(), 2, "{}", world.history());
}

#[test]
fn secrets_are_resent_after_a_new_leader_or_session() {
    let mut world = TestWorld::with_agents(92, 3, 3);
    world.command(create_secret("key", "one")).expect("it is done");
    world.run_service(&service_with_secret("web"), 2);
    wait_for_version(&mut world, 1, "one");
    world.crash_leader();
    update_secret(&mut world, "two", Some("USR1"));
    wait_for_version(&mut world, 1, "two");
}

#[test]
fn oversized_or_empty_secret_is_rejected() {
    let mut world = TestWorld::with_agents(93, 1, 1);
    let mut refused =
        |text: &str| world.command(create_secret("key", text)).expect_err("refused").to_string();
    assert!(refused("").contains("invalid spec"));
    let large = "x".repeat(KIND.max_bytes() + 1);
    assert_eq!(refused(&large), "the secret size in bytes is 512001, which exceeds the limit of 512000");
}

#[test]
fn only_admins_can_change_or_access_a_privileged_container() {
    let mut world = TestWorld::with_agents(58, 1, 2);
    world.command(create_secret("key", "one")).expect("it is created");
    let mut spec = service_with_secret("web");
    spec.task.container.privileged = true;
    world.run_service(&spec, 2);
    let task = world.running("web")[0].task.id;
    world.caller = Principal::Operator(Actor { name: "dora".to_owned(), role: OperatorRole::Deployer });
    let version = world.query(GetFile(KIND, "key".to_owned())).expect("it is there").file.version;
    let file = "key".to_owned();
    let content = Some(content("two"));
    let update =
        UpdateFile { kind: KIND, file, version, labels: [].into(), content, signal: Some("HUP".to_owned()) };
    let text = world.command(update).unwrap_err().to_string();
    assert!(text.contains("--privileged requires the admin role"), "{text}");
    // A deployer can neither change the privileged service nor reach its loopback interface.
    let service = world.service("web").service;
    let mut refused = |change: &dyn Fn(&mut ServiceSpec)| {
        let mut spec = (*service.spec).clone();
        change(&mut spec);
        let (service, version) = ("web".to_owned(), service.version);
        let update = UpdateService { service, version, spec: Arc::new(spec), all_at_once: false };
        let text = world.command(update).unwrap_err().to_string();
        assert!(text.contains("--privileged requires the admin role"), "{text}");
    };
    refused(&|spec| spec.follow_tag = true);
    refused(&|spec| spec.labels = [("a".to_owned(), "b".to_owned())].into());
    refused(&|spec| spec.task.container.env.push("A=b".to_owned()));
    refused(&|spec| spec.ports.push(specs::port(Some(2375), PortMode::Ingress)));
    let mut sidecar = specs::service("sidecar", 2);
    sidecar.task.container.network_of = Some("web".to_owned());
    let text = world.try_create(&sidecar).unwrap_err().to_string();
    assert!(text.contains("--privileged requires the admin role"), "{text}");
    // The check also applies while the tasks of the removed service are still stopping.
    world.command(RemoveService("web".to_owned())).expect("it is removed");
    let access = RecordTaskAccess { task, verb: swarm_model::Verb::Exec, command: "sh".to_owned() };
    let text = world.command(access).unwrap_err().to_string();
    assert!(text.contains("--privileged requires the admin role"), "{text}");
}
