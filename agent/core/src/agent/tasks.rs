//! Drives tasks: applies assignments, takes each task's next step, and handles the results of operations.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{Assignment, DesiredState, FileKey, TaskId, TaskState, TaskStatus, Timestamp};

use super::AgentCore;
use crate::exit_status::status_from_exit;
use crate::interface::{Exit, Operation, PrepareFailure, StartFailure, TaskRecord};
use crate::readiness::{Check, Readiness};
use crate::restarts::may_restart;
use crate::task::{NextStep, TaskEntry, TaskPhase, error_status, next_step};
use crate::timers::Timer;

/// The number of retries of a failed preparation, and the first retry delay, which then doubles. The total of about 15
/// s covers the restart of a manager or registry, but not an outage.
const PREPARE_RETRIES: u32 = 5;
const MIN_PREPARE_BACKOFF: Duration = Duration::from_millis(500);
/// The interval at which SIGKILL is repeated while the container does not exit.
const KILL_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How long an operator's stop timeout stays valid, so that one left by a failed command affects no later stop.
const STOP_TIMEOUT_LIFETIME: Duration = Duration::from_hours(1);
/// The first and the longest retry delay after an incomplete removal.
const MIN_REMOVAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_REMOVAL_BACKOFF: Duration = Duration::from_secs(60);

/// A task that is being removed. It has no running container, and new assignments for it are ignored.
#[derive(Debug)]
pub(super) struct TaskRemoval {
    /// The task's last record, used for disk writes and status reports. `None` for a container found without one.
    pub record: Option<TaskRecord>,
    failures: u32,
}

impl TaskRemoval {
    pub fn status(&self) -> Option<&TaskStatus> {
        self.record.as_ref()?.ended.as_ref()
    }
}

impl AgentCore {
    /// Schedules a disk write, a re-evaluation and a status report for a task that changed.
    pub(super) fn mark_task_changed(&mut self, task: TaskId) {
        self.unsaved_tasks.insert(task);
        self.dirty_tasks.insert(task);
        self.queue_status(task);
    }

    pub(super) fn queue_status(&mut self, task: TaskId) {
        if let Some(entry) = self.tasks.get(&task) {
            self.status_outbox.enqueue(task, entry.status.clone(), entry.has_converged());
        }
    }

    /// Advances and reports a task's state. Only a final state is stored; others are rederived from the container.
    pub(super) fn advance_status(&mut self, task: TaskId, to: TaskStatus) {
        let is_end = to.state.is_final();
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        if !entry.advance_status(to) {
            return;
        }
        self.backends.is_stale = true;
        if is_end {
            self.unsaved_tasks.insert(task);
        }
        if is_end && may_restart(&entry.assignment) {
            self.operations.push(entry.layer_operation());
            self.dirty_tasks.append(&mut self.blocked_tasks);
        }
        self.queue_status(task);
    }

    pub(super) fn apply_assignment(&mut self, now: Timestamp, assignment: Assignment) {
        let task = assignment.task;
        if self.removals.contains_key(&task) {
            return;
        }
        let Some(entry) = self.tasks.get_mut(&task) else {
            self.tasks.insert(task, TaskEntry::new(Arc::new(assignment), now));
            return self.mark_task_changed(task);
        };
        let ports_changed = (&entry.assignment.ports, &entry.assignment.route_ports)
            != (&assignment.ports, &assignment.route_ports);
        let needs_scan = ports_changed
            || entry.assignment.reports_listeners != assignment.reports_listeners
            || (&entry.assignment.required_ports, &entry.assignment.waivable_ports)
                != (&assignment.required_ports, &assignment.waivable_ports);
        let kept_files = entry.assignment.keeps_files;
        if entry.apply_assignment(assignment) {
            if kept_files && !entry.assignment.keeps_files && entry.status.state.is_final() {
                self.operations.push(Operation::DiscardFiles(task));
            }
            if needs_scan && entry.phase == TaskPhase::Running {
                self.timers.set(Timer::ScanPorts(task), now);
            }
            entry.has_stale_ports |= ports_changed && entry.phase == TaskPhase::Starting;
            if ports_changed && entry.phase == TaskPhase::Running {
                self.operations.push(Operation::SetPorts(Arc::clone(&entry.assignment)));
            }
            self.unsaved_tasks.insert(task);
            self.dirty_tasks.insert(task);
        }
    }

    pub(super) fn request_removal(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task) else {
            // The task never reached this node, but the manager waits for confirmation that it is not running.
            if !self.removals.contains_key(&task) {
                self.status_outbox.enqueue(task, TaskStatus::new(TaskState::Shutdown, now), true);
            }
            return;
        };
        if entry.request_removal() {
            self.unsaved_tasks.insert(task);
            self.dirty_tasks.insert(task);
        }
    }

    pub(super) fn remove_stray_container(&mut self, task: TaskId) {
        tracing::info!(task.id = %task, "removing a container that is not assigned to this node");
        self.removals.insert(task, TaskRemoval { record: None, failures: 0 });
        self.remove_queue.enqueue(task);
    }

    pub(super) fn step_dirty_tasks(&mut self, now: Timestamp) {
        while let Some(task) = self.dirty_tasks.pop_first() {
            self.step_task(now, task);
        }
    }

    fn step_task(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get(&task) else { return };
        let (desired, stopped) = (self.desired_state(entry), self.stopped_status(entry, now));
        let has_lost_primary = self.has_lost_primary(entry);
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        let is_restart = entry.restarts.is_waiting();
        let stopped = TaskStatus {
            exit_code: entry.restarts.reported.last_exit_code.filter(|_| is_restart),
            ..stopped
        };
        // If the container runs although its status is final, an earlier stop was interrupted and must be repeated.
        let step = if entry.phase == TaskPhase::Running && (entry.status.state.is_final() || has_lost_primary)
        {
            NextStep::Stop
        } else {
            next_step(entry.phase, desired, self.has_all_assignments || is_restart)
        };
        match step {
            NextStep::Wait => self.apply_live_settings(task),
            NextStep::QueuePrepare => {
                entry.phase = TaskPhase::PrepareQueued;
                self.prepare_queue.enqueue(task);
            }
            NextStep::CancelPrepare => {
                entry.phase = TaskPhase::Cancelling;
                self.operations.push(Operation::CancelPrepare(task));
                self.advance_status(task, stopped);
            }
            NextStep::QueueStart => match self.conflicting_task(task) {
                Some(holder) => self.block_start(
                    task,
                    format!(
                        "waiting for task {holder} on this node to release its port, IP address or \
                         mounts"
                    ),
                ),
                None => self.queue_start(task),
            },
            NextStep::Stop => self.stop_or_hold(now, task),
            NextStep::EndUnstarted => {
                entry.phase = TaskPhase::Ended;
                self.dirty_tasks.insert(task);
                self.dirty_tasks.append(&mut self.blocked_tasks);
                self.advance_status(task, stopped);
            }
            NextStep::Remove => {
                if self.preview_images.add(&entry.assignment) {
                    self.timers.set(
                        crate::timers::Timer::CollectGarbage,
                        now + crate::preview_images::COLLECTION_DELAY,
                    );
                }
                let record = self.tasks.remove(&task).map(|entry| entry.to_record());
                self.removals.insert(task, TaskRemoval { record, failures: 0 });
                self.remove_queue.enqueue(task);
            }
        }
    }

    fn queue_start(&mut self, task: TaskId) {
        if let Some(entry) = self.tasks.get_mut(&task) {
            entry.phase = TaskPhase::StartQueued;
            self.start_queue.enqueue(task);
            // The task may depend on a service whose first backend is in the batch.
            self.timers.clear(Timer::BatchBackends);
        }
    }

    pub(super) fn on_paths_resolved(&mut self, task: TaskId, paths: Vec<std::path::PathBuf>) {
        if let Some(entry) = self.tasks.get_mut(&task) {
            entry.real_paths = paths;
        }
    }

    /// Finds a local task that still holds a port, address or data that `task` needs. The managers assign nothing
    /// twice, but a node that reconnects receives the stop of the old task and the start of the new task together.
    fn conflicting_task(&self, task: TaskId) -> Option<TaskId> {
        let own = self.tasks.get(&task)?;
        let wanted = &own.assignment;
        let already_shares = |old: &TaskEntry| {
            self.tasks.iter().any(|(other, entry)| {
                let has_started = *other != task && (entry.may_run() || entry.status.run_duration.is_some());
                has_started && entry.assignment.service == wanted.service && entry.shares_data(old)
            })
        };
        let conflicts = |entry: &TaskEntry| {
            // Services may share a volume or host path, but a new writer waits for one that is being removed.
            let replaces_writer = entry.desired_state() == DesiredState::Remove
                && entry.assignment.service != wanted.service
                && entry.shares_data(own)
                && !already_shares(entry);
            entry.may_run()
                && (replaces_writer
                    || entry.assignment.conflicts_with(wanted)
                    || entry.passes_layer_to(wanted))
        };
        self.tasks.iter().find(|(other, entry)| **other != task && conflicts(entry)).map(|(other, _)| *other)
    }

    fn block_start(&mut self, task: TaskId, message: String) {
        self.blocked_tasks.insert(task);
        if let Some(entry) = self.tasks.get_mut(&task) {
            entry.phase = TaskPhase::Ready;
            entry.status.message = message;
        }
        self.queue_status(task);
    }

    pub(super) fn stop_task(&mut self, now: Timestamp, task: TaskId) {
        self.end_pause(task);
        self.cancel_checks(task);
        self.scan_while_stopping(now, task);
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        entry.phase = TaskPhase::Stopping;
        // The pre-stop hook has already run if the stop signal was sent before.
        if entry.stopping_since.is_some() || !self.start_pre_stop(now, task) {
            self.send_stop_signal(now, task);
        }
    }

    /// Overrides the grace period of the next stop, or of the stop in progress.
    pub(super) fn set_stop_timeout(&mut self, now: Timestamp, task: TaskId, timeout: Duration) {
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        match entry.stopping_since {
            Some(since) => self.timers.set(Timer::Kill(task), now.max(since + timeout)),
            None => entry.stop_timeout = Some((timeout, now)),
        }
    }

    pub(super) fn send_stop_signal(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        if entry.stopping_since.is_none() {
            entry.stopping_since = Some(now);
            self.unsaved_tasks.insert(task);
        }
        let since = entry.stopping_since.unwrap_or(now);
        let timeout =
            entry.stop_timeout.take().filter(|(_, set_at)| now.since(*set_at) < STOP_TIMEOUT_LIFETIME);
        let end = since + timeout.map_or(entry.assignment.spec.container.stop_grace_period, |(it, _)| it);
        if end <= now {
            return self.kill_after_grace_period(now, task);
        }
        self.operations.push(Operation::Stop(Arc::clone(&entry.assignment)));
        self.timers.set(Timer::Kill(task), end);
    }

    pub(super) fn kill_after_grace_period(&mut self, now: Timestamp, task: TaskId) {
        if self.tasks.get(&task).is_some_and(|entry| entry.phase == TaskPhase::Stopping) {
            self.operations.push(Operation::Kill(task));
            self.timers.set(Timer::Kill(task), now + KILL_RETRY_INTERVAL);
        }
    }

    /// Starts queued operations, up to each queue's concurrency limit.
    pub(super) fn run_queues(&mut self, now: Timestamp) {
        while let Some(task) = self.prepare_queue.dequeue() {
            if let Some(assignment) = self.dequeue_task(task, TaskPhase::PrepareQueued, TaskPhase::Preparing)
            {
                self.prepare_queue.mark_started();
                self.operations.push(Operation::Prepare(assignment));
                self.advance_status(task, TaskStatus::new(TaskState::Preparing, now));
            }
        }
        while let Some(task) = self.start_queue.dequeue() {
            let Some(assignment) = self.dequeue_task(task, TaskPhase::StartQueued, TaskPhase::Starting)
            else {
                continue;
            };
            if self.awaits_primary(task) {
                self.block_start(
                    task,
                    "waiting for this sidecar's primary task to restart; the sidecar shares its network"
                        .to_owned(),
                );
                continue;
            }
            if !self.networks.are_ready_for(&assignment) {
                self.block_start(
                    task,
                    "waiting for the task's networks to be set up on this node".to_owned(),
                );
                continue;
            }
            match self.files.for_task(&assignment) {
                Ok(files) => {
                    self.start_queue.mark_started();
                    self.record_primary_restarts(task);
                    self.inherit_layer(&assignment);
                    self.tasks.entry(task).and_modify(|entry| {
                        entry.is_start_pending = true;
                        // The result of a rollback of files is reported once the task runs.
                        if assignment.file_rollbacks.is_empty() {
                            entry.status.settings_version = assignment.settings_version;
                        }
                    });
                    self.operations.push(Operation::Start(assignment, files));
                    self.advance_status(task, TaskStatus::new(TaskState::Starting, now));
                }
                Err(FileKey { kind, name, .. }) => {
                    self.block_start(task, format!("waiting for a manager to send {kind} {name}"));
                }
            }
        }
        while let Some(task) = self.remove_queue.dequeue() {
            self.remove_queue.mark_started();
            self.release_container_files(task);
            self.operations.push(Operation::Remove(task));
        }
    }

    /// Moves a queued task from phase `from` to `to`. Returns `None` if the task is no longer in phase `from`.
    fn dequeue_task(&mut self, task: TaskId, from: TaskPhase, to: TaskPhase) -> Option<Arc<Assignment>> {
        let entry = self.tasks.get_mut(&task).filter(|entry| entry.phase == from)?;
        entry.phase = to;
        Some(Arc::clone(&entry.assignment))
    }

    pub(super) fn on_prepare_finished(
        &mut self,
        now: Timestamp,
        task: TaskId,
        result: Result<Option<Check>, PrepareFailure>,
    ) {
        self.prepare_queue.mark_finished();
        self.dirty_tasks.insert(task);
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        match (entry.phase, result) {
            (TaskPhase::Preparing, Ok(check)) => {
                entry.phase = TaskPhase::Ready;
                entry.readiness = Readiness::new(&entry.assignment.spec.container, check).map(Box::new);
                entry.awaits_ports = !entry.assignment.required_ports.is_empty()
                    || !entry.assignment.expected_ports.is_empty();
                if entry.readiness.is_some() || entry.awaits_ports {
                    // Store the record before the container starts: the next agent process may have to run the checks.
                    self.unsaved_tasks.insert(task);
                }
                self.advance_status(task, TaskStatus::new(TaskState::Ready, now));
            }
            (TaskPhase::Preparing, Err(PrepareFailure::Transient(error)))
                if entry.prepare_failures < PREPARE_RETRIES =>
            {
                entry.phase = TaskPhase::PrepareBackoff;
                self.timers.set(
                    Timer::Prepare(task),
                    now + swarm_model::backoff(MIN_PREPARE_BACKOFF, Duration::MAX, entry.prepare_failures),
                );
                entry.prepare_failures += 1;
                entry.status.message = format!("retrying: {error}");
                self.queue_status(task);
            }
            (
                TaskPhase::Preparing,
                Err(PrepareFailure::Transient(error) | PrepareFailure::Permanent(error)),
            ) => {
                entry.phase = TaskPhase::Ended;
                self.advance_status(task, error_status(TaskState::Rejected, now, error));
            }
            (TaskPhase::Preparing, Err(PrepareFailure::Denied { registry, error })) => {
                entry.phase = TaskPhase::Ended;
                let mut status = error_status(TaskState::Rejected, now, error);
                status.denied_registry = Some(registry);
                self.advance_status(task, status);
            }
            // The preparation was cancelled, and the final status has already been reported.
            (_, _) => entry.phase = TaskPhase::Ended,
        }
    }

    pub(super) fn retry_prepare(&mut self, task: TaskId) {
        if let Some(entry) =
            self.tasks.get_mut(&task).filter(|entry| entry.phase == TaskPhase::PrepareBackoff)
        {
            entry.phase = TaskPhase::PrepareQueued;
            self.prepare_queue.enqueue(task);
        }
    }

    pub(super) fn on_start_finished(
        &mut self,
        now: Timestamp,
        task: TaskId,
        result: Result<u32, StartFailure>,
    ) {
        self.start_queue.mark_finished();
        self.tasks.entry(task).and_modify(|entry| entry.is_start_pending = false);
        self.dirty_tasks.insert(task);
        if matches!(result, Err(StartFailure::NoPrimary(_))) && self.retry_with_primary(now, task) {
            return;
        }
        let Some(entry) = self.tasks.get_mut(&task).filter(|entry| entry.phase == TaskPhase::Starting) else {
            return;
        };
        match result {
            Ok(pid) => {
                self.record_restart(task);
                self.on_container_started(now, task, pid);
            }
            Err(failure) => {
                entry.phase = TaskPhase::Ended;
                self.dirty_tasks.append(&mut self.blocked_tasks);
                // A failed restart may be due to a damaged writable layer, so a new task with a fresh layer could still
                // start.
                let is_unstartable =
                    matches!(failure, StartFailure::Unstartable(_)) && !entry.restarts.is_waiting();
                let (state, error) = match failure {
                    StartFailure::Rejected(error) | StartFailure::NoPrimary(error) => {
                        (TaskState::Rejected, error)
                    }
                    StartFailure::Unstartable(error) | StartFailure::Failed(error) => {
                        (TaskState::Failed, error)
                    }
                };
                self.advance_status(task, TaskStatus { is_unstartable, ..error_status(state, now, error) });
            }
        }
    }

    /// Returns the final status of a container that the agent stopped. The task has failed if its checks caused the
    /// stop. Otherwise the status carries the reason for the stop, or an error that occurred during the stop.
    fn status_after_stop(&self, entry: &TaskEntry, end: TaskStatus, now: Timestamp) -> TaskStatus {
        let failure = entry.readiness.as_ref().and_then(|readiness| readiness.fatal_error());
        if let Some(reason) = failure.filter(|_| entry.desired_state() <= DesiredState::Running) {
            return error_status(TaskState::Failed, now, reason.to_owned());
        }
        let reason = self.stopped_status(entry, now).error;
        TaskStatus { error: if reason.is_empty() { entry.stop_error.clone() } else { reason }, ..end }
    }

    pub(super) fn on_container_exited(&mut self, now: Timestamp, task: TaskId, exit: Exit) {
        if !self.schedule_restart(now, task, &exit) && !self.hold_exit(now, task, &exit) {
            self.end_with_exit(now, task, exit);
        }
    }

    pub(super) fn end_with_exit(&mut self, now: Timestamp, task: TaskId, exit: Exit) {
        let Some(entry) = self.tasks.get(&task) else { return self.record_stray_exit(task, exit) };
        let stop_requested = entry.phase == TaskPhase::Stopping;
        let end = status_from_exit(&exit, stop_requested, &entry.assignment.spec.limits, now);
        let end = if stop_requested { self.status_after_stop(entry, end, now) } else { end };
        self.end_task(task, end);
    }

    pub(super) fn end_task(&mut self, task: TaskId, end: TaskStatus) {
        self.tasks.entry(task).and_modify(|entry| entry.phase = TaskPhase::Ended);
        self.cancel_checks(task);
        self.timers.clear(Timer::Kill(task));
        self.dirty_tasks.insert(task);
        self.dirty_tasks.append(&mut self.blocked_tasks);
        self.advance_status(task, end);
    }

    pub(super) fn on_removal_finished(&mut self, now: Timestamp, task: TaskId, result: Result<(), String>) {
        self.remove_queue.mark_finished();
        match (result, self.removals.get_mut(&task)) {
            (Ok(()), _) | (_, None) => {
                if self.removals.remove(&task).is_some_and(|removal| removal.record.is_none()) {
                    // The container had no task record, and the managers wait for confirmation that it is no longer
                    // running.
                    self.status_outbox.enqueue(task, TaskStatus::new(TaskState::Shutdown, now), true);
                }
                self.records_to_delete.insert(task);
            }
            (Err(error), Some(removal)) => {
                tracing::warn!(task.id = %task, error, "cannot remove all of the task's resources from this node; retrying");
                let delay = swarm_model::backoff(MIN_REMOVAL_BACKOFF, MAX_REMOVAL_BACKOFF, removal.failures);
                removal.failures = removal.failures.saturating_add(1);
                self.timers.set(Timer::Remove(task), now + delay);
            }
        }
    }

    pub(super) fn report_progress(&mut self, task: TaskId, message: String) {
        if let Some(entry) = self.tasks.get_mut(&task)
            && entry.phase == TaskPhase::Preparing
        {
            entry.status.message = message;
            self.queue_status(task);
        }
    }
}
