//! Runs hooks and health checks, which decide when a task counts as running and when it is stopped as unhealthy.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::stored_text::probe::ProbeFailure;
use swarm_model::{Hook, TaskId, Timestamp};

use super::AgentCore;
use crate::interface::Operation;
use crate::port_watch::{MIN_REPORT_INTERVAL, PortWatch, StartupStage};
use crate::probes::RunningProbe;
use crate::readiness::{CheckPace, CheckResult, NextProbe, Probe, ProbeKind, ProbeResult};
use crate::task::TaskPhase;
use crate::timers::Timer;

/// The delay before an unhealthy task is stopped, so that all load balancers can remove it first.
const UNHEALTHY_STOP_DELAY: Duration = Duration::from_secs(2);
const FROZEN_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The retry delay for a health check that failed while the agent process was paused or starved of CPU.
const STALL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The check interval is divided into this many start offsets, so that tasks do not all run checks at once.
const CHECK_OFFSET_COUNT: u32 = 16;

impl AgentCore {
    /// Records that a container has started. Its task counts as running only after its hook and checks have passed.
    pub(super) fn on_container_started(&mut self, now: Timestamp, task: TaskId, pid: u32) {
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        entry.phase = TaskPhase::Running;
        entry.status.pid = Some(pid);
        entry.started_at = Some(now);
        if std::mem::take(&mut entry.has_stale_ports) {
            self.operations.push(Operation::SetPorts(std::sync::Arc::clone(&entry.assignment)));
        }
        let can_sleep = entry.assignment.can_sleep;
        let has_ports = !entry.assignment.watched_ports().is_empty();
        let has_check = entry.readiness.as_ref().is_some_and(|readiness| readiness.health().is_some());
        entry.ports = PortWatch::for_new_container();
        if has_ports {
            self.scan_ports(now, task);
        } else if entry.assignment.reports_listeners {
            self.timers.set(Timer::ScanPorts(task), now + MIN_REPORT_INTERVAL);
        }
        if has_ports && !has_check {
            // Reports the PID now: the managers need it to start sidecars, and a sidecar may be what opens the ports.
            self.queue_status(task);
        } else {
            self.start_checks(now, task);
        }
        if can_sleep {
            self.status_outbox.mark_urgent();
        }
    }

    pub(super) fn start_checks(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        entry.ports.stage = StartupStage::Checks;
        if entry.readiness.is_some() {
            self.report_health(task);
            self.run_next_check(now, task);
        } else {
            self.on_checks_passed(now, task);
        }
    }

    /// Starts the container's pending post-start hook or health check. Marks the task as ready if it has neither.
    pub(super) fn run_next_check(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get(&task).filter(|entry| entry.phase == TaskPhase::Running) else {
            return;
        };
        let Some(readiness) = entry.readiness.as_ref().filter(|_| !entry.status.is_paused) else { return };
        match readiness.next_probe() {
            NextProbe::Hook => {
                let hook = entry.assignment.spec.container.post_start.clone();
                self.run_hook(now, task, ProbeKind::PostStart, hook);
            }
            NextProbe::Check(_) if !self.probes.frozen_for(task, now).is_zero() => {
                self.timers.set(Timer::Check(task), now + FROZEN_RETRY_DELAY)
            }
            NextProbe::Check(check) => {
                let (probe, timeout) = (check.probe.clone(), check.timeout);
                self.start_probe(now, task, ProbeKind::Check, probe, timeout);
            }
            NextProbe::Nothing => self.mark_ready(now, task),
        }
    }

    pub(super) fn run_hook(&mut self, now: Timestamp, task: TaskId, kind: ProbeKind, hook: Option<Hook>) {
        if let Some(Hook { command, timeout }) = hook {
            self.start_probe(now, task, kind, Probe::Command(command), timeout);
        }
    }

    fn start_probe(
        &mut self,
        now: Timestamp,
        task: TaskId,
        kind: ProbeKind,
        probe: Probe,
        timeout: Duration,
    ) {
        let Some(entry) = self.tasks.get(&task).filter(|_| !self.probes.is_running(task, kind)) else {
            return;
        };
        let assignment = Arc::clone(&entry.assignment);
        self.operations.push(Operation::Probe { assignment, kind, probe });
        self.probes.start(task, kind, now, timeout);
        self.set_probe_timer();
    }

    fn set_probe_timer(&mut self) {
        match self.probes.next_deadline() {
            Some(at) => self.timers.set(Timer::ProbeTimeouts, at),
            None => self.timers.clear(Timer::ProbeTimeouts),
        }
    }

    pub(super) fn expire_probes(&mut self, now: Timestamp) {
        self.probes.detect_stall(now);
        for (task, kind) in self.probes.take_timed_out(now) {
            self.operations.push(Operation::CancelProbe { task, kind });
        }
        self.set_probe_timer();
    }

    pub(super) fn on_probe_finished(
        &mut self,
        now: Timestamp,
        task: TaskId,
        kind: ProbeKind,
        result: ProbeResult,
    ) {
        self.probes.detect_stall(now);
        let ended = self.probes.finish(task, kind);
        self.set_probe_timer();
        let Some(run) = ended else { return };
        let phase = self.tasks.get(&task).map_or(TaskPhase::Ended, |entry| entry.phase);
        match (kind, phase) {
            // The pause may have failed the check, which runs again after the pause.
            (ProbeKind::Check, _) if self.tasks.get(&task).is_some_and(|it| it.status.is_paused) => {}
            (ProbeKind::PostStart, TaskPhase::Running) => {
                self.on_post_start_finished(now, task, &to_check_result(now, run, result))
            }
            (ProbeKind::Check, TaskPhase::Running) => {
                self.on_check_finished(now, task, run, to_check_result(now, run, result))
            }
            (ProbeKind::PreStop, TaskPhase::Stopping) => {
                self.on_pre_stop_finished(now, task, &to_check_result(now, run, result))
            }
            (ProbeKind::PreMove, _) => self.on_pre_move_finished(task, &to_check_result(now, run, result)),
            // The container exited or started to stop while the probe ran.
            (ProbeKind::PostStart | ProbeKind::Check | ProbeKind::PreStop, _) => {}
        }
    }

    fn on_post_start_finished(&mut self, now: Timestamp, task: TaskId, result: &CheckResult) {
        let Some(readiness) = self.tasks.get_mut(&task).and_then(|entry| entry.readiness.as_mut()) else {
            return;
        };
        readiness.record_hook_result(result);
        self.unsaved_tasks.insert(task);
        self.report_health(task);
        if result.passed {
            self.run_next_check(now, task);
        } else {
            self.timers.set(Timer::StopUnhealthy(task), now);
        }
    }

    fn on_check_finished(&mut self, now: Timestamp, task: TaskId, run: RunningProbe, result: CheckResult) {
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        let pace = if entry.assignment.can_sleep { CheckPace::WAKE } else { CheckPace::START };
        let Some(readiness) = entry.readiness.as_mut() else { return };
        // A stall of the agent or host may have caused the failure, so it is ignored, but not twice in a row.
        if run.was_stalled && !run.timed_out && !result.passed && readiness.try_ignore_failure() {
            return self.timers.set(Timer::Check(task), now + STALL_RETRY_DELAY);
        }
        let (was_ready, passed) = (readiness.ready_since().is_some(), result.passed);
        let before = readiness.failure_state();
        readiness.record_result(result);
        let delay = readiness.next_check_delay(pace);
        let (must_stop, changed) = (readiness.fatal_error().is_some(), readiness.failure_state() != before);
        if passed && !was_ready {
            self.mark_ready(now, task);
        } else {
            self.timers.set(Timer::Check(task), now + delay);
        }
        if changed {
            self.unsaved_tasks.insert(task);
        }
        match (must_stop, was_ready) {
            (true, true) => self.timers.set_if_unset(Timer::StopUnhealthy(task), now + UNHEALTHY_STOP_DELAY),
            (true, false) => self.timers.set_if_unset(Timer::StopUnhealthy(task), now),
            (false, _) => self.timers.clear(Timer::StopUnhealthy(task)),
        }
        self.report_health(task);
    }

    /// Marks a task as ready after its post-start hook and health check have passed.
    fn mark_ready(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        let Some(readiness) = &mut entry.readiness else { return };
        readiness.set_ready(now);
        self.unsaved_tasks.insert(task);
        self.on_checks_passed(now, task);
        self.schedule_first_check(now, task);
    }

    /// Schedules the first periodic health check, at an offset derived from the task ID.
    pub(super) fn schedule_first_check(&mut self, now: Timestamp, task: TaskId) {
        let readiness = self.tasks.get(&task).and_then(|entry| entry.readiness.as_ref());
        if let Some(NextProbe::Check(check)) = readiness.map(|readiness| readiness.next_probe()) {
            let part = (task.as_u128() % u128::from(CHECK_OFFSET_COUNT)) as u32 + 1;
            self.timers.set(Timer::Check(task), now + check.interval / CHECK_OFFSET_COUNT * part);
        }
    }

    /// Updates a task's health, message and ports in its status, and reports the status if it changed.
    pub(super) fn report_health(&mut self, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        let readiness = entry.readiness.as_ref().filter(|_| entry.ports.stage != StartupStage::ListenGrace);
        let health = readiness.and_then(|readiness| readiness.health());
        let message = readiness.map(|readiness| readiness.message()).filter(|it| !it.is_empty());
        let message = message.unwrap_or_else(|| entry.ports.message().to_owned());
        let ports = Some(entry.ports.status().clone());
        let failing_check = readiness.and_then(|readiness| readiness.failing_check());
        let was_failing = std::mem::replace(&mut entry.status.failing_check, failing_check);
        if (entry.status.health, &entry.status.message, &entry.status.ports, was_failing)
            != (health, &message, &ports, failing_check)
        {
            (entry.status.health, entry.status.message, entry.status.ports) = (health, message, ports);
            self.queue_status(task);
        }
    }

    /// Stops a container that failed its health check or post-start hook. Without a manager the container keeps
    /// running: it would not be replaced, and it may recover.
    pub(super) fn stop_unhealthy(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get(&task).filter(|entry| entry.phase == TaskPhase::Running) else {
            return;
        };
        let Some(reason) = entry.readiness.as_ref().and_then(|readiness| readiness.fatal_error()) else {
            return;
        };
        if self.dialer.active_session().is_some() {
            tracing::warn!(task.id = %task, reason, "stopping a container that failed its health check or post-start hook");
            self.stop_task(now, task);
        }
    }

    /// Rechecks unhealthy tasks after a reconnect: the fault that cut off the managers may have failed their checks.
    pub(super) fn recheck_unhealthy(&mut self, now: Timestamp) {
        for (task, entry) in &mut self.tasks {
            let Some(readiness) = entry.readiness.as_mut().filter(|it| it.fatal_error().is_some()) else {
                continue;
            };
            if entry.assignment.is_fenced {
                // Its checks failed because the container was frozen without a storage lease, and it may not have
                // thawed yet.
                readiness.clear_failures();
            }
            let timer = match readiness.next_probe() {
                NextProbe::Check(_) => Timer::Check(*task),
                NextProbe::Hook | NextProbe::Nothing => Timer::StopUnhealthy(*task),
            };
            self.timers.set(timer, now);
        }
    }

    /// Starts the pre-stop hook. Returns `false` if the task has none.
    pub(super) fn start_pre_stop(&mut self, now: Timestamp, task: TaskId) -> bool {
        let hook = self.tasks.get(&task).and_then(|it| it.assignment.spec.container.pre_stop.clone());
        let has_hook = hook.is_some();
        self.run_hook(now, task, ProbeKind::PreStop, hook);
        has_hook
    }

    pub(super) fn cancel_checks(&mut self, task: TaskId) {
        self.timers.clear(Timer::Check(task));
        self.timers.clear(Timer::StopUnhealthy(task));
        self.timers.clear(Timer::ScanPorts(task));
        for kind in [ProbeKind::PostStart, ProbeKind::Check] {
            if self.probes.is_running(task, kind) {
                self.operations.push(Operation::CancelProbe { task, kind });
            }
        }
    }

    fn on_pre_stop_finished(&mut self, now: Timestamp, task: TaskId, result: &CheckResult) {
        if !result.passed {
            let reason = result.describe(ProbeFailure::PreStop);
            tracing::warn!(task.id = %task, reason, "pre-stop hook failed; stopping the container anyway");
            if let Some(entry) = self.tasks.get_mut(&task) {
                entry.stop_error = reason;
            }
        }
        self.send_stop_signal(now, task);
    }
}

/// Adds the probe's duration, excluding agent stalls, to its result. A probe that timed out also reports its timeout.
fn to_check_result(now: Timestamp, run: RunningProbe, result: ProbeResult) -> CheckResult {
    let ProbeResult { passed, exit_code, mut output } = result;
    let took = now.since(run.started_at);
    if run.timed_out && !passed {
        output.push_str(&format!("\ntimed out after {:?}", run.timeout));
        return CheckResult { at: run.started_at, took, passed: false, exit_code: None, output };
    }
    CheckResult { at: run.started_at, took, passed, exit_code, output }
}
