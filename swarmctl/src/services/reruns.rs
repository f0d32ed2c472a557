//! Services whose containers have exited: `up`, `start` and `compose run` run them again, as Compose does.
//!
//! Jobs are not run again here, because a job runs only when it changes or its schedule is due.

use swarm_client::Watch;
use swarm_proto::v1;
use v1::restart_policy::Condition;
use v1::update_status::State;

use crate::cli::WaitArgs;
use crate::connection::client::Client;
use crate::failure::{Failure, FailureCode, Result};
use crate::progress;

/// A service counts as failed after this many crashes in a row, the limit that the managers use too.
const MAX_FAILED_RUNS: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunOutcome {
    /// A task runs or will run.
    Unfinished,
    Completed,
    Failed,
}

impl RunOutcome {
    pub fn from_tasks(service: &v1::Service, tasks: &[v1::Task]) -> Self {
        let policy = service.spec.as_ref().and_then(|spec| spec.task.as_ref()?.restart).unwrap_or_default();
        let update = service.update.as_ref().map(v1::UpdateStatus::state);
        let awaits_task =
            update == Some(State::Updating) && tasks.iter().all(|it| it.revision != service.revision);
        let last = tasks.iter().max_by_key(|task| task.meta.map(|meta| meta.created_at));
        let Some(last) = last.filter(|_| !awaits_task) else { return Self::Unfinished };
        let in_place = last.container_restarts().short_runs;
        let keeps_failing = update == Some(State::Paused) || last.restarts.max(in_place) >= MAX_FAILED_RUNS;
        if !tasks.iter().all(v1::Task::has_ended) {
            return if keeps_failing { Self::Failed } else { Self::Unfinished };
        }
        let is_complete = last.state() == v1::TaskState::Complete;
        let has_given_up =
            keeps_failing || policy.max_attempts > 0 && u64::from(last.restarts) >= policy.max_attempts;
        match policy.condition() {
            Condition::None | Condition::OnFailure if is_complete => Self::Completed,
            Condition::None => Self::Failed,
            Condition::OnFailure if has_given_up => Self::Failed,
            Condition::OnFailure | Condition::Any | Condition::Unspecified => Self::Unfinished,
        }
    }
}

/// Waits until the `reruns` have started again, or have completed if one of the `deployed` services requires that.
pub async fn await_reruns(
    client: &Client,
    reruns: &[String],
    deployed: &[v1::ServiceSpec],
    wait: &WaitArgs,
) -> Result<()> {
    let specs = deployed.iter().filter(|spec| !wait.detach && reruns.contains(&spec.name));
    let mut others = Vec::new();
    for spec in sort_by_dependencies(specs.cloned().collect()) {
        if deployed.iter().flat_map(awaited_dependencies).any(|name| name == spec.name) {
            await_completion(client, &spec.name, wait).await?;
        } else {
            others.push(super::get(client, &spec.name).await?);
        }
    }
    progress::wait_settled(client, others, &WaitArgs { quiet: true, ..*wait }).await
}

pub async fn run_again(client: &Client, name: &str) -> Result<v1::Service> {
    super::edit_spec(client, name, |spec| spec.task.get_or_insert_default().force_update += 1).await
}

/// Waits for the services that must complete before `spec` starts.
pub async fn await_dependencies(client: &Client, spec: &v1::ServiceSpec, wait: &WaitArgs) -> Result<()> {
    for name in awaited_dependencies(spec) {
        await_completion(client, name, wait).await?;
    }
    Ok(())
}

pub fn awaited_dependencies(spec: &v1::ServiceSpec) -> impl Iterator<Item = &str> {
    let awaited = spec
        .depends_on
        .iter()
        .filter(|it| it.required && it.condition() == v1::dependency::Condition::Completed);
    awaited.map(|it| it.service.as_str())
}

pub async fn await_completion(client: &Client, name: &str, wait: &WaitArgs) -> Result<()> {
    let (id, hint) = (super::get(client, name).await?.id, format!("swarmctl service logs {name}"));
    let awaited = |watch: &Watch| {
        let service =
            watch.services.get(&id).ok_or_else(|| Failure::failed(format!("service {name} was removed")))?;
        let is_idle = |spec: &v1::ServiceSpec| service.is_stopped() || spec.schedule.is_some();
        if service.spec.as_ref().is_some_and(is_idle) || service.desired_tasks == 0 {
            return Ok(None);
        }
        match RunOutcome::from_tasks(service, &Vec::from_iter(watch.tasks.values().cloned())) {
            RunOutcome::Completed => Ok(None),
            RunOutcome::Failed => {
                Err(Failure::failed(format!("{name} did not complete successfully")).hint(&hint))
            }
            RunOutcome::Unfinished => Ok(Some(())),
        }
    };
    match Watch::service(client, &id).await?.wait(wait.timeout, awaited).await? {
        None => Ok(()),
        Some(()) => {
            Err(Failure::new(FailureCode::Timeout, format!("timed out waiting for {name} to complete"))
                .hint(hint))
        }
    }
}

/// Sorts each service after its dependencies. The members of a cycle keep their order.
pub fn sort_by_dependencies(mut remaining: Vec<v1::ServiceSpec>) -> Vec<v1::ServiceSpec> {
    let mut ordered = Vec::new();
    while !remaining.is_empty() {
        let next = remaining.iter().position(|it| !remaining.iter().any(|other| depends_on(it, other)));
        ordered.push(remaining.remove(next.unwrap_or(0)));
    }
    ordered
}

pub fn is_sidecar_of(spec: &v1::ServiceSpec, primary: &v1::ServiceSpec) -> bool {
    spec.container().is_some_and(|it| it.network_of == primary.name)
}

pub fn depends_on(spec: &v1::ServiceSpec, other: &v1::ServiceSpec) -> bool {
    is_sidecar_of(spec, other) || spec.depends_on.iter().any(|it| it.service == other.name)
}

#[cfg(test)]
mod tests {
    use v1::TaskState::{Complete, Failed, Running};

    use super::*;

    #[test]
    fn a_run_is_over_when_no_task_runs_and_none_will_follow() {
        let table: [(_, _, &[_], _); 11] = [
            (Condition::None, None, &[], RunOutcome::Unfinished),
            (Condition::None, None, &[(2, Running)], RunOutcome::Unfinished),
            (Condition::None, None, &[(1, Failed), (2, Complete)], RunOutcome::Completed),
            (Condition::None, None, &[(1, Complete), (2, Failed)], RunOutcome::Failed),
            (Condition::None, Some(State::Updating), &[(1, Complete)], RunOutcome::Unfinished),
            (Condition::None, Some(State::Completed), &[(1, Complete)], RunOutcome::Completed),
            (Condition::OnFailure, None, &[(2, Complete)], RunOutcome::Completed),
            (Condition::OnFailure, None, &[(2, Failed)], RunOutcome::Unfinished),
            (Condition::OnFailure, Some(State::Paused), &[(2, Failed)], RunOutcome::Failed),
            (Condition::OnFailure, Some(State::Paused), &[(2, Running)], RunOutcome::Failed),
            (Condition::Any, None, &[(2, Complete)], RunOutcome::Unfinished),
        ];
        for (condition, update, tasks, expected) in table {
            let restart = Some(v1::RestartPolicy { condition: condition.into(), ..Default::default() });
            let service = v1::Service {
                revision: 2,
                spec: Some(v1::ServiceSpec {
                    task: Some(v1::TaskSpec { restart, ..Default::default() }),
                    ..Default::default()
                }),
                update: update.map(|state| v1::UpdateStatus { state: state.into(), ..Default::default() }),
                ..Default::default()
            };
            let task = |&(revision, state): &(u64, v1::TaskState)| v1::Task {
                revision,
                meta: Some(v1::Meta { created_at: revision, ..Default::default() }),
                status: Some(v1::TaskStatus { state: state.into(), ..Default::default() }),
                ..Default::default()
            };
            let run = RunOutcome::from_tasks(&service, &tasks.iter().map(task).collect::<Vec<_>>());
            assert_eq!(run, expected, "{condition:?} {update:?} {tasks:?}");
        }
    }
}
