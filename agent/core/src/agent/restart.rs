//! Restarts in place. The task returns to the starting state, waits for its delay, and is prepared and started again.
//!
//! Each run gets a new network namespace with the same addresses, so the sidecars of a task restart with it.

use std::time::Duration;

use swarm_model::{DesiredState, TaskId, TaskState, TaskStatus, Timestamp};

use super::AgentCore;
use crate::interface::Exit;
use crate::readiness::ProbeKind;
use crate::restarts::{ExitedRun, restarts_without_manager};
use crate::task::{TaskEntry, TaskPhase};
use crate::timers::Timer;

/// The interval at which a due restart is retried while it cannot start.
pub(super) const RESTART_RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl AgentCore {
    /// Stops a running container so that it restarts, whatever the restart condition is, or ends a restart delay.
    pub(super) fn request_restart(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task).filter(|it| it.assignment.spec.restart.in_place) else {
            return;
        };
        if entry.phase == TaskPhase::Running {
            entry.is_restart_requested = true;
            self.stop_task(now, task);
        } else if entry.phase == TaskPhase::RestartDelayed {
            self.restart(now, task);
        }
    }

    /// Schedules the restart of a container that has exited. Returns `false` if the task ends instead.
    pub(super) fn schedule_restart(&mut self, now: Timestamp, task: TaskId, exit: &Exit) -> bool {
        let Exit::Code { code, oom_killed, .. } = *exit else { return false };
        let follows_primary = self.tasks.get(&task).is_some_and(|entry| self.has_lost_primary(entry));
        let Some(entry) = self.tasks.get_mut(&task) else { return false };
        if entry.desired_state() > DesiredState::Running || entry.status.state.is_final() {
            return false;
        }
        let delay = if std::mem::take(&mut entry.is_restart_requested) || follows_primary {
            entry.restarts.count_planned_restart();
            Duration::ZERO
        } else if entry.phase == TaskPhase::Stopping || !entry.assignment.spec.restart.in_place {
            return false;
        } else {
            let run_time = entry.run_time(now);
            match entry
                .restarts
                .record_exit(&entry.assignment.spec.restart, ExitedRun { code, oom_killed, run_time })
            {
                Some(delay) => delay,
                None => return false,
            }
        };
        tracing::info!(task.id = %task, code, ?delay, "container exited; restarting it");
        self.start_restart_delay(now, task, delay);
        self.mark_sidecars_dirty(task);
        true
    }

    pub(super) fn mark_sidecars_dirty(&mut self, task: TaskId) {
        let sidecars = self.tasks.iter().filter(|(_, entry)| entry.assignment.network_of == Some(task));
        self.dirty_tasks.extend(sidecars.map(|(sidecar, _)| *sidecar));
    }

    pub(super) fn start_restart_delay(&mut self, now: Timestamp, task: TaskId, delay: Duration) {
        self.cancel_checks(task);
        self.timers.clear(Timer::Kill(task));
        self.timers.set(Timer::Restart(task), now + delay);
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        // Reports how long the last run lasted, so the managers can tell if it failed within an update's monitor
        // period.
        let run_duration = match entry.status.state {
            TaskState::Running => entry.status_at(now).run_duration,
            _ => entry.status.run_duration.map(|_| Duration::ZERO),
        };
        let last = entry.restarts.reported;
        let message = match last.last_exit_code {
            Some(code) if last.last_oom_killed => format!("restarting after exit code {code}: out of memory"),
            Some(code) => format!("restarting after exit code {code}"),
            None => "restarting".to_owned(),
        };
        entry.status = TaskStatus {
            message,
            run_duration,
            restarts: Some(last),
            ..TaskStatus::new(TaskState::Starting, now)
        };
        entry.phase = TaskPhase::RestartDelayed;
        (entry.readiness, entry.stopping_since, entry.started_at) = (None, None, None);
        entry.prepare_failures = 0;
        entry.stop_error.clear();
        self.status_outbox.enqueue(task, entry.status.clone(), true);
        self.unsaved_tasks.insert(task);
        self.dirty_tasks.insert(task);
    }

    pub(super) fn restart(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task).filter(|it| it.phase == TaskPhase::RestartDelayed) else {
            return;
        };
        // Waits for pending start and probe results, so that they are not attributed to the restarted container.
        let kinds = [ProbeKind::PostStart, ProbeKind::Check, ProbeKind::PreStop];
        let is_busy = entry.is_start_pending
            || entry.is_applying_settings
            || kinds.iter().any(|it| self.probes.is_running(task, *it));
        // A task on shared storage needs a lease from a manager. Starting without one would fail and end the task.
        let lacks_lease = entry.assignment.is_fenced && self.dialer.active_session().is_none();
        if is_busy || lacks_lease {
            return self.timers.set(Timer::Restart(task), now + RESTART_RETRY_INTERVAL);
        }
        entry.phase = TaskPhase::New;
        self.dirty_tasks.insert(task);
    }

    /// Records that the container of a task that waited for its restart is running again.
    pub(super) fn record_restart(&mut self, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task).filter(|entry| entry.restarts.is_waiting()) else {
            return;
        };
        entry.restarts.reported.is_waiting = false;
        entry.status.restarts = entry.restarts.status();
        self.unsaved_tasks.insert(task);
        self.dirty_tasks.append(&mut self.blocked_tasks);
    }

    /// Whether the task is a sidecar whose primary task has exited since the sidecar started.
    pub(super) fn has_lost_primary(&self, entry: &TaskEntry) -> bool {
        self.primary_task(entry).is_some_and(|it| it.restarts.reported.count != entry.restarts.primary_count)
    }

    /// Whether the task is a sidecar whose primary task waits for a restart.
    pub(super) fn awaits_primary(&self, task: TaskId) -> bool {
        self.tasks
            .get(&task)
            .and_then(|entry| self.primary_task(entry))
            .is_some_and(|it| it.restarts.is_waiting())
    }

    /// Repeats the start of a sidecar whose primary task exited in the meantime. Returns `false` if that task will not restart.
    pub(super) fn retry_with_primary(&mut self, now: Timestamp, task: TaskId) -> bool {
        let primary = self.tasks.get(&task).and_then(|entry| self.primary_task(entry));
        let restarts = primary.filter(|it| it.may_run()).is_some_and(|it| {
            let is_unmanaged = self.dialer.active_session().is_none() || it.restarts.is_waiting();
            it.assignment.spec.restart.in_place || is_unmanaged && restarts_without_manager(&it.assignment)
        });
        let Some(entry) = self.tasks.get_mut(&task).filter(|it| restarts && it.phase == TaskPhase::Starting)
        else {
            return false;
        };
        entry.phase = TaskPhase::RestartDelayed;
        self.timers.set(Timer::Restart(task), now + RESTART_RETRY_INTERVAL);
        true
    }

    pub(super) fn record_primary_restarts(&mut self, task: TaskId) {
        let primary = self.tasks.get(&task).and_then(|entry| self.primary_task(entry));
        let Some(count) = primary.map(|it| it.restarts.reported.count) else { return };
        if let Some(entry) = self.tasks.get_mut(&task).filter(|it| it.restarts.primary_count != count) {
            entry.restarts.primary_count = count;
            self.unsaved_tasks.insert(task);
        }
    }

    fn primary_task(&self, entry: &TaskEntry) -> Option<&TaskEntry> {
        self.tasks.get(&entry.assignment.network_of?)
    }
}
