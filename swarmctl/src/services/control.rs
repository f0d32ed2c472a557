//! `stop`, `start` and `kill`.
//!
//! A sidecar stops and starts with its primary service. As in Compose, dependents stop before their dependencies, and
//! starting a service also starts the stopped and exited services that it requires.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use swarm_client::control;
use swarm_model::{Lifecycle, TaskSpec};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use super::reruns::{self, depends_on, is_sidecar_of, sort_by_dependencies};
use crate::cli::flags::Mode;
use crate::cli::{StopTimeout, WaitArgs};
use crate::connection::client::Client;
use crate::connection::task_stream;
use crate::failure::{Failure, FailureCode, Result};
use crate::progress::{self, Goal};

/// The maximum number of requests in flight. A node accepts 128 concurrent requests for its tasks.
const MAX_PARALLEL_REQUESTS: usize = 16;
const DEFAULT_GRACE_SECONDS: u32 = 10;
/// How long `kill` waits for a pre-stop hook or for open requests before it sends SIGKILL directly.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn stop(client: &Client, names: &[String], wait: &WaitArgs) -> Result<()> {
    let mut remaining = select_services(client, names, |other, it| is_sidecar_of(&other.spec, it)).await?;
    // The managers delay a service's stop until its dependents, if marked as stopped first, have exited.
    let mut marked = Vec::new();
    while !remaining.is_empty() {
        let is_needed = |it: &Selected| remaining.iter().any(|other| depends_on(&other.spec, &it.spec));
        let (mut later, mut now): (Vec<_>, Vec<_>) = remaining.iter().cloned().partition(is_needed);
        if now.is_empty() {
            std::mem::swap(&mut now, &mut later);
        }
        marked.extend(mark_stopped(client, &now).await?);
        remaining = later;
    }
    wait_until_stopped(client, &marked, wait).await
}

/// Whether a service starts although an interrupted restore has replaced only some of its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MixedDataPolicy {
    Accept,
    Refuse,
}

pub async fn start(client: &Client, names: &[String], wait: &WaitArgs) -> Result<()> {
    start_with(client, names, MixedDataPolicy::Accept, wait).await
}

pub async fn start_with(
    client: &Client,
    names: &[String],
    policy: MixedDataPolicy,
    wait: &WaitArgs,
) -> Result<()> {
    let is_required = |Selected { service, spec: other, .. }: &Selected, selected: &v1::ServiceSpec| {
        let required = selected.depends_on.iter().any(|it| it.required && it.service == other.name);
        let is_attached = is_sidecar_of(other, selected) || is_sidecar_of(selected, other);
        required || service.is_stopped() && is_attached
    };
    // Specs are updated in dependency order without waiting, because the managers delay dependent tasks.
    let selected = select_services(client, names, is_required).await?;
    let specs = sort_by_dependencies(selected.iter().map(|it| it.spec.clone()).collect());
    let (mut started, mut awaited) = (Vec::new(), Vec::new());
    for chosen in specs.iter().filter_map(|spec| selected.iter().find(|it| it.spec.name == spec.name)) {
        let spec = &chosen.spec;
        let service = match start_service(client, chosen, policy).await? {
            Some(service) => service,
            None if chosen.is_named => chosen.service.clone(),
            None => continue,
        };
        println!("{}", spec.name);
        if Mode::from_spec(spec).is_job() {
            continue;
        }
        if specs.iter().flat_map(reruns::awaited_dependencies).any(|name| name == spec.name) {
            awaited.push(&spec.name);
        } else {
            started.push(service);
        }
    }
    if wait.detach {
        return Ok(());
    }
    for name in awaited {
        reruns::await_completion(client, name, wait).await?;
    }
    progress::wait_settled(client, started.clone(), wait).await?;
    progress::check_running(client, &started, wait).await
}

/// Starts a stopped, asleep or exited service. Returns `None` if the service needed no change.
async fn start_service(
    client: &Client,
    Selected { service: before, spec, .. }: &Selected,
    policy: MixedDataPolicy,
) -> Result<Option<v1::Service>> {
    let mut service = match before.is_stopped() {
        true => super::print_warnings(control::start(client, before, |_| {}).await?),
        false => super::get(client, &spec.name).await?,
    };
    let lifecycle = service.current_lifecycle();
    if lifecycle == Lifecycle::MixedData {
        if policy == MixedDataPolicy::Refuse {
            let failure = Failure::failed(format!("service {} was not started", spec.name));
            return Err(failure
                .cause("it has the mixed data of an interrupted restore")
                .hint("swarmctl status"));
        }
        eprintln!("warning: service {} starts with the mixed data of an interrupted restore", spec.name);
        client.volumes().accept_mixed_data(v1::AcceptMixedDataRequest { service: service.id }).await?;
        service = super::get(client, &spec.name).await?;
    }
    if service.is_asleep() {
        return super::wake(client, &service.id).await.map(Some);
    }
    if before.is_stopped() {
        return Ok(Some(service));
    }
    let tasks = client.tasks_of(&service.id).await?;
    let is_suspended =
        lifecycle.stops_tasks() && tasks.iter().all(|it| it.desired() != v1::DesiredState::Running);
    if is_suspended {
        return Ok(Some(service));
    }
    if Mode::from_spec(spec).is_job() || tasks.is_empty() || !tasks.iter().all(v1::Task::has_ended) {
        return Ok(None);
    }
    // Docker also starts a container that exited by itself.
    reruns::run_again(client, &spec.name).await.map(Some)
}

/// Sends `signal` to PID 1 of the running tasks. SIGKILL also stops the services.
pub async fn kill(client: &Client, names: &[String], signal: &str, wait: &WaitArgs) -> Result<()> {
    let selected = select_services(client, names, |other, selected| {
        is_kill_signal(signal) && is_sidecar_of(&other.spec, selected)
    })
    .await?;
    let mut tasks = Vec::new();
    for Selected { service, .. } in &selected {
        tasks.extend(client.tasks_of(&service.id).await?.into_iter().filter(v1::Task::has_container));
    }
    tasks.retain(|task| !task.container_restarts().is_waiting);
    if is_kill_signal(signal) {
        return kill_and_stop(client, &selected, &tasks, wait).await;
    }
    if tasks.is_empty() {
        return Err(Failure::failed(format!("no running task found for {}", names.join(", ")))
            .hint("swarmctl ps --all"));
    }
    return_first_failure(send_signal(client, &tasks, signal).await)?;
    let is_signalled = |spec: &&v1::ServiceSpec| tasks.iter().any(|task| task.service_name == spec.name);
    selected.iter().map(|it| &it.spec).filter(is_signalled).for_each(|spec| println!("{}", spec.name));
    Ok(())
}

/// Marks the services as stopped before killing their tasks, so that nothing restarts. The first request checks
/// the caller's role, and keeps the tasks from handling the stop signal. It leaves them running if the client vanishes.
async fn kill_and_stop(
    client: &Client,
    selected: &[Selected],
    tasks: &[v1::Task],
    wait: &WaitArgs,
) -> Result<()> {
    let no_grace_period = What::SetStopTimeout(v1::SetStopTimeout::default());
    let (denied, unreached): (Vec<_>, Vec<_>) = send_to_each(client, tasks, no_grace_period.clone())
        .await
        .into_iter()
        .partition(|failure| failure.code == FailureCode::NotAllowed);
    let marked = async {
        return_first_failure(denied)?;
        mark_stopped(client, selected).await
    };
    let marked = marked.await;
    for Selected { spec, .. } in selected.iter().filter(|_| marked.is_err()) {
        let own = Vec::from_iter(tasks.iter().filter(|it| it.service_name == spec.name).cloned());
        send_to_each(client, &own, own_grace_period(spec)).await;
    }
    let stopped = marked?;
    // A task that waits for its dependants or for open requests must do no more work.
    send_signal(client, tasks, "STOP").await;
    // A task that was still starting has no container to signal yet.
    let names: Vec<String> = selected.iter().map(|it| it.spec.name.clone()).collect();
    super::stop_timeout::set(client, &names, StopTimeout { stop_timeout: Some(0), min_stop_timeout: None })
        .await?;
    // The agent kills the tasks. A task that dies before its agent receives the stop counts as failed and loses its
    // files. Errors are ignored, because a task may have exited already.
    send_to_each(client, tasks, no_grace_period).await;
    unreached.iter().for_each(|failure| eprintln!("warning: {}", failure.to_one_line()));
    let mut waiting = std::pin::pin!(wait_until_stopped(client, &stopped, wait));
    if let Ok(result) = tokio::time::timeout(KILL_TIMEOUT, &mut waiting).await {
        return result;
    }
    send_signal(client, tasks, "KILL").await;
    waiting.await
}

fn is_kill_signal(signal: &str) -> bool {
    signal.parse::<u8>() == Ok(9) || ["KILL", "SIGKILL"].iter().any(|name| signal.eq_ignore_ascii_case(name))
}

fn own_grace_period(spec: &v1::ServiceSpec) -> What {
    let task = spec.task.clone().and_then(|it| TaskSpec::try_from(it).ok());
    let seconds = task.and_then(|it| it.container.stop_grace_period.as_secs().try_into().ok());
    What::SetStopTimeout(v1::SetStopTimeout {
        seconds: seconds.unwrap_or(DEFAULT_GRACE_SECONDS),
        ..Default::default()
    })
}

async fn send_signal(client: &Client, tasks: &[v1::Task], signal: &str) -> Vec<Failure> {
    send_to_each(client, tasks, What::Signal(v1::SignalTask { signal: signal.to_owned() })).await
}

/// Returns the failures.
async fn send_to_each(client: &Client, tasks: &[v1::Task], request: What) -> Vec<Failure> {
    let send_one = async |task: &v1::Task| {
        let sent = task_stream::send_request(client, task.id.clone(), request.clone()).await;
        sent.err().map(|failure| failure.with_subject(&task.name()))
    };
    let results: Vec<_> = stream::iter(tasks).map(send_one).buffered(MAX_PARALLEL_REQUESTS).collect().await;
    results.into_iter().flatten().collect()
}

/// Returns the first failure and prints the others.
fn return_first_failure(failures: Vec<Failure>) -> Result<()> {
    let mut failures = failures.into_iter();
    let first = failures.next();
    failures.for_each(|failure| eprintln!("{failure}"));
    first.map_or(Ok(()), Err)
}

/// Leaves the remaining services running after a failure.
async fn mark_stopped(client: &Client, selected: &[Selected]) -> Result<Vec<v1::Service>> {
    let mut services = Vec::new();
    for Selected { service, .. } in selected {
        services.push(match service.is_stopped() {
            true => service.clone(),
            false => super::print_warnings(control::stop(client, service).await?),
        });
        println!("{}", service.name());
    }
    Ok(services)
}

async fn wait_until_stopped(client: &Client, services: &[v1::Service], wait: &WaitArgs) -> Result<()> {
    for service in services.iter().filter(|_| !wait.detach) {
        progress::wait(client, service, Goal::Stopped, wait).await?;
    }
    Ok(())
}

/// A service with its spec, and whether the command has named it.
#[derive(Clone)]
struct Selected {
    service: v1::Service,
    spec: v1::ServiceSpec,
    is_named: bool,
}

/// Returns the named services and, transitively, each other service for which `follows(other, selected)` holds.
async fn select_services(
    client: &Client,
    names: &[String],
    follows: impl Fn(&Selected, &v1::ServiceSpec) -> bool,
) -> Result<Vec<Selected>> {
    let all = client.live().list_services().await?;
    let mut named = Vec::new();
    for name in names {
        named.push(match all.iter().find(|it| it.name() == name) {
            Some(service) => service.id.clone(),
            None => super::get(client, name).await?.id,
        });
    }
    let select = |service: v1::Service| {
        Some(Selected { spec: service.spec.clone()?, is_named: named.contains(&service.id), service })
    };
    let (mut selected, mut others): (Vec<_>, Vec<_>) =
        all.into_iter().filter_map(select).partition(|it| it.is_named);
    while let Some(at) = others.iter().position(|other| selected.iter().any(|it| follows(other, &it.spec))) {
        selected.push(others.remove(at));
    }
    selected.sort_by(|one, other| one.spec.name.cmp(&other.spec.name));
    Ok(selected)
}
