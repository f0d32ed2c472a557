//! Restarts without a manager, for tasks that the managers normally replace.
//!
//! A task that was reported as ended must never start again, and an open session does not prove that a manager is running. So
//! the agent holds the exit back and sends a heartbeat. Any message from the leader ends the task. If none arrives during the
//! restart delay, the container restarts in place.

use std::time::Duration;

use swarm_model::{DesiredState, RestartCondition, TaskId, TaskState, TaskStatus, Timestamp};

use super::AgentCore;
use super::restart::RESTART_RETRY_INTERVAL;
use crate::exit_status::status_from_exit;
use crate::interface::{Effect, Exit, TaskRecord};
use crate::restarts::{ExitedRun, RestartHistory, restarts_without_manager};
use crate::task::{TaskEntry, TaskPhase};
use crate::timers::Timer;

/// The shortest restart delay. A leader election normally takes less time.
const MIN_RESTART_DELAY: Duration = Duration::from_secs(3);
/// The shortest restart delay after the agent starts. The managers may be starting too.
const MIN_DELAY_AFTER_START: Duration = Duration::from_secs(10);

/// An unreported exit: the status to report if a manager responds, and the restart history to use if none does.
#[derive(Debug)]
pub(super) struct HeldExit {
    final_status: TaskStatus,
    restarts: RestartHistory,
}

impl AgentCore {
    /// Delays reporting an exit until a manager responds or a local restart is due. `false` if the task ends at once.
    pub(super) fn hold_exit(&mut self, now: Timestamp, task: TaskId, exit: &Exit) -> bool {
        self.hold_exit_with_delay(now, task, exit, MIN_RESTART_DELAY)
    }

    /// Holds back an exit that the agent finds when it starts. Returns `false`, and adds no task, if the task ends at once.
    ///
    /// The managers may have replaced the task long ago, or an earlier process may have reported the exit without storing it.
    /// A surplus replica is harmless until a manager stops it. A second writer or a repeated job is not.
    pub(super) fn hold_recovered_exit(&mut self, now: Timestamp, record: &TaskRecord, exit: &Exit) -> bool {
        let assignment = &record.assignment;
        let is_service = assignment.spec.restart.condition == RestartCondition::Any;
        if !is_service || assignment.keeps_data || record.stopping_since.is_some() {
            return false;
        }
        let entry =
            TaskEntry::from_record(record, TaskStatus::new(TaskState::Starting, now), TaskPhase::Running);
        self.tasks.insert(assignment.task, entry);
        let is_held = self.hold_exit_with_delay(now, assignment.task, exit, MIN_DELAY_AFTER_START);
        if !is_held {
            self.tasks.remove(&assignment.task);
        }
        is_held
    }

    fn hold_exit_with_delay(
        &mut self,
        now: Timestamp,
        task: TaskId,
        exit: &Exit,
        min_delay: Duration,
    ) -> bool {
        let Exit::Code { code, oom_killed, .. } = *exit else { return false };
        let Some(entry) = self.tasks.get_mut(&task) else { return false };
        let is_wanted = entry.desired_state() == DesiredState::Running
            && matches!(entry.phase, TaskPhase::Starting | TaskPhase::Running)
            && !entry.status.state.is_final()
            && self.shutdown.is_none();
        if !is_wanted || !restarts_without_manager(&entry.assignment) {
            return false;
        }
        let (spec, mut restarts) = (&entry.assignment.spec, entry.restarts);
        restarts.inherit_attempts(entry.assignment.earlier_restarts);
        let run = ExitedRun { code, oom_killed, run_time: entry.run_time(now) };
        let Some(delay) = restarts.record_exit(&spec.restart, run) else { return false };
        let final_status = status_from_exit(exit, false, &spec.limits, now);
        let run_duration = entry.status_at(now).run_duration;
        entry.phase = TaskPhase::Exited;
        // Reports `Starting`, so that a new leader does not count the task as running. The current leader ignores it.
        let restart_status = entry.restarts.status();
        entry.status = TaskStatus {
            run_duration,
            restarts: restart_status,
            ..TaskStatus::new(TaskState::Starting, now)
        };
        self.status_outbox.enqueue(task, entry.status.clone(), false);
        self.held_exits.insert(task, HeldExit { final_status, restarts });
        self.cancel_checks(task);
        self.dirty_tasks.insert(task);
        self.timers.set(Timer::Ping, now);
        self.timers.set(Timer::Restart(task), now + delay.max(min_delay));
        true
    }

    /// Sends an extra heartbeat to test for a manager before exits are reported. It does not count towards the
    /// session's timeout, which many exits would otherwise trigger.
    pub(super) fn send_extra_heartbeat(&self, effects: &mut Vec<Effect>) {
        if let Some(session) = self.dialer.active_session().filter(|_| !self.held_exits.is_empty()) {
            effects.push(Effect::Send { session, message: self.heartbeat() });
        }
    }

    pub(super) fn report_held_exits(&mut self) {
        for (task, HeldExit { final_status, .. }) in std::mem::take(&mut self.held_exits) {
            self.timers.clear(Timer::Restart(task));
            self.end_task(task, final_status);
        }
    }

    /// Restarts an exited container because no manager has responded during the restart delay.
    pub(super) fn restart_without_manager(&mut self, now: Timestamp, task: TaskId) {
        // A session is still open, so a response may be waiting unread. Retry: a dead session times out soon.
        if self.dialer.active_session().is_some() {
            return self.timers.set(Timer::Restart(task), now + RESTART_RETRY_INTERVAL);
        }
        let (Some(held), Some(entry)) = (self.held_exits.remove(&task), self.tasks.get_mut(&task)) else {
            return;
        };
        tracing::warn!(task.id = %task, code = held.final_status.exit_code, "no manager is responding; restarting the exited container locally");
        entry.restarts = held.restarts;
        let ran = entry.status.run_duration;
        self.start_restart_delay(now, task, Duration::ZERO);
        self.tasks.entry(task).and_modify(|entry| entry.status.run_duration = ran);
        self.mark_sidecars_dirty(task);
    }
}
