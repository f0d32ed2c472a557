//! Recovers the tasks and containers that an earlier agent process left behind.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    Assignment, DesiredState, Limits, RestartCondition, TaskId, TaskState, TaskStatus, Timestamp,
};

use super::AgentCore;
use crate::exit_status::status_from_exit;
use crate::interface::{Exit, FoundContainer, Operation, RecoveredState, TaskRecord};
use crate::port_watch::StartupStage;
use crate::readiness::Readiness;
use crate::restarts::may_restart;
use crate::task::{TaskEntry, TaskPhase, error_status};
use crate::timers::Timer;

/// The shortest restart delay after the agent starts. A manager may report in that time that the task was replaced.
const FIRST_CONTACT_DELAY: Duration = Duration::from_secs(1);

impl AgentCore {
    pub(super) fn recover(&mut self, mut recovered: RecoveredState, now: Timestamp) {
        // Sidecars are recovered last, because their restart depends on the task whose network they share.
        recovered.tasks.sort_by_key(|record| record.assignment.network_of.is_some());
        for mut record in recovered.tasks {
            let task = record.assignment.task;
            let found = recovered.containers.remove(&task);
            let rebooted = recovered.pre_reboot_tasks.contains(&task);
            // A reboot may have damaged the container's files, which are written without syncs.
            let is_wanted = record.assignment.desired <= DesiredState::Running && !rebooted;
            let keeps_files = record.ended.is_none() && may_restart(&record.assignment);
            if keeps_files && is_wanted && self.recover_exit(now, &record, found.as_ref()) {
                continue;
            }
            let was_waiting = std::mem::take(&mut record.restarts.reported.is_waiting);
            let entry = recovered_entry(&record, found, rebooted, now);
            if entry.to_record() != record || was_waiting {
                self.unsaved_tasks.insert(task);
            }
            if (keeps_files || record.assignment.keeps_files) && entry.phase == TaskPhase::Ended {
                self.operations.push(entry.layer_operation());
            }
            self.dirty_tasks.insert(task);
            self.tasks.insert(task, entry);
            self.resume_checks(now, task);
        }
        // A power cut can lose the record of a new task, because records are written without syncs.
        let lost = recovered
            .containers
            .iter()
            .filter(|(_, it)| matches!(it, FoundContainer::Exited(Exit::Lost { .. })));
        self.rebooted_strays = &lost.map(|(task, _)| *task).collect() & &recovered.pre_reboot_tasks;
        self.stray_containers = recovered.containers;
    }

    /// Recovers a task that may restart in place. Returns `false` unless its container has exited.
    fn recover_exit(&mut self, now: Timestamp, record: &TaskRecord, found: Option<&FoundContainer>) -> bool {
        let task = record.assignment.task;
        let is_in_place = record.assignment.spec.restart.in_place || record.assignment.network_of.is_some();
        let new_exit = match found {
            Some(FoundContainer::Running { .. }) => return false,
            Some(FoundContainer::Exited(_)) | None if record.restarts.is_waiting() => None,
            Some(FoundContainer::Exited(exit)) if is_in_place => Some(exit.clone()),
            Some(FoundContainer::Exited(exit)) => return self.hold_recovered_exit(now, record, exit),
            None => return false,
        };
        let phase = if record.stopping_since.is_some() { TaskPhase::Stopping } else { TaskPhase::Running };
        self.tasks
            .insert(task, TaskEntry::from_record(record, TaskStatus::new(TaskState::Starting, now), phase));
        let delay = record.assignment.spec.restart.delay.max(FIRST_CONTACT_DELAY);
        match new_exit {
            Some(exit) => {
                if !self.schedule_restart(now, task, &exit) {
                    self.end_with_exit(now, task, exit);
                }
                self.timers.set(Timer::Restart(task), now + delay);
            }
            None => self.start_restart_delay(now, task, delay),
        }
        true
    }

    /// Resumes the hook, health checks and port scans of a recovered running container.
    fn resume_checks(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task).filter(|it| it.phase == TaskPhase::Running) else {
            return;
        };
        if entry.readiness.as_ref().is_none_or(|readiness| readiness.ready_since().is_some()) {
            entry.ports.stage = StartupStage::Passed;
        }
        if entry.awaits_ports
            || entry.assignment.reports_listeners
            || !entry.assignment.watched_ports().is_empty()
        {
            self.timers.set(Timer::ScanPorts(task), now);
        }
        let Some(readiness) = &mut entry.readiness else { return };
        readiness.cancel_confirmation();
        if entry.stopping_since.is_some() && readiness.fatal_error().is_some() {
            // The container was already being stopped, so further checks cannot change the outcome.
            self.stop_task(now, task);
        } else if readiness.ready_since().is_some() {
            self.schedule_first_check(now, task);
        } else {
            self.run_next_check(now, task);
        }
    }

    /// Adopts a container that is assigned to this node but has no task record.
    pub(super) fn adopt_stray_container(
        &mut self,
        now: Timestamp,
        assignment: Assignment,
        found: FoundContainer,
    ) {
        let task = assignment.task;
        tracing::info!(task.id = %task, "resumed managing a container whose local state file was lost");
        let is_running = matches!(found, FoundContainer::Running { .. });
        // The image's health check was lost with the record, so a running container counts as ready.
        let record = TaskRecord::new(Arc::new(assignment));
        if is_running {
            self.operations.push(Operation::Adopt(Arc::clone(&record.assignment)));
        }
        let entry = recovered_entry(&record, Some(found), self.rebooted_strays.contains(&task), now);
        self.tasks.insert(task, entry);
        self.resume_checks(now, task);
        self.mark_task_changed(task);
    }

    /// Returns the statuses of containers without a record. Managers treat a task as lost if a full report omits it.
    pub(super) fn stray_statuses(&self, now: Timestamp) -> impl Iterator<Item = (TaskId, TaskStatus)> {
        self.stray_containers.iter().map(move |(task, found)| {
            let status = match found {
                FoundContainer::Running { pid, since } => running_status(*pid, *since),
                FoundContainer::Exited(_) if self.rebooted_strays.contains(task) => reboot_status(false, now),
                FoundContainer::Exited(exit) => status_from_exit(exit, false, &Limits::default(), now),
            };
            (*task, status)
        })
    }

    /// Records the exit of a container without a task record, until a manager sends the full list of assignments.
    pub(super) fn record_stray_exit(&mut self, task: TaskId, exit: Exit) {
        if let Some(found) = self.stray_containers.get_mut(&task) {
            *found = FoundContainer::Exited(exit);
        }
    }
}

fn running_status(pid: u32, since: Timestamp) -> TaskStatus {
    TaskStatus { pid: Some(pid), ..TaskStatus::new(TaskState::Running, since) }
}

/// Returns the status that a running container had when the earlier agent process exited.
fn recovered_status(readiness: &Readiness, pid: u32, since: Timestamp) -> TaskStatus {
    let (state, at) = match readiness.ready_since() {
        Some(ready) => (TaskState::Running, ready),
        None => (TaskState::Starting, since),
    };
    let (health, message) = (readiness.health(), readiness.message());
    TaskStatus {
        pid: Some(pid),
        health,
        message,
        failing_check: readiness.failing_check(),
        ..TaskStatus::new(state, at)
    }
}

/// Returns the status of a task that a reboot killed. The managers do not count a shutdown as an update failure.
fn reboot_status(stop_requested: bool, now: Timestamp) -> TaskStatus {
    let error = if stop_requested { String::new() } else { "the host was rebooted".to_owned() };
    TaskStatus { error, ..TaskStatus::new(TaskState::Shutdown, now) }
}

fn has_completed(assignment: &Assignment, found: Option<&FoundContainer>) -> bool {
    let once = assignment.spec.restart.condition == RestartCondition::None;
    once && matches!(found, Some(FoundContainer::Exited(Exit::Code { code: 0, .. })))
}

fn recovered_entry(
    record: &TaskRecord,
    found: Option<FoundContainer>,
    rebooted: bool,
    now: Timestamp,
) -> TaskEntry {
    let assignment = &record.assignment;
    if let Some(ended) = &record.ended {
        // A container that still runs although its record has a final status is stopped.
        let phase = if matches!(found, Some(FoundContainer::Running { .. })) {
            TaskPhase::Running
        } else {
            TaskPhase::Ended
        };
        return TaskEntry::from_record(record, ended.clone(), phase);
    }
    let stop_requested = assignment.desired >= DesiredState::Shutdown;
    let ended = |status: TaskStatus| TaskEntry::from_record(record, status, TaskPhase::Ended);
    match found {
        Some(FoundContainer::Running { pid, since }) => {
            let mut status = match &record.readiness {
                Some(readiness) => recovered_status(readiness, pid, since),
                None => running_status(pid, since),
            };
            // No port counts as open until the first scan.
            status.ports = Some(swarm_model::PortStatus::default());
            if record.awaits_ports {
                status.state = TaskState::Starting;
            }
            TaskEntry {
                started_at: Some(since),
                ..TaskEntry::from_record(record, status, TaskPhase::Running)
            }
        }
        // The reboot counts as the cause of any exit, because the agent would have recorded an earlier exit. The
        // exception is a run-once task that exited with code 0, which must not run again.
        Some(FoundContainer::Exited(_)) | None
            if rebooted
                // Even if the record says not to start yet, an existing container shows that the record is outdated.
                && (assignment.desired >= DesiredState::Running || found.is_some())
                && !has_completed(assignment, found.as_ref()) =>
        {
            ended(reboot_status(stop_requested, now))
        }
        Some(FoundContainer::Exited(exit)) => {
            let failure = record.readiness.as_ref().and_then(|readiness| readiness.fatal_error());
            ended(match failure.filter(|_| !stop_requested) {
                Some(reason) => error_status(TaskState::Failed, now, reason.to_owned()),
                None => status_from_exit(&exit, stop_requested, &assignment.spec.limits, now),
            })
        }
        None => TaskEntry::new(Arc::clone(assignment), now),
    }
}
