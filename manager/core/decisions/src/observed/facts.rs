//! Each node's reports about itself: its certificate, state format, listening programs and encryption.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{
    CertificateReport, ClusterEncryption, EncryptionReport, EngineDescription, HostPort, Node, NodeId,
    NodeRole, NodeState, Timestamp,
};

use super::ObservedState;
use crate::store::Store;

const MAX_LISTED_PEERS: usize = 3;

/// A node's reports about itself to this leader, other than its tasks and volumes.
#[derive(Default)]
pub struct NodeFacts {
    /// The role that was sent to the node in its current session.
    pub sent_role: Option<NodeRole>,
    pub certificate: Option<CertificateReport>,
    /// Whether the node has tried to connect with an expired certificate since its last session.
    pub has_expired_certificate: bool,
    pub machines: super::fleet::machines::NodeMachines,
    /// The newest format of the replicated state that the node's swarmd supports.
    pub supported_format: Option<u32>,
    /// The host programs that listen on ports of the node.
    pub listening_programs: BTreeMap<HostPort, String>,
    pub docker: swarm_model::DockerObjects,
    pub encryption: Option<EncryptionReport>,
    /// The counts in the last memory report.
    pub oom_kills: Option<BTreeMap<swarm_model::TaskId, u64>>,
    /// When the node first programmed its mesh in this session, or until then the time by which it should have.
    pub mesh_since: Timestamp,
    /// The time by which the node should have reported its volumes in this session.
    pub volumes_due_at: Timestamp,
    pub memory_shortage: Option<super::oom_kills::MemoryShortage>,
    /// The last health report in the current session.
    pub health: Option<super::node_health::ReceivedHealth>,
    /// The time until which the leader treats the node as faulty, as decided in `leader/faulty_nodes.rs`.
    pub faulty_until: Option<Timestamp>,
    /// The node's full reported description, parts of which may not be in the store yet.
    pub engine: Option<EngineDescription>,
}

impl ObservedState {
    pub fn listening_programs(&self) -> impl Iterator<Item = (NodeId, HostPort, &str)> {
        let ready = self.node_facts.iter().filter(|(node, _)| self.fleet.state(**node) == NodeState::Ready);
        ready.flat_map(|(node, facts)| {
            facts.listening_programs.iter().map(|(port, name)| (*node, *port, name.as_str()))
        })
    }

    /// Returns the ready nodes on which a host program uses a port, each with a description for the operator.
    pub fn programs_on_port(&self, port: HostPort, store: &Store) -> Vec<(NodeId, String)> {
        let describe = |(node, facts): (&NodeId, &NodeFacts)| {
            let program = facts
                .listening_programs
                .get(&port)
                .filter(|_| self.fleet.state(*node) == NodeState::Ready)?;
            Some((*node, format!("{program} on node {}", store.node(*node)?.engine.hostname)))
        };
        self.node_facts.iter().filter_map(describe).collect()
    }

    /// Returns the remaining validity of a node's certificate, if it should have been renewed by now.
    pub fn certificate_expires_in(&self, node: NodeId, now: Timestamp) -> Option<Duration> {
        self.node_facts.get(&node)?.certificate.as_ref()?.lifetime_if_overdue(now)
    }

    /// Records a connection attempt with an expired certificate, and returns whether it is the first. An old copy of a
    /// connected node's certificate does not count.
    pub fn mark_certificate_expired(&mut self, node: NodeId) -> bool {
        self.fleet.session(node).is_none()
            && !std::mem::replace(&mut self.node_facts.entry(node).or_default().has_expired_certificate, true)
    }

    pub fn has_certificate_from(&self, node: NodeId, root: &str) -> bool {
        self.node_facts
            .get(&node)
            .is_some_and(|facts| facts.certificate.as_ref().is_some_and(|it| it.root_digest == root))
    }

    /// Returns the newest state format that the node supports, or `None` if it has not reported.
    pub fn supported_format(&self, node: NodeId) -> Option<u32> {
        self.node_facts.get(&node)?.supported_format
    }

    /// Whether the node reported that it supports only formats older than the cluster's.
    pub fn is_outdated(&self, node: NodeId, store: &Store) -> bool {
        self.supported_format(node).is_some_and(|reads| reads < store.state_format())
    }

    /// Returns the nodes that do not encrypt all traffic yet, with the reason. A node whose host is up counts even
    /// without its agent, because its tasks still get traffic.
    pub fn unencrypted_nodes<'a>(&'a self, store: &'a Store) -> impl Iterator<Item = (&'a Node, String)> {
        let serving_nodes = || store.nodes().filter(|node| self.fleet.may_serve(node.id));
        let names: BTreeMap<u16, &str> =
            serving_nodes().map(|node| (node.index, node.engine.hostname.as_str())).collect();
        serving_nodes()
            .filter_map(move |node| Some((&**node, self.unencrypted_reason(node.id, &names, store)?)))
    }

    fn unencrypted_reason(&self, node: NodeId, names: &BTreeMap<u16, &str>, store: &Store) -> Option<String> {
        let report = self.node_facts.get(&node).and_then(|facts| facts.encryption.as_ref());
        if let Some(failure) = report.and_then(|report| report.failure.as_ref()) {
            return Some(format!("the node cannot encrypt traffic: {failure}"));
        }
        let cluster = store.cluster().filter(|it| it.encryption == ClusterEncryption::Starting)?;
        let Some(in_clear) = report.and_then(|report| report.plaintext_peers.as_ref()) else {
            return Some("the node has not started encrypting its traffic to other nodes yet".to_owned());
        };
        let others = in_clear.iter().filter_map(|index| names.get(index).copied());
        let others: Vec<&str> = others.take(MAX_LISTED_PEERS).collect();
        let port = cluster.data_port.0;
        (!others.is_empty()).then(|| {
            format!(
                "no encrypted session with {} yet; UDP ports {} and {} must be open between the nodes",
                others.join(", "),
                port + 1,
                port + 2
            )
        })
    }
}
