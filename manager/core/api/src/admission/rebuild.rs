//! The steps of a rebuild after the state was restored: new nodes take the places of the former ones, and an operator
//! confirms that the original cluster is gone.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{
    Availability, Constraint, ConstraintKey, ConstraintOperator, Node, NodeId, NodeSpec, Rebuild,
    SystemFields,
};

use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::store::{Action, Store};
use crate::views::{ApiError, ClusterView};

/// Each step changes nothing if it is repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContinueRebuild {
    /// Gives the labels of the former nodes to the nodes that have joined, and activates those nodes.
    ReplaceNodes,
    HoldJobs,
    Confirm,
}

impl Command for ContinueRebuild {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let subject = CommandSubject::Cluster;
        let actions = match (self, admission.store.rebuild()) {
            (Self::ReplaceNodes, Some(rebuild)) if rebuild.awaits_nodes() => {
                replace_nodes(admission.store, rebuild)
            }
            (Self::Confirm, Some(rebuild)) if rebuild.awaits_nodes() => {
                let text = "the rebuild has not finished; repeat the swarmctl cluster rebuild command";
                return Err(ApiError::FailedPrecondition(text.to_owned()));
            }
            (Self::Confirm, Some(_)) => vec![Action::SetRebuild { rebuild: None }],
            (Self::HoldJobs, Some(rebuild)) => vec![Action::SetRebuild {
                rebuild: Some(Box::new(Rebuild { holds_jobs: true, ..rebuild.clone() })),
            }],
            (Self::ReplaceNodes | Self::HoldJobs | Self::Confirm, _) => {
                return Ok(AdmissionDecision::AlreadyDone(subject));
            }
        };
        Ok(AdmissionDecision::Propose(AdmittedCommand { actions, claims: Claims::default(), subject }))
    }
}

fn replace_nodes(store: &Store, rebuild: &Rebuild) -> Vec<Action> {
    let nodes: Vec<&Node> = store.nodes().map(|node| &**node).collect();
    let (replacements, constraints) = (pair_nodes(&rebuild.former_nodes, &nodes), constraints_in_use(store));
    let update = |node: &&Node| {
        let former = rebuild.former_nodes.iter().filter(|it| replacements.get(&it.id) == Some(&node.id));
        let spec = inherited_spec(node, &former.collect::<Vec<_>>(), &constraints);
        Action::UpdateNode { node: node.id, base: node.version, spec }
    };
    let mut actions: Vec<Action> = nodes.iter().map(update).collect();
    actions.push(Action::SetRebuild { rebuild: Some(Box::new(Rebuild { replacements, ..rebuild.clone() })) });
    actions
}

/// Pairs nodes with the same host name, and distributes the other former nodes evenly, by role where possible.
fn pair_nodes(former_nodes: &[Node], nodes: &[&Node]) -> BTreeMap<NodeId, NodeId> {
    let namesake = |former: &Node| nodes.iter().find(|it| it.engine.hostname == former.engine.hostname);
    let mut order: Vec<&Node> = former_nodes.iter().collect();
    order.sort_by_key(|it| (namesake(it).is_none(), !it.is_manager(), it.index));
    let mut pairs = BTreeMap::new();
    for former in order {
        let rank = |node: &&&Node| {
            (
                pairs.values().filter(|id| **id == node.id).count(),
                node.spec.role != former.spec.role,
                node.index,
            )
        };
        let chosen = namesake(former).or_else(|| nodes.iter().min_by_key(rank));
        pairs.extend(chosen.map(|node| (former.id, node.id)));
    }
    pairs
}

/// Includes the constraints that a rollback would bring back.
fn constraints_in_use(store: &Store) -> BTreeSet<&Constraint> {
    let of_services = store.services().flat_map(|it| it.revisions.values().chain([&it.spec]));
    let of_stacks = store.restorable_revisions().flat_map(|it| it.services.values());
    let of_proxy = store.cluster().into_iter().flat_map(|it| &it.proxy.constraints);
    of_services.chain(of_stacks).flat_map(|spec| &spec.task.placement.constraints).chain(of_proxy).collect()
}

/// Returns the spec with which `node` accepts every task that one of the `former` nodes accepted.
fn inherited_spec(node: &Node, former: &[&Node], constraints: &BTreeSet<&Constraint>) -> NodeSpec {
    let inherited = former
        .iter()
        .rev()
        .flat_map(|it| it.spec.labels.clone())
        .filter(|(key, _)| key != crate::store::ADDRESS_LABEL);
    let labels = inherited.chain(node.spec.labels.clone()).collect();
    let mut spec = NodeSpec { role: node.spec.role, availability: Availability::Active, labels };
    spec.labels.set_met_constraints(None);
    spec.labels.set_unmet_constraints(None);
    let (mut met, mut unmet) = (Vec::new(), Vec::new());
    for constraint in constraints.iter().filter(|_| !former.is_empty()) {
        let was_met = former.iter().any(|it| constraint.matches(it));
        match (&constraint.key, was_met, constraint.matches_parts(node.id, &spec, &node.engine)) {
            (ConstraintKey::PlatformOs | ConstraintKey::PlatformArch, ..)
            | (ConstraintKey::NodeRole, false, _) => {}
            (_, true, false) => met.push(constraint.to_string()),
            (_, false, true) if constraint.operator == ConstraintOperator::NotEqual => {
                unmet.push(constraint.to_string())
            }
            _ => {}
        }
    }
    spec.labels.set_met_constraints(Some(&met.join(",")).filter(|it| !it.is_empty()));
    spec.labels.set_unmet_constraints(Some(&unmet.join(",")).filter(|it| !it.is_empty()));
    spec
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;
    use swarm_model::NodeRole;

    use super::*;
    use swarm_fixtures::node;

    fn draw_nodes(rng: &mut ChaCha8Rng, first: u16, has_labels: bool) -> Vec<Node> {
        let (count, names) = (rng.random_range(1..=5), rng.random_range(0..6));
        let draw = |number| {
            let mut node = node(first + number);
            node.engine.hostname = format!("h{}", names + number);
            node.spec.role = if number == 0 || rng.random() { NodeRole::Manager } else { NodeRole::Worker };
            if has_labels && rng.random() {
                node.spec.labels.insert("zone".to_owned(), format!("z{}", rng.random_range(0..3)));
            }
            node
        };
        (0..count).map(draw).collect()
    }

    #[test]
    fn each_replacement_meets_the_constraints_of_its_former_nodes_after_two_rebuilds() {
        let values = |n: u16| {
            [
                ("hostname", format!("h{n}")),
                ("labels.zone", format!("z{n}")),
                ("id", node(n + 1).id.to_string()),
                ("role", "worker".to_owned()),
            ]
        };
        let texts = (0..6)
            .flat_map(values)
            .flat_map(|(key, value)| ["==", "!="].map(|it| format!("node.{key}{it}{value}")));
        let constraints: Vec<Constraint> = texts.map(|it| Constraint::parse(&it).unwrap()).collect();
        for seed in 0..300 {
            let rng = &mut ChaCha8Rng::seed_from_u64(seed);
            let mut former = draw_nodes(rng, 1, true);
            for first in [11, 21] {
                let mut nodes = draw_nodes(rng, first, false);
                let pairs = pair_nodes(&former, &nodes.iter().collect::<Vec<_>>());
                assert_eq!(
                    pairs.values().collect::<BTreeSet<_>>().len(),
                    former.len().min(nodes.len()),
                    "seed {seed}"
                );
                for node in &mut nodes {
                    let replaced: Vec<&Node> = former.iter().filter(|it| pairs[&it.id] == node.id).collect();
                    node.spec = inherited_spec(node, &replaced, &constraints.iter().collect());
                    for constraint in
                        constraints.iter().filter(|it| replaced.iter().any(|old| it.matches(old)))
                    {
                        assert!(constraint.matches(node), "seed {seed}: {constraint} on {:?}", node.spec);
                    }
                }
                former = nodes;
            }
        }
    }
}
