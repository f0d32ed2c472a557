//! Chooses the task that an operator refers to by a service or slot name.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use swarm_manager_core::api::{ApiError, TaskView};
use swarm_model::{Task, TaskState};

const MAX_LISTED_TASKS: usize = 10;

/// Fails unless the service or slot has exactly one running task. `target` is the name that the operator used.
pub fn choose_only_task(target: &str, tasks: Vec<TaskView>) -> Result<TaskView, ApiError> {
    // Two tasks of a slot may run during a replacement. The newer one has the service's current spec, but accepts
    // commands only when its process has started.
    let mut running: BTreeMap<u32, TaskView> = BTreeMap::new();
    let mut other = None;
    // Stopping tasks are chosen only if no other task runs.
    let is_live = |task: &TaskView| has_container(task) && task.task.is_live();
    let any_live = tasks.iter().any(is_live);
    for task in tasks {
        if !has_container(&task) || any_live && !is_live(&task) {
            other = newer_task(other, task);
        } else {
            let slot = task.task.slot;
            let candidates = running.remove(&slot).into_iter().chain([task]);
            let chosen = candidates.max_by_key(|it| (has_process(it), it.task.created_at, it.task.id));
            running.extend(chosen.map(|task| (slot, task)));
        }
    }
    if running.len() > 1 {
        return Err(ApiError::FailedPrecondition(ambiguity_message(target, &running)));
    }
    running.into_values().next().ok_or_else(|| not_running_error(target, other.as_ref()))
}

/// Prefers running tasks to starting or stopping ones, then the lowest slot, so that connections reach the same task.
pub fn choose_best_task(target: &str, tasks: Vec<TaskView>) -> Result<TaskView, ApiError> {
    let (running, others): (Vec<_>, Vec<_>) = tasks.into_iter().partition(has_container);
    let order = |view: &TaskView| {
        let task = &view.task;
        (view.status.state != TaskState::Running, !task.is_live(), task.slot, Reverse(task.created_at))
    };
    let chosen = running.into_iter().min_by_key(order);
    chosen.ok_or_else(|| not_running_error(target, others.into_iter().fold(None, newer_task).as_ref()))
}

/// Returns the task that runs the pre-backup command, preferring a running one, or `None` if no task writes to the
/// volume. Starting and stopping tasks also write, and the backup fails if the command fails in them.
pub fn choose_volume_writer(tasks: &[TaskView]) -> Option<&Task> {
    // The agent has not yet reported the state of a newly assigned task.
    let writes = |view: &&TaskView| has_container(view) || view.status.state == TaskState::Assigned;
    let order = |view: &&TaskView| {
        let task = &view.task;
        (view.status.state != TaskState::Running, !task.is_live(), task.slot, task.id)
    };
    tasks.iter().filter(writes).min_by_key(order).map(|view| &*view.task)
}

/// Whether the task has a container, according to its agent's last report.
pub fn has_container(task: &TaskView) -> bool {
    task.task.outcome.is_none() && (TaskState::Starting..=TaskState::Running).contains(&task.status.state)
}

/// Whether the task's container has started. A task is also in the starting state while its agent launches the container.
pub fn has_process(task: &TaskView) -> bool {
    has_container(task) && (task.status.state == TaskState::Running || task.status.pid.is_some())
}

/// Returns the error for a target without a running task, with the state of its newest task.
pub fn not_running_error(target: &str, newest: Option<&TaskView>) -> ApiError {
    let state = newest.map_or_else(
        || "it has no tasks".to_owned(),
        |task| {
            let state = task.status.state.to_string().to_lowercase();
            let reason = if task.status.error.is_empty() { &task.status.message } else { &task.status.error };
            let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
            format!("{}.{} is {state}{reason}", task.service_name, task.task.slot)
        },
    );
    ApiError::FailedPrecondition(format!("{target:?} is not running: {state}"))
}

fn newer_task(one: Option<TaskView>, other: TaskView) -> Option<TaskView> {
    let age = |view: &TaskView| (view.task.created_at, view.task.id);
    Some(match one {
        Some(one) if age(&one) > age(&other) => one,
        Some(_) | None => other,
    })
}

fn ambiguity_message(target: &str, running: &BTreeMap<u32, TaskView>) -> String {
    let named = running.values().take(MAX_LISTED_TASKS);
    let mut names: Vec<String> = named
        .map(|view| format!("{}.{} on {}", view.service_name, view.task.slot, view.node_hostname))
        .collect();
    if running.len() > MAX_LISTED_TASKS {
        names.push("…".to_owned());
    }
    format!("{target:?} has {} tasks; specify one of: {}", running.len(), names.join(", "))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use swarm_model::{DesiredState, NodeId, ServiceId, TaskId, TaskStatus, Timestamp};

    use super::*;

    /// Parses `slot state age`. A higher age means a newer task.
    fn view(text: &str) -> TaskView {
        let [slot, state, age] = text.split(' ').collect::<Vec<_>>()[..] else { panic!("{text}") };
        let age: u64 = age.parse().unwrap();
        let pid = (state == "starting").then_some(7);
        let state = match state {
            "preparing" => TaskState::Preparing,
            "launching" | "starting" => TaskState::Starting,
            "running" => TaskState::Running,
            "failed" => TaskState::Failed,
            _ => panic!("{state}"),
        };
        let task = Task {
            id: TaskId::from_u128(age.into()),
            service: ServiceId::from_u128(9),
            slot: slot.parse().unwrap(),
            revision: 1,
            version: 1,
            created_at: Timestamp::from_micros(age),
            desired_since: Timestamp::ZERO,
            desired: DesiredState::Running,
            node: Some(NodeId::from_u128(1)),
            address: None,
            not_before: None,
            restarts: 0,
            lease_revoked: false,
            outcome: None,
            named_resources: [].into(),
            networks: [].into(),
            network_of: None,
            inherited_ports: [].into(),
            expected_ports: [].into(),
            host_ports: Vec::new(),
            hostname: None,
        };
        let status = TaskStatus { pid, ..TaskStatus::new(state, Timestamp::ZERO) };
        TaskView {
            task: Arc::new(task),
            status,
            service_name: "web".into(),
            node_hostname: "node-1".into(),
            spec: None,
            networks: Vec::new(),
        }
    }

    fn check(tasks: &[&str], expect: Result<u64, &str>) {
        match (choose_only_task("web", tasks.iter().map(|text| view(text)).collect()), expect) {
            (Ok(chosen), Ok(age)) => {
                assert_eq!(chosen.task.created_at, Timestamp::from_micros(age), "{tasks:?}")
            }
            (Err(error), Err(text)) => assert_eq!(error.to_string(), text),
            (found, expect) => panic!("{found:?}, not {expect:?}"),
        }
    }

    #[test]
    fn the_only_running_task_is_chosen() {
        check(&["1 failed 1", "1 running 2", "1 preparing 3"], Ok(2));
        check(&["1 running 1", "1 starting 2"], Ok(2));
        check(&["1 running 1", "1 launching 2"], Ok(1));
        check(&["1 failed 1", "1 launching 2"], Ok(2));
        check(&[], Err("\"web\" is not running: it has no tasks"));
        check(&["1 failed 1", "1 preparing 2"], Err("\"web\" is not running: web.1 is preparing"));
    }

    #[test]
    fn a_starting_task_runs_the_pre_backup_command() {
        let chosen = |tasks: &[&str]| {
            let views: Vec<TaskView> = tasks.iter().map(|text| view(text)).collect();
            choose_volume_writer(&views).map(|task| task.created_at.as_micros())
        };
        assert_eq!(chosen(&["1 failed 1", "1 starting 2"]), Some(2));
        assert_eq!(chosen(&["1 starting 1", "2 running 2", "3 running 3"]), Some(2));
        assert_eq!(chosen(&["1 failed 1", "1 preparing 2"]), None);
    }

    #[test]
    fn several_running_tasks_are_listed_in_the_error() {
        check(
            &["2 running 1", "1 running 2", "3 failed 1"],
            Err("\"web\" has 2 tasks; specify one of: web.1 on node-1, web.2 on node-1"),
        );
    }
}
