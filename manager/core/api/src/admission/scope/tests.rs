//! Tries every kind of target and reference as a deployer whose scope is the stack `shop`.
//!
//! The names of all foreign objects contain `bank`, unless a case is about names.

use std::sync::Arc;

use swarm_model::{
    Actor, Dependency, DependencyCondition, DesiredState, FileContent, FileKey, FileKind, FileTarget,
    FileUse, ForwardAuth, Mount, MountKind, NetworkSpec, NodeVolumes, OperatorRole, PortMode, PortSpec,
    Principal, Route, RouteTls, Scope, ServiceMode, ServiceSpec, Stack, TaskId, Verb, VolumeHostPath,
    VolumeScope, VolumeSize, VolumeSpec,
};

use super::Labels;
use crate::admission::AdmissionDecision;
use crate::admission::tests::Fixture;
use crate::api::*;
use crate::store::{Action, NewTask};
use swarm_fixtures::{ingress_port, node, spec};

type Edit = fn(&mut ServiceSpec);

struct World(Fixture);

impl World {
    fn new() -> Self {
        let mut world = Self(Fixture::new());
        world.0.apply(vec![Action::CreateNode(Box::new(node(1)))]);
        let bind_paths = Action::SetBindPaths { paths: vec!["/srv".to_owned(), "nas:/srv".to_owned()] };
        world.0.apply(vec![bind_paths]);
        let mut bank = stack("bank", |it| {
            route(it, "taken.shop.test");
            route(it, "*.wild.shop.test");
            route(it, "shared.shop.test").rules.share_with.insert("shop".to_owned());
            it.ports = vec![ingress_port(5432), PortSpec { mode: PortMode::Host, ..ingress_port(5433) }];
            it.task.placement.group = Some("shop-taken".to_owned());
        });
        bank.spec.volumes.push(volume_spec("shop_taken"));
        for deployment in [bank, stack("shop_eu", |_| {}), stack("shop", |_| {})] {
            world.as_admin(deployment);
        }
        world.as_admin(volume("shop_unlabelled"));
        let size = VolumeSize { bytes: 1, is_complete: true };
        let sizes =
            ["bank_left", "shop_eu_left", "shop_gone_left"].map(|name| (name.to_owned(), size)).into();
        let Fixture { volume_reports, store, .. } = &mut world.0;
        volume_reports.record_volumes(node(1).id, NodeVolumes { sizes, ..NodeVolumes::default() }, store);
        world
    }

    fn run(&mut self, caller: Principal, command: AnyCommand) -> Result<(), ApiError> {
        self.0.caller = caller;
        if let AdmissionDecision::Propose(admitted) = self.0.admit_any(command)? {
            self.0.apply(admitted.actions);
        }
        Ok(())
    }

    fn as_admin(&mut self, command: impl Into<AnyCommand>) {
        self.run(Principal::Manager, command.into()).unwrap();
    }

    fn as_team(&mut self, command: impl Into<AnyCommand>) -> Result<(), ApiError> {
        self.run(team("shop"), command.into())
    }

    /// Asserts that the scope rejects the command, and that the message names nothing that the request did not.
    fn assert_rejected(&mut self, case: &str, command: impl Into<AnyCommand>) {
        let command = command.into();
        self.assert_rejected_naming(case, &format!("{command:?}"), command);
    }

    /// `known` has the foreign names that the caller sent, or can read in an own spec.
    fn assert_rejected_naming(&mut self, case: &str, known: &str, command: AnyCommand) {
        let text = swarm_errors::chain(&self.as_team(command).expect_err(case));
        assert!(text.contains("scope") || text.contains("not found"), "{case}: {text}");
        let mut words = text.split(|it: char| !it.is_alphanumeric() && it != '_');
        assert!(words.all(|word| !word.contains("bank") || known.contains(word)), "{case}: {text}");
    }

    fn update(&self, name: &str, edit: impl FnOnce(&mut ServiceSpec)) -> UpdateService {
        let current = self.0.store.service_by_name(name).unwrap();
        let mut spec = ServiceSpec::clone(&current.spec);
        edit(&mut spec);
        let (service, version) = (name.to_owned(), current.version);
        UpdateService { service, version, spec: Arc::new(spec), all_at_once: false }
    }

    fn rollback(&self, name: &str, to: u64) -> RollbackService {
        let version = self.0.store.service_by_name(name).unwrap().version;
        RollbackService { service: name.to_owned(), version, to_revision: Some(to) }
    }

    fn rotate(&self, name: &str) -> UpdateFile {
        let file = self.0.store.file_by_name(FileKind::Secret, name).unwrap();
        let (kind, version, labels) = (file.kind, file.version, file.labels.clone());
        let content = Some(FileContent("new".to_owned().into()));
        UpdateFile { kind, file: name.to_owned(), version, labels, content, signal: None }
    }

    fn access(&mut self, name: &str, verb: Verb) -> RecordTaskAccess {
        let service = self.0.store.service_by_name(name).unwrap();
        let task = NewTask {
            id: TaskId::from_u128(u128::from(self.0.store.applied_index())),
            service: service.id,
            slot: 1,
            revision: service.revision,
            desired: DesiredState::Running,
            place: None,
            not_before: None,
            restarts: 0,
            inherited_ports: [].into(),
            expected_ports: [].into(),
        };
        let access = RecordTaskAccess { task: task.id, verb, command: String::new() };
        self.0.apply(vec![Action::CreateTask(task)]);
        access
    }
}

fn team(stack: &str) -> Principal {
    let scope =
        Scope { stacks: vec![stack.to_owned()], hosts: vec!["*.shop.test".to_owned()], images: Vec::new() };
    Principal::Scoped(Actor { name: "ci".to_owned(), role: OperatorRole::Deployer }, Arc::new(scope))
}

fn label(key: &str, value: &str) -> Labels {
    [(key.to_owned(), value.to_owned())].into()
}

/// Returns a stack with a service `web`, a network `net`, a volume `data`, a secret `key` and a config `conf`.
fn stack(name: &str, edit: impl FnOnce(&mut ServiceSpec)) -> DeployStack {
    let mut web = spec(&format!("{name}_web"));
    edit(&mut web);
    DeployStack {
        spec: StackSpec {
            name: name.to_owned(),
            services: vec![web],
            networks: vec![network(&format!("{name}_net")).0],
            volumes: vec![volume_spec(&format!("{name}_data"))],
            files: vec![
                file(FileKind::Secret, &format!("{name}_key")),
                file(FileKind::Config, &format!("{name}_conf")),
            ],
        },
        version: None,
        dry_run: false,
        keep_removed: false,
        keep_services: Vec::new(),
        keep_failed: false,
        backups: [].into(),
        client: ClientIntent::default(),
        preview: None,
    }
}

fn service(name: &str, edit: impl FnOnce(&mut ServiceSpec)) -> CreateService {
    let mut spec = spec(name);
    edit(&mut spec);
    CreateService { spec: Arc::new(spec), request_id: None }
}

fn network(name: &str) -> CreateNetwork {
    CreateNetwork(NetworkSpec { name: name.to_owned(), ..NetworkSpec::default() })
}

fn volume(name: &str) -> CreateVolume {
    let VolumeSpec { name, labels, scope, warm_copies, .. } = volume_spec(name);
    CreateVolume { name, labels, scope, warm_copies, driver_options: Labels::new() }
}

fn volume_spec(name: &str) -> VolumeSpec {
    let (name, labels) = (name.to_owned(), Labels::new());
    VolumeSpec { name, labels, scope: VolumeScope::Single, warm_copies: 0, max_lag: None, host_path: None }
}

fn file(kind: FileKind, name: &str) -> CreateFile {
    let content = FileContent("content".to_owned().into());
    CreateFile { kind, name: name.to_owned(), labels: Labels::new(), content, is_template: false }
}

fn stack_rollback(name: &str, to: u64) -> RollbackStack {
    let name = name.to_owned();
    RollbackStack { name, to_revision: Some(to), version: None, dry_run: false, keep_failed: false }
}

fn use_file(spec: &mut ServiceSpec, kind: FileKind, name: &str) {
    let file = FileKey { kind, name: name.to_owned(), version: 0 };
    spec.task.container.files.push(FileUse { file, target: FileTarget::Env { name: name.to_owned() } });
}

fn mount(spec: &mut ServiceSpec, kind: MountKind) {
    let mounts = &mut spec.task.container.mounts;
    mounts.push(Mount { kind, target: format!("/mount{}", mounts.len()), read_only: false });
}

fn mount_volume(spec: &mut ServiceSpec, name: &str) {
    mount(spec, MountKind::volume(name.to_owned()));
}

fn bind(spec: &mut ServiceSpec, source: &str) {
    mount(spec, MountKind::bind(source.to_owned()));
}

fn attach(spec: &mut ServiceSpec, network: &str, aliases: &[&str]) {
    spec.task
        .container
        .networks
        .insert(network.to_owned(), aliases.iter().map(|it| (*it).to_owned()).collect());
}

fn route<'a>(spec: &'a mut ServiceSpec, host: &str) -> &'a mut Route {
    spec.routes.push(Route { tls: RouteTls::Off, ..Route::new(host, "/", 80) });
    spec.routes.last_mut().unwrap()
}

fn authenticate(spec: &mut ServiceSpec, service: &str) {
    let (service, path) = (service.to_owned(), "/".to_owned());
    let auth = ForwardAuth { service, port: 80, path, copy_headers: Vec::new() };
    route(spec, "www.shop.test").rules.forward_auth = Some(auth);
}

fn depend(spec: &mut ServiceSpec, service: &str) {
    let dependency = Dependency { condition: DependencyCondition::Started, restart: false, required: true };
    spec.depends_on.insert(service.to_owned(), dependency);
}

/// The references that give a container access to something foreign, and that an admin may add.
const FOREIGN_ACCESS: &[(&str, Edit)] = &[
    ("secret", |it| use_file(it, FileKind::Secret, "bank_key")),
    ("config", |it| use_file(it, FileKind::Config, "bank_conf")),
    ("secret of a longer stack name", |it| use_file(it, FileKind::Secret, "shop_eu_key")),
    ("network", |it| attach(it, "bank_net", &[])),
    ("volume", |it| mount_volume(it, "bank_data")),
    ("future volume", |it| mount_volume(it, "bank_later")),
    ("foreign volume with an own prefix", |it| mount_volume(it, "shop_taken")),
    ("unregistered volume", |it| mount_volume(it, "bank_left")),
    ("volume template", |it| mount_volume(it, "bank_data{{.Task.Slot}}")),
    ("volume template without a prefix", |it| mount_volume(it, "{{.Node.Hostname}}_data")),
    ("volume template that spells a name", |it| mount_volume(it, r#"shop_{{"eu_data"}}"#)),
    ("volume template that matches a foreign volume", |it| mount_volume(it, "shop_{{.Node.Hostname}}")),
    ("bind mount of an allowed path", |it| bind(it, "/srv/files")),
    ("NFS export", |it| mount(it, MountKind::Nfs { source: "nas:/srv".to_owned(), options: String::new() })),
    ("Docker socket", |it| bind(it, "/var/run/docker.sock")),
    ("host network", |it| it.task.container.host_network = true),
    ("privileges", |it| it.task.container.privileged = true),
    ("primary service", |it| it.task.container.network_of = Some("bank_web".to_owned())),
];

/// The references that give no such access, and that an admin may add.
const FOREIGN_LINKS: &[(&str, Edit)] = &[
    ("dependency", |it| depend(it, "bank_web")),
    ("future dependency", |it| depend(it, "bank_later")),
    ("placement group", |it| it.task.placement.group = Some("bank-group".to_owned())),
    ("placement group with a foreign member", |it| it.task.placement.group = Some("shop-taken".to_owned())),
    ("host", |it| _ = route(it, "bank.test")),
    ("wildcard host", |it| _ = route(it, "*.test")),
    ("host under a foreign wildcard", |it| _ = route(it, "a.wild.shop.test")),
    ("wildcard over a foreign host", |it| _ = route(it, "*.shop.test")),
    ("certificate", |it| route(it, "www.shop.test").tls = RouteTls::Secret("bank_key".to_owned())),
    ("auth service", |it| authenticate(it, "bank_web")),
    ("port of a foreign task's node", |it| {
        it.ports = vec![PortSpec { mode: PortMode::Host, ..ingress_port(5433) }]
    }),
    ("Compose project label", |it| it.task.container.labels = label("com.docker.compose.project", "bank")),
    ("stack label of a container", |it| it.task.container.labels = label(Stack::LABEL, "bank")),
];

/// The other references that a scoped caller may not make.
const CONFLICTS: &[(&str, Edit)] = &[
    ("misspelled secret", |it| use_file(it, FileKind::Secret, "benk_key")),
    ("misspelled network", |it| attach(it, "benk_net", &[])),
    ("misspelled primary service", |it| it.task.container.network_of = Some("benk_web".to_owned())),
    ("future volume of a longer stack name", |it| mount_volume(it, "shop_eu_later")),
    ("volume of no stack", |it| mount_volume(it, "shop_unlabelled")),
    ("unregistered volume of a longer stack name", |it| mount_volume(it, "shop_eu_left")),
    ("unregistered volume of a removed stack", |it| mount_volume(it, "shop_gone_left")),
    ("volume template of a future stack", |it| mount_volume(it, "shop_us_data{{.Task.Slot}}")),
    ("used host", |it| route(it, "taken.shop.test").path = "/shop".to_owned()),
    ("used address of a shared host", |it| _ = route(it, "shared.shop.test")),
    ("passwords", |it| route(it, "www.shop.test").rules.basic_auth = Some("bank_key".to_owned())),
    ("foreign port", |it| it.ports = vec![ingress_port(5432)]),
    ("foreign host-mode port", |it| it.ports = vec![ingress_port(5433)]),
    ("proxy port", |it| it.ports = vec![ingress_port(443)]),
    ("proxy port in host mode", |it| it.ports = vec![PortSpec { mode: PortMode::Host, ..ingress_port(80) }]),
    ("range with a proxy port", |it| {
        it.ports = vec![PortSpec { published: None, published_range: Some((79, 81)), ..ingress_port(1) }];
    }),
];

#[test]
fn no_command_adds_a_foreign_reference() {
    let mut world = World::new();
    for (case, edit) in [FOREIGN_ACCESS, FOREIGN_LINKS, CONFLICTS].concat() {
        world.assert_rejected(case, service("shop_new", edit));
        world.assert_rejected(case, world.update("shop_web", edit));
        world.assert_rejected(case, stack("shop", edit));
        world.assert_rejected(case, DeployStack { dry_run: true, ..stack("shop", edit) });
    }
}

#[test]
fn no_rollback_restores_a_foreign_reference() {
    for (case, edit) in [FOREIGN_ACCESS, FOREIGN_LINKS].concat() {
        let mut world = World::new();
        world.as_admin(stack("shop", edit));
        world.as_admin(stack("shop", |it| it.task.container.args = vec!["next".to_owned()]));
        let known = format!("{:?}", stack("shop", edit));
        world.assert_rejected_naming(case, &known, world.rollback("shop_web", 2).into());
        world.assert_rejected_naming(case, &known, stack_rollback("shop", 2).into());
        assert_eq!(world.as_team(stack_rollback("shop", 1)), Ok(()), "{case}");
    }
}

#[test]
fn a_service_with_foreign_access_can_be_scaled_but_not_controlled() {
    for (case, edit) in FOREIGN_ACCESS {
        let deployment = |more: Edit| {
            stack("shop", |it| {
                use_file(it, FileKind::Secret, "shop_key");
                edit(it);
                more(it);
            })
        };
        let mut world = World::new();
        world.as_admin(deployment(|_| {}));
        let command: Edit = |it| it.task.container.args = vec!["env".to_owned()];
        world.assert_rejected(case, world.update("shop_web", command));
        world.assert_rejected(case, deployment(command));
        world.assert_rejected(case, world.rotate("shop_key"));
        let primary = Some("shop_web".to_owned());
        world.assert_rejected(case, service("shop_sidecar", |it| it.task.container.network_of = primary));
        let (exec, kill) = (world.access("shop_web", Verb::Exec), world.access("shop_web", Verb::Kill));
        world.assert_rejected(case, exec);
        assert_eq!(world.as_team(kill), Ok(()), "{case}");
        assert_eq!(world.as_team(deployment(|it| it.task.force_update = 1)), Ok(()), "{case}");
        let scale = world.update("shop_web", |it| it.mode = ServiceMode::Replicated { replicas: 0 });
        assert_eq!(world.as_team(scale), Ok(()), "{case}");
        assert_eq!(world.as_team(stack("shop", command)), Ok(()), "{case}");
    }
}

#[test]
fn a_link_that_an_admin_added_stays_through_deployments() {
    for (case, edit) in FOREIGN_LINKS {
        let mut world = World::new();
        world.as_admin(stack("shop", edit));
        let next = stack("shop", |it| {
            edit(it);
            it.task.container.args = vec!["next".to_owned()];
        });
        assert_eq!(world.as_team(next), Ok(()), "{case}");
    }
}

fn volume_commands(name: &str) -> Vec<AnyCommand> {
    let (volume, node) = (|| name.to_owned(), node(1).id);
    let access = |access| {
        AccessVolume { volume: volume(), node, access, target: Default::default(), hold: None }.into()
    };
    let (max_pause, max_rate_bytes) = (None, None);
    vec![
        access(VolumeAccessKind::Import),
        access(VolumeAccessKind::Restore),
        RemoveVolume::new(volume()).into(),
        UpdateVolume { name: volume(), warm_copies: 0 }.into(),
        RemoveCopy { volume: volume(), node: node.to_string(), undo: Default::default() }.into(),
        MoveVolume {
            volume: volume(),
            node: node.to_string(),
            max_pause,
            max_rate_bytes,
            force: true,
            adopt_copy: false,
        }
        .into(),
    ]
}

#[test]
fn a_foreign_target_is_not_found_by_name_id_or_prefix() {
    let mut world = World::new();
    let exec = world.access("bank_web", Verb::Kill);
    let store = &world.0.store;
    let queries = |name: &str, id: String| [name.to_owned(), name.replace("bank", "benk"), id];
    let (update, rotation) = (world.update("bank_web", |_| {}), world.rotate("bank_key"));
    let mut commands: Vec<AnyCommand> = vec![exec.into()];
    for service in queries("bank_web", store.service_by_name("bank_web").unwrap().id.to_string()) {
        commands.push(UpdateService { service: service.clone(), ..update.clone() }.into());
        commands.push(RollbackService { service: service.clone(), version: 0, to_revision: None }.into());
        commands.push(RelocateService { service: service.clone(), slots: vec![1] }.into());
        commands.push(crate::admission::autoscale::WakeService(service.clone()).into());
        commands.extend([PromoteService(service.clone()).into(), RemoveService(service).into()]);
    }
    for file in queries("bank_key", store.file_by_name(FileKind::Secret, "bank_key").unwrap().id.to_string())
    {
        commands.push(UpdateFile { file: file.clone(), ..rotation.clone() }.into());
        commands.push(RemoveFile { kind: FileKind::Secret, file }.into());
    }
    let networks = queries("bank_net", store.network_by_name("bank_net").unwrap().id.to_string());
    commands.extend(networks.map(|it| RemoveNetwork(it).into()));
    for name in ["bank_data", "benk_data", "bank_left", "shop_taken", "shop_unlabelled", "shop_eu_left"] {
        commands.extend(volume_commands(name));
        let access = VolumeAccessKind::Export;
        commands.push(
            AccessVolume {
                volume: name.to_owned(),
                node: node(1).id,
                access,
                target: Default::default(),
                hold: None,
            }
            .into(),
        );
        let (volume, reason) = (name.to_owned(), String::new());
        commands.push(crate::api::RecordFailedVolumeAccess { volume, access, reason }.into());
        commands.push(SetBackups { volume: name.to_owned(), schedule: None }.into());
        commands.push(RecordBackup { volume: name.to_owned(), failure: None, inconsistency: None }.into());
    }
    for name in ["bank", "benk", "shop_eu"] {
        commands.push(RemoveStack { name: name.to_owned(), remove_volumes: Some(Default::default()) }.into());
        commands.push(stack_rollback(name, 1).into());
    }
    for command in commands {
        for command in [command.clone(), command.into_scope_check().into()] {
            let error = world.as_team(command.clone());
            let is_hidden =
                |names: &[String]| names.iter().all(|it| !it.contains("bank") && !it.contains("eu"));
            let is_not_found =
                matches!(&error, Err(ApiError::NotFound { candidates, .. }) if is_hidden(candidates));
            assert!(is_not_found, "{command:?}: {error:?}");
        }
    }
    // The IDs of all services start with 0, and only one of them is an own one.
    world.as_team(RemoveService("0".to_owned())).unwrap();
    assert_eq!(world.0.store.service_names().count(), 2);
    assert!(world.0.store.service_by_name("shop_web").is_none());
}

#[test]
fn commands_on_shared_objects_are_denied() {
    let mut world = World::new();
    let host_path = VolumeHostPath { node: node(1).id, path: "/srv/data".to_owned(), is_file: false };
    let set_host_path = SetVolumeHostPath { volume: "shop_data".to_owned(), host_path, dry_run: false };
    world.assert_rejected("host path", set_host_path.clone());
    world.assert_rejected("registry login", file(FileKind::Registry, "shop.test"));
    world.assert_rejected("certificate", RenewCertificate("taken.shop.test".to_owned()));
    world.assert_rejected("stack", stack("bank", |_| {}));
    let request_id = Some(world.0.store.service_by_name("bank_web").unwrap().id.0);
    let error = world.as_team(CreateService { request_id, ..service("shop_new", |_| {}) }).unwrap_err();
    assert!(!error.to_string().contains("bank"), "{error}");
    world.as_admin(set_host_path);
    world.assert_rejected("mount", service("shop_new", |it| mount_volume(it, "shop_data")));
    let (volume, access) = ("shop_data".to_owned(), VolumeAccessKind::Export);
    world.assert_rejected(
        "export",
        AccessVolume { volume, node: node(1).id, access, target: Default::default(), hold: None },
    );
}

#[test]
fn an_own_object_that_a_foreign_service_uses_cannot_be_changed() {
    let mut world = World::new();
    world.as_admin(service("bank_user", |it| {
        use_file(it, FileKind::Secret, "shop_key");
        attach(it, "shop_net", &["db"]);
        mount_volume(it, "shop_data");
    }));
    let mut rotation = stack("shop", |_| {});
    rotation.spec.files[0].content = FileContent("new".to_owned().into());
    let mut commands = volume_commands("shop_data");
    commands.extend([
        rotation.into(),
        world.rotate("shop_key").into(),
        RemoveFile { kind: FileKind::Secret, file: "shop_key".to_owned() }.into(),
        RemoveNetwork("shop_net".to_owned()).into(),
        RemoveStack { name: "shop".to_owned(), remove_volumes: Some(Default::default()) }.into(),
        service("shop_new", |it| attach(it, "shop_net", &["DB"])).into(),
        service("shop_new", |it| attach(it, "shop_net", &["example.test"])).into(),
        service("shop.example.test", |it| attach(it, "shop_net", &[])).into(),
        service("shop_new", |it| {
            attach(it, "shop_net", &[]);
            it.task.container.hostname = Some("example.test".to_owned());
        })
        .into(),
    ]);
    for command in commands {
        world.assert_rejected(&format!("{command:?}"), command);
    }
    let down = RemoveStack { name: "shop".to_owned(), remove_volumes: None };
    let Ok(AdmissionDecision::Propose(admitted)) = world.0.admit(down.clone()) else { panic!() };
    let warnings = format!("{:?}", admitted.subject);
    assert!(warnings.contains("outside your scope") && !warnings.contains("bank"), "{warnings}");
    world.as_admin(service("bank_sidecar", |it| it.task.container.network_of = Some("shop_web".to_owned())));
    world.assert_rejected("primary", RemoveService("shop_web".to_owned()));
    world.assert_rejected("stack of a primary", down);
    world.assert_rejected("update of a primary", world.update("shop_web", |it| it.task.container.tty = true));
}

#[test]
fn a_new_object_needs_the_prefix_and_label_of_an_own_stack() {
    let mut world = World::new();
    for (name, labels) in [
        ("bank_later", Labels::new()),
        ("bank_later", label(Stack::LABEL, "shop")),
        ("shop", Labels::new()),
        ("shop-web", Labels::new()),
        ("shop_eu_later", Labels::new()),
        ("shop_eu.file", label("swarm.owner", "shop")),
        ("shop_new", label(Stack::LABEL, "bank")),
        ("shop_new", label("swarm.owner", "bank")),
    ] {
        world.assert_rejected(name, service(name, |it| it.labels = labels.clone()));
        world.assert_rejected(name, CreateVolume { labels: labels.clone(), ..volume(name) });
        world.assert_rejected(name, CreateFile { labels: labels.clone(), ..file(FileKind::Secret, name) });
        world.assert_rejected(name, CreateNetwork(NetworkSpec { labels, ..network(name).0 }));
    }
    let renames: [fn(&mut StackSpec, String); 4] = [
        |it, name| it.services[0].name = name,
        |it, name| it.networks[0].name = name,
        |it, name| it.volumes[0].name = name,
        |it, name| it.files[0].name = name,
    ];
    for (rename, existing) in renames.into_iter().zip(["bank_web", "bank_net", "shop_unlabelled", "bank_key"])
    {
        for name in [existing, "plain", "shop_eu_later"] {
            let mut deployment = stack("shop", |_| {});
            rename(&mut deployment.spec, name.to_owned());
            world.assert_rejected(name, deployment);
        }
    }
    for labels in [Labels::new(), label(Stack::LABEL, "bank")] {
        world.assert_rejected("label", world.update("shop_web", |it| it.labels = labels.clone()));
        world.assert_rejected("label", UpdateFile { labels, ..world.rotate("shop_key") });
    }
}

#[test]
fn a_later_stack_does_not_adopt_a_volume_that_has_its_prefix() {
    let mut world = World::new();
    world.as_team(service("shop_new", |it| mount_volume(it, "shop_us_data"))).unwrap();
    for caller in [Principal::Manager, team("shop_us")] {
        assert!(world.run(caller, stack("shop_us", |_| {}).into()).is_err());
    }
    let mounting = service("shop_us_web", |it| mount_volume(it, "shop_us_data"));
    assert!(matches!(world.run(team("shop_us"), mounting.into()), Err(ApiError::Denied(_))));
    world.run(team("shop_eu"), volume("shop_eu_more").into()).unwrap();
}

#[test]
fn everyday_work_succeeds_in_an_own_stack() {
    let mut world = World::new();
    world.as_admin(world.update("shop_web", |it| mount_volume(it, "shop_implicit")));
    world.as_team(file(FileKind::Secret, "shop_api_token")).unwrap();
    let mut up = stack("shop", |it| {
        use_file(it, FileKind::Secret, "shop_key");
        use_file(it, FileKind::Secret, "shop_api_token");
        attach(it, "shop_net", &["web"]);
        for name in ["shop_data", "shop_implicit", "shop.uploads", "{{.Service.Name}}-{{ .Task.Slot }}"] {
            mount_volume(it, name);
        }
        authenticate(it, "shop_x-auth");
        route(it, "shared.shop.test").path = "/shop".to_owned();
        depend(it, "shop_x-auth");
        it.ports = vec![ingress_port(8000)];
        it.task.placement.group = Some("shop-0a1b".to_owned());
    });
    let sidecar = service("shop_agent", |it| it.task.container.network_of = Some("shop_web".to_owned()));
    up.spec.services.extend([spec("shop_x-auth"), ServiceSpec::clone(&sidecar.spec)]);
    for deployment in [DeployStack { dry_run: true, ..up.clone() }, up.clone(), up] {
        world.as_team(deployment).unwrap();
    }
    let exec = world.access("shop_x-auth", Verb::Exec);
    world.as_team(exec).unwrap();
    world.as_team(world.rotate("shop_api_token")).unwrap();
    world.as_team(UpdateFile { labels: Labels::new(), ..world.rotate("shop_api_token") }).unwrap();
    world.as_team(service("shop_web-run-1", |it| attach(it, "shop_net", &[]))).unwrap();
    world.as_team(RemoveService("shop_web-run-1".to_owned())).unwrap();
    for _ in 0..2 {
        world.as_team(volume("shop_scratch")).unwrap();
    }
    world.as_team(RemoveVolume::new("shop_scratch".to_owned())).unwrap();
    world.as_team(stack_rollback("shop", 1)).unwrap();
    world.as_team(RemoveStack { name: "shop".to_owned(), remove_volumes: Some(Default::default()) }).unwrap();
    // The leader removes a stack's unused secrets, but not those that were created outside a deployment.
    let store = &world.0.store;
    assert!(store.obsolete_files().all(|file| file.name != "shop_api_token"));
    let owner = label("swarm.owner", "shop");
    assert_eq!(store.file_by_name(FileKind::Secret, "shop_api_token").unwrap().labels, owner);
    assert_eq!(store.volume("shop.uploads").unwrap().labels, owner);
}

#[test]
fn the_audit_log_names_the_secrets_that_a_change_gives_to_tasks() {
    let mut world = World::new();
    let give: Edit = |it| use_file(it, FileKind::Secret, "shop_key");
    let padded = world.update("bank_web", |it| {
        it.task.container.env = (0..100).map(|number| format!("PADDING_{number}=1")).collect();
        give(it);
    });
    let cases: [(AnyCommand, &str); 4] = [
        (service("shop_new", give).into(), "replicas 1; secrets: shop_key"),
        (padded.into(), "secret.shop_key none -> version 1, env."),
        (stack("shop", give).into(), "secrets: shop_key; shop_web: "),
        (stack("shop_us", give).into(), "secrets: shop_key; + network shop_us_net"),
    ];
    for (command, expected) in cases {
        world.as_admin(command);
        let event = world.0.store.audit().latest_changes().next().unwrap();
        let swarm_model::EventPayload::Change(record) = &event.payload else { panic!("{event:?}") };
        assert!(record.description().contains(expected), "{}", record.description());
    }
}
