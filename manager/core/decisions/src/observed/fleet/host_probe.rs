//! The state of probing an unresponsive host from other nodes. A missing response proves nothing, because a busy leader
//! or prober delays responses. Only an explicit failure report, which is delayed equally, counts.

use std::time::Duration;

use swarm_model::{NodeId, Timestamp};

use super::liveness::LivenessVerdict;
use super::{Fleet, Liveness, SessionId};

/// A new round of probes starts after this time, even if a probing node has not reported its result.
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of nodes that probe an unresponsive host, in addition to the leader's node.
const EXTRA_PROBERS: usize = 2;
/// How long a node on a slow link may send nothing before `status` reports it. An outage must show within 15 s.
const SLOW_LINK_REPORT_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prober {
    pub node: NodeId,
    pub session: SessionId,
}

/// The probing of one host, which stops at the first response. A round lasts until all probers have reported, so that
/// no report is attributed to a later round.
#[derive(Debug, Default)]
pub(super) struct ProbeState {
    pub since: Timestamp,
    pub round_started_at: Timestamp,
    pending_probers: Vec<Prober>,
    has_failure_report: bool,
    /// Whether a whole round has finished without a response.
    pub has_failed_round: bool,
}

impl ProbeState {
    fn new(since: Timestamp) -> Self {
        Self { since, round_started_at: since, ..Self::default() }
    }

    /// Starts a new round. Returns `false` if the previous round is still in progress.
    fn start_round(&mut self, probers: &[Prober], now: Timestamp) -> bool {
        if !self.pending_probers.is_empty() && now.since(self.round_started_at) < ROUND_TIMEOUT {
            return false;
        }
        self.round_started_at = now;
        self.pending_probers = probers.to_vec();
        self.has_failure_report = false;
        true
    }

    fn record_failure(&mut self, prober: NodeId) {
        self.has_failure_report |= self.pending_probers.iter().any(|it| it.node == prober);
        self.pending_probers.retain(|it| it.node != prober);
    }

    /// Stops waiting for probers that have become unresponsive or whose session has closed.
    fn drop_probers(&mut self, lost_probers: &[Prober]) {
        self.pending_probers.retain(|it| !lost_probers.contains(it));
        self.has_failed_round |= self.has_latest_round_failed();
    }

    /// Whether the latest round has finished without a response.
    pub fn has_latest_round_failed(&self) -> bool {
        self.has_failure_report && self.pending_probers.is_empty()
    }
}

impl Fleet {
    /// Chooses the nodes that probe an unresponsive host: the leader's node and two others.
    pub fn choose_probers(&self, own: NodeId, unresponsive: NodeId, now: Timestamp) -> Vec<Prober> {
        let others = self.members.range(unresponsive..).chain(self.members.range(..unresponsive));
        let others = others.map(|(node, _)| *node).filter(|node| *node != own && *node != unresponsive);
        let others = others.filter_map(|node| self.as_prober(node, now)).take(EXTRA_PROBERS);
        self.as_prober(own, now).filter(|_| own != unresponsive).into_iter().chain(others).collect()
    }

    /// Returns the node as a prober, unless it sent no message recently: it may then be cut off itself.
    fn as_prober(&self, node: NodeId, now: Timestamp) -> Option<Prober> {
        let member = self.members.get(&node).filter(|it| {
            it.liveness == Liveness::Responsive
                && self.is_supported(node)
                && now.since(it.last_contact) < it.timeouts(self.loss_policy).probe_delay()
        })?;
        Some(Prober { node, session: member.session? })
    }

    pub fn record_slow_link(&mut self, node: NodeId) {
        if let Some(member) = self.members.get_mut(&node) {
            member.slow_link_until = member.last_contact + swarm_model::NodeLossTimeouts::SLOW_LINK_PERIOD;
        }
    }

    /// Whether the node's heartbeats have stopped, and only its slow link keeps the node [`Liveness::Responsive`].
    pub fn is_late_on_slow_link(&self, node: NodeId, now: Timestamp) -> bool {
        self.members.get(&node).is_some_and(|it| {
            it.last_contact < it.slow_link_until
                && it.downtime.is_none()
                && now.since(it.last_contact) >= SLOW_LINK_REPORT_DELAY.max(self.loss_policy.host)
        })
    }

    /// Starts a probe round, and returns whether the probes must be sent now. Without any prober, the probe is
    /// cancelled, because a missing response would prove nothing.
    pub fn start_probe(&mut self, node: NodeId, probers: &[Prober], now: Timestamp) -> bool {
        let Some(member) = self.members.get_mut(&node) else { return false };
        if probers.is_empty() {
            member.probe = None;
            return false;
        }
        member.probe.get_or_insert_with(|| ProbeState::new(now)).start_round(probers, now)
    }

    pub fn record_probe_failure(&mut self, node: NodeId, prober: NodeId) {
        if let Some(probe) = self.members.get_mut(&node).and_then(|it| it.probe.as_mut()) {
            probe.record_failure(prober);
        }
    }

    pub(super) fn drop_lost_probers(&mut self, node: NodeId, now: Timestamp) {
        let Some(probe) = self.members.get(&node).and_then(|it| it.probe.as_ref()) else { return };
        let pending = probe.pending_probers.iter().copied();
        let unresponsive: Vec<Prober> =
            pending.filter(|it| self.as_prober(it.node, now) != Some(*it)).collect();
        if let Some(probe) = self.members.get_mut(&node).and_then(|it| it.probe.as_mut()) {
            probe.drop_probers(&unresponsive);
        }
    }

    /// Records that the node's host responded to a probe. Returns whether its [`Liveness`] changed.
    pub fn record_probe_success(&mut self, node: NodeId, now: Timestamp) -> bool {
        let Some(member) = self.members.get_mut(&node) else { return false };
        // A response is ignored if no probe is in progress, e.g. if the node was marked as down after the probe.
        if member.probe.take().is_none() {
            return false;
        }
        member.last_host_contact = now + self.probe_pacing.response_validity;
        let evidence = member.liveness_evidence(
            now,
            Duration::ZERO,
            self.probe_pacing.max_validity(),
            self.outage_seen_at,
        );
        let LivenessVerdict::NotLost(liveness) =
            member.timeouts(self.loss_policy).evaluate(&evidence, false, true)
        else {
            return false;
        };
        std::mem::replace(&mut member.liveness, liveness) != liveness
    }
}
