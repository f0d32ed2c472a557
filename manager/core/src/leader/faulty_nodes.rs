//! Keeps traffic away from nodes that respond to the leader but serve badly, according to the nodes' health reports.
//!
//! `Mesh::select_backends` applies the result to published ports, routes and service addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{FaultScope, NodeId, NodeState, Timestamp};

use super::timers::{Timer, Timers};
use crate::observed::ObservedState;
use crate::store::Store;

/// The interval between evaluations while any node has a fault.
pub(super) const FAULT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A node stays faulty this long after the last evidence, so that intermittent faults do not make traffic flap.
const RECOVERY_PERIOD: Duration = Duration::from_secs(10);

/// Returns the nodes whose tasks get traffic only as a last resort, and schedules the next evaluation.
pub(super) fn nodes_to_avoid(
    observed: &mut ObservedState,
    timers: &mut Timers,
    store: &Store,
    now: Timestamp,
) -> BTreeSet<NodeId> {
    let faulty = update_faulty_nodes(observed, store, now);
    if !faulty.is_empty() || store.nodes().any(|node| has_traffic_fault(observed, node.id)) {
        timers.set(Timer::FaultyNodes, Some(now + FAULT_CHECK_INTERVAL));
    }
    let up = store.nodes().filter(|node| observed.fleet.state(node.id) != NodeState::Down).count();
    // Avoid no node if more than half are faulty, because the others would get more than twice their load.
    if faulty.len() * 2 > up { BTreeSet::new() } else { faulty }
}

/// Returns the nodes that are faulty now or were recently.
fn update_faulty_nodes(observed: &mut ObservedState, store: &Store, now: Timestamp) -> BTreeSet<NodeId> {
    let blamed = nodes_at_fault(observed, store);
    let mut faulty = BTreeSet::new();
    for node in store.nodes().map(|node| node.id) {
        let is_down = observed.fleet.state(node) == NodeState::Down;
        let is_unknown = !observed.is_responsive(node);
        let Some(facts) = observed.node_facts.get_mut(&node) else { continue };
        // An unresponsive node stays faulty, because it cannot report that it has recovered.
        if blamed.contains(&node) || is_unknown && facts.faulty_until.is_some() {
            facts.faulty_until = Some(now + RECOVERY_PERIOD);
        }
        facts.faulty_until = facts.faulty_until.filter(|until| now < *until && !is_down);
        faulty.extend(facts.faulty_until.map(|_| node));
    }
    faulty
}

/// Returns the nodes that report that they serve requests badly, or that are the cause of broken tunnels.
fn nodes_at_fault(observed: &ObservedState, store: &Store) -> BTreeSet<NodeId> {
    let (mut blamed, mut tunnels) = (BTreeSet::new(), Vec::new());
    for node in store.nodes().map(|node| node.id) {
        for fault in observed.reported_faults(node) {
            match fault.scope {
                FaultScope::Backends | FaultScope::DeadDisk { .. } => drop(blamed.insert(node)),
                FaultScope::Peer(index) => {
                    let peer =
                        store.node_by_index(index).filter(|peer| observed.is_path_fault(node, *peer, fault));
                    tunnels.extend(peer.map(|peer| (node, peer)));
                }
                FaultScope::NewTasks | FaultScope::Node | FaultScope::Task(_) => {}
            }
        }
    }
    blamed.extend(tunnel_fault_causes(&tunnels));
    blamed
}

pub(super) fn has_traffic_fault(observed: &ObservedState, node: NodeId) -> bool {
    observed
        .reported_faults(node)
        .iter()
        .any(|it| it.scope.affects_backends() || matches!(it.scope, FaultScope::Peer(_)))
}

/// Returns the nodes that have more broken tunnels than one of their peers. A single broken tunnel implicates neither
/// end, and no node is implicated if all tunnels are broken.
fn tunnel_fault_causes<Node: Copy + Ord>(tunnels: &[(Node, Node)]) -> Vec<Node> {
    let mut peers: BTreeMap<Node, BTreeSet<Node>> = BTreeMap::new();
    for &(a, b) in tunnels {
        peers.entry(a).or_default().insert(b);
        peers.entry(b).or_default().insert(a);
    }
    let has_more = |own: &BTreeSet<Node>| own.iter().any(|peer| peers[peer].len() < own.len());
    peers.iter().filter(|(_, own)| has_more(own)).map(|(node, _)| *node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lossy_nodes_are_found_wherever_two_other_nodes_have_a_working_tunnel() {
        for nodes in 2..=6u32 {
            for mask in 0..1u32 << nodes {
                let lossy: Vec<u32> = (0..nodes).filter(|node| mask >> node & 1 == 1).collect();
                let pairs = (0..nodes).flat_map(|a| (0..a).map(move |b| (a, b)));
                let broken: Vec<_> = pairs.filter(|(a, b)| lossy.contains(a) || lossy.contains(b)).collect();
                let expected = if nodes - mask.count_ones() >= 2 { &lossy[..] } else { &[] };
                assert_eq!(tunnel_fault_causes(&broken), expected, "{lossy:?} of {nodes}");
            }
        }
    }
}
