//! Nodes that said that they go, and those that are lost: what that means for silences, and what is said of it.

use std::time::Duration;

use swarm_model::{Absence, AbsenceCause, Departure, NodeId, NodeLoss, NodeState, Timestamp};

use super::silence::MANY_AGENTS;
use super::{Fleet, Member, Silence};

/// How long after announcing a restart a node's last report still counts as current.
const RESTART_GRACE: Duration = Duration::from_secs(10);

impl Member {
    fn departure(&self) -> Option<(Departure, Timestamp)> {
        match self.absence {
            Some((AbsenceCause::Departure(departure), since)) => Some((departure, since)),
            Some((AbsenceCause::Left | AbsenceCause::HostSilent | AbsenceCause::AgentSilent, _)) | None => {
                None
            }
        }
    }

    pub(super) fn is_restarting(&self) -> bool {
        matches!(self.departure(), Some((Departure::Restart, _)))
    }

    /// For how long its agent may be silent since it was heard, as it said so. One that was given up is not lost again.
    pub(super) fn announced(&self) -> Duration {
        if self.state == NodeState::Down {
            return Duration::MAX;
        }
        let restarts = self.departure().filter(|(departure, _)| *departure == Departure::Restart);
        restarts.map_or(Duration::ZERO, |(_, since)| (since + Departure::LIMIT).since(self.last_heard))
    }

    /// How long its host may be off, as it said so.
    pub(super) fn away_until(&self) -> Option<Timestamp> {
        let shut_down = self.departure().filter(|(departure, _)| *departure == Departure::Shutdown);
        shut_down.map(|(_, since)| since + Departure::LIMIT)
    }

    /// Whether its silence would be a surprise. One that was lost a moment ago counts: it may be the first one behind a dead
    /// switch. One that is lost for good does not.
    pub(super) fn is_expected(&self, now: Timestamp, loss: NodeLoss) -> bool {
        match self.absence {
            None | Some((AbsenceCause::Departure(Departure::Restart) | AbsenceCause::AgentSilent, _)) => true,
            Some((
                AbsenceCause::Departure(Departure::Shutdown | Departure::Leave) | AbsenceCause::Left,
                _,
            )) => false,
            Some((AbsenceCause::HostSilent, since)) => now.since(since) < loss.many,
        }
    }
}

impl Fleet {
    /// What a leader before this one noted of the node.
    pub fn remember(&mut self, node: NodeId, absence: &Absence, now: Timestamp) {
        let Some(member) = self.members.get_mut(&node) else { return };
        let since = absence.since.min(now);
        let is_overdue = now.since(since) >= Departure::LIMIT;
        let cause = match absence.cause {
            // Its host may well be there: it is judged as any that was not heard yet.
            AbsenceCause::Departure(Departure::Restart) if is_overdue => return,
            AbsenceCause::Departure(_) if is_overdue => AbsenceCause::HostSilent,
            cause => cause,
        };
        member.absence = Some((cause, since));
        match cause {
            // As it was when it went. Its host will be asked.
            AbsenceCause::Departure(Departure::Restart) => {
                member.state = NodeState::Ready;
                self.unknown.remove(&node);
            }
            AbsenceCause::Left | AbsenceCause::AgentSilent => drop(self.lose(node, cause, now)),
            AbsenceCause::Departure(Departure::Shutdown | Departure::Leave) | AbsenceCause::HostSilent => {}
        }
    }

    /// What the node says of itself; `None`: it stays, or is back. False: that was known.
    pub fn note_departure(&mut self, node: NodeId, departure: Option<Departure>, now: Timestamp) -> bool {
        let Some(member) = self.members.get_mut(&node) else { return false };
        let is_news = member.departure().map(|(known, _)| known) != departure;
        if is_news {
            member.absence = departure.map(|departure| (AbsenceCause::Departure(departure), now));
        }
        is_news
    }

    pub fn departure(&self, node: NodeId) -> Option<Departure> {
        self.members.get(&node)?.departure().map(|(departure, _)| departure)
    }

    /// It is not back in time.
    pub(super) fn give_up(&mut self, node: NodeId, now: Timestamp) {
        if let Some(member) = self.members.get_mut(&node) {
            member.deadline = None;
            member.absence = Some((AbsenceCause::HostSilent, now));
        }
    }

    /// Why the node is away, or about to be; `None`: nothing is known of it yet.
    pub fn absence(&self, node: NodeId) -> Option<Option<AbsenceCause>> {
        let member = self.members.get(&node).filter(|member| member.state != NodeState::Unknown)?;
        Some(member.absence.map(|(cause, _)| cause))
    }

    /// Since when the node is away, as it said, and is expected back.
    pub fn away_since(&self, node: NodeId) -> Option<Timestamp> {
        let (departure, since) = self.members.get(&node)?.departure()?;
        (departure != Departure::Leave).then_some(since)
    }

    /// When the last report of a silent agent becomes too old to show as current. `None` if the agent is not silent, has not
    /// reported yet, or announced a shutdown.
    pub fn stale_at(&self, node: NodeId) -> Option<Timestamp> {
        let member = self.members.get(&node)?;
        if member.silence == Silence::Nothing || member.state == NodeState::Unknown {
            return None;
        }
        match member.departure() {
            Some((Departure::Restart, since)) => Some(since + RESTART_GRACE),
            Some((Departure::Shutdown, _)) => None,
            Some((Departure::Leave, _)) | None => Some(member.last_heard),
        }
    }

    /// Whether a node that may still serve has an agent that is disconnected or silent.
    pub fn has_silent_agent(&self) -> bool {
        let is_silent = |member: &Member| member.session.is_none() || member.silence != Silence::Nothing;
        self.members.values().any(|member| member.is_judged() && is_silent(member))
    }

    /// For operators: why the node is in its state.
    pub fn explain(&self, node: NodeId) -> String {
        let Some(member) = self.members.get(&node) else { return "not a member".to_owned() };
        if let Some((departure, _)) = member.departure().filter(|_| member.silence < Silence::Host) {
            return of_departure(departure, member.state).to_owned();
        }
        match (member.silence, member.state, member.session) {
            (_, NodeState::Down, _) if matches!(member.absence, Some((AbsenceCause::Left, _))) => {
                "it left the cluster: swarmctl node rm".to_owned()
            }
            (Silence::Agent, NodeState::Down, _) => {
                "its agent is silent, its host answers: what has data there goes on, the rest is replaced"
                    .to_owned()
            }
            (_, NodeState::Down, _) => {
                format!(
                    "it was given up after {} s of silence",
                    member.since.since(member.last_heard).as_secs()
                )
            }
            (Silence::AgentOverdue, ..) => format!(
                "its agent is silent, as half of all or more are, and its host answers: its tasks go on, and are replaced after {} min",
                MANY_AGENTS.as_secs() / 60
            ),
            (Silence::Agent, ..) => format!(
                "its agent is silent, its host answers: its tasks go on, and are replaced after {} s",
                self.loss.agent.as_secs()
            ),
            (Silence::Host, ..) => "its host does not answer: no new connections go there".to_owned(),
            (Silence::Held, ..) => format!(
                "held: {} of {} nodes do not answer; a switch, or this manager, may be cut off",
                self.unanswered, self.expected
            ),
            (Silence::Nothing, NodeState::Ready, Some(_)) => {
                match member.disk_shortage.as_ref().or(member.cannot_start.as_ref()) {
                    Some(shortage) => format!("it gets no new tasks: {shortage}"),
                    None if member.cannot_encrypt => {
                        "it gets no new tasks: it cannot encrypt, and all others do: swarmctl cluster doctor"
                            .to_owned()
                    }
                    None if member.outdated => {
                        "it gets no new tasks: its swarmd is older than that of all others; upgrade it"
                            .to_owned()
                    }
                    None => String::new(),
                }
            }
            (Silence::Nothing, NodeState::Ready, None) => {
                "its agent is not connected at the moment".to_owned()
            }
            (Silence::Nothing, NodeState::Unknown, _) => "not heard of since the leader took over".to_owned(),
        }
    }
}

fn of_departure(departure: Departure, state: NodeState) -> &'static str {
    match (departure, state) {
        (Departure::Restart, _) => "its swarmd restarts: its tasks go on, for ten minutes without it",
        (Departure::Shutdown, NodeState::Down) => "its host was shut down: tasks with data wait for it",
        (Departure::Shutdown, NodeState::Ready | NodeState::Unknown) => {
            "its host shuts down: its tasks move away, those with data stop until it is back"
        }
        (Departure::Leave, _) => "it leaves the cluster: its tasks move away",
    }
}

/// Whether what runs on a node goes on while it is absent for this reason.
pub fn goes_on_without_agent(cause: AbsenceCause) -> bool {
    match cause {
        AbsenceCause::Departure(Departure::Restart) | AbsenceCause::AgentSilent => true,
        AbsenceCause::Departure(Departure::Shutdown | Departure::Leave)
        | AbsenceCause::HostSilent
        | AbsenceCause::Left => false,
    }
}
