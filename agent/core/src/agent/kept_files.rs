//! Passes the writable layer of a stopped task on to the next task of its slot. See [`Assignment::keeps_files`].

use swarm_model::{Assignment, DesiredState, RestartCondition, TaskId, TaskState};

use super::AgentCore;
use crate::interface::Operation;
use crate::task::TaskEntry;

impl TaskEntry {
    /// Whether the ended task's writable layer can be reused. Usually not after a failure, which it may have caused.
    fn has_reusable_layer(&self) -> bool {
        let spec = &self.assignment.spec;
        let is_usable = match self.status.state {
            TaskState::Shutdown | TaskState::Complete => true,
            TaskState::Failed => {
                // With `keep_unhealthy`, a task that restarts in place ends only when its attempts are used up.
                let has_given_up = spec.restart.condition == RestartCondition::None
                    || spec.restart.max_attempts > 0 && spec.container.keep_unhealthy;
                has_given_up && self.status.exit_code.is_some() && spec.limits.disk_bytes.is_none()
            }
            _ => false,
        };
        is_usable && self.assignment.keeps_files && self.desired_state() != DesiredState::Remove
    }

    /// Returns the operation that keeps or discards the writable layer of an ended task.
    pub(super) fn layer_operation(&self) -> Operation {
        let task = self.assignment.task;
        if self.has_reusable_layer() { Operation::KeepFiles(task) } else { Operation::DiscardFiles(task) }
    }

    /// Whether `replacement` inherits this task's writable layer, and must therefore wait until this task has ended.
    pub(super) fn passes_layer_to(&self, replacement: &Assignment) -> bool {
        let own = &self.assignment;
        if own.keeps_container_files() && replacement.keeps_container_files() {
            return own.service == replacement.service;
        }
        own.keeps_files
            && replacement.keeps_files
            && (own.service, own.slot) == (replacement.service, replacement.slot)
            && (own.desired == DesiredState::Shutdown || self.status.state.is_final())
            && own.spec.force_update == replacement.spec.force_update
            && is_same_container(own, replacement)
    }
}

/// Compares container specs without the host name, which only tasks created since an upgrade have.
fn is_same_container(one: &Assignment, other: &Assignment) -> bool {
    let unnamed =
        |it: &Assignment| swarm_model::ContainerSpec { hostname: None, ..it.spec.container.clone() };
    unnamed(one) == unnamed(other)
}

impl AgentCore {
    /// Deletes a standalone container's writable layer together with the last task of its service. The managers keep
    /// the newest tasks of a slot until the service is removed.
    pub(super) fn release_container_files(&mut self, task: TaskId) {
        let Some(record) = self.removals.get(&task).and_then(|removal| removal.record.as_ref()) else {
            return;
        };
        let service = record.assignment.service;
        if record.assignment.keeps_container_files()
            && !self.tasks.values().any(|it| it.assignment.service == service)
        {
            self.operations.push(Operation::RemoveFilesWith { task, service });
        }
    }

    /// Offers the writable layers of the slot's earlier tasks to a task that is about to start for the first time.
    pub(super) fn inherit_layer(&mut self, replacement: &Assignment) {
        if !replacement.keeps_files
            || replacement.keeps_container_files()
            || self.tasks.get(&replacement.task).is_some_and(|entry| entry.restarts.is_waiting())
        {
            return;
        }
        let earlier =
            self.tasks.values().filter(|it| it.has_reusable_layer() && it.passes_layer_to(replacement));
        let mut earlier: Vec<_> = earlier.map(|it| (it.status.at, it.assignment.task)).collect();
        earlier.sort_unstable();
        let from: Vec<TaskId> = earlier.into_iter().rev().map(|(_, task)| task).collect();
        if !from.is_empty() {
            self.operations.push(Operation::InheritFiles { task: replacement.task, from });
        }
    }
}
