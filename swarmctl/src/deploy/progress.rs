//! Follows a deployment until all its tasks run, then prints its addresses and the command that undoes it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use swarm_client::watch::{Watch, WatchOptions};
use swarm_proto::v1;
use swarm_proto::v1::stack::State;
use swarm_proto::v1::stack::revision::Outcome;
use tonic::Code as Status;

use super::addresses::show_addresses;
use super::{failure_logs, file_rollbacks, preview};
use crate::cli::WaitArgs;
use crate::cli::routes::is_server;
use crate::connection::client::Client;
use crate::failure::{Failure, FailureCode, Result};
use crate::progress::route_auth::require_auth_services;
use crate::progress::route_urls::RouteUrls;
use crate::progress::{
    Goal, ProgressWatcher, SETTLE_TIME, WaitSubject, check_running, describe_closed_port, unhealthy_reason,
    warn_of_port_conflicts, warn_of_waived_ports,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long an agent may take to notice that a task's closed port is open again, e.g. after a sidecar update.
const PORT_RESCAN_TIME: Duration = Duration::from_secs(7);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FollowUntil {
    /// Waits until all tasks have run for this time, while the managers keep monitoring them.
    ///
    /// After any task restart, this behaves like `MonitoringDone`.
    Settled(Duration),
    /// Waits until the managers report the deployment's result.
    MonitoringDone,
}

impl FollowUntil {
    pub const SETTLED: Self = Self::Settled(SETTLE_TIME);
}

pub struct Rollout<'a> {
    pub changes: &'a [v1::Change],
    /// The project paths whose local changes the services do not get.
    pub undelivered: &'a [String],
    /// Whether the previous deployment had not finished, so that its services are awaited too.
    pub supersedes_previous: bool,
    pub until: FollowUntil,
}

pub struct FinishedRollout {
    stack: v1::Stack,
    /// Present if it was read in the same round trip as the stack.
    state: Option<ClusterState>,
}

/// The input of the checks after a rollout.
struct ClusterState {
    lists: Client,
    watch: Watch,
}

impl ClusterState {
    async fn read(client: &Client, stack: &str) -> Result<Self> {
        let it = client.live().snapshot();
        let (watch, ..) = tokio::join!(
            Watch::stack(&it, stack),
            it.get_cluster(),
            it.get_proxy(),
            it.list_nodes(),
            it.list_routes()
        );
        Ok(Self { watch: watch?, lists: it })
    }
}

pub async fn follow(
    client: &Client,
    stack: v1::Stack,
    requested: &[v1::ServiceSpec],
    rollout: &Rollout<'_>,
    started: Instant,
    wait: &WaitArgs,
) -> Result<()> {
    let name = stack.name.clone();
    if wait.detach {
        eprintln!("{name} is being deployed   next: swarmctl stack ps {name}");
        return Ok(());
    }
    let Some(FinishedRollout { stack, state }) = await_rollout(client, stack, rollout, wait).await? else {
        eprintln!(
            "the deployment of {name} is not finished and continues in the cluster   next: swarmctl stack ps {name}"
        );
        return Ok(());
    };
    let ClusterState { lists: ref client, mut watch } = match state {
        Some(state) => state,
        None => ClusterState::read(client, &name).await?,
    };
    let services = services_of(&watch, &stack);
    check_health(&mut watch, &stack, &services).await?;
    let is_unchanged = |service: &&v1::Service| {
        let name = service.name();
        requested.iter().any(|it| it.name == name) && rollout.changes.iter().all(|it| it.name != name)
    };
    // The rollout counts exit code 0 as success. For a server it is an outage, so check that its tasks still run.
    let checked = services.iter().filter(|service| is_unchanged(service) || is_server(service));
    check_running(client, &checked.cloned().collect::<Vec<_>>(), wait).await?;
    require_auth_services(client, &services).await?;
    warn_of_port_conflicts(client, &services).await?;
    if stack.preview.is_some() {
        return preview::report_serving(&client.live(), &stack, &services, started, wait).await;
    }
    let urls = RouteUrls::check(client, &services).await?;
    if rollout.until == FollowUntil::MonitoringDone && !requested.is_empty() {
        urls.require_supplied_certificates(&name)?;
    }
    if wait.quiet {
        return Ok(());
    }
    show_addresses(client, &stack, &services, &urls).await?;
    print_result(&stack, &services, rollout, started);
    Ok(())
}

fn print_result(stack: &v1::Stack, services: &[v1::Service], rollout: &Rollout<'_>, started: Instant) {
    let name = &stack.name;
    let (count, seconds) = (stack.services.len(), started.elapsed().as_secs_f64());
    let is_idle = |service: &v1::Service| service.running_tasks == 0 && !service.is_asleep();
    let state = if !services.is_empty() && services.iter().all(is_idle) {
        "deployed, and no task runs"
    } else {
        "running"
    };
    let services = if count == 1 { "1 service".to_owned() } else { format!("{count} services") };
    if rollout.changes.is_empty() {
        let state = match rollout.undelivered {
            [] => "up to date".to_owned(),
            paths => format!("deployed without any local changes in {}", paths.join(", ")),
        };
        eprintln!("{name} is {state}: {services}   {seconds:.1} s");
        return;
    }
    let mut earlier = stack.revisions.iter().filter(|it| it.number < stack.revision);
    let undo = if earlier.any(|it| !matches!(it.outcome(), Outcome::Failed | Outcome::SupersededDuringCanary))
    {
        format!("swarmctl stack rollback {name}")
    } else {
        format!("swarmctl stack rm {name}")
    };
    eprintln!("{name} is {state}: {services}   {seconds:.1} s   undo: {undo}");
    if stack.state() == State::Deploying {
        eprintln!("the new tasks are still monitored for failures; check the result with: swarmctl stack ls");
    }
}

/// Waits for the rollout, if there is one. Returns `None` if a canary update waits for traffic or an operator.
pub async fn await_rollout(
    client: &Client,
    stack: v1::Stack,
    rollout: &Rollout<'_>,
    wait: &WaitArgs,
) -> Result<Option<FinishedRollout>> {
    let is_finished = matches!(stack.state(), State::Done | State::RolledBack);
    if is_finished && rollout.changes.is_empty() {
        Ok(Some(FinishedRollout { stack, state: None }))
    } else {
        watch_rollout(client, stack, rollout, wait).await
    }
}

fn services_of(watch: &Watch, stack: &v1::Stack) -> Vec<v1::Service> {
    watch
        .services
        .values()
        .filter(|it| stack.services.iter().any(|name| name == it.name()))
        .cloned()
        .collect()
}

/// Fails if a task is unhealthy and will not be replaced, or if a service has closed a port. The managers count such a task as running.
async fn check_health(watch: &mut Watch, stack: &v1::Stack, services: &[v1::Service]) -> Result<()> {
    let keeps_unhealthy = |service: &v1::Service| {
        let container = service.spec.as_ref().and_then(v1::ServiceSpec::container);
        container.is_some_and(|container| container.keep_unhealthy)
    };
    let has_routes = |service: &v1::Service| service.spec.as_ref().is_some_and(|it| !it.routes.is_empty());
    let checked =
        || services.iter().filter(|it| keeps_unhealthy(it) || has_routes(it) || !it.ports.is_empty());
    let tasks_of = |watch: &Watch, service: &v1::Service| {
        Vec::from_iter(watch.tasks.values().filter(|it| it.service_id == service.id).cloned())
    };
    watch
        .wait(PORT_RESCAN_TIME, |watch| {
            Result::Ok(checked().find_map(|it| describe_closed_port(&tasks_of(watch, it))))
        })
        .await?;
    for service in checked() {
        let tasks = tasks_of(watch, service);
        warn_of_waived_ports(&tasks);
        let unhealthy = tasks.iter().find_map(unhealthy_reason).filter(|_| keeps_unhealthy(service));
        if let Some(reason) = unhealthy.or_else(|| describe_closed_port(&tasks)) {
            let name = &stack.name;
            let failure = Failure::failed(format!("{name} is deployed but not healthy")).cause(reason);
            return Err(failure.hint(format!("swarmctl stack logs {name}")));
        }
    }
    Ok(())
}

/// Returns the services whose tasks the deployment waits for.
fn awaited_services(watch: &Watch, stack: &v1::Stack, rollout: &Rollout<'_>) -> Vec<v1::Service> {
    let changed =
        rollout.changes.iter().filter(|it| it.kind == "service" && stack.services.contains(&it.name));
    let changed: BTreeSet<&str> = changed.map(|change| change.name.as_str()).collect();
    // If an earlier deployment is still in progress, all of the stack's services are awaited.
    let awaits_all = changed.is_empty() || rollout.supersedes_previous;
    let mut services = services_of(watch, stack);
    services.retain(|service| {
        // The managers also wait for an earlier canary update of a service that this deployment does not change.
        let has_canary = service.update.as_ref().is_some_and(|update| update.canary.is_some());
        awaits_all || has_canary || changed.contains(service.name())
    });
    services.sort_by(|a, b| a.name().cmp(b.name()));
    // Scheduled jobs are not awaited.
    services.retain(|service| service.spec.as_ref().is_some_and(|spec| spec.schedule.is_none()));
    services
}

async fn start_watcher(
    client: &Client,
    stack: &v1::Stack,
    rollout: &Rollout<'_>,
    wait: &WaitArgs,
) -> Result<(ProgressWatcher, FollowUntil)> {
    let name = &stack.name;
    let options = WatchOptions { stack: name.clone(), needs_each_change: true, ..Default::default() };
    let watch = Watch::open(client, options).await?;
    let services = awaited_services(&watch, stack, rollout);
    // With canary updates, wait for the full result: a later canary can roll back only to a finished deployment.
    let has_canary = services.iter().any(|it| it.spec.as_ref().is_some_and(|spec| spec.canary.is_some()));
    let until = if has_canary { FollowUntil::MonitoringDone } else { rollout.until };
    let subject = WaitSubject { name: name.clone(), details_command: format!("swarmctl stack ps {name}") };
    let mut watcher = ProgressWatcher::of_updates(watch, services, subject, wait)?;
    if let FollowUntil::Settled(time) = until {
        watcher.set_settle_time(time);
    }
    Ok((watcher, until))
}

/// Waits until the managers report the rollout's result or, with `Settled`, until all tasks have run briefly.
async fn watch_rollout(
    client: &Client,
    mut stack: v1::Stack,
    rollout: &Rollout<'_>,
    wait: &WaitArgs,
) -> Result<Option<FinishedRollout>> {
    let name = stack.name.clone();
    let (mut watcher, until) = start_watcher(client, &stack, rollout, wait).await?;
    let (started_at, mut log_tail) = (stack.meta.unwrap_or_default().updated_at, None);
    let (own, mut has_settled, mut is_held, mut state) = (stack.clone(), false, false, None);
    let mut crashes = failure_logs::CrashReporter::new(started_at, wait);
    loop {
        check_not_superseded(&own, &stack)?;
        // The logs are fetched early, because a rollback may remove the service and its logs.
        if log_tail.is_none()
            && matches!(stack.state(), State::RollingBack | State::RolledBack | State::Failed)
        {
            log_tail = Some(failure_logs::last_log_lines(client, &stack, started_at).await);
        }
        let cause = || format!("{}{}", stack.message, log_tail.as_deref().unwrap_or_default());
        match stack.state() {
            State::Deploying if has_settled => break,
            State::Deploying if is_held => {
                watcher.finish();
                return Ok(None);
            }
            State::Done => break,
            State::Deploying | State::RollingBack => {
                if let Some(reason) = watcher.unhealthy_task() {
                    let what = format!(
                        "stack {name} is not healthy; its deployment continues if the failing health check passes later"
                    );
                    return Err(Failure::failed(what)
                        .cause(reason)
                        .hint(format!("swarmctl stack logs {name}")));
                }
            }
            State::Failed => {
                let failure = Failure::failed(format!("deployment of stack {name} failed")).cause(cause());
                return Err(
                    failure.hint(format!("swarmctl explain stack {name}   or: swarmctl stack logs {name}"))
                );
            }
            State::RolledBack => {
                file_rollbacks::await_files(client, &stack).await;
                let what = format!("stack {name} failed to deploy and was rolled back");
                let failure = Failure::new(FailureCode::RolledBack, what).cause(cause());
                return Err(
                    failure.hint(format!("swarmctl stack logs {name}   or: swarmctl stack ps {name}"))
                );
            }
            State::Removing => {
                return Err(Failure::failed(format!("stack {name} was removed during this deployment")));
            }
        }
        crashes.print_new(client, &stack, &mut watcher).await;
        // The interval starts after all requests, because only the watcher notices Ctrl-C and the timeout.
        let last_poll = Instant::now();
        has_settled = false;
        while !has_settled && last_poll.elapsed() < POLL_INTERVAL {
            watcher.next().await?;
            has_settled = until != FollowUntil::MonitoringDone
                && stack.state() == State::Deploying
                && watcher.has_settled()
                && !watcher.has_rolled_back(started_at);
        }
        is_held = watcher.is_canary_waiting() && !watcher.has_rolled_back(started_at);
        let final_state = OptionFuture::from(has_settled.then(|| ClusterState::read(client, &name)));
        let results = tokio::join!(get(client, &name), final_state);
        (stack, state) = (results.0?, results.1);
    }
    watcher.catch_up();
    watcher.finish();
    file_rollbacks::await_files(client, &stack).await;
    Ok(Some(FinishedRollout { stack, state: state.transpose()? }))
}

/// Fails if another deployment has replaced `own`, the one being followed. Its automatic rollback does not count.
fn check_not_superseded(own: &v1::Stack, current: &v1::Stack) -> Result<()> {
    let name = &own.name;
    let created = |stack: &v1::Stack| stack.meta.map(|meta| meta.created_at);
    if created(own) != created(current) {
        return Err(Failure::failed(format!(
            "stack {name} was removed and recreated during this deployment"
        )));
    }
    let is_rollback = current.revision == own.revision + 1
        && matches!(current.state(), State::RollingBack | State::RolledBack | State::Failed);
    if current.revision == own.revision || is_rollback {
        return Ok(());
    }
    let by = current.revisions.iter().rfind(|it| it.number > own.revision && !it.by.is_empty());
    let cause = match by {
        Some(other) => format!("{} deployed revision {} in the meantime", other.by, other.number),
        None => format!("the stack is now at revision {}", current.revision),
    };
    let what =
        format!("revision {} of stack {name} was superseded before its rollout finished", own.revision);
    Err(Failure::failed(what).cause(cause).hint(format!("swarmctl stack history {name}")))
}

async fn get(client: &Client, name: &str) -> Result<v1::Stack> {
    let response = client.retry(|| {
        let (mut stacks, name) = (client.stacks(), name.to_owned());
        async move { stacks.get(v1::GetStackRequest { name }).await }
    });
    Ok(response.await?.into_inner())
}

pub async fn await_removal(
    client: &Client,
    stack: v1::Stack,
    services: Vec<v1::Service>,
    wait: &WaitArgs,
) -> Result<()> {
    let name = stack.name;
    let subject = WaitSubject { name: name.clone(), details_command: "swarmctl task ls".to_owned() };
    let mut watcher = ProgressWatcher::start(client, services, Goal::Removed, subject, wait).await?;
    let mut last_poll = Instant::now();
    loop {
        while last_poll.elapsed() < POLL_INTERVAL {
            watcher.next().await?;
        }
        last_poll = Instant::now();
        match client.stacks().get(v1::GetStackRequest { name: name.clone() }).await {
            Err(status) if status.code() == Status::NotFound => return Ok(()),
            // Other errors are retried, because the leader may change during the wait.
            Ok(_) | Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_deployed_revision_and_its_rollback_decide_the_result() {
        let stack =
            |revision, state: State| v1::Stack { revision, state: state.into(), ..Default::default() };
        let is_own = |current| check_not_superseded(&stack(2, State::Deploying), &current).is_ok();
        assert!(is_own(stack(2, State::Done)));
        assert!(is_own(stack(3, State::RolledBack)));
        assert!(!is_own(stack(3, State::Deploying)));
        assert!(!is_own(stack(3, State::Done)));
        assert!(!is_own(stack(4, State::RolledBack)));
        let meta = Some(v1::Meta { created_at: 1, ..Default::default() });
        assert!(!is_own(v1::Stack { meta, ..stack(2, State::Done) }));
    }
}
