//! Finds the services that must run on one node because of their bind mounts of host paths.
//!
//! Services of inactive profiles count too, so that deploying a part of the stack gives the same groups.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{Mount, MountKind};

use super::draft::read_strings;
use super::local_files::is_within;
use super::local_tree::LocalTree;
use super::mounts::creates_source;
use super::shared_objects::SharedObjects;
use super::{Note, NoteSubject};
use crate::hash::fnv1a;
use crate::project::Project;
use crate::run_mounts;
use crate::yaml_node::Node;

/// The mounts and references that can force a service onto the same node as other services.
struct ColocationInputs<'a> {
    name: &'a str,
    node: &'a Node,
    binds: Vec<HostPath>,
    /// Names of volumes, and project paths that become volumes.
    volumes: Vec<String>,
    /// The services in `volumes_from` and `network_mode`.
    referenced_services: Vec<&'a str>,
}

/// The source of a bind mount that may hold data.
struct HostPath {
    path: String,
    is_written: bool,
    is_auto_created: bool,
}

/// Returns a group name for each service that must stay on one node with the rest of its group.
pub fn find(
    project: &Project,
    shared: &SharedObjects,
    tree: &LocalTree,
    notes: &mut Vec<Note>,
) -> BTreeMap<String, String> {
    let all = project
        .entries("services")
        .chain(&project.disabled_services)
        .filter(|(_, node)| !is_multi_node(node));
    let mut remaining: Vec<ColocationInputs<'_>> =
        all.map(|(name, node)| ColocationInputs::new(name, node, shared, tree)).collect();
    let mut groups = BTreeMap::new();
    while let Some(first) = remaining.iter().position(|service| !service.binds.is_empty()) {
        let mut members = vec![remaining.remove(first)];
        while let Some(next) =
            remaining.iter().position(|it| members.iter().any(|member| member.must_colocate_with(it)))
        {
            members.push(remaining.remove(next));
        }
        if members.len() == 1 && !members[0].reads_created_path() {
            continue;
        }
        let constraints = members.iter().map(ColocationInputs::constraints).filter(|set| !set.is_empty());
        if constraints.collect::<BTreeSet<_>>().len() > 1 {
            let names: BTreeSet<&str> = members.iter().map(|member| member.name).collect();
            let text = format!(
                "the services {} have different placement constraints, so they may run on different \
                 nodes, where their bind mounts would not share data",
                names.into_iter().collect::<Vec<_>>().join(", ")
            );
            notes.push(Note {
                position: members[0].node.position.clone(),
                key: format!("services.{}.volumes", members[0].name),
                text,
                subject: NoteSubject::Section("services".to_owned()),
            });
            continue;
        }
        // Name the group after a written path, which is unique: several groups may read a path, but one writes it.
        let written = members.iter().flat_map(|member| &member.binds).filter(|bind| bind.is_written);
        let key = written
            .map(|bind| bind.path.as_str())
            .min()
            .or_else(|| members.iter().map(|member| member.name).min());
        let group = format!("{}-{:08x}", project.project_name, fnv1a(key.unwrap_or_default()));
        groups.extend(members.iter().map(|member| (member.name.to_owned(), group.clone())));
    }
    groups
}

/// Whether the Compose file explicitly runs the service on several nodes.
fn is_multi_node(service: &Node) -> bool {
    let deploy = service.get("deploy");
    let placement = deploy.and_then(|deploy| deploy.get("placement"));
    let ports = service.get("ports").map_or(&[][..], Node::list);
    deploy.is_some_and(|deploy| deploy.text_of("mode").starts_with("global"))
        || placement.is_some_and(|it| it.get("preferences").or(it.get("max_replicas_per_node")).is_some())
        || has_replicas(service) && ports.iter().any(|port| port.text_of("mode") == "host")
}

fn has_replicas(service: &Node) -> bool {
    let replicas = service.get("deploy").and_then(|deploy| deploy.get("replicas")).or(service.get("scale"));
    replicas.and_then(Node::int).is_some_and(|count| count > 1)
}

impl<'a> ColocationInputs<'a> {
    fn new(name: &'a str, node: &'a Node, shared: &'a SharedObjects, tree: &LocalTree) -> Self {
        let named = node
            .texts_of("volumes_from")
            .chain([node.text_of("network_mode")].into_iter().filter(|it| it.contains(':')));
        let named = named.filter_map(|entry| match entry.split(':').collect::<Vec<_>>()[..] {
            ["container", name, ..] => shared.containers.get(name).map(String::as_str),
            ["service", name] | [name, ..] => Some(name),
            [] => None,
        });
        let mut service =
            Self { name, node, binds: Vec::new(), volumes: Vec::new(), referenced_services: named.collect() };
        let mounts = node.get("volumes").map_or(&[][..], Node::list);
        for mount in mounts.iter().filter(|mount| !run_mounts::is_from_command_line(mount)) {
            let source = mount.text_of("source");
            match (mount.text_of("type"), shared.volumes.get(source).map(|it| &it.kind)) {
                ("bind", _) if mount.is_true("#local") => {
                    let entry = tree
                        .get(source)
                        .filter(|entry| entry.is_volume() || entry.enclosing_volume.is_some());
                    service.volumes.extend(entry.map(|it| {
                        it.enclosing_volume.as_ref().map_or(source, |outer| &outer.source).to_owned()
                    }));
                }
                ("bind", _) => service.add_bind(source, mount),
                ("volume", Some(MountKind::Bind { source, .. })) => service.add_bind(source, mount),
                ("volume", Some(MountKind::Volume { name, .. })) if !name.contains("{{") => {
                    service.volumes.push(name.clone())
                }
                _ => {}
            }
        }
        service
    }

    fn add_bind(&mut self, path: &str, mount: &Node) {
        let kind = MountKind::bind(path.to_owned());
        let holds_data = Mount { kind, target: String::new(), read_only: false }.holds_data();
        // Services exchange sockets through directories in `/run`.
        let is_socket_directory = creates_source(mount)
            && ["/run/", "/var/run/", "/dev/shm/"].iter().any(|top| path.starts_with(top));
        if (holds_data || is_socket_directory) && !path.contains("{{") {
            let is_written = !mount.is_true("read_only");
            self.binds.push(HostPath {
                path: path.to_owned(),
                is_written,
                is_auto_created: holds_data && creates_source(mount),
            });
        }
    }

    fn must_colocate_with(&self, other: &Self) -> bool {
        let overlap = |a: &HostPath, b: &HostPath| {
            (a.is_written || b.is_written) && (is_within(&a.path, &b.path) || is_within(&b.path, &a.path))
        };
        self.binds.iter().any(|own| other.binds.iter().any(|theirs| overlap(own, theirs)))
            || self.volumes.iter().any(|volume| other.volumes.contains(volume))
            || self.referenced_services.contains(&other.name)
            || other.referenced_services.contains(&self.name)
    }

    /// Whether the single replica reads a bind source that is created on demand. Nothing else keeps such a service on
    /// its node, and another node would give it an empty directory.
    fn reads_created_path(&self) -> bool {
        !has_replicas(self.node) && self.binds.iter().any(|bind| bind.is_auto_created && !bind.is_written)
    }

    fn constraints(&self) -> BTreeSet<String> {
        let constraints = self.node.get("deploy").and_then(|it| it.get("placement")?.get("constraints"));
        constraints.map(read_strings).unwrap_or_default().iter().map(|text| text.replace(' ', "")).collect()
    }
}
