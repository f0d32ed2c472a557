//! The node is about to go. Its managers are told, and have time to note it and to move its tasks. What is left then is stopped
//! here, each task with its own signal and grace, before the agent ends.

use std::time::Duration;

use swarm_model::{Departure, DepartureAnswer, DesiredState, TaskState, TaskStatus, Timestamp};

use super::AgentCore;
use crate::task::{Entry, status};
use crate::timers::Timer;

/// For the managers to note that the agent restarts. Without that they give it half a minute.
const RESTART_LIMIT: Duration = Duration::from_secs(2);
/// For the managers to move tasks before the host goes down.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(30);
/// For a manager to be reached meanwhile. If all hosts go down, none will be.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// After the longest grace period: what has not ended by then is stuck in its kernel.
const STUCK_LIMIT: Duration = Duration::from_secs(15);

/// A node that is about to go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Going {
    pub departure: Departure,
    /// The newest word of its managers; `None`: they have not answered.
    pub answer: Option<DepartureAnswer>,
    /// Whether it may go now. Then nothing runs any more, but before a restart.
    pub is_over: bool,
    /// It stops what is left by itself.
    pub stops: bool,
    /// When the managers were told first.
    since: Timestamp,
}

impl AgentCore {
    /// What the node is about to do, if anything.
    pub fn going(&self) -> Option<&Going> {
        self.going.as_ref()
    }

    /// `None`: it stays after all. That is for a node that was to leave: an agent that ends does so whatever becomes of that.
    pub(super) fn depart(&mut self, now: Timestamp, departure: Option<Departure>) {
        let ends = self.going.as_ref().is_some_and(|going| going.departure != Departure::Leave);
        if ends && departure.is_none_or(|departure| departure == Departure::Leave) {
            return;
        }
        self.release_exits();
        self.timers.clear(Timer::Departure);
        let begin = |departure| Going { departure, answer: None, is_over: false, stops: false, since: now };
        self.going = departure.map(begin);
        self.limit_departure(now);
        self.marked.extend(self.tasks.keys());
        if self.dialer.up().is_some() {
            self.timers.set(Timer::Heartbeat, now);
        }
    }

    /// How long the managers have; less, when they are not reached any more.
    pub(super) fn limit_departure(&mut self, now: Timestamp) {
        let Some(going) = self.going.as_ref().filter(|going| !going.stops && !going.is_over) else { return };
        let (end, is_up) = (going.since + SHUTDOWN_LIMIT, self.dialer.up().is_some());
        let limit = match going.departure {
            Departure::Restart => going.since + RESTART_LIMIT,
            Departure::Shutdown if is_up => end,
            Departure::Shutdown => end.min(now + CONNECT_LIMIT),
            // Whoever asked for it decides how long to wait.
            Departure::Leave => return,
        };
        self.timers.set(Timer::Departure, limit);
    }

    pub(super) fn departure_answered(&mut self, now: Timestamp, answer: DepartureAnswer) {
        let Some(going) = &mut self.going else { return };
        let may_go = answer.may_go() && !going.stops;
        going.answer = Some(answer);
        if may_go {
            self.stop_what_is_left(now);
        }
    }

    pub(super) fn departure_due(&mut self, now: Timestamp) {
        match &mut self.going {
            Some(going) if going.stops => {
                tracing::warn!(
                    "timed out waiting for containers to stop before this node shuts down or leaves the \
                     cluster; continuing anyway"
                );
                going.is_over = true;
            }
            Some(_) | None => self.stop_what_is_left(now),
        }
    }

    fn stop_what_is_left(&mut self, now: Timestamp) {
        let Some(going) = &mut self.going else { return };
        if going.departure == Departure::Restart {
            going.is_over = true;
            return;
        }
        going.stops = true;
        let grace = |entry: &Entry| entry.assignment.spec.container.stop_limit();
        let longest = self.tasks.values().filter(|entry| entry.may_run()).map(grace).max();
        self.timers.set(Timer::Departure, now + longest.unwrap_or_default() + STUCK_LIMIT);
        self.marked.extend(self.tasks.keys());
    }

    /// What is wanted of a task now.
    pub(super) fn desired(&self, entry: &Entry) -> DesiredState {
        let stops = self.going.as_ref().is_some_and(|going| going.stops);
        if stops { entry.desired().max(DesiredState::Shutdown) } else { entry.desired() }
    }

    /// Of a task that was told to stop and did, or never began. The managers hear why, where they did not ask for it.
    pub(super) fn stopped(&self, entry: &Entry, at: Timestamp) -> TaskStatus {
        let reason = match self.going.as_ref().filter(|_| entry.desired() <= DesiredState::Running) {
            Some(Going { departure: Departure::Shutdown, .. }) => "the host was shut down",
            Some(Going { departure: Departure::Leave, .. }) => "the node left the cluster",
            Some(Going { departure: Departure::Restart, .. }) | None => "",
        };
        TaskStatus { error: reason.to_owned(), ..status(TaskState::Shutdown, at) }
    }

    /// At the end of a batch: whether all has ended that was to.
    pub(super) fn conclude_departure(&mut self) {
        if let Some(going) = self.going.as_mut().filter(|going| going.stops && !going.is_over) {
            going.is_over = !self.tasks.values().any(|entry| entry.may_run());
        }
    }
}
