//! Draws the conclusions from the nodes' surveys. It does no I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_image::Reference;
use swarm_model::{Availability, Mount, Node, NodeId, ServiceSpec, SystemFields};
use swarm_proto::v1::HostSurvey;
use swarm_proto::v1::host_survey::Writer;

pub struct HostMount<'a> {
    pub spec: &'a ServiceSpec,
    pub mount: &'a Mount,
    pub path: String,
    /// The node of a volume's host path. A bind mount has none.
    pub node: Option<NodeId>,
}

impl HostMount<'_> {
    fn may_be_on(&self, node: &Node) -> bool {
        self.node.is_none_or(|it| it == node.id)
            && self.spec.task.placement.constraints.iter().all(|it| it.matches(node))
    }

    /// Another version of an image counts as the same program.
    fn is_same_program(&self, writer: &Writer) -> bool {
        let repository = |name: &str| name.parse::<Reference>().ok().map(|it| it.repository().to_owned());
        writer.service == self.spec.name
            || writer.is_same_path
                && writer.target.trim_end_matches('/') == self.mount.target.trim_end_matches('/')
                && repository(&writer.image) == repository(&self.spec.task.container.image.name)
    }
}

#[derive(Default)]
pub struct Findings(pub Vec<(Arc<Node>, HostSurvey)>);

impl Findings {
    /// Returns the nodes that have the most of one service's bind mounts, unless all nodes are alike.
    pub fn nodes_with_paths(&self, mounts: &[&HostMount<'_>]) -> Option<BTreeSet<NodeId>> {
        let score = |(node, survey): &(Arc<Node>, HostSurvey)| {
            let found = || {
                mounts
                    .iter()
                    .filter(|it| it.node.is_none())
                    .filter_map(|it| Some((it.mount, *survey.paths.get(&it.path)?)))
            };
            let is_active = node.spec.availability == Availability::Active;
            let written = found().filter(|(mount, has_data)| *has_data && !mount.read_only).count();
            (written, found().filter(|it| it.1).count(), found().filter(|_| is_active).count())
        };
        let first = mounts.iter().find(|it| it.node.is_none())?;
        let eligible = || self.0.iter().filter(|it| first.may_be_on(&it.0));
        let best = eligible().map(score).max()?;
        let nodes = eligible().filter(|it| score(it) == best).map(|it| it.0.id).collect();
        eligible().any(|it| score(it) < best).then_some(nodes)
    }

    /// Fails for a second instance of a program on its data. Other sharing may be intended, and gets a warning.
    pub fn check_writers(&self, mounts: &[HostMount<'_>], is_allowed: bool) -> Result<Vec<String>, String> {
        let mut warnings = BTreeSet::new();
        for (node, survey) in &self.0 {
            let host = &node.engine.hostname;
            for mount in mounts.iter().filter(|it| !it.mount.read_only && it.may_be_on(node)) {
                let HostMount { spec: spec @ ServiceSpec { name, .. }, path, .. } = mount;
                if !survey.error.is_empty() {
                    warnings.insert(format!(
                        "cannot check whether Docker writes to {path} on {host}: {}",
                        survey.error
                    ));
                }
                let is_allowed = is_allowed
                    || spec.labels.allows_second_writer()
                    || spec.task.container.labels.allows_second_writer();
                for writer in survey.writers.iter().filter(|it| it.path == *path) {
                    let project = if writer.project.is_empty() { "PROJECT" } else { &writer.project };
                    let (container, adopt) =
                        (&writer.container, format!("To move its project here: swarmctl adopt {project}"));
                    let writes = format!("Docker's container {container} writes to {path} on {host}");
                    warnings.insert(match (writer.is_running, mount.is_same_program(writer)) {
                        (true, true) if !is_allowed => return Err(format!("{writes}, and {name} would corrupt that data. {adopt}")),
                        (true, _) => format!("{writes}, as {name} will. {adopt}"),
                        (false, true) => format!(
                            "Docker's stopped container {container} starts again with Docker on {host}, and would then write \
                             to {path} beside {name}. Remove the container, or use: swarmctl adopt --replace {project}"
                        ),
                        (false, false) => continue,
                    });
                }
            }
        }
        Ok(Vec::from_iter(warnings))
    }

    pub fn data_left_behind(&self, stack: &str, new_volumes: &[&str], is_new_stack: bool) -> Vec<String> {
        let warn = |(node, survey): &(Arc<Node>, HostSurvey)| {
            let host = &node.engine.hostname;
            let names = Vec::from_iter(
                survey.volumes.iter().map(String::as_str).filter(|it| new_volumes.contains(it)),
            )
            .join(", ");
            let fact = match names.as_str() {
                "" if survey.has_project && is_new_stack && !new_volumes.is_empty() => {
                    format!("Docker also has a project {stack} on {host}")
                }
                "" => return None,
                _ => format!("Docker has data in {names} on {host}"),
            };
            Some(format!(
                "THE STACK STARTS WITHOUT DOCKER'S DATA. {fact}. To use that data: swarmctl adopt --replace {stack}"
            ))
        };
        self.0.iter().filter_map(warn).collect()
    }
}
