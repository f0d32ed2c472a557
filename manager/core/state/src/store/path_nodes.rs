//! The nodes that a service prefers before it has data: those with its host paths, and its stack's home node.

use std::collections::BTreeSet;

use swarm_model::{NodeId, ProjectRecord, ServiceSpec, Stack, SystemFields};

use super::{Store, stack_of};

impl Store {
    /// Also finds the project of a one-off container.
    fn project_of(&self, spec: &ServiceSpec) -> Option<&ProjectRecord> {
        let of_one_off = || spec.task.container.labels.get(Stack::COMPOSE_PROJECT_LABEL).map(String::as_str);
        Some(&self.stack(stack_of(&spec.labels).or_else(of_one_off)?)?.current_revision()?.project)
    }

    pub fn home_node(&self, spec: &ServiceSpec) -> Option<NodeId> {
        spec.labels.home_node().and_then(|it| it.parse().ok()).or_else(|| self.project_of(spec)?.home_node)
    }

    /// Returns the nodes with the host paths of the service and of all services that must share its node. Constraints
    /// take precedence. An empty set means no preference.
    pub fn path_nodes(&self, spec: &ServiceSpec) -> BTreeSet<NodeId> {
        let Some(project) = self.project_of(spec).filter(|it| !it.path_nodes.is_empty()) else {
            return BTreeSet::new();
        };
        let volumes = self.linked_volumes(spec);
        let sharing = volumes.iter().flat_map(|it| self.services_mounting(it));
        let grouped = spec.task.placement.group.iter().flat_map(|it| self.group_members(it));
        let mut specs =
            Vec::from_iter(sharing.chain(grouped).chain(self.colocated_services(spec)).map(|it| &*it.spec));
        specs.push(spec);
        // If the paths are on different nodes, those of a writer count.
        specs.sort_by_key(|it| (!it.keeps_data(), &it.name));
        let sets = specs.iter().filter_map(|it| Some(project.path_nodes.get(&it.name)?.nodes.clone()));
        let mut nodes =
            sets.reduce(|all, it| if all.is_disjoint(&it) { all } else { &all & &it }).unwrap_or_default();
        let constraints = || specs.iter().flat_map(|it| &it.task.placement.constraints);
        nodes.retain(|id| self.node(*id).is_some_and(|node| constraints().all(|it| it.matches(node))));
        nodes
    }
}
