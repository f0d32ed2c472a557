//! Tests previews on a simulated cluster: their isolation from other stacks, and their removal.

use std::time::Duration;

use swarm_manager_core::api::{
    CreateFile, CreateToken, CreateVolume, DeployStack, GetStack, ListFiles, ListImages, ListNetworks,
    ListServices, ListStacks, ListVolumes, PreviewRequest, PutImage, RemoveService, RemoveStack, StackSpec,
    VerifyStack, VerifyStep,
};
use swarm_model::{
    FileContent, FileKey, FileKind, FileTarget, FileUse, Image, Mount, MountKind, NetworkSpec, PortMode,
    RestartCondition, StackState, Timestamp, VolumeScope, VolumeSpec,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request};

const PREVIEW: &str = "shop-pr-1";
const TTL: Duration = Duration::from_secs(60);

fn file(kind: FileKind, name: String) -> CreateFile {
    CreateFile {
        kind,
        name,
        labels: [].into(),
        content: FileContent("x".to_owned().into()),
        is_template: false,
    }
}

fn stack(name: &str) -> StackSpec {
    let own = |suffix: &str| format!("{name}_{suffix}");
    let mut web = specs::service(&own("web"), 1);
    web.routes = vec![specs::route(&format!("{name}.example.com"), "/", 8080)];
    let container = &mut web.task.container;
    container.networks = [(own("net"), [].into())].into();
    container.mounts = vec![specs::volume_mount(&own("data"), "/data")];
    let target = FileTarget::Path { path: "/key".to_owned(), uid: 0, gid: 0, mode: 0o444, writable: false };
    container.files =
        vec![FileUse { file: FileKey { kind: FileKind::Secret, name: own("key"), version: 0 }, target }];
    let (labels, scope) = ([].into(), VolumeScope::Single);
    StackSpec {
        networks: vec![NetworkSpec { name: own("net"), ..NetworkSpec::default() }],
        volumes: vec![VolumeSpec {
            name: own("data"),
            labels,
            scope,
            warm_copies: 0,
            max_lag: None,
            host_path: None,
        }],
        files: vec![file(FileKind::Secret, own("key"))],
        ..specs::stack(name, &[&web])
    }
}

fn preview(spec: &StackSpec) -> DeployStack {
    let preview = Some(PreviewRequest { of: "shop".to_owned(), name: "pr-1".to_owned(), ttl: TTL });
    DeployStack { preview, ..deploy_request(spec) }
}

fn world_with_shop() -> TestWorld {
    let mut world = TestWorld::with_agents(500, 1, 2);
    super::stacks::deploy_and_wait(&mut world, &stack("shop"));
    world
}

/// Returns the names of all objects in the cluster.
fn names(world: &mut TestWorld) -> Vec<String> {
    let mut names = Vec::new();
    names
        .extend(world.query(ListStacks).expect("the leader responds").iter().map(|it| it.stack.name.clone()));
    names.extend(
        world.query(ListServices).expect("the leader responds").iter().map(|it| it.service.spec.name.clone()),
    );
    names.extend(
        world.query(ListVolumes).expect("the leader responds").iter().map(|it| it.volume.name.clone()),
    );
    names.extend(
        world.query(ListNetworks).expect("the leader responds").iter().map(|it| it.network.spec.name.clone()),
    );
    names.extend(world.query(ListImages).expect("the leader responds").iter().map(|it| it.name.clone()));
    for kind in [FileKind::Secret, FileKind::Config] {
        names.extend(
            world.query(ListFiles(kind)).expect("the leader responds").iter().map(|it| it.file.name.clone()),
        );
    }
    names.sort();
    names
}

fn put_image(world: &mut TestWorld, stack: &str) {
    let image = Image {
        name: format!("docker.io/library/{stack}-web:latest"),
        version: 0,
        created_at: Timestamp::ZERO,
        digest: format!("sha256:{}", "a".repeat(64)),
        manifest_bytes: 1,
        total_bytes: 1,
        platform: swarm_model::Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
        other_platforms: Vec::new(),
        is_private: false,
        stack: Some(stack.to_owned()),
    };
    world.command(PutImage(image)).expect("the leader responds");
}

#[test]
fn each_deployment_renews_a_preview_and_nothing_is_left_after_its_expiry() {
    let mut world = world_with_shop();
    put_image(&mut world, "shop");
    let before = names(&mut world);
    let mut with_old_volume = stack(PREVIEW);
    with_old_volume
        .volumes
        .push(VolumeSpec { name: format!("{PREVIEW}_old"), ..with_old_volume.volumes[0].clone() });
    world.command(preview(&with_old_volume)).unwrap();
    world.command(preview(&stack(PREVIEW))).unwrap();
    world.command(file(FileKind::Config, format!("{PREVIEW}_data"))).unwrap();
    put_image(&mut world, PREVIEW);
    let deployed = names(&mut world);
    for _ in 0..2 {
        world.run_for(TTL * 3 / 4);
        assert_eq!(names(&mut world), deployed);
        assert!(world.command(preview(&stack(PREVIEW))).unwrap().changes.is_empty());
    }
    world.run_for(TTL / 2);
    world.command(DeployStack { dry_run: true, ..preview(&stack(PREVIEW)) }).unwrap();
    world.run_for(TTL * 3 / 4);
    assert_eq!(names(&mut world), before);
}

#[test]
fn the_images_of_an_earlier_stack_with_the_same_name_stay() {
    let mut world = world_with_shop();
    put_image(&mut world, PREVIEW);
    world.run_for(Duration::from_secs(1));
    let before = names(&mut world);
    world.command(preview(&stack(PREVIEW))).unwrap();
    world.run_for(TTL * 3 / 2);
    assert_eq!(names(&mut world), before);
}

#[test]
fn a_volume_that_another_service_uses_is_removed_after_that_service() {
    let mut world = world_with_shop();
    let before = names(&mut world);
    world.command(preview(&stack(PREVIEW))).unwrap();
    let (mut outsider, volume) = (specs::service("outsider", 1), format!("{PREVIEW}_data"));
    outsider.task.container.mounts = vec![specs::volume_mount(&volume, "/data")];
    world.create(&outsider);
    let removal = world.command(RemoveStack { name: PREVIEW.to_owned(), remove_volumes: None }).unwrap();
    assert_eq!(removal.warnings, [format!("volume {volume} will be removed when it is no longer in use")]);
    world.run_for(TTL / 4);
    assert!(names(&mut world).contains(&volume));
    world.command(RemoveService("outsider".to_owned())).unwrap();
    world.run_until("the preview is gone", |world| names(world) == before);
}

#[test]
fn a_preview_uses_nothing_outside_itself() {
    let mut world = world_with_shop();
    let (labels, driver_options) = Default::default();
    let name = format!("{PREVIEW}_loose");
    world
        .command(CreateVolume { name, labels, scope: VolumeScope::Single, warm_copies: 0, driver_options })
        .unwrap();
    let before = names(&mut world);
    type Change = fn(&mut StackSpec);
    let cases: [(&str, Change); 10] = [
        ("STACK-PREVIEW", |it| *it = stack("shop")),
        ("name of volume shop_data", |it| it.volumes[0].name = "shop_data".to_owned()),
        ("exists outside", |it| it.volumes[0].name = format!("{PREVIEW}_loose")),
        ("uses volume shop_data", |it| {
            it.services[0].task.container.mounts = vec![specs::volume_mount("shop_data", "/d")]
        }),
        ("uses network shop_net", |it| {
            it.services[0].task.container.networks = [("shop_net".to_owned(), [].into())].into()
        }),
        ("uses secret shop_key", |it| {
            it.services[0].task.container.files[0].file.name = "shop_key".to_owned()
        }),
        ("uses service shop_web", |it| {
            it.services[0].task.container.network_of = Some("shop_web".to_owned())
        }),
        ("another stack serves", |it| {
            it.services[0].routes = vec![specs::route("shop.example.com", "/api", 80)]
        }),
        ("fixed port", |it| it.services[0].ports = vec![specs::port(Some(8000), PortMode::Ingress)]),
        ("mounts /srv/shop", |it| {
            let kind = MountKind::bind("/srv/shop".to_owned());
            it.services[0].task.container.mounts =
                vec![Mount { kind, target: "/d".to_owned(), read_only: true }];
        }),
    ];
    for (expected, change) in cases {
        let mut spec = stack(PREVIEW);
        change(&mut spec);
        let error = format!("{:?}", world.command(preview(&spec)).unwrap_err());
        assert!(error.contains(expected), "{expected}: {error}");
    }
    assert_eq!(names(&mut world), before);
}

#[test]
fn a_preview_and_a_regular_stack_never_replace_each_other() {
    let mut world = world_with_shop();
    let (spec, remove) = (stack(PREVIEW), RemoveStack { name: PREVIEW.to_owned(), remove_volumes: None });
    let error = |world: &mut TestWorld, request: DeployStack| world.command(request).unwrap_err().to_string();
    world.command(preview(&spec)).unwrap();
    assert!(error(&mut world, deploy_request(&spec)).contains("is a preview of shop"));
    world.command(remove.clone()).unwrap();
    world.run_until("the preview is gone", |world| !names(world).iter().any(|it| it.starts_with(PREVIEW)));
    world.command(deploy_request(&spec)).unwrap();
    assert!(error(&mut world, preview(&spec)).contains("not a preview"));
    world.command(remove).unwrap();
    world.run_until("the stack is gone", |world| !names(world).iter().any(|it| it == PREVIEW));
    assert!(error(&mut world, preview(&spec)).contains("volume shop-pr-1_data still exists"));
}

#[test]
fn a_failed_preview_does_not_roll_back_to_its_revision_without_services() {
    let mut world = TestWorld::with_agents(501, 1, 2);
    let state = |world: &mut TestWorld| world.query(GetStack(PREVIEW.to_owned())).unwrap().stack.status.state;
    world.command(preview(&specs::stack(PREVIEW, &[]))).unwrap();
    world.run_until("the stack is done", |world| state(world) == StackState::Done);
    let mut bad = stack(PREVIEW);
    bad.services[0] = (*specs::with_image(&bad.services[0], "bad")).clone();
    bad.services[0].task.restart.condition = RestartCondition::None;
    bad.services[0].update.monitor = TTL / 2;
    world.command(preview(&bad)).unwrap();
    world.run_until("the deployment has failed", |world| {
        super::stacks::break_tasks(world, ":bad");
        state(world) == StackState::Failed
    });
    assert!(names(&mut world).contains(&format!("{PREVIEW}_web")));
}

#[test]
fn the_copy_of_a_verification_is_isolated_and_outlives_no_client() {
    let mut world = world_with_shop();
    let before = names(&mut world);
    let verify = |step| VerifyStack { name: "shop".to_owned(), step };
    world.command(verify(VerifyStep::StartServices { ttl: TTL })).expect_err("the volumes come first");
    world.command(verify(VerifyStep::CreateVolumes)).unwrap();
    world.command(verify(VerifyStep::CreateVolumes)).expect_err("one verification runs at a time");
    world.command(verify(VerifyStep::StartServices { ttl: TTL })).unwrap();
    world.run_for(TTL / 2);
    let services = world.query(ListServices).unwrap();
    let copy = &services.iter().find(|it| it.service.spec.name == "shop--verify_web").unwrap().service.spec;
    assert!(copy.routes.is_empty() && copy.ports.is_empty());
    assert_eq!(copy.task.container.volumes().collect::<Vec<_>>(), ["shop--verify_data"]);
    let networks = world.query(ListNetworks).unwrap();
    let internal = networks.iter().map(|it| &it.network.spec).filter(|it| it.internal).map(|it| &it.name);
    assert_eq!(
        internal.chain(copy.task.container.networks.keys()).collect::<Vec<_>>(),
        ["shop--verify_net"; 2]
    );
    world.run_for(TTL);
    assert_eq!(names(&mut world), before);
}

#[test]
fn a_verification_gives_no_foreign_object_to_the_stacks_scoped_operators() {
    let mut world = world_with_shop();
    super::stacks::deploy_and_wait(&mut world, &stack("bank"));
    let scope =
        Some(swarm_model::Scope { stacks: vec!["shop".to_owned()], hosts: Vec::new(), images: Vec::new() });
    let (role, proof) = (swarm_model::OperatorRole::Deployer, swarm_model::TokenProof::Secret([1; 32]));
    world
        .command(CreateToken { name: "ci".to_owned(), role, scope, proof, lifetime: Some(TTL * 100) })
        .unwrap();
    let [mut with_secret, mut with_volume] = [stack("shop"), stack("shop")];
    with_secret.services[0].task.container.files[0].file.name = "bank_key".to_owned();
    let mut reader = specs::service("shop_reader", 1);
    reader.task.container.mounts = vec![specs::volume_mount("bank_data", "/data")];
    with_volume.services.push(reader);
    for spec in [with_secret, with_volume] {
        super::stacks::deploy_and_wait(&mut world, &spec);
        let error = world
            .command(VerifyStack { name: "shop".to_owned(), step: VerifyStep::CreateVolumes })
            .unwrap_err();
        assert!(error.to_string().contains("may not read"), "{error}");
    }
}
