//! Services whose containers have exited: `up`, `start` and `compose run` run them again, as Compose does.
//!
//! Jobs are not run again here, because a job runs only when it changes or its schedule is due.

use std::time::{Duration, Instant};

use swarm_proto::v1;
use v1::restart_policy::Condition;
use v1::update_status::State;

use crate::cli::WaitArgs;
use crate::client::Client;
use crate::failure::{Failure, FailureCode, Result};
use crate::flags::Mode;
use crate::{older_managers, progress};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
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

/// The completed services of a deployment that run again.
#[derive(Default)]
pub struct Reruns {
    /// The requested specs of the services, dependencies first.
    specs: Vec<v1::ServiceSpec>,
    /// Whether the reruns are part of the deploy request, which must then be sent.
    pub are_in_request: bool,
}

impl Reruns {
    /// Finds the completed services of `request`, which `up` runs again. The managers retry the failed ones by themselves.
    ///
    /// With other changes, the reruns are added to `request`, whose deployment orders them. Otherwise they are service
    /// updates, so that the stack gets no revision that a rollback would return to.
    pub async fn plan(
        client: &Client,
        request: &mut v1::DeployStackRequest,
        current: Option<&v1::Stack>,
        changes: &[v1::Change],
    ) -> Result<Self> {
        let (Some(stack), Some(current)) = (&mut request.spec, current) else { return Ok(Self::default()) };
        // Older managers may treat the exit of a service that runs again as a failure, and roll the stack back.
        if !older_managers::has_format_14(client).await? {
            return Ok(Self::default());
        }
        // A service update during a deployment would turn off the deployment's rollback.
        let in_request = !changes.is_empty() || current.state() == v1::stack::State::Deploying;
        let stored = client.list_services().await?;
        // A rerun would wake the services that it uses, although nothing has changed. Only a server is worth that.
        let is_in_stack = |spec: &v1::ServiceSpec| current.services.contains(&spec.name);
        let only_servers =
            !in_request && stored.iter().any(|it| it.asleep && it.spec.as_ref().is_some_and(is_in_stack));
        let mut specs = Vec::new();
        for service in stored.iter().filter(|service| service.running_tasks == 0) {
            let Some(old) = service.spec.as_ref().filter(|it| !it.stopped && !Mode::from_spec(it).is_job())
            else {
                continue;
            };
            let Some(spec) = stack.services.iter_mut().find(|it| it.name == old.name) else { continue };
            if service.desired_tasks == 0
                || service.asleep
                || only_servers && old.routes.is_empty() && old.ports.is_empty()
                || RunOutcome::from_tasks(service, &client.tasks_of(&service.id).await?)
                    != RunOutcome::Completed
            {
                continue;
            }
            if in_request {
                let forced = old.task.as_ref().map_or(0, |task| task.force_update) + 1;
                let task = spec.task.get_or_insert_default();
                task.force_update = task.force_update.max(forced);
            }
            specs.push(spec.clone());
        }
        let specs = sort_by_dependencies(specs);
        Ok(Self { are_in_request: in_request && !specs.is_empty(), specs })
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.specs.iter().map(|spec| spec.name.as_str())
    }

    /// Runs the services again, unless the deploy request does.
    pub async fn start(self, client: &Client, quiet: bool) -> Result<Self> {
        for name in self.names() {
            if !quiet {
                eprintln!("{name} has exited and runs again");
            }
            if !self.are_in_request {
                run_again(client, name).await?;
            }
        }
        Ok(self)
    }

    /// Waits for the reruns and for `rollout`, which reports the deployment's result.
    pub async fn wait_with_rollout(
        &self,
        client: &Client,
        rollout: impl Future<Output = Result<()>>,
        dependants: &[v1::ServiceSpec],
        wait: &WaitArgs,
    ) -> Result<()> {
        if self.are_in_request {
            rollout.await?;
            return self.wait(client, dependants, wait).await;
        }
        self.wait(client, dependants, wait).await?;
        rollout.await
    }

    /// Waits until the services have started again, or have completed if `dependants` require that.
    async fn wait(&self, client: &Client, dependants: &[v1::ServiceSpec], wait: &WaitArgs) -> Result<()> {
        if wait.detach {
            return Ok(());
        }
        let mut others = Vec::new();
        for spec in &self.specs {
            if dependants.iter().flat_map(awaited_dependencies).any(|name| name == spec.name) {
                await_completion(client, &spec.name, wait).await?;
            } else {
                others.push(super::get(client, &spec.name).await?);
            }
        }
        progress::wait_settled(client, others, &WaitArgs { quiet: true, ..*wait }).await
    }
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
    let deadline = Instant::now() + wait.timeout;
    loop {
        let service = super::get(client, name).await?;
        let is_idle = |spec: &v1::ServiceSpec| spec.stopped || spec.schedule.is_some();
        if service.spec.as_ref().is_some_and(is_idle) || service.desired_tasks == 0 {
            return Ok(());
        }
        let failure = match RunOutcome::from_tasks(&service, &client.tasks_of(&service.id).await?) {
            RunOutcome::Completed => return Ok(()),
            RunOutcome::Failed => Failure::failed(format!("{name} did not complete successfully")),
            RunOutcome::Unfinished if Instant::now() >= deadline => {
                Failure::new(FailureCode::Timeout, format!("timed out waiting for {name} to complete"))
            }
            RunOutcome::Unfinished => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        return Err(failure.hint(format!("swarmctl service logs {name}")));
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
