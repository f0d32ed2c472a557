//! Keeps services stopped while a command replaces several volumes. See ADR 43.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use swarm_client::Watch;
use swarm_model::VolumeHold;
use swarm_proto::v1;
use tokio::time::sleep;

use crate::cli::WaitArgs;
use crate::commands::restore::run::CONTINUES_WARNING;
use crate::connection::client::Client;
use crate::connection::task_stream::undo::undo_id;
use crate::display::interrupt;
use crate::failure::{Failure, FailureCode, Result};
use crate::progress;
use crate::services::reruns::RunOutcome;
use crate::services::{self, control};

pub struct Hold<'a> {
    client: &'a Client,
    /// The services that may run a task with the volumes.
    pub services: Vec<String>,
    wait: WaitArgs,
}

impl<'a> Hold<'a> {
    pub async fn plan(client: &'a Client, users: &BTreeSet<&String>, timeout: Duration) -> Result<Self> {
        let mut services = Vec::new();
        for service in &client.list_services().await? {
            let Some(spec) =
                service.spec.as_ref().filter(|spec| !service.is_stopped() && users.contains(&spec.name))
            else {
                continue;
            };
            // Starting a service that has completed, e.g. a migration, would run it again.
            let tasks = client.tasks_of(&service.id).await?;
            if spec.schedule.is_some() || RunOutcome::from_tasks(service, &tasks) != RunOutcome::Completed {
                services.push(spec.name.clone());
            }
        }
        Ok(Self { client, services, wait: WaitArgs { detach: false, quiet: false, timeout } })
    }

    /// Stops the services, runs `replace`, and starts the services again. The hold has the command's [`undo_id`].
    /// `advice` says how to repeat the operation.
    pub async fn run(
        &self,
        request: v1::HoldVolumesRequest,
        advice: &str,
        replace: impl AsyncFnOnce() -> Result<()>,
    ) -> Result<()> {
        let (client, wait, id) = (self.client, &self.wait, undo_id());
        let not_started = |it: Failure| it.with_subject("the data was replaced, but a service did not start");
        let is_run_by_leader = request.operation() == v1::VolumeOperation::Restore;
        client.volumes().hold(v1::HoldVolumesRequest { id: id.clone(), ..request }).await?;
        // Unless the leader runs the restore, a lost update is harmless: the hold times out.
        let update = async |event: v1::HoldEvent| {
            let request =
                v1::UpdateHoldRequest { id: id.clone(), event: event.into(), volume: String::new() };
            let sent = client.retry(|| async { client.volumes().update_hold(request.clone()).await }).await;
            if sent.is_err_and(|it| swarm_client::is_transient(&it))
                && is_run_by_leader
                && event == v1::HoldEvent::Finish
            {
                eprintln!("{CONTINUES_WARNING}");
            }
        };
        let renewals = async {
            loop {
                sleep(VolumeHold::RENEWAL_INTERVAL).await;
                update(v1::HoldEvent::Renew).await;
            }
        };
        let work = async {
            if is_run_by_leader {
                eprintln!(
                    "Stopping the services. The cluster finishes the restore without this command; Ctrl-C cancels it."
                );
                self.services.iter().for_each(|name| println!("{name}"));
            } else {
                self.await_stop().await?;
            }
            replace().await?;
            // This also starts dependencies and failed services. The held services follow when the hold ends.
            let specs = client
                .list_services()
                .await?
                .into_iter()
                .filter(|it| !it.is_stopped())
                .filter_map(|it| it.spec);
            let names: Vec<_> =
                specs.filter(|it| self.services.contains(&it.name)).map(|it| it.name).collect();
            control::start(client, &names, &WaitArgs { detach: true, ..*wait }).await.map_err(not_started)
        };
        let result = tokio::select! {
            result = work => Some(result),
            () = interrupt::wait_for_ctrl_c() => None,
            never = renewals => never,
        };
        // After an error, the leader may still use the hold. Otherwise it has finished it.
        if !(is_run_by_leader && matches!(result, Some(Err(_)))) {
            update(v1::HoldEvent::Finish).await;
        }
        let Some(result) = result else { std::process::exit(interrupt::EXIT_INTERRUPTED) };
        if is_run_by_leader && result.as_ref().is_err_and(Failure::has_hint) {
            return result;
        }
        result.map_err(|it| it.hint(format!("fix the cause and {advice}. If only some data was replaced, the services stay stopped; see swarmctl status")))?;
        self.await_start().await.map_err(not_started)
    }

    async fn await_stop(&self) -> Result<()> {
        let started_at = Instant::now();
        if !self.services.is_empty() {
            eprintln!(
                "Stopping the services. If this command is interrupted, swarmctl status shows how to continue."
            );
        }
        for name in &self.services {
            let service = services::get(self.client, name).await?;
            let timeout = if self.wait.timeout.is_zero() { Duration::MAX } else { self.wait.timeout };
            let mut watch = Watch::service(self.client, &service.id).await?;
            if watch
                .wait_for_tasks(timeout.saturating_sub(started_at.elapsed()), |it| !it.has_ended())
                .await?
                .is_some()
            {
                return Err(Failure::new(
                    FailureCode::Timeout,
                    format!("timed out waiting for service {name} to stop"),
                ));
            }
            println!("{name}");
        }
        Ok(())
    }

    async fn await_start(&self) -> Result<()> {
        let mut resumed = Vec::new();
        for name in &self.services {
            let service = services::get(self.client, name).await?;
            resumed.extend(
                (service.completed_tasks.is_none()
                    && service.current_lifecycle() != swarm_model::Lifecycle::Stopped)
                    .then_some(service),
            );
        }
        progress::wait_settled(self.client, resumed.clone(), &self.wait).await?;
        progress::check_running(self.client, &resumed, &self.wait).await
    }
}
