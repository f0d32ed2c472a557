//! `up --abort-on-container-exit` and `--exit-code-from`: shows logs until a container exits, then stops the services.

mod exits;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use swarm_proto::v1;

use crate::cli::{DeployArgs, ForegroundArgs, LogDisplayArgs, WaitArgs};
use crate::client::Client;
use crate::commands::run::TerminationSignals;
use crate::commands::{exec, logs};
use crate::deploy::apply::{self, ExitedServicePolicy};
use crate::deploy::progress::FollowUntil;
use crate::failure::{Failure, FailureCode, Result};
use crate::output::rfc3339;
use crate::services::{self, stop_timeout};
use exits::{ContainerExit, ForegroundRun, StopReason};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for the last log lines after the services have stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn up(
    client: &Client,
    mut args: DeployArgs,
    names: &[String],
    options: &ForegroundArgs,
) -> Result<ExitCode> {
    let earlier_tasks = client.list_tasks().await?.into_iter().map(|task| (task.id.clone(), task)).collect();
    let mut output = LogFollower::new(client, options.no_log_prefix);
    (args.wait.detach, args.keep_failed) = (true, true);
    let stack = apply::deploy(client, &args, names, FollowUntil::Settled, ExitedServicePolicy::Rerun).await?;
    let mut signals = TerminationSignals::install()?;
    let mut services = Vec::new();
    for spec in &stack.services {
        let found = services::get(client, &spec.name).await?;
        services.push(if found.asleep { services::wake(client, &found.id).await? } else { found });
    }
    // Do not wait for scheduled jobs or services without replicas, because they start no container now.
    let started =
        services.iter().filter(|service| service.desired_tasks > 0).filter_map(|it| it.spec.clone());
    let run = ForegroundRun {
        specs: started.filter(|spec| spec.schedule.is_none()).collect(),
        earlier_tasks,
        exit_code_service: options.exit_code_from.as_ref().map(|name| format!("{}_{name}", stack.name)),
        ignores_successful_exits: options.abort_on_container_failure,
    };
    let reason = tokio::select! {
        reason = watch(client, &run, &services, &mut output, args.wait.timeout) => reason.map(Ok),
        code = signals.wait() => Ok(Err(code)),
    };
    let names: Vec<String> = stack.services.into_iter().map(|spec| spec.name).collect();
    let wait = WaitArgs { detach: false, quiet: true, timeout: args.wait.timeout };
    let stopped = tokio::select! {
        stopped = output.print_during(stop_timeout::stop(client, &names, args.stack_args.up.stop_timeout, &wait)) => stopped,
        code = signals.wait() => return Ok(code.into()),
    };
    output.drain().await;
    let reason = reason?;
    stopped?;
    match reason {
        Ok(reason) => exit_code(&run, reason, &tasks_of(client, &services).await?),
        Err(signal) => Ok(signal.into()),
    }
}

/// Follows the logs until the services must be stopped. `timeout` limits the wait for every service to start.
async fn watch(
    client: &Client,
    run: &ForegroundRun,
    services: &[v1::Service],
    output: &mut LogFollower<'_>,
    timeout: Duration,
) -> Result<StopReason> {
    let started = Instant::now();
    let mut waiting: Vec<&v1::ServiceSpec> = run.specs.iter().collect();
    loop {
        let tasks = output.print_during(tasks_of(client, services)).await?;
        let shown =
            tasks.iter().filter(|it| !run.exited_earlier(it) && (it.has_container() || it.has_ended()));
        shown.for_each(|task| output.follow(task, run.earlier_tasks.contains_key(&task.id)));
        if let Some(reason) = run.stop_reason(&tasks) {
            return Ok(reason);
        }
        if tasks.iter().all(v1::Task::has_ended)
            && output.print_during(is_any_stopped(client, services)).await?
        {
            return Err(Failure::failed("another command stopped the services"));
        }
        waiting.retain(|spec| !run.has_started(spec, &tasks));
        if let Some(spec) = waiting.first().filter(|_| started.elapsed() > timeout) {
            let failure =
                Failure::new(FailureCode::Timeout, format!("timed out waiting for {} to start", spec.name));
            return Err(failure.hint(format!("swarmctl service ps {}", spec.name)));
        }
        output.print_during(tokio::time::sleep(POLL_INTERVAL)).await;
    }
}

async fn is_any_stopped(client: &Client, services: &[v1::Service]) -> Result<bool> {
    for service in services {
        if services::get(client, &service.id).await?.spec.is_some_and(|spec| spec.stopped) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Lists the tasks of `services`. Retries during a leader change.
async fn tasks_of(client: &Client, services: &[v1::Service]) -> Result<Vec<v1::Task>> {
    let mut tasks = Vec::new();
    for service in services {
        tasks.extend(crate::deploy::progress::tasks_of(client, service).await?);
    }
    Ok(tasks)
}

/// Returns the exit code of `up`. `tasks` must be listed after the services have stopped.
fn exit_code(run: &ForegroundRun, end: StopReason, tasks: &[v1::Task]) -> Result<ExitCode> {
    let ContainerExit { service, slot, code } = match end {
        StopReason::ContainerExit(exit) => exit,
        StopReason::AllCompleted => return Ok(ExitCode::SUCCESS),
        StopReason::Unhealthy(reason) => {
            return Err(Failure::failed("a dependency failed to start").cause(reason));
        }
    };
    let code = code.map_err(|cause| Failure::failed(format!("{service}.{slot} did not run")).cause(cause))?;
    eprintln!("{service}.{slot} exited with code {code}");
    match run.exit_code_service.as_ref().filter(|awaited| **awaited != service) {
        None => Ok(exec::exit_code(code)),
        Some(name) => run.service_exit_code(tasks).map(exec::exit_code).ok_or_else(|| {
            Failure::failed(format!("service {name} did not run"))
                .cause(format!("{service}.{slot} exited first"))
        }),
    }
}

/// The log streams of the tasks. Each stream ends with its task.
struct LogFollower<'a> {
    client: &'a Client,
    /// The start time, in microseconds since the epoch. Earlier lines of already running tasks are not shown.
    started_at: u64,
    omits_prefix: bool,
    followed_tasks: BTreeSet<String>,
    streams: FuturesUnordered<LocalBoxFuture<'a, ()>>,
}

impl<'a> LogFollower<'a> {
    fn new(client: &'a Client, omits_prefix: bool) -> Self {
        let started_at = jiff::Timestamp::now().as_microsecond().try_into().unwrap_or(0);
        Self {
            client,
            started_at,
            omits_prefix,
            followed_tasks: BTreeSet::new(),
            streams: FuturesUnordered::new(),
        }
    }

    fn follow(&mut self, task: &v1::Task, is_old: bool) {
        if !self.followed_tasks.insert(task.id.clone()) {
            return;
        }
        let target = logs::LogTarget::live_task(task.id.clone());
        let lines = LogDisplayArgs {
            follow: true,
            tail: "all".to_owned(),
            since: is_old.then(|| rfc3339(self.started_at)),
            raw: self.omits_prefix,
            ..LogDisplayArgs::default()
        };
        let client = self.client;
        self.streams.push(Box::pin(async move {
            if let Err(failure) = logs::show_merged(client, vec![target], &lines).await
                && !failure.is_broken_pipe()
            {
                eprintln!("warning: some log lines are missing: {}", failure.to_one_line());
            }
        }));
    }

    /// Prints lines until `work` is done.
    async fn print_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                result = &mut work => return result,
                _ = self.streams.next(), if !self.streams.is_empty() => {}
            }
        }
    }

    async fn drain(self) {
        if tokio::time::timeout(DRAIN_TIMEOUT, self.streams.count()).await.is_err() {
            eprintln!(
                "warning: timed out waiting for the last log lines; to read them: swarmctl compose logs"
            );
        }
    }
}
