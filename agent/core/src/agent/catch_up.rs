//! Delays the stops at the start of a session until this node's load balancers have the session's tables.
//!
//! Before the leader stops a task, it waits until the connected nodes have taken it out of their load balancers. A node
//! that was away gets the stop together with the tables, and its clients would still be sent to the stopped task.

use std::time::Duration;

use swarm_model::{DesiredState, PortMode, TaskId, Timestamp};

use super::AgentCore;
use crate::timers::Timer;

/// The longest delay of a stop, counted from the manager's welcome.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

impl AgentCore {
    pub(super) fn start_catch_up(&mut self, now: Timestamp) {
        self.timers.set(Timer::CatchUp, now + CATCH_UP_TIMEOUT);
    }

    /// Holds only a stop that the managers have requested and that has not begun.
    pub(super) fn stop_or_hold(&mut self, now: Timestamp, task: TaskId) {
        let may_wait = self.tasks.get(&task).is_some_and(|entry| {
            entry.desired_state() > DesiredState::Running && entry.stopping_since.is_none()
        });
        if may_wait && self.timers.is_set(Timer::CatchUp) {
            self.held_stops.insert(task);
        } else {
            self.stop_task(now, task);
        }
    }

    pub(super) fn release_held_stops(&mut self) {
        if self.timers.is_set(Timer::CatchUp) && self.has_outdated_backends() {
            return;
        }
        self.timers.clear(Timer::CatchUp);
        self.dirty_tasks.append(&mut self.held_stops);
    }

    /// Whether a running task may be a backend in a kernel table from an earlier session.
    fn has_outdated_backends(&self) -> bool {
        let has_mesh = self.mesh.table.is_from_session() && self.mesh.applied_version().is_some();
        let has_networks = self.networks.table.is_from_session() && self.networks.applied_version().is_some();
        self.tasks.values().filter(|entry| entry.may_run()).map(|entry| &entry.assignment).any(|it| {
            !has_mesh && it.ports.iter().any(|port| port.mode == PortMode::Ingress)
                || !has_networks && !it.networks.is_empty()
        })
    }
}
