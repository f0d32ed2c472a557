//! Changes a running container without a restart: applies new live settings, and tracks an operator's pause and
//! commands.

use std::sync::Arc;

use swarm_model::{TaskId, Timestamp};

use super::AgentCore;
use crate::interface::Operation;
use crate::port_watch::StartupStage;
use crate::readiness::ProbeKind;
use crate::task::TaskPhase;
use crate::timers::Timer;

impl AgentCore {
    /// Applies the assignment's live settings if the container has other ones, or was started by an earlier agent.
    pub(super) fn apply_live_settings(&mut self, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task).filter(|it| it.phase == TaskPhase::Running) else {
            return;
        };
        if entry.is_applying_settings || entry.assignment.settings_version <= entry.status.settings_version {
            return;
        }
        if entry.assignment.networks.is_empty() || self.networks.are_ready_for(&entry.assignment) {
            entry.is_applying_settings = true;
            self.operations.push(Operation::ApplySettings(Arc::clone(&entry.assignment)));
        } else {
            self.blocked_tasks.insert(task);
        }
    }

    /// Reports the result. A failure is not retried, because the client that made the change undoes it.
    pub(super) fn on_settings_applied(&mut self, task: TaskId, version: u64, result: Result<(), String>) {
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        entry.is_applying_settings = false;
        if entry.phase == TaskPhase::Running && !entry.status.state.is_final() {
            (entry.status.settings_version, entry.status.error) = (version, result.err().unwrap_or_default());
            self.status_outbox.enqueue(task, entry.status.clone(), true);
            self.dirty_tasks.insert(task);
        }
    }

    /// Records that the container with this PID was paused or unpaused. No health check runs during a pause.
    pub(super) fn on_pause_changed(&mut self, now: Timestamp, task: TaskId, pid: u32, is_paused: bool) {
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        if entry.status.pid != Some(pid) || entry.status.is_paused == is_paused {
            return;
        }
        entry.status.is_paused = is_paused;
        if entry.phase != TaskPhase::Running {
            return self.end_pause(task);
        }
        self.status_outbox.enqueue(task, entry.status.clone(), true);
        if is_paused {
            self.timers.clear(Timer::StopUnhealthy(task));
            if self.probes.is_running(task, ProbeKind::Check) {
                self.operations.push(Operation::CancelProbe { task, kind: ProbeKind::Check });
            }
        } else if entry.ports.stage != StartupStage::ListenGrace {
            self.timers.set(Timer::Check(task), now);
        }
    }

    /// Reports the newest running `exec`, which may be the migration of a release.
    pub(super) fn on_exec_changed(&mut self, now: Timestamp, task: TaskId, pid: u32, is_running: bool) {
        let Some(entry) = self.tasks.get_mut(&task).filter(|it| !it.status.state.is_final()) else { return };
        entry.execs.retain(|(other, _)| *other != pid);
        entry.execs.extend(is_running.then_some((pid, now)));
        entry.status.exec_started_at = entry.execs.last().map(|(_, at)| *at);
        self.status_outbox.enqueue(task, entry.status.clone(), false);
    }

    /// Unpauses a container that must stop, so that it can run its pre-stop hook and handle its stop signal.
    pub(super) fn end_pause(&mut self, task: TaskId) {
        if self.tasks.get_mut(&task).is_some_and(|entry| std::mem::take(&mut entry.status.is_paused)) {
            self.operations.push(Operation::Unpause(task));
            self.queue_status(task);
        }
    }
}
