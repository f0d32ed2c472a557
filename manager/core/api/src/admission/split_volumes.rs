//! The error for a service whose volumes are on different nodes, with the command that moves them to one node.

use swarm_model::{Node, NodeId, ServiceSpec};

use super::Admission;
use crate::placement::MovePlanner;
use crate::views::ApiError;
use crate::views::wording::node_name;

/// The maximum number of nodes without any of the volumes that are checked as destinations.
const MAX_OTHER_NODES: usize = 16;

struct MovePlan<'a> {
    node: &'a Node,
    volumes: Vec<&'a str>,
    bytes: u64,
    /// The reasons why some of the moves would be rejected now.
    obstacles: Vec<String>,
}

impl Admission<'_> {
    pub(super) fn split_volumes_error(&self, spec: &ServiceSpec) -> ApiError {
        let mut owners: Vec<(&str, NodeId)> = Vec::new();
        for volume in self.store.single_node_volumes(spec) {
            let owner = volume.owner.node.map(|node| (volume.name.as_str(), node));
            owners.extend(owner.filter(|owner| !owners.contains(owner)));
        }
        let locations: Vec<_> =
            owners.iter().map(|(name, node)| format!("{name} is on {}", self.hostname(*node))).collect();
        let fix = match self.best_move_plan(spec, &owners) {
            None => format!(
                "No node both satisfies the placement constraints of service {} and has all host paths among its volumes",
                spec.name
            ),
            Some(MovePlan { node, volumes, obstacles, .. }) => {
                let first =
                    obstacles.first().map(|it| format!("First resolve this: {it}. ")).unwrap_or_default();
                format!(
                    "{first}To move the volumes together, which restarts their services: swarmctl volume move {} {}",
                    volumes.join(" "),
                    node_name(node)
                )
            }
        };
        ApiError::FailedPrecondition(format!(
            "a task cannot mount volumes that are on different nodes: {}. {fix}",
            locations.join(", ")
        ))
    }

    /// Returns the plan with the fewest obstacles, then the least data to copy.
    fn best_move_plan<'a>(
        &'a self,
        spec: &ServiceSpec,
        owners: &[(&'a str, NodeId)],
    ) -> Option<MovePlan<'a>> {
        let placement = &spec.task.placement;
        let eligible = self.store.nodes().filter(|node| {
            placement.constraints.iter().all(|it| it.matches(node))
                && node.engine.platform.is_among(&placement.platforms)
        });
        let (with_data, others): (Vec<_>, Vec<_>) =
            eligible.partition(|node| owners.iter().any(|(_, owner)| *owner == node.id));
        let candidates = with_data.into_iter().chain(others.into_iter().take(MAX_OTHER_NODES));
        candidates
            .filter_map(|node| self.plan_moves_to(node, owners))
            .min_by_key(|it| (it.obstacles.len(), it.bytes, it.volumes.len(), &it.node.engine.hostname))
    }

    /// Plans the volume moves to `node`. Returns `None` if that would move a volume away from its host path.
    fn plan_moves_to<'a>(&self, node: &'a Node, owners: &[(&'a str, NodeId)]) -> Option<MovePlan<'a>> {
        let destinations =
            MovePlanner { store: self.store, node_state: self.node_state, volumes: self.volume_reports };
        let mut plan = MovePlan { node, volumes: Vec::new(), bytes: 0, obstacles: Vec::new() };
        for (name, owner) in owners.iter().filter(|(_, owner)| *owner != node.id) {
            let together = self.store.with_linked_volumes(vec![(*name).to_owned()]);
            if together.iter().filter_map(|name| self.store.volume(name)).any(|it| it.host_path.is_some()) {
                return None;
            }
            // Skip a volume that is already covered: moving one volume also moves those that are mounted with it.
            if plan.volumes.iter().any(|earlier| together.contains(*earlier)) {
                continue;
            }
            let sizes = together.iter().filter_map(|name| self.volume_reports.size(*owner, name));
            plan.bytes = sizes.fold(plan.bytes, |sum, size| sum.saturating_add(size.bytes));
            plan.obstacles.extend(destinations.check_move(&together, *owner, node, false).err());
            plan.volumes.push(name);
        }
        Some(plan)
    }
}
