//! The health reports of nodes, and which of their faults are current.

use std::time::Duration;

use swarm_model::{FaultScope, HealthReport, Node, NodeFault, NodeId, NodeState, Timestamp};

use super::ObservedState;
use super::fleet::{HEARTBEAT_GAP, Liveness};
use crate::store::Store;

/// Agents report every 15 s. An agent that is connected but has not reported for this long is stuck in a check.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// The tolerated clock skew. It is large, because a report delayed by a paused leader looks like skew.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(30);
/// How long after a node joins or returns its overlay tunnel may fail probes, because it is still being set up.
const TUNNEL_SETUP_GRACE: Duration = Duration::from_secs(10);

pub(crate) struct ReceivedHealth {
    report: HealthReport,
    at: Timestamp,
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
        *known = Some(ReceivedHealth { report, at: now });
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
    pub fn expects_tunnel_to(&self, node: NodeId) -> bool {
        // A host can lose its power and return without ever being marked as down.
        let set_up = self.node_facts.get(&node).map_or(Timestamp::ZERO, |it| it.mesh_since);
        self.is_responsive(node)
            && self.fleet.shutdown_notice(node).is_none()
            && self.fleet.last_contact(node).since(self.fleet.uninterrupted_since(node).max(set_up))
                >= TUNNEL_SETUP_GRACE
    }

    /// Whether probes between the nodes should succeed. They also fail while the node that sends them is not set up.
    pub fn expects_tunnel_between(&self, node: NodeId, peer: NodeId) -> bool {
        self.expects_tunnel_to(node) && self.expects_tunnel_to(peer)
    }

    /// Whether the node's heartbeats have stopped and probes to it fail, so the cause is its host or link and no tunnel.
    /// On a slow link, such a node keeps its session and counts as responsive for a while.
    pub fn is_unreachable(&self, node: &Node, store: &Store, now: Timestamp) -> bool {
        let reports_node = |reporter: NodeId| {
            self.expects_tunnel_to(reporter)
                && self.reported_faults(reporter).iter().any(|it| it.scope == FaultScope::Peer(node.index))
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
