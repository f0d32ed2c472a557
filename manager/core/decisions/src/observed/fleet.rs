//! Tracks node liveness: sessions, heartbeats, and whether each node's agent and host respond. The rules for marking a
//! node as down are in `liveness`.
//!
//! Time in which the leader itself was stalled does not count against any node.

mod deadlines;
mod downtime;
mod eligibility;
mod host_probe;
mod liveness;
pub mod machines;
mod probe_pacing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{DowntimeCause, NodeId, NodeLossTimeouts, NodeState, Timestamp};

pub use downtime::tasks_keep_running;
pub use eligibility::NodeVersion;
use host_probe::ProbeState;
pub use liveness::Liveness;
use liveness::{LivenessEvidence, LivenessTimeouts};
use probe_pacing::ProbePacing;

/// The number of agents per second that a new leader can register beside its other work, with a handshake, report and
/// response each. The wait for nodes that have not reported grows accordingly.
const RECONNECTS_PER_SECOND: u32 = 200;
/// The limit on heartbeats per second from all nodes. With 2,000 nodes, a lost node is detected within 4 s.
const MAX_HEARTBEAT_RATE: u64 = 1_500;
/// A gap in an agent's messages that explains failed probes to its host, which agents report after 6 s at the earliest.
pub(super) const HEARTBEAT_GAP: Duration = Duration::from_secs(5);
/// Keeps probes from overloading the leader when many nodes are unresponsive at once, e.g. behind a dead switch or
/// because the leader is already busy.
const MAX_PROBES_PER_SECOND: u32 = 300;

/// The ID that the I/O layer assigns to an agent's gRPC stream. A process never reuses an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// Returns the heartbeat interval for the agents: `base_ms`, or longer in a large cluster.
pub fn heartbeat_interval(base_ms: u32, nodes: usize) -> Duration {
    let share = (nodes as u64 * 1_000).div_ceil(MAX_HEARTBEAT_RATE);
    Duration::from_millis(u64::from(base_ms).max(share))
}

/// Returns the extra time that a new leader allows the nodes to reconnect.
pub fn reconnect_grace(nodes: usize) -> Duration {
    Duration::from_secs(1) * u32::try_from(nodes).unwrap_or(u32::MAX) / RECONNECTS_PER_SECOND
}

/// Returns the time that it takes to probe this many hosts once.
fn probe_round_duration(unresponsive: usize) -> Duration {
    Duration::from_secs(1) * u32::try_from(unresponsive).unwrap_or(u32::MAX) / MAX_PROBES_PER_SECOND
}

#[derive(Debug)]
struct NodeLiveness {
    state: NodeState,
    since: Timestamp,
    session: Option<SessionId>,
    /// Whether the agent has reported its tasks to this leader.
    has_reported: bool,
    /// The time of the agent's last message, or the time at which the leader started to track the node.
    last_contact: Timestamp,
    /// The times of the messages before and after the last [`HEARTBEAT_GAP`].
    last_gap: Option<(Timestamp, Timestamp)>,
    /// The time of the host's last sign of life: an agent message or a probe response. It may lie in the future,
    /// because a probe response stays valid for a while.
    last_host_contact: Timestamp,
    /// The state of the reachability probing of the host. `None` once the host responds or if it is not probed.
    probe: Option<ProbeState>,
    slow_link_until: Timestamp,
    liveness: Liveness,
    /// Whether the agent became unresponsive together with half of all agents. It then keeps the longer timeout, even
    /// if the others return earlier.
    in_agent_outage: bool,
    /// The longer of the last two heartbeat intervals sent to the agent, which may not have received the last one yet.
    heartbeat_interval: Duration,
    sent_heartbeat_interval: Duration,
    /// Extra time for an agent that may still have to find this leader.
    reconnect_grace: Duration,
    /// The reason, for operators, why the node's disk cannot take new tasks.
    disk_shortage: Option<String>,
    version: NodeVersion,
    /// Whether the node is unable to encrypt while all other nodes do.
    cannot_encrypt: bool,
    /// The reason, for operators, why no container can start on the node.
    start_error: Option<String>,
    /// The cause and start of the node's current or announced downtime. While the state is unknown, this is the
    /// previous leader's record.
    downtime: Option<(DowntimeCause, Timestamp)>,
    /// The node's next check time in `Fleet::deadlines`. Later heartbeats may have made that check too early.
    next_check_at: Option<Timestamp>,
}

impl NodeLiveness {
    fn liveness_evidence(
        &self,
        now: Timestamp,
        check_interval: Duration,
        probe_validity: Duration,
        outage_seen_at: Timestamp,
    ) -> LivenessEvidence {
        let suspected_at = self.last_host_contact + check_interval * 3;
        LivenessEvidence {
            since_agent_contact: now.since(self.last_contact),
            since_host_contact: now.since(self.last_host_contact),
            probe_failed: self
                .probe
                .as_ref()
                .is_some_and(|it| it.has_failed_round && now.since(it.since) >= check_interval),
            failure_confirmed: self.probe.as_ref().is_some_and(|it| {
                it.has_latest_round_failed()
                    && it.round_started_at >= suspected_at
                    && it.round_started_at > outage_seen_at
            }),
            reconnect_grace: self.reconnect_grace,
            restart_allowance: self.restart_allowance(),
            probe_validity,
        }
    }

    fn rejects_all_tasks(&self) -> bool {
        self.version != NodeVersion::Current || self.cannot_encrypt || self.start_error.is_some()
    }

    fn timeouts(&self, mut loss_timeouts: NodeLossTimeouts) -> LivenessTimeouts {
        if self.last_contact < self.slow_link_until {
            loss_timeouts.host = loss_timeouts.host.max(loss_timeouts.agent);
        }
        LivenessTimeouts { loss_timeouts, heartbeat_interval: self.heartbeat_interval }
    }

    /// Whether the node's liveness is still tracked: the node is not down, or only its agent is.
    fn is_monitored(&self) -> bool {
        self.state != NodeState::Down || matches!(self.downtime, Some((DowntimeCause::AgentUnresponsive, _)))
    }
}

#[derive(Debug, Default)]
pub struct Fleet {
    members: BTreeMap<NodeId, NodeLiveness>,
    sessions: BTreeMap<SessionId, NodeId>,
    deadlines: BTreeSet<(Timestamp, NodeId)>,
    /// Nodes whose state is still unknown.
    unreported_nodes: BTreeSet<NodeId>,
    loss_policy: NodeLossTimeouts,
    /// The number of unreachable hosts at the last mass outage, in which at least half of the nodes did not respond.
    unreachable_in_outage: usize,
    /// The number of nodes that were expected to respond at the last mass outage.
    expected_in_outage: usize,
    outage_seen_at: Timestamp,
    /// Until this time, an unreachable host counts as part of the mass outage and not as a single failure.
    outage_until: Timestamp,
    probe_pacing: ProbePacing,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct LivenessFindings {
    pub nodes_to_probe: Vec<NodeId>,
    pub changed_nodes: Vec<NodeId>,
    pub lost_nodes: Vec<LostNode>,
    /// The nodes that did not return from a shutdown in time.
    pub overdue_nodes: Vec<NodeId>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct LostNode {
    pub node: NodeId,
    pub session: Option<SessionId>,
}

/// The result of recording an agent's message: the sending node and its liveness before the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgentContact {
    pub node: NodeId,
    /// The node's liveness before this message.
    pub previous_liveness: Liveness,
}

impl Fleet {
    pub fn set_loss_policy(&mut self, loss: NodeLossTimeouts) {
        self.loss_policy = loss;
    }

    /// Starts tracking a node, with an unknown state.
    pub fn add(
        &mut self,
        node: NodeId,
        now: Timestamp,
        heartbeat_interval: Duration,
        reconnect_grace: Duration,
    ) {
        if self.members.contains_key(&node) {
            return;
        }
        let mut member = NodeLiveness {
            state: NodeState::Unknown,
            since: now,
            session: None,
            has_reported: false,
            last_contact: now,
            last_gap: None,
            last_host_contact: now,
            probe: None,
            slow_link_until: Timestamp::ZERO,
            liveness: Liveness::Responsive,
            in_agent_outage: false,
            heartbeat_interval,
            sent_heartbeat_interval: heartbeat_interval,
            reconnect_grace,
            disk_shortage: None,
            version: NodeVersion::Current,
            cannot_encrypt: false,
            start_error: None,
            downtime: None,
            next_check_at: None,
        };
        let deadline = now + member.timeouts(self.loss_policy).probe_delay();
        member.next_check_at = Some(deadline);
        self.members.insert(node, member);
        self.unreported_nodes.insert(node);
        self.deadlines.insert((deadline, node));
    }

    /// Stops tracking a node. Returns its session, which must be closed.
    pub fn remove(&mut self, node: NodeId) -> Option<SessionId> {
        let member = self.members.remove(&node)?;
        self.unreported_nodes.remove(&node);
        if let Some(deadline) = member.next_check_at {
            self.deadlines.remove(&(deadline, node));
        }
        member.session.inspect(|session| {
            self.sessions.remove(session);
        })
    }

    /// Opens a session for a node that registered. Returns the session that it replaces.
    pub fn open_session(
        &mut self,
        node: NodeId,
        session: SessionId,
        now: Timestamp,
        interval: Duration,
    ) -> Option<SessionId> {
        let member = self.members.get_mut(&node)?;
        let replaced = member.session.replace(session);
        member.has_reported = true;
        member.heartbeat_interval = interval;
        member.sent_heartbeat_interval = interval;
        if let Some(replaced) = replaced {
            self.sessions.remove(&replaced);
        }
        self.sessions.insert(session, node);
        self.record_contact(node, now);
        replaced
    }

    pub fn set_sent_interval(&mut self, node: NodeId, interval: Duration) {
        if let Some(member) = self.members.get_mut(&node) {
            member.heartbeat_interval = interval.max(member.sent_heartbeat_interval);
            member.sent_heartbeat_interval = interval;
        }
    }

    pub fn session(&self, node: NodeId) -> Option<SessionId> {
        self.members.get(&node)?.session
    }

    /// Records a message in a session, which proves that its node is up. Returns `None` for an unknown session.
    pub fn record_message(&mut self, session: SessionId, now: Timestamp) -> Option<AgentContact> {
        let node = *self.sessions.get(&session)?;
        Some(AgentContact { node, previous_liveness: self.record_contact(node, now) })
    }

    fn record_contact(&mut self, node: NodeId, now: Timestamp) -> Liveness {
        let Some(member) = self.members.get_mut(&node) else { return Liveness::Responsive };
        if now.since(member.last_contact) >= HEARTBEAT_GAP {
            member.last_gap = Some((member.last_contact, now));
        }
        member.last_contact = now;
        member.last_host_contact = now;
        member.probe = None;
        member.in_agent_outage = false;
        member.reconnect_grace = Duration::ZERO;
        if member.state != NodeState::Ready {
            member.state = NodeState::Ready;
            member.since = now;
            self.unreported_nodes.remove(&node);
            // A shutdown notice stays in effect until the node withdraws it.
            member.downtime =
                member.downtime.filter(|(cause, _)| matches!(cause, DowntimeCause::ShutdownNotice(_)));
        }
        let next = now + member.timeouts(self.loss_policy).probe_delay();
        if member.next_check_at.is_none_or(|deadline| deadline > next) {
            if let Some(before) = member.next_check_at.replace(next) {
                self.deadlines.remove(&(before, node));
            }
            self.deadlines.insert((next, node));
        }
        std::mem::replace(&mut member.liveness, Liveness::Responsive)
    }

    /// Closes a session and returns its node, whose state does not change.
    pub fn close_session(&mut self, session: SessionId) -> Option<NodeId> {
        let node = self.sessions.remove(&session)?;
        if let Some(member) = self.members.get_mut(&node) {
            member.session = None;
        }
        Some(node)
    }

    pub fn state(&self, node: NodeId) -> NodeState {
        self.members.get(&node).map_or(NodeState::Down, |member| member.state)
    }

    pub fn has_reported(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.has_reported)
    }

    /// Whether the node's host was shut down gracefully and is expected to return.
    pub fn is_expected_back(&self, node: NodeId, now: Timestamp) -> bool {
        let until = self.members.get(&node).and_then(NodeLiveness::return_deadline);
        until.is_some_and(|until| until > now)
    }

    pub fn liveness(&self, node: NodeId) -> Liveness {
        self.members.get(&node).map_or(Liveness::Responsive, |member| member.liveness)
    }

    /// Whether the node's tasks may get traffic: the node is not down, or its agent is down but its host is up.
    pub fn may_serve(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(NodeLiveness::is_monitored)
    }

    /// Whether the node cannot renew its tasks' write leases, which pauses those tasks. An announced restart counts.
    pub fn lacks_leases(&self, node: NodeId) -> bool {
        self.state(node) == NodeState::Down || self.liveness(node) == Liveness::AgentTimedOut
    }

    pub fn last_contact(&self, node: NodeId) -> Timestamp {
        self.members.get(&node).map_or(Timestamp::ZERO, |member| member.last_contact)
    }

    /// The start and the end of the node's last [`HEARTBEAT_GAP`] that has ended.
    pub fn last_gap(&self, node: NodeId) -> Option<(Timestamp, Timestamp)> {
        self.members.get(&node)?.last_gap
    }

    pub fn state_since(&self, node: NodeId) -> Timestamp {
        self.members.get(&node).map_or(Timestamp::ZERO, |member| member.since)
    }

    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.sessions.keys().copied()
    }

    /// Whether some agent is disconnected or unresponsive but has not timed out, and its host is still reachable.
    pub fn has_missing_agent(&self, is_relevant: impl Fn(NodeId) -> bool) -> bool {
        let mut members =
            self.members.iter().filter(|(id, it)| it.state != NodeState::Down && is_relevant(**id));
        members.any(|(_, it)| match it.liveness {
            Liveness::Responsive => it.session.is_none(),
            Liveness::AgentUnresponsive => true,
            Liveness::AgentTimedOut | Liveness::HostUnresponsive | Liveness::HostInMassOutage => false,
        })
    }

    /// Returns the nodes that have not reported their tasks to this leader, except those with unreachable hosts.
    pub fn unreported_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.unreported_nodes.iter().copied().filter(|node| self.liveness(*node) < Liveness::HostUnresponsive)
    }
}
