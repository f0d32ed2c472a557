//! The cluster's side of an adoption: awaits, stops and resumes the stack's services.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{GetService, GetStack, ListTasks, TaskView, UpdateService};
use swarm_model::{HealthState, Principal, Service, ServiceSpec, StackState, TaskState};
use tokio::time::{Instant, sleep};

use super::{Result, Run, failure, if_found};

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(25);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The services must run this long without a restart.
const STABLE_PERIOD: Duration = Duration::from_secs(5);
/// The wait for a stop, in addition to the services' grace periods.
const STOP_MARGIN: Duration = Duration::from_mins(1);
const MAX_READY_TIMEOUT: Duration = Duration::from_hours(24);

impl Run<'_> {
    pub(super) async fn services(&self) -> Result<Vec<Arc<Service>>> {
        let stack =
            if_found(self.operations.query(&Principal::Manager, GetStack(self.stack.to_owned())).await)?;
        Ok(stack.map(|it| it.services).unwrap_or_default())
    }

    async fn tasks(&self, service: &str) -> Result<Vec<TaskView>> {
        self.operations
            .query(&Principal::Manager, ListTasks { service: Some(service.to_owned()), node: None })
            .await
    }

    pub(super) async fn await_ready(&self) -> Result {
        let deadline = Instant::now() + self.record.plan.timeout.min(MAX_READY_TIMEOUT) + STABLE_PERIOD;
        let (mut stable_since, mut known, mut cause) =
            (Instant::now(), Vec::new(), "the deployment has not finished".to_owned());
        while Instant::now() < deadline {
            let status = self
                .operations
                .query(&Principal::Manager, GetStack(self.stack.to_owned()))
                .await?
                .stack
                .status
                .clone();
            if !matches!(status.state, StackState::Deploying | StackState::Done) {
                return Err(failure(format!("the deployment failed: {}", status.message)));
            }
            let mut processes = Vec::new();
            for name in &self.record.plan.running {
                let view = self.operations.query(&Principal::Manager, GetService(name.clone())).await?;
                let tasks = self.tasks(name).await?;
                check_not_failed(name, &tasks)?;
                let ready = Vec::from_iter(
                    tasks.iter().filter(|it| is_ready(it)).map(|it| (it.task.id, it.status.pid)),
                );
                if ready.len() < view.desired.max(1) as usize {
                    let last = tasks.iter().filter(|it| !is_ready(it)).max_by_key(|it| it.task.created_at);
                    let detail = last
                        .map(|it| format!("{} {}", it.status.error, it.status.message))
                        .unwrap_or_default();
                    (stable_since, cause) =
                        (Instant::now(), format!("{name} is not ready: {}", detail.trim()));
                }
                processes.extend(ready);
            }
            if processes != known {
                (stable_since, known) = (Instant::now(), processes);
            }
            if status.state == StackState::Done && stable_since.elapsed() >= STABLE_PERIOD {
                return Ok(());
            }
            sleep(READY_POLL_INTERVAL).await;
        }
        Err(failure(format!("timed out: {cause}")))
    }

    async fn set_stopped(&self, name: &str, stopped: bool) -> Result {
        let current =
            if_found(self.operations.query(&Principal::Manager, GetService(name.to_owned())).await)?;
        let Some(it) = current.map(|it| it.service).filter(|it| it.spec.stopped != stopped) else {
            return Ok(());
        };
        let spec = Arc::new(ServiceSpec { stopped, ..(*it.spec).clone() });
        let update =
            UpdateService { service: it.id.to_string(), version: it.version, spec, all_at_once: false };
        self.operations.command(Principal::Manager, update).await.map(drop)
    }

    /// Returns when no task can write any more.
    pub(super) async fn stop_services(&self) -> Result {
        let services = self.services().await?;
        let mut left = services.clone();
        while !left.is_empty() {
            let is_needed =
                |it: &Service| left.iter().any(|other| other.spec.depends_on.contains_key(&it.spec.name));
            let next = left.remove(left.iter().position(|it| !is_needed(it)).unwrap_or(0));
            self.set_stopped(&next.spec.name, true).await?;
        }
        let grace: Duration = services.iter().map(|it| it.spec.task.container.max_stop_time()).sum();
        let deadline = Instant::now() + grace + STOP_MARGIN;
        for service in &services {
            while self.tasks(&service.spec.name).await?.iter().any(|it| !it.status.state.is_final()) {
                if Instant::now() >= deadline {
                    return Err(failure(format!("timed out waiting for {} to stop", service.spec.name)));
                }
                sleep(STOP_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    pub(super) async fn resume_services(&self) -> Result {
        for name in &self.record.stopped_services {
            self.set_stopped(name, false).await?;
        }
        Ok(())
    }
}

fn is_ready(TaskView { task, status, .. }: &TaskView) -> bool {
    task.is_live()
        && status.state == TaskState::Running
        && status.health.is_none_or(|it| it == HealthState::Healthy)
        && !status.restarts.is_some_and(|it| it.is_waiting)
}

/// Ends the wait early, because the project is down until it returns to Docker.
fn check_not_failed(name: &str, tasks: &[TaskView]) -> Result {
    let never_restarts = |it: &TaskView| {
        it.spec.as_ref().is_some_and(|it| it.task.restart.condition == swarm_model::RestartCondition::None)
    };
    for view in tasks {
        let status = &view.status;
        if status.health == Some(HealthState::Unhealthy) && view.task.is_live() {
            return Err(failure(format!("{name} is unhealthy")));
        }
        if let Some(code) = status.exit_code.filter(|_| status.state.is_final() && never_restarts(view)) {
            return Err(failure(format!("{name} has exited with code {code}")));
        }
    }
    Ok(())
}
