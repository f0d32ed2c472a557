//! `up` in the foreground: shows logs until the containers have exited, or until an exit or a signal stops them.

mod exits;
mod output;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use swarm_client::{ProjectState, Watch};
use swarm_proto::v1;

use crate::cli::{DeployArgs, ForegroundArgs, WaitArgs};
use crate::commands::exec;
use crate::commands::run::TerminationSignals;
use crate::connection::client::Client;
use crate::containers::startup::{StartGoal, Startup};
use crate::deploy::apply::{self, ExitedServicePolicy};
use crate::deploy::progress::FollowUntil;
use crate::display::interrupt::EXIT_INTERRUPTED;
use crate::failure::{Failure, FailureCode, Result};
use crate::services::{self, control, stop_timeout};
use exits::{AbortOn, ContainerExit, ForegroundRun, StopReason};
use output::Output;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub async fn up(
    client: &Client,
    mut args: DeployArgs,
    names: &[String],
    options: &ForegroundArgs,
) -> Result<ExitCode> {
    let mode = args.stack_args.project.mode;
    let earlier_tasks = client.list_tasks().await?.into_iter().map(|task| (task.id.clone(), task)).collect();
    let (startup, since) =
        (Startup::begin(client).await?, jiff::Timestamp::now().as_microsecond().unsigned_abs());
    (args.wait.detach, args.keep_failed) = (true, true);
    let stack = apply::deploy(client, &args, names, FollowUntil::SETTLED, ExitedServicePolicy::Rerun).await?;
    let mut signals = TerminationSignals::install()?;
    let full_name = |name: &String| format!("{}_{name}", stack.name);
    let all: Vec<String> = stack.services.iter().map(|spec| spec.name.clone()).collect();
    // Compose leaves the dependencies of the named services running, and ignores their exits.
    let own = if mode.starts_containers && !names.is_empty() {
        names.iter().map(full_name).collect()
    } else {
        all.clone()
    };
    let run = ForegroundRun {
        specs: started_specs(client, &all)
            .await?
            .into_iter()
            .filter(|spec| own.contains(&spec.name))
            .collect(),
        earlier_tasks,
        exit_code_service: options.exit_code_from.as_ref().map(full_name),
        abort_on: AbortOn::from_flags(options),
    };
    let mut output = Output::new(client, &args, options, &stack.name, names, since)?;
    let goal = StartGoal { services: all, ..StartGoal::default() };
    let failed_start = async {
        if mode.starts_containers {
            startup.finish(client, &stack.name, &goal, args.wait.timeout).await?;
        }
        if options.watch {
            super::watch::watch(client, &args.stack_args.project, names).await?;
        }
        std::future::pending::<Result<()>>().await
    };
    let reason = tokio::select! {
        reason = watch(&run, &own, &mut output, options.watch, args.wait.timeout) => reason.map(Ok),
        code = signals.wait() => Ok(Err(code)),
        Err(failure) = failed_start => {
            output.finish(&run).await;
            return Err(failure);
        }
    };
    let is_over = mode.starts_containers
        && matches!(reason, Ok(Ok(StopReason::AllCompleted | StopReason::Unhealthy(_))));
    let stopped = if is_over { Ok(()) } else { stop(client, &args, &own, &mut output, &mut signals).await };
    let tasks = output.finish(&run).await;
    crate::deploy::seed_volumes::stored_copy::save(client, &stack).await;
    let reason = reason?;
    stopped?;
    match reason {
        Ok(reason) => exit_code(&run, reason, &tasks),
        Err(_) if mode.has_compose_exit_codes => Ok(exec::exit_code(EXIT_INTERRUPTED)),
        Err(signal) => Ok(signal.into()),
    }
}

/// Wakes the services, and returns the specs of those that start a container now.
async fn started_specs(client: &Client, names: &[String]) -> Result<Vec<v1::ServiceSpec>> {
    let mut specs = Vec::new();
    for name in names {
        let found = services::get(client, name).await?;
        let service = if found.is_asleep() { services::wake(client, &found.id).await? } else { found };
        specs.extend(service.spec.filter(|spec| service.desired_tasks > 0 && spec.schedule.is_none()));
    }
    Ok(specs)
}

/// Stops the services. A further signal ends the wait, and in exact mode kills the containers.
async fn stop(
    client: &Client,
    args: &DeployArgs,
    names: &[String],
    output: &mut Output<'_>,
    signals: &mut TerminationSignals,
) -> Result<()> {
    let wait = WaitArgs { detach: false, quiet: true, timeout: args.wait.timeout };
    if output.mode.prints_containers {
        crate::stdio::print_results_to_stderr();
    }
    let stopping = stop_timeout::stop(client, names, args.stack_args.up.stop_timeout, &wait);
    tokio::select! {
        stopped = output.follower.print_during(stopping) => stopped,
        code = signals.wait() => match output.mode.starts_containers {
            true => control::kill(client, names, "KILL", &wait).await,
            false => std::process::exit(code.into()),
        },
    }
}

/// Follows the logs until the run is over. `timeout` limits the wait for every service to start.
async fn watch(
    run: &ForegroundRun,
    names: &[String],
    output: &mut Output<'_>,
    outlives_containers: bool,
    timeout: Duration,
) -> Result<StopReason> {
    let (started, mut watch) = (Instant::now(), Watch::stack(output.client, output.stack).await?);
    let mut waiting: Vec<&v1::ServiceSpec> = run.specs.iter().collect();
    loop {
        let state = ProjectState::from_watch(output.stack, &watch);
        output.follow_new_tasks(run, &state);
        let services = || names.iter().filter_map(|name| state.service(name));
        let tasks: Vec<v1::Task> = services().flat_map(|service| state.tasks_of(service)).cloned().collect();
        let is_stopped = services().count() < names.len() || services().any(|it| it.is_stopped());
        match run.stop_reason(&tasks) {
            Some(StopReason::AllCompleted) | None if outlives_containers => {}
            Some(reason) => return Ok(reason),
            None if !is_stopped || !tasks.iter().all(v1::Task::has_ended) => {}
            // A failed start stops the services that wait for it, and reports the failure itself.
            None if output.mode.starts_containers && !waiting.is_empty() && started.elapsed() < timeout => {}
            None if output.mode.starts_containers => return Ok(StopReason::AllCompleted),
            None => return Err(Failure::failed("another command stopped the services")),
        }
        waiting.retain(|spec| !run.has_started(spec, &tasks));
        if let Some(spec) = waiting.first().filter(|_| started.elapsed() > timeout) {
            let failure =
                Failure::new(FailureCode::Timeout, format!("timed out waiting for {} to start", spec.name));
            return Err(failure.hint(format!("swarmctl service ps {}", spec.name)));
        }
        output.follower.print_during(watch.refresh()).await?;
    }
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
