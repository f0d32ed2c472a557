//! The mounts of `compose run -v`, and the selection of `up --no-deps`.

use swarm_compose::cluster::{LocalPathKind, Stack};
use swarm_compose::{LoadOptions, Project, RunMounts, RunSource, open};
use swarm_model::MountKind;

use crate::cases::{MemoryFiles, request};

const FILE: &str = "
services:
  db: {image: db, volumes: ['data:/data']}
  files: {image: files, volumes: ['unused:/files'], depends_on: [db]}
  web: {image: web, volumes: ['data:/data'], depends_on: [db]}
  tool: {image: tool, volumes_from: [files], depends_on: [web]}
volumes: {data: , unused: , spare: }
";

/// Loads the project with its subdirectory `sub` as the current directory.
fn project(mounts: &[&str], is_on_node: bool) -> Result<Project, swarm_compose::Error> {
    let mounts = mounts.iter().map(ToString::to_string).collect();
    let run_mounts = RunMounts { service: "web".to_owned(), mounts, is_on_node };
    let request = LoadOptions { directory: "/app/sub".to_owned(), run_mounts, ..request() };
    open(&request, &MemoryFiles([("/app/compose.yaml".to_owned(), FILE.to_owned())].into()))
}

#[test]
fn each_kind_of_source_is_translated_like_a_mount_in_the_files() {
    let client = |path: &str| RunSource::ClientPath(path.to_owned());
    for (mount, is_on_node, source, translated) in [
        ("spare:/x", false, RunSource::Volume, "app_spare"),
        ("other:/x", false, RunSource::UndeclaredVolume("other".to_owned()), "other"),
        ("spare:/data", false, RunSource::Volume, "app_spare"),
        ("./out:/x", false, client("/app/sub/out"), "./sub/out"),
        ("/app:/x", false, client("/app"), "."),
        ("/app/out/:/x/", false, client("/app/out"), "./out"),
        ("/app/../apple:/x", false, RunSource::NodePath("/apple".to_owned()), "/app/../apple"),
        ("/apple:/x", false, RunSource::NodePath("/apple".to_owned()), "/apple"),
        ("/apple:/x:ro", true, client("/apple"), "../apple"),
        ("/etc/localtime:/x:ro", true, RunSource::SystemPath, "/etc/localtime"),
    ] {
        let project = project(&[mount], is_on_node).unwrap();
        assert_eq!(project.run_mounts[0].source, source, "{mount}");
        let stack = Stack::new(&project, &|_: &str, _| LocalPathKind::Missing).unwrap();
        let mounts = &stack.services["web"].spec.task.container.mounts;
        let added: Vec<_> = mounts.iter().filter(|it| it.target == project.run_mounts[0].target).collect();
        let [added] = added[..] else { panic!("{mount}: {mounts:?}") };
        let found = match &added.kind {
            MountKind::Volume { name, .. } => {
                stack.volumes.get(name).and_then(|it| it.labels.get("swarm.path")).unwrap_or(name)
            }
            MountKind::Bind { source, .. } => source,
            other => panic!("{mount}: {other:?}"),
        };
        assert_eq!((found.as_str(), added.read_only), (translated, mount.ends_with(":ro")));
        assert!(!stack.volumes.contains_key("other"), "down -v must keep an undeclared volume");
        assert_eq!(stack.services["db"].spec.task.placement.group, None, "{mount}");
    }
}

#[test]
fn an_invalid_mount_is_reported_with_its_flag() {
    let error = project(&["data:/x", "data::/y"], false).unwrap_err().to_string();
    assert!(error.contains("--volume:2") && error.contains("empty field"), "{error}");
}

#[test]
fn without_dependencies_only_the_sources_of_volumes_stay() {
    for (name, expected) in [("web", "web"), ("tool", "files tool")] {
        let (mut project, names) = (project(&[], false).unwrap(), [name.to_owned()]);
        project.select(&names).unwrap();
        project.skip_dependencies(&names);
        let stack = Stack::new(&project, &|_: &str, _| LocalPathKind::Missing).unwrap();
        assert_eq!(Vec::from_iter(stack.services.keys().cloned()).join(" "), expected);
        assert!(stack.inactive_services.contains(&"app_db".to_owned()));
    }
}
