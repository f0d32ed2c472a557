//! Reads the state of a task, and the reason for that state, from its status.

use swarm_proto::v1;

/// The state names that [`state_name`] returns.
pub const TASK_STATES: [&str; 12] = [
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
    "complete",
    "shutdown",
    "failed",
    "rejected",
    "orphaned",
];

pub fn state_name(state: v1::TaskState) -> String {
    state.as_str_name().trim_start_matches("TASK_STATE_").to_lowercase()
}

/// Returns the task's error, or else its status message.
pub fn reason(task: &v1::Task) -> &str {
    task.status
        .as_ref()
        .map_or("", |status| if status.error.is_empty() { &status.message } else { &status.error })
}

/// Describes a task that should run but fails its health check.
pub fn unhealthy_reason(task: &v1::Task) -> Option<String> {
    let health = task.status.as_ref().map(v1::TaskStatus::health);
    (task.is_live() && health == Some(v1::HealthState::Unhealthy)).then(|| {
        format!("{}.{} is unhealthy and keeps running: {}", task.service_name, task.slot, reason(task))
    })
}

/// Returns the restarts of the container within this task, which do not change the task's state.
pub fn restarts(task: &v1::Task) -> Option<v1::ContainerRestarts> {
    task.status.as_ref()?.restarts
}

pub fn has_restarted(task: &v1::Task) -> bool {
    task.restarts > 0 || restarts(task).is_some_and(|it| it.count > 0)
}

pub fn should_run(task: &v1::Task) -> bool {
    task.desired <= v1::DesiredState::Running as i32
}

pub fn has_completed(task: &v1::Task) -> bool {
    task.state() == v1::TaskState::Complete
}

pub fn has_failed(task: &v1::Task) -> bool {
    matches!(task.state(), v1::TaskState::Failed | v1::TaskState::Rejected)
}
