//! The rules for when a node is unresponsive or lost, based on the time since its agent and its host last responded.
//!
//! An unresponsive agent may hang, restart or be cut off while its host is up and its containers serve. Only a host
//! that responds to no prober is lost. If half of the hosts fail, a switch or this manager is more likely cut off.
//! Without any one of these rules, a healthy task would be replaced in some case: see docs/internals/adr/0011.

use std::time::Duration;

use swarm_model::{DowntimeCause, NodeLossTimeouts};

/// The minimum number of heartbeats that a node may miss before its host counts as unresponsive.
const MIN_MISSED_HEARTBEATS: u32 = 3;
/// The host timeout is split into quarters: an unresponsive host is probed after two, its tasks get no new connections
/// after three, and it is lost after four. Hosts that fail together time out less than two quarters apart.
const TIMEOUT_PHASES: u32 = 4;
/// How long tasks keep running if at least half of the agents are unresponsive while their hosts are up. The likely
/// cause is a firewall or a new version that does not start, and the other nodes could hardly run all tasks.
pub(super) const AGENT_OUTAGE_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// Which part of a node that is not lost is unresponsive, in order of increasing severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    Responsive,
    /// The agent is unresponsive, but its host responds.
    AgentUnresponsive,
    /// The agent has timed out but is not marked down, as it announced a restart or many agents are unresponsive.
    AgentTimedOut,
    HostUnresponsive,
    /// The host has exceeded its timeout, but is not marked as lost because too many hosts are unreachable.
    HostInMassOutage,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct LivenessEvidence {
    pub since_agent_contact: Duration,
    pub since_host_contact: Duration,
    /// Whether the probers had enough time for a response from the host, and reported that none came.
    pub probe_failed: bool,
    /// Whether a probe round that started after the host became suspect, and after any mass outage, also failed.
    pub failure_confirmed: bool,
    /// Extra time for an agent that may still be connecting to this leader.
    pub reconnect_grace: Duration,
    /// How long the agent may be unresponsive because it announced a restart.
    pub restart_allowance: Duration,
    /// How long other hosts' probe responses stay valid. Hosts that failed with this one show only after that time.
    pub probe_validity: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LivenessVerdict {
    NotLost(Liveness),
    Lost,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct LivenessTimeouts {
    pub loss_timeouts: NodeLossTimeouts,
    pub heartbeat_interval: Duration,
}

impl LivenessTimeouts {
    fn host_timeout(&self) -> Duration {
        self.loss_timeouts.host.max(self.heartbeat_interval * MIN_MISSED_HEARTBEATS)
    }

    pub fn check_interval(&self) -> Duration {
        self.host_timeout() / TIMEOUT_PHASES
    }

    /// Returns the time without contact after which a host is probed and counts towards a mass outage.
    pub fn probe_delay(&self) -> Duration {
        self.check_interval() * 2
    }

    /// Whether the host has failed its probes for long enough that the number of other unreachable hosts matters.
    pub fn is_suspected(&self, evidence: &LivenessEvidence) -> bool {
        evidence.probe_failed && evidence.since_host_contact >= self.check_interval() * 3
    }

    /// Returns whether the host or the agent of a lost node was unresponsive.
    pub fn loss_cause(&self, evidence: &LivenessEvidence) -> DowntimeCause {
        let is_suspected = self.is_suspected(evidence);
        if is_suspected { DowntimeCause::HostUnresponsive } else { DowntimeCause::AgentUnresponsive }
    }

    /// Whether the agent has exceeded the timeout for an agent that announced no restart.
    pub fn is_agent_late(&self, evidence: &LivenessEvidence) -> bool {
        evidence.since_agent_contact >= self.agent_timeout(evidence)
    }

    fn agent_timeout(&self, evidence: &LivenessEvidence) -> Duration {
        self.loss_timeouts.agent.max(self.host_timeout()) + evidence.reconnect_grace
    }

    /// Decides whether a node is lost. `host_outage` means that at least half of the hosts, and more than one, do not
    /// respond. `agent_outage` means the same for the agents.
    pub fn evaluate(
        &self,
        evidence: &LivenessEvidence,
        host_outage: bool,
        agent_outage: bool,
    ) -> LivenessVerdict {
        if self.is_suspected(evidence)
            && evidence.since_host_contact >= self.host_timeout() + evidence.probe_validity
        {
            return match evidence.since_host_contact < self.loss_timeouts.mass_outage {
                true if host_outage => LivenessVerdict::NotLost(Liveness::HostInMassOutage),
                true if !evidence.failure_confirmed => LivenessVerdict::NotLost(Liveness::HostUnresponsive),
                _ => LivenessVerdict::Lost,
            };
        }
        let agent = self.agent_timeout(evidence);
        let outage_timeout = if agent_outage { AGENT_OUTAGE_TIMEOUT } else { Duration::ZERO };
        if evidence.since_agent_contact >= agent.max(evidence.restart_allowance).max(outage_timeout) {
            return LivenessVerdict::Lost;
        }
        let liveness = if self.is_suspected(evidence) {
            Liveness::HostUnresponsive
        } else if evidence.since_agent_contact >= agent && evidence.restart_allowance < Duration::MAX {
            Liveness::AgentTimedOut
        } else if evidence.since_agent_contact >= self.host_timeout() {
            Liveness::AgentUnresponsive
        } else {
            Liveness::Responsive
        };
        LivenessVerdict::NotLost(liveness)
    }
}
