//! Graceful shutdown of the node. The agent sends a shutdown notice and gives the managers time to move its tasks.
//! Before it exits, it stops the remaining tasks, each with its own stop signal and grace period.

use std::time::Duration;

use swarm_model::{DesiredState, ShutdownNotice, ShutdownResponse, TaskState, TaskStatus, Timestamp};

use super::AgentCore;
use crate::task::TaskEntry;
use crate::timers::Timer;

/// How long to wait for the managers to acknowledge an agent restart. An unannounced restart may take 30 s.
const RESTART_ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the managers to move tasks before the host shuts down.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a connection to a manager during a shutdown. All managers may be shutting down too.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Extra time after the longest grace period. A container that has not exited by then is stuck in the kernel.
const STUCK_STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The progress of a node that is about to restart its agent, shut down or leave the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingShutdown {
    pub notice: ShutdownNotice,
    /// The managers' latest response to the notice, if any.
    pub response: Option<ShutdownResponse>,
    /// Whether the agent may exit now. All tasks have then stopped, unless the agent only restarts.
    pub is_complete: bool,
    /// Whether the agent has started to stop the remaining tasks itself.
    pub is_stopping_tasks: bool,
    announced_at: Timestamp,
}

impl AgentCore {
    pub fn pending_shutdown(&self) -> Option<&PendingShutdown> {
        self.shutdown.as_ref()
    }

    /// Starts a shutdown, or cancels it if `notice` is `None`. Only leaving the cluster can be cancelled: a pending
    /// restart or host shutdown is neither cancelled nor replaced by a notice to leave.
    pub(super) fn announce_shutdown(&mut self, now: Timestamp, notice: Option<ShutdownNotice>) {
        let is_exiting =
            self.shutdown.as_ref().is_some_and(|shutdown| shutdown.notice != ShutdownNotice::Leave);
        if is_exiting && notice.is_none_or(|notice| notice == ShutdownNotice::Leave) {
            return;
        }
        self.report_held_exits();
        self.timers.clear(Timer::Shutdown);
        let new_shutdown = |notice| PendingShutdown {
            notice,
            response: None,
            is_complete: false,
            is_stopping_tasks: false,
            announced_at: now,
        };
        self.shutdown = notice.map(new_shutdown);
        self.set_shutdown_deadline(now);
        self.dirty_tasks.extend(self.tasks.keys());
        if self.dialer.active_session().is_some() {
            self.timers.set(Timer::Heartbeat, now);
        }
    }

    /// Sets the deadline for the managers' response. The deadline is earlier while no manager is connected.
    pub(super) fn set_shutdown_deadline(&mut self, now: Timestamp) {
        let Some(shutdown) =
            self.shutdown.as_ref().filter(|shutdown| !shutdown.is_stopping_tasks && !shutdown.is_complete)
        else {
            return;
        };
        let (end, is_up) = (shutdown.announced_at + DRAIN_TIMEOUT, self.dialer.active_session().is_some());
        let deadline = match shutdown.notice {
            ShutdownNotice::Restart => shutdown.announced_at + RESTART_ACK_TIMEOUT,
            ShutdownNotice::Shutdown if is_up => end,
            ShutdownNotice::Shutdown => end.min(now + CONNECT_TIMEOUT),
            // Leaving the cluster has no deadline here: the caller that requested it decides how long to wait.
            ShutdownNotice::Leave => return,
        };
        self.timers.set(Timer::Shutdown, deadline);
    }

    pub(super) fn on_shutdown_response(&mut self, now: Timestamp, response: ShutdownResponse) {
        let Some(shutdown) = &mut self.shutdown else { return };
        let may_proceed = response.may_proceed() && !shutdown.is_stopping_tasks;
        shutdown.response = Some(response);
        if may_proceed {
            self.stop_remaining_tasks(now);
        }
    }

    pub(super) fn on_shutdown_timeout(&mut self, now: Timestamp) {
        match &mut self.shutdown {
            Some(shutdown) if shutdown.is_stopping_tasks => {
                tracing::warn!(
                    "timed out waiting for containers to stop before this node shuts down or leaves the \
                     cluster; continuing anyway"
                );
                shutdown.is_complete = true;
            }
            Some(_) | None => self.stop_remaining_tasks(now),
        }
    }

    fn stop_remaining_tasks(&mut self, now: Timestamp) {
        let Some(shutdown) = &mut self.shutdown else { return };
        if shutdown.notice == ShutdownNotice::Restart {
            shutdown.is_complete = true;
            return;
        }
        shutdown.is_stopping_tasks = true;
        let grace = |entry: &TaskEntry| entry.assignment.spec.container.max_stop_time();
        let longest = self.tasks.values().filter(|entry| entry.may_run()).map(grace).max();
        self.timers.set(Timer::Shutdown, now + longest.unwrap_or_default() + STUCK_STOP_TIMEOUT);
        self.dirty_tasks.extend(self.tasks.keys());
    }

    /// Returns a task's desired state, which is at least `Shutdown` once the agent stops the remaining tasks.
    pub(super) fn desired_state(&self, entry: &TaskEntry) -> DesiredState {
        let stops = self.shutdown.as_ref().is_some_and(|shutdown| shutdown.is_stopping_tasks);
        if stops { entry.desired_state().max(DesiredState::Shutdown) } else { entry.desired_state() }
    }

    /// Returns a stopped or unstarted task's final status, with a reason if the managers did not request the stop.
    pub(super) fn stopped_status(&self, entry: &TaskEntry, at: Timestamp) -> TaskStatus {
        let reason = match self.shutdown.as_ref().filter(|_| entry.desired_state() <= DesiredState::Running) {
            Some(PendingShutdown { notice: ShutdownNotice::Shutdown, .. }) => "the host was shut down",
            Some(PendingShutdown { notice: ShutdownNotice::Leave, .. }) => "the node left the cluster",
            Some(PendingShutdown { notice: ShutdownNotice::Restart, .. }) | None => "",
        };
        TaskStatus { error: reason.to_owned(), ..TaskStatus::new(TaskState::Shutdown, at) }
    }

    /// Marks the shutdown as complete once all tasks have stopped. Called at the end of each batch.
    pub(super) fn check_shutdown_complete(&mut self) {
        if let Some(shutdown) =
            self.shutdown.as_mut().filter(|shutdown| shutdown.is_stopping_tasks && !shutdown.is_complete)
        {
            shutdown.is_complete = !self.tasks.values().any(|entry| entry.may_run());
        }
    }
}
