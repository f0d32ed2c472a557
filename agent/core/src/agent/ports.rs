//! Watches a container's listeners, and keeps its task in the starting state until the required ports are open.
//!
//! The leader passes the open ports on to the task's replacement, and avoids a task that closes a required port.

use std::sync::Arc;

use swarm_model::{HealthState, TaskId, TaskState, TaskStatus, Timestamp};

use super::AgentCore;
use crate::interface::Operation;
use crate::port_watch::{LISTEN_GRACE_PERIOD, Listeners, MIN_REPORT_INTERVAL, ScanContext, StartupStage};
use crate::task::TaskPhase;
use crate::timers::Timer;

impl AgentCore {
    pub(super) fn scan_ports(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task).filter(|entry| is_scanned(entry.phase)) else {
            return;
        };
        if let Some(pid) = entry.status.pid {
            let (assignment, age) = (Arc::clone(&entry.assignment), entry.run_time(now).unwrap_or_default());
            let needs_clients = entry.ports.start_client_search(&assignment, age);
            self.operations.push(Operation::FindListeners { assignment, pid, needs_clients });
        }
    }

    pub(super) fn on_listeners_found(&mut self, now: Timestamp, task: TaskId, pid: u32, found: &Listeners) {
        // After a container restart, a late result may describe the previous process, so the PID must match.
        let entry = self.tasks.get_mut(&task).filter(|it| is_scanned(it.phase));
        let Some(entry) = entry.filter(|it| it.status.pid == Some(pid)) else { return };
        let (age, watched) = (entry.run_time(now).unwrap_or_default(), entry.assignment.watched_ports());
        if entry.phase == TaskPhase::Stopping {
            entry.ports.record_listeners(found, &entry.assignment, age);
            self.scan_while_stopping(now, task);
            return self.report_health(task);
        }
        let health = entry.readiness.as_ref().and_then(|readiness| readiness.health());
        let (is_healthy, is_starting) = (health == Some(HealthState::Healthy), entry.awaits_ports);
        entry.ports.record_scan(found, &entry.assignment, ScanContext { age, is_healthy, is_starting });
        if let Some(delay) = entry.ports.next_scan_delay(&entry.assignment, age) {
            self.timers.set(Timer::ScanPorts(task), now + delay);
        }
        let is_bound = |port| found.reachable_ports.contains(port) || found.loopback_ports.contains(port);
        match entry.ports.stage {
            StartupStage::ListenGrace if age >= LISTEN_GRACE_PERIOD || watched.iter().all(is_bound) => {
                self.start_checks(now, task)
            }
            StartupStage::Passed => self.mark_running_if_listening(now, task),
            StartupStage::ListenGrace | StartupStage::Checks => {}
        }
        self.report_health(task);
    }

    /// A container that ignores its stop signal serves until it is killed, so the leader must know whether it listens.
    pub(super) fn scan_while_stopping(&mut self, now: Timestamp, task: TaskId) {
        if self.tasks.get(&task).is_some_and(|it| !it.ports.status().listening_ports.is_empty()) {
            self.timers.set(Timer::ScanPorts(task), now + MIN_REPORT_INTERVAL);
        }
    }

    /// Marks the task as running, or waits for its required ports, once its hook and health check (if any) passed.
    pub(super) fn on_checks_passed(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        entry.ports.stage = StartupStage::Passed;
        if entry.ports.is_ready(&entry.assignment, entry.awaits_ports) {
            self.mark_running_if_listening(now, task);
        } else {
            self.timers.set(Timer::ScanPorts(task), now);
        }
    }

    fn mark_running_if_listening(&mut self, now: Timestamp, task: TaskId) {
        let Some(entry) = self.tasks.get_mut(&task) else { return };
        if !entry.ports.is_ready(&entry.assignment, entry.awaits_ports) {
            return;
        }
        if std::mem::take(&mut entry.awaits_ports) {
            self.unsaved_tasks.insert(task);
        }
        let health = entry.readiness.as_ref().and_then(|readiness| readiness.health());
        let (pid, ports) = (entry.status.pid, Some(entry.ports.status().clone()));
        self.advance_status(
            task,
            TaskStatus { pid, health, ports, ..TaskStatus::new(TaskState::Running, now) },
        );
    }
}

fn is_scanned(phase: TaskPhase) -> bool {
    matches!(phase, TaskPhase::Running | TaskPhase::Stopping)
}
