//! Who is silent and who is lost: functions of two silences.
//!
//! An agent that says nothing may hang, restart or be cut off, while its host lives and its containers serve. Only a host
//! that answers nobody is gone; and if half of the nodes are, it is rather a switch or this manager that is cut off. Each
//! rule has a case in which a healthy task would be replaced without it: docs/adr/0011.

use std::time::Duration;

use swarm_model::{AbsenceCause, NodeLoss};

/// Heartbeats that a node may miss at least, before its host counts as silent.
const MISSED_BEATS: u32 = 3;
/// The time of a silent host has four parts: after two it is asked, after three its tasks get no new connections, after
/// four it is lost. Nodes that fell silent together are apart by one heartbeat, which is less than two parts.
const PARTS: u32 = 4;
/// Half of the agents or more do not fall silent by themselves, while their hosts live: a firewall keeps them from the managers, or their
/// new version does not start. What they run goes on for so long; elsewhere there would hardly be room for all of it.
pub(super) const MANY_AGENTS: Duration = Duration::from_secs(60 * 60);

/// What is silent of a node that is not lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Silence {
    Nothing,
    /// Its host answers.
    Agent,
    /// The same, for longer than an agent may: it said that it restarts, or too many are silent.
    AgentOverdue,
    Host,
    /// The host, for long enough to be lost; but too many are.
    Held,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Silences {
    pub agent: Duration,
    pub host: Duration,
    /// Others asked the host, had time to be answered, and say that they were not.
    pub asked: bool,
    /// They have said so of the last time, too, when it was suspected already and a dead switch was no reason any more.
    pub confirmed: bool,
    /// More time for the agent, which may still be on its way to this leader.
    pub return_time: Duration,
    /// For how long the agent is silent as it said.
    pub announced: Duration,
    /// For so long answers of other hosts hold: only then it shows how many fell silent with this one.
    pub rest: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Here(Silence),
    Lost,
}

/// The cluster's limits, for a node that is to be heard at some interval.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub loss: NodeLoss,
    pub interval: Duration,
}

impl Limits {
    fn host(&self) -> Duration {
        self.loss.host.max(self.interval * MISSED_BEATS)
    }

    /// Between two looks at a silent node.
    pub fn part(&self) -> Duration {
        self.host() / PARTS
    }

    /// A host that was not heard for so long is asked, and counts among those that do not answer now.
    pub fn doubt(&self) -> Duration {
        self.part() * 2
    }

    /// Its host does not answer: it matters how many others do not.
    pub fn is_suspected(&self, silences: &Silences) -> bool {
        silences.asked && silences.host >= self.part() * 3
    }

    /// Of one that is lost: which silence was it.
    pub fn cause(&self, silences: &Silences) -> AbsenceCause {
        if self.is_suspected(silences) { AbsenceCause::HostSilent } else { AbsenceCause::AgentSilent }
    }

    /// Its agent was silent for longer than one may that said nothing of it.
    pub fn is_agent_late(&self, silences: &Silences) -> bool {
        silences.agent >= self.agent(silences)
    }

    fn agent(&self, silences: &Silences) -> Duration {
        self.loss.agent.max(self.host()) + silences.return_time
    }

    /// `many`: half of the nodes or more, and more than one, do not answer now; `many_agents`: the same of their agents.
    pub fn judge(&self, silences: &Silences, many: bool, many_agents: bool) -> Verdict {
        if self.is_suspected(silences) && silences.host >= self.host() + silences.rest {
            return match silences.host < self.loss.many {
                true if many => Verdict::Here(Silence::Held),
                true if !silences.confirmed => Verdict::Here(Silence::Host),
                _ => Verdict::Lost,
            };
        }
        let agent = self.agent(silences);
        let held = if many_agents { MANY_AGENTS } else { Duration::ZERO };
        if silences.agent >= agent.max(silences.announced).max(held) {
            return Verdict::Lost;
        }
        let silence = if self.is_suspected(silences) {
            Silence::Host
        } else if silences.agent >= agent && silences.announced < Duration::MAX {
            Silence::AgentOverdue
        } else if silences.agent >= self.host() {
            Silence::Agent
        } else {
            Silence::Nothing
        };
        Verdict::Here(silence)
    }
}
