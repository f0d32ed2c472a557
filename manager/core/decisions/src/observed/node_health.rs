//! The health reports of nodes, and which of their faults are current.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{FaultScope, HealthReport, Node, NodeCheck, NodeFault, NodeId, NodeState, Timestamp};

use super::ObservedState;
use super::fleet::{HEARTBEAT_GAP, Liveness};
use crate::store::Store;

/// Agents report every 15 s. An agent that is connected but has not reported for this long is stuck in a check.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// The tolerated clock skew. It is large, because a report delayed by a paused leader looks like skew.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(30);
/// How long after a node joins or returns its overlay tunnel may fail probes, because it is still being set up.
const TUNNEL_SETUP_GRACE: Duration = Duration::from_secs(10);

pub struct ReceivedHealth {
    report: HealthReport,
    at: Timestamp,
    /// Since when the node has reported each failing probe without interruption.
    failing_since: BTreeMap<Probe, Timestamp>,
}

/// A probe of another node. It identifies a fault across reports, in which the text of a tunnel fault can change.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Probe {
    Tunnel { node_index: u16 },
    Raft { address: String },
}

impl Probe {
    fn of(fault: &NodeFault) -> Option<Self> {
        match (fault.check, fault.scope) {
            (_, FaultScope::Peer(node_index)) => Some(Self::Tunnel { node_index }),
            (NodeCheck::Raft, FaultScope::Node) => Some(Self::Raft { address: fault.detail.clone() }),
            _ => None,
        }
    }
}

impl ReceivedHealth {
    /// How far the node's clock is ahead of the leader's monotonic time, in microseconds.
    fn clock_offset(&self) -> i128 {
        i128::from(self.report.clock.as_micros()) - i128::from(self.at.as_micros())
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReportFreshness {
    /// The agent is unresponsive, has not reported yet, or runs a version without health reports.
    #[default]
    Missing,
    /// The agent is connected, but its reports stopped at this time.
    Stale(Timestamp),
    Current,
}

impl ObservedState {
    /// Stores a health report. Returns whether the faults or the freshness of the report changed.
    pub fn record_health(&mut self, node: NodeId, report: HealthReport, now: Timestamp) -> bool {
        self.failovers.record_health(node, &report, now);
        let known = &mut self.node_facts.entry(node).or_default().health;
        let has_changed = known
            .as_ref()
            .is_none_or(|it| it.report.faults != report.faults || now.since(it.at) > REPORT_TIMEOUT);
        let earlier = known.take().map(|it| it.failing_since).unwrap_or_default();
        let with_start = |probe: Probe| {
            let since = earlier.get(&probe).copied().unwrap_or(now);
            (probe, since)
        };
        let failing_since = report.faults.iter().filter_map(Probe::of).map(with_start).collect();
        *known = Some(ReceivedHealth { report, at: now, failing_since });
        has_changed
    }

    pub fn health_freshness(&self, node: NodeId) -> ReportFreshness {
        match self.last_health_report(node) {
            None => ReportFreshness::Missing,
            Some(it) if self.fleet.last_contact(node).since(it.at) > REPORT_TIMEOUT => {
                ReportFreshness::Stale(it.at)
            }
            Some(_) => ReportFreshness::Current,
        }
    }

    /// The faults in the node's report, if that is current.
    pub fn reported_faults(&self, node: NodeId) -> &[NodeFault] {
        let current =
            self.last_health_report(node).filter(|_| self.health_freshness(node) == ReportFreshness::Current);
        current.map_or(&[], |it| &it.report.faults)
    }

    /// The reason why no task can start on the node, from its last report.
    pub fn start_error(&self, node: NodeId) -> Option<String> {
        let faults = &self.node_facts.get(&node)?.health.as_ref()?.report.faults;
        let fault = faults
            .iter()
            .find(|fault| matches!(fault.scope, FaultScope::NewTasks | FaultScope::DeadDisk { .. }));
        fault.map(|fault| fault.detail.clone())
    }

    /// Returns the clock skew between the node and the leader's host if it is too large, and whether the node is ahead.
    pub fn clock_skew(&self, node: NodeId, leader: NodeId) -> Option<(Duration, bool)> {
        let skew =
            self.last_health_report(node)?.clock_offset() - self.last_health_report(leader)?.clock_offset();
        let size = Duration::from_micros(u64::try_from(skew.unsigned_abs()).unwrap_or(u64::MAX));
        (size > MAX_CLOCK_SKEW).then_some((size, skew > 0))
    }

    /// Whether other nodes should get replies from this node through the tunnel.
    fn expects_tunnel_to(&self, node: NodeId) -> bool {
        // A host can lose its power and return without ever being marked as down.
        let set_up = self.node_facts.get(&node).map_or(Timestamp::ZERO, |it| it.mesh_since);
        self.is_responsive(node)
            && self.fleet.shutdown_notice(node).is_none()
            && self.fleet.last_contact(node).since(self.fleet.state_since(node).max(set_up))
                >= TUNNEL_SETUP_GRACE
    }

    /// Whether the state of `end`, which sends or receives the probes, explains a fault that `reporter` reports.
    fn explains_fault(&self, end: NodeId, reporter: NodeId, fault: &NodeFault) -> bool {
        let since = || self.last_health_report(reporter)?.failing_since.get(&Probe::of(fault)?).copied();
        // A gap does not explain a fault that is older. Otherwise, a link that keeps stalling would hide it for ever.
        let follows_gap = self.fleet.last_gap(end).is_some_and(|(start, resumed)| {
            self.fleet.last_contact(end).since(resumed) < TUNNEL_SETUP_GRACE
                && since().is_some_and(|since| since > start)
        });
        follows_gap || !self.expects_tunnel_to(end)
    }

    /// Whether a failing probe from `reporter` to `peer` shows a fault of the path, because both nodes should be reachable.
    pub fn is_path_fault(&self, reporter: NodeId, peer: NodeId, fault: &NodeFault) -> bool {
        !self.explains_fault(reporter, reporter, fault) && !self.explains_fault(peer, reporter, fault)
    }

    /// Whether the node's heartbeats have stopped and probes to it fail, so the cause is its host or link and no tunnel.
    /// On a slow link, such a node keeps its session and counts as responsive for a while.
    pub fn is_unreachable(&self, node: &Node, store: &Store, now: Timestamp) -> bool {
        let reports_node = |reporter: NodeId| {
            self.reported_faults(reporter).iter().any(|fault| {
                fault.scope == FaultScope::Peer(node.index) && !self.explains_fault(reporter, reporter, fault)
            })
        };
        now.since(self.fleet.last_contact(node.id)) >= HEARTBEAT_GAP
            && self.expects_tunnel_to(node.id)
            && store.nodes().any(|reporter| reports_node(reporter.id))
    }

    fn last_health_report(&self, node: NodeId) -> Option<&ReceivedHealth> {
        self.node_facts.get(&node)?.health.as_ref().filter(|_| self.is_responsive(node))
    }

    pub fn is_responsive(&self, node: NodeId) -> bool {
        self.fleet.state(node) == NodeState::Ready
            && self.fleet.liveness(node) == Liveness::Responsive
            && self.fleet.session(node).is_some()
    }
}
