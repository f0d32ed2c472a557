//! `exec` and `cp` wait for a task that is about to start, because `up -d` returns before its containers exist.
//!
//! The wait never fails. The request that follows reports why no task runs.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use swarm_client::Watch;
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::services;
use crate::services::reruns::{self, RunOutcome};

/// How long to wait for a starting task, which may need an image pull or a dependency's first health check.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for a task that has no node or keeps exiting.
const STUCK_TASK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the replacement of an outdated task that still runs.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const NOTICE_AFTER: Duration = Duration::from_secs(3);

/// The tasks of a service that the user selected.
#[derive(Debug, Default)]
struct TaskSelection {
    slot: Option<u32>,
    id: Option<String>,
    /// Whether to wait for a task of the new revision during an update.
    prefers_new_revision: bool,
}

/// Waits until `target` has a container, and wakes its service if needed. `target` is a task ID, `SERVICE.SLOT` or a service name.
pub async fn await_task(client: &Client, target: &str) {
    let (mut tasks, request) = (client.tasks(), v1::GetTaskRequest { task: target.to_owned() });
    let (task, service) = tokio::join!(tasks.get(request), swarm_client::control::get(client, target));
    let (service, selection) = match task {
        Ok(found) if has_running_container(found.get_ref()) => return,
        Ok(found) => {
            let v1::Task { id, service_id, service_name, slot, .. } = found.into_inner();
            let id = (target != format!("{service_name}.{slot}")).then_some(id);
            (service_id, TaskSelection { slot: Some(slot), id, prefers_new_revision: false })
        }
        Err(status) if status.code() != tonic::Code::NotFound => return,
        Err(_) if service.is_ok_and(|it| it.running_tasks > 0 && it.update.is_none() && !it.is_asleep()) => {
            return;
        }
        // No such task exists yet, so parse the target as `SERVICE.SLOT` or as a service name.
        Err(_) => match target.rsplit_once('.').and_then(|(name, slot)| Some((name, slot.parse().ok()?))) {
            Some((name, slot)) => {
                (name.to_owned(), TaskSelection { slot: Some(slot), ..TaskSelection::default() })
            }
            None => (target.to_owned(), TaskSelection::default()),
        },
    };
    wait(client, &service, &selection).await;
}

/// Waits for a replica on behalf of a Compose command, which must reach the new container after `up -d`.
pub async fn await_replica(client: &Client, service: &str, slot: Option<u32>) {
    wait(client, service, &TaskSelection { slot, id: None, prefers_new_revision: true }).await;
}

async fn wait(client: &Client, name: &str, selection: &TaskSelection) {
    let (started, mut has_notified) = (Instant::now(), false);
    let Ok(v1::Service { id, .. }) = services::get(client, name).await else { return };
    let Ok(mut watch) = Watch::service(client, &id).await else { return };
    while let Some(service) = watch.services.get(&id) {
        if service.is_asleep()
            && selection.id.is_none()
            && let Err(failure) = services::wake(client, name).await
        {
            return eprintln!("warning: {name} is asleep, and cannot be woken: {failure}");
        }
        let tasks = Vec::from_iter(watch.tasks.values().cloned());
        let (Some(limit), Some(spec)) = (wait_timeout(service, &tasks, selection), &service.spec) else {
            return;
        };
        if started.elapsed() >= limit {
            return;
        }
        if started.elapsed() >= NOTICE_AFTER {
            if has_failed_dependency(client, spec).await {
                return;
            }
            // Print the notice only on a terminal, because scripts may capture stderr as the command's own output.
            if std::io::stderr().is_terminal() && !std::mem::replace(&mut has_notified, true) {
                eprintln!("waiting up to {} s for {} to start", limit.as_secs(), spec.name);
            }
        }
        if watch.refresh().await.is_err() {
            return;
        }
    }
}

async fn has_failed_dependency(client: &Client, spec: &v1::ServiceSpec) -> bool {
    for name in reruns::awaited_dependencies(spec) {
        if let Ok(service) = services::get(client, name).await
            && let Ok(tasks) = client.tasks_of(&service.id).await
            && RunOutcome::from_tasks(&service, &tasks) == RunOutcome::Failed
        {
            return true;
        }
    }
    false
}

/// Returns the total time to wait in this state, or `None` if a container exists or none is expected.
fn wait_timeout(service: &v1::Service, tasks: &[v1::Task], selection: &TaskSelection) -> Option<Duration> {
    let spec = service.spec.as_ref().filter(|_| !service.is_stopped())?;
    let is_selected = |task: &&v1::Task| {
        selection.slot.is_none_or(|slot| slot == task.slot)
            && selection.id.as_ref().is_none_or(|id| *id == task.id)
    };
    let selected = || tasks.iter().filter(is_selected);
    let update = service.update.as_ref().filter(|it| it.state() == v1::update_status::State::Updating);
    let is_current = |task: &v1::Task| task.revision == service.revision;
    if selected().any(has_running_container) {
        let is_replaced = selection.prefers_new_revision && update.is_some_and(|it| it.canary.is_none());
        let has_current = selected().any(|task| has_running_container(task) && is_current(task));
        return (is_replaced && !has_current).then_some(REPLACEMENT_TIMEOUT);
    }
    if let Some(next) = selected().rfind(|task| task.is_live()) {
        let exits = next.restarts + next.container_restarts().short_runs;
        return Some(if next.node_id.is_empty() || exits > 1 { STUCK_TASK_TIMEOUT } else { START_TIMEOUT });
    }
    // No task is starting. Wait briefly if one is expected: the managers create tasks shortly after a change.
    let has_slot = selection.slot.unwrap_or(1) <= service.desired_tasks;
    let has_exited = |task: &v1::Task| {
        task.desired() == v1::DesiredState::Running && (update.is_none() || is_current(task))
    };
    (has_slot && selection.id.is_none() && spec.schedule.is_none() && !selected().any(has_exited))
        .then_some(STUCK_TASK_TIMEOUT)
}

/// Whether the task should run and has a container. A starting task has one only once it reports a PID.
fn has_running_container(task: &v1::Task) -> bool {
    let has_process = |status: &v1::TaskStatus| {
        status.state() == v1::TaskState::Running
            || status.pid != 0 && !status.restarts.is_some_and(|it| it.is_waiting)
    };
    task.is_live() && task.status.as_ref().is_some_and(has_process)
}

#[cfg(test)]
mod tests {
    use v1::DesiredState as Desired;
    use v1::TaskState as State;

    use super::*;

    fn task(revision: u64, desired: Desired, state: State) -> v1::Task {
        let status = Some(v1::TaskStatus { state: state.into(), ..Default::default() });
        let node_id = "n".to_owned();
        v1::Task { slot: 1, revision, node_id, desired: desired.into(), status, ..Default::default() }
    }

    #[test]
    fn only_a_task_that_is_expected_is_awaited() {
        let current = |desired, state| task(2, desired, state);
        let old = task(1, Desired::Running, State::Running);
        let mut launched = current(Desired::Running, State::Starting);
        launched.status.get_or_insert_default().pid = 7;
        let prepared = current(Desired::Ready, State::Ready);
        let table = [
            (false, vec![], Some(STUCK_TASK_TIMEOUT)),
            (false, vec![prepared.clone()], Some(START_TIMEOUT)),
            (false, vec![current(Desired::Running, State::Starting)], Some(START_TIMEOUT)),
            (false, vec![launched.clone()], None),
            (false, vec![v1::Task { restarts: 2, ..prepared.clone() }], Some(STUCK_TASK_TIMEOUT)),
            (false, vec![v1::Task { node_id: String::new(), ..prepared.clone() }], Some(STUCK_TASK_TIMEOUT)),
            (false, vec![current(Desired::Running, State::Complete)], None),
            (false, vec![current(Desired::Shutdown, State::Shutdown)], Some(STUCK_TASK_TIMEOUT)),
            (false, vec![old.clone()], None),
            (true, vec![old.clone(), prepared.clone()], Some(REPLACEMENT_TIMEOUT)),
            (true, vec![task(1, Desired::Shutdown, State::Running), prepared], Some(START_TIMEOUT)),
            (true, vec![old, launched], None),
        ];
        for (row, (is_updating, tasks, expected)) in table.into_iter().enumerate() {
            let state = v1::update_status::State::Updating.into();
            let mut service = v1::Service {
                revision: 2,
                desired_tasks: 1,
                spec: Some(v1::ServiceSpec::default()),
                update: is_updating.then(|| v1::UpdateStatus { state, ..Default::default() }),
                ..Default::default()
            };
            let selection = |slot| TaskSelection { slot, id: None, prefers_new_revision: true };
            assert_eq!(wait_timeout(&service, &tasks, &selection(None)), expected, "row {row}");
            let timeout = wait_timeout(&service, &tasks, &selection(Some(2)));
            assert_eq!(timeout, None, "row {row}, no such replica");
            service.set_lifecycle(v1::Lifecycle::Stopped);
            assert_eq!(wait_timeout(&service, &tasks, &selection(None)), None, "row {row}, stopped");
        }
    }
}
