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

/// A node, its numbers of written, non-empty and existing paths, and whether it is active.
type PathCounts = (NodeId, [usize; 3], bool);

/// Empty paths attract no service to an inactive node. But the result is kept after that node returns, so it has the
/// node if its paths are as good as those of the best node.
fn best_nodes(nodes: &[PathCounts]) -> Option<BTreeSet<NodeId>> {
    let score = |&(_, [written, filled, existing], is_active): &PathCounts| {
        (written, filled, if is_active { existing } else { 0 })
    };
    let best = nodes.iter().max_by_key(|it| score(it))?;
    let chosen = nodes.iter().filter(|it| score(it) == score(best) || it.1 == best.1).map(|it| it.0);
    Some(BTreeSet::from_iter(chosen)).filter(|it| it.len() < nodes.len())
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
            (node.id, [written, found().filter(|it| it.1).count(), found().count()], is_active)
        };
        let first = mounts.iter().find(|it| it.node.is_none())?;
        best_nodes(&Vec::from_iter(self.0.iter().filter(|it| first.may_be_on(&it.0)).map(score)))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_not_excluded_for_being_inactive_at_the_first_deployment() {
        let [a, b, c] = [1, 2, 3].map(NodeId::from_u128);
        let (full, empty, none) = ([0, 1, 1], [0, 0, 1], [0; 3]);
        assert_eq!(best_nodes(&[(a, full, true), (b, full, false)]), None);
        assert_eq!(best_nodes(&[(a, full, true), (b, full, false), (c, none, true)]), Some([a, b].into()));
        assert_eq!(best_nodes(&[(a, none, true), (b, empty, false)]), None);
        assert_eq!(best_nodes(&[(a, empty, true), (b, full, false)]), Some([b].into()));
    }
}
