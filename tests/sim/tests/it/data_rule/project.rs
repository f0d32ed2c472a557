//! Builds stacks as `swarmctl up` does, from a short notation for the mounts of one service.
//!
//! A word is `PROFILE_SOURCE:TARGET`, `replicas=N`, `start-first` or `name=SERVICE`. The sources are:
//!
//! | Source | Meaning |
//! | --- | --- |
//! | `image` | A `VOLUME` of the image |
//! | `file` | An anonymous volume of the Compose file |
//! | `task` | An anonymous volume as an older client sends it |
//! | `upload` | An uploaded project directory |
//! | `./NAME`, `./NAME/SUBPATH` | A project path in a cluster volume |
//! | `host/NAME` | A project path that a host directory backs |
//! | `./A-B`, `host/A-B` | The project path `./A/B`, with a volume of its own |
//! | `/PATH` | A bind mount |
//! | `external/NAME` | An external volume |
//! | `NAME`, `NAME/SUBPATH` | A named volume |

use std::collections::BTreeMap;

use swarm_manager_core::api::StackSpec;
use swarm_model::{
    FailureAction, Mount, MountKind, ServiceMode, ServiceSpec, UpdateOrder, VolumeHostPath, VolumeScope,
    VolumeSpec,
};
use swarm_sim::script::{TestWorld, specs};

pub fn project(world: &TestWorld, notation: &str) -> StackSpec {
    let mut stack = specs::stack("shop", &[]);
    let mut spec = specs::service("db", 1);
    spec.labels = [("swarm.origin".to_owned(), "laptop".to_owned())].into();
    spec.update.failure_action = FailureAction::Rollback;
    for word in notation.split_whitespace() {
        match (word.split_once('='), word.split_once(':')) {
            (Some(("name", name)), _) => name.clone_into(&mut spec.name),
            (Some((_, count)), _) => {
                spec.mode = ServiceMode::Replicated { replicas: count.parse().expect("a count") }
            }
            (_, Some((source, target))) => {
                let kind = mount_kind(world, &spec, (source, target), &mut stack.volumes);
                let mount = Mount { kind, target: target.to_owned(), read_only: source == "upload" };
                spec.task.container.mounts.push(mount);
            }
            (None, None) => spec.update.order = Some(UpdateOrder::StartFirst),
        }
    }
    stack.services.push(spec);
    stack
}

fn mount_kind(
    world: &TestWorld,
    spec: &ServiceSpec,
    (source, target): (&str, &str),
    volumes: &mut Vec<VolumeSpec>,
) -> MountKind {
    let mut labels: BTreeMap<_, _> = spec.labels.clone();
    let mut label = |key: &str, value: &str| labels.insert(key.to_owned(), value.to_owned());
    let (mut host_path, parts) = (None, source.split('/').collect::<Vec<_>>());
    let (name, subpath) = match parts[..] {
        ["task"] => return MountKind::Anonymous { no_copy: false },
        ["upload"] => return MountKind::tmpfs(None, None),
        ["", ..] => return MountKind::bind(source.to_owned()),
        ["external", name] => return MountKind::volume(name.to_owned()),
        ["image" | "file"] => {
            label("swarm.anonymous", &spec.name);
            if source == "file" {
                label("swarm.anonymous.in-file", "true");
            }
            (format!("{}{}", spec.name, target.replace('/', "_")), String::new())
        }
        [place @ ("." | "host"), name, ref subpath @ ..] => {
            label("swarm.path", &format!("./{}", name.replace('-', "/")));
            let (node, path) = (world.agents[0].node, format!("/srv/{name}"));
            host_path = (place == "host").then_some(VolumeHostPath { node, path, is_file: false });
            (format!("shop.{name}"), subpath.join("/"))
        }
        [name, ref subpath @ ..] => (name.to_owned(), subpath.join("/")),
        [] => unreachable!("split returns at least one part"),
    };
    let scope = VolumeScope::Single;
    volumes.push(VolumeSpec { name: name.clone(), labels, scope, warm_copies: 0, max_lag: None, host_path });
    MountKind::Volume { name, no_copy: false, subpath }
}

/// Returns the service's persistent mounts, sorted, e.g. `shop.data:/data`.
pub fn mounts(world: &mut TestWorld, service: &str) -> String {
    let spec = world.service(service).service.spec.clone();
    let word = |mount: &Mount| match &mount.kind {
        MountKind::Volume { name, subpath, .. } if subpath.is_empty() => {
            Some(format!("{name}:{}", mount.target))
        }
        MountKind::Volume { name, subpath, .. } => Some(format!("{name}/{subpath}:{}", mount.target)),
        MountKind::Bind { source, .. } => Some(format!("{source}:{}", mount.target)),
        MountKind::Anonymous { .. } | MountKind::Nfs { .. } | MountKind::Tmpfs { .. } => None,
    };
    let mut notation: Vec<String> = spec.task.container.mounts.iter().filter_map(word).collect();
    notation.sort();
    notation.join(" ")
}

pub fn with_tag(mut stack: StackSpec, tag: &str) -> StackSpec {
    stack.services[0] = (*specs::with_image(&stack.services[0], tag)).clone();
    stack
}
