//! Tests of the translation of assignments to container specs.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_agent_core::fake::test_assignment;
use swarm_image::Platform;
use swarm_model::{DesiredState, Mount, MountKind, TaskId};

use super::*;

pub(super) fn image() -> ImageConfig {
    ImageConfig {
        platform: Platform::current(),
        entrypoint: vec!["/entry".to_owned()],
        cmd: vec!["serve".to_owned()],
        env: vec!["A=image".to_owned(), "B=image".to_owned()],
        working_dir: "/srv".to_owned(),
        user: "www".to_owned(),
        exposed_ports: Vec::new(),
        volumes: Vec::new(),
        labels: BTreeMap::new(),
        stop_signal: Some("SIGQUIT".to_owned()),
        healthcheck: None,
        shell: Vec::new(),
        diff_ids: Vec::new(),
    }
}

fn node(volumes: &std::path::Path) -> NodeFacts {
    let engine =
        crate::describe_node(Some("host-1".to_owned()), BTreeMap::new(), Ipv4Addr::LOCALHOST, String::new());
    let volumes = VolumeStore::new(volumes.to_owned(), volumes.to_owned());
    NodeFacts {
        node: NodeId::from_u128(5),
        engine,
        volumes,
        device_directories: Vec::new(),
        docker_socket: "/sockets/7".into(),
    }
}

fn assignment_with(change: impl FnOnce(&mut ContainerSpec)) -> Assignment {
    let mut assignment = test_assignment(TaskId::from_u128(7), DesiredState::Running);
    change(&mut Arc::make_mut(&mut assignment.spec).container);
    assignment
}

fn build(change: impl FnOnce(&mut ContainerSpec)) -> Result<swarm_runtime::ContainerSpec, ContainerError> {
    let volumes = tempfile::tempdir().unwrap();
    container_spec(&assignment_with(change), &image(), Vec::new(), &node(volumes.path()))
}

fn args(change: impl FnOnce(&mut ContainerSpec)) -> String {
    build(change).unwrap().args.join(" ")
}

#[test]
fn entrypoint_and_arguments_merge_as_in_docker() {
    let list = |words: &str| words.split(' ').map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(args(|_| {}), "/entry serve");
    assert_eq!(args(|spec| spec.args = list("other x")), "/entry other x");
    assert_eq!(args(|spec| spec.entrypoint = list("/own -v")), "/own -v");
    let both = |spec: &mut ContainerSpec| {
        spec.entrypoint = list("/own");
        spec.args = list("y");
    };
    assert_eq!(args(both), "/own y");
}

#[test]
fn the_error_for_an_image_without_a_command_names_the_image() {
    let nothing = ImageConfig { entrypoint: Vec::new(), cmd: Vec::new(), ..image() };
    let volumes = tempfile::tempdir().unwrap();
    let error =
        container_spec(&assignment_with(|_| {}), &nothing, Vec::new(), &node(volumes.path())).unwrap_err();
    assert_eq!(error.to_string(), "image shop/web:1 has no command: specify a command for the service");
}

#[test]
fn the_specs_environment_wins_and_templates_are_expanded() {
    let spec = build(|spec| {
        spec.env =
            vec!["B=spec".to_owned(), "WHO={{.Service.Name}}.{{ .Task.Slot }}@{{.Node.Hostname}}".to_owned()];
        spec.hostname = Some("{{.Task.Name}}".to_owned());
    })
    .unwrap();
    let name = format!("web.1.{}", TaskId::from_u128(7));
    assert_eq!(spec.env, ["A=image", &format!("HOSTNAME={name}"), "B=spec", "WHO=web.1@host-1"]);
    assert_eq!(spec.hostname, name);
}

#[test]
fn a_name_without_a_value_removes_the_variable() {
    let spec = build(|spec| spec.env = ["A", "HOSTNAME", "B=", "UNKNOWN"].map(str::to_owned).into()).unwrap();
    assert_eq!(spec.env, ["B="]);
}

#[test]
fn assigned_generic_resources_appear_in_the_environment() {
    let mut task = assignment_with(|spec| {
        spec.generic_resources =
            [("gpu".to_owned(), GenericDemand(2)), ("ssd".to_owned(), GenericDemand(3))].into();
    });
    task.named_resources = [("gpu".to_owned(), vec!["GPU-1".to_owned(), "GPU-4".to_owned()])].into();
    assert_eq!(resource_variables(&task), ["DOCKER_RESOURCE_GPU=GPU-1,GPU-4", "DOCKER_RESOURCE_SSD=3"]);
}

#[test]
fn the_error_for_an_unknown_template_field_names_the_field() {
    let error = build(|spec| spec.env = vec!["X={{.Nope}}".to_owned()]).unwrap_err().to_string();
    assert!(error.starts_with("env: unknown field .Nope; known fields: .Service.ID"), "{error}");
    let error = build(|spec| spec.env = vec!["X={{.Task".to_owned()]).unwrap_err().to_string();
    assert!(error.starts_with("env: template"), "{error}");
}

#[test]
fn unset_spec_fields_default_to_the_image() {
    let spec = build(|_| {}).unwrap();
    assert_eq!((spec.cwd.as_str(), spec.user.as_str()), ("/srv", "www"));
    assert_eq!(spec.hostname, "000000000000");
    let own = assignment_with(|spec| spec.stop_signal = Some("INT".to_owned())).spec.container.clone();
    assert_eq!(stop_signal(&own, Some(&image())).unwrap().to_string(), "SIGINT");
    let open = assignment_with(|_| {}).spec.container.clone();
    assert_eq!(stop_signal(&open, Some(&image())).unwrap().to_string(), "SIGQUIT");
    assert_eq!(stop_signal(&open, None).unwrap().to_string(), "SIGTERM");
}

#[test]
fn image_labels_do_not_affect_the_container() {
    let labels = ["com.docker.swarm.task.id", "com.docker.compose.project", "privileged"];
    let labels = labels.map(|name| (name.to_owned(), "true".to_owned())).into();
    let volumes = tempfile::tempdir().unwrap();
    let spec = |image: &ImageConfig| {
        let spec = container_spec(&assignment_with(|_| {}), image, Vec::new(), &node(volumes.path()));
        format!("{:?}", spec.unwrap())
    };
    assert_eq!(spec(&ImageConfig { labels, ..image() }), spec(&image()));
}

#[test]
fn a_volume_is_created_under_its_expanded_name() {
    let volumes = tempfile::tempdir().unwrap();
    let mount = |kind| Mount { kind, target: "/data".to_owned(), read_only: false };
    let named = mount(MountKind::volume("data-{{.Task.Slot}}".to_owned()));
    let assignment = assignment_with(|spec| spec.mounts = vec![named]);
    container_spec(&assignment, &image(), Vec::new(), &node(volumes.path())).unwrap();
    assert!(volumes.path().join("data-1").is_dir());
}

#[test]
fn an_image_volume_becomes_an_anonymous_volume_unless_a_mount_covers_it() {
    let paths = ["/data", "/srv/db/wal", "/proc/x", "relative", "/a/../b", "/"];
    let image = ImageConfig { volumes: paths.map(str::to_owned).to_vec(), ..image() };
    let volumes = tempfile::tempdir().unwrap();
    let kind = MountKind::volume("db".to_owned());
    let assignment = assignment_with(|spec| {
        spec.mounts = vec![Mount { kind, target: "/srv/db".to_owned(), read_only: false }]
    });
    let spec = container_spec(&assignment, &image, Vec::new(), &node(volumes.path())).unwrap();
    let source = |mount| match mount {
        swarm_runtime::Mount::Bind { source, target, .. } => (target, source),
        other => panic!("{other:?}"),
    };
    let sources: Vec<_> = spec.mounts.into_iter().map(source).collect();
    assert_eq!(
        sources,
        [("/data".to_owned(), "data".into()), ("/srv/db".to_owned(), volumes.path().join("db"))]
    );
}

#[test]
fn the_docker_socket_is_replaced_only_for_a_task_with_an_api_role() {
    use swarm_model::DockerApiAccess::{Host, Restricted};
    let host = "/run/docker.sock";
    for (access, expected) in [(Some(Restricted), "/sockets/7"), (Some(Host), host), (None, host)] {
        let kind = MountKind::Bind { source: host.to_owned(), create: true, flags: Default::default() };
        let mounts = vec![Mount { kind, target: "/s".to_owned(), read_only: false }];
        let built = build(|spec| (spec.mounts, spec.docker_api) = (mounts, access)).unwrap();
        let [swarm_runtime::Mount::Bind { source, .. }] = &built.mounts[..] else { panic!("{built:?}") };
        assert_eq!(source.to_str(), Some(expected));
        assert_eq!(built.host_paths.is_empty(), expected != host);
    }
}
