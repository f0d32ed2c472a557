//! `run`: creates a service with one task that is never restarted, shows its output and returns its exit code.
//!
//! The service is removed afterwards, even on SIGINT, SIGTERM or SIGHUP. Only a signal that is not caught (`kill -9`)
//! leaves it behind. With `-i` or `-t`, the user is attached to the container, as with `attach`.

use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use swarm_client::watch::{Watch, WatchOptions};
use swarm_pki::link;
use swarm_proto::v1;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_stream::StreamExt;

use super::exec::{self, SessionOutcome};
use crate::cli::RunArgs;
use crate::cli::compose_mode::ComposeMode;
use crate::cli::detach_keys::DetachKeys;
use crate::connection::client::Client;
use crate::failure::{Failure, FailureCode, Result};
use crate::progress::task_reason;
use crate::services;

/// How long the log stream may be idle after the container has exited.
const LOG_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the managers to accept the service's removal.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);
/// The exit code if the container never ran, as in `docker run`.
const NEVER_RAN_EXIT_CODE: u8 = 125;

pub async fn run(client: &Client, args: RunArgs) -> Result<ExitCode> {
    args.flags.check().map_err(Failure::usage)?;
    let mut spec = args.flags.spec();
    if spec.name.is_empty() {
        spec.name = super::service::generated_name(args.flags.image());
    }
    if args.flags.task.replicas.is_some_and(|replicas| replicas != 1) {
        return Err(Failure::usage("--replicas must be 1: swarmctl run starts a single container")
            .hint("swarmctl service create --replicas …"));
    }
    if spec.autoscale.is_some() || spec.canary.is_some() || spec.sleep.is_some() {
        return Err(Failure::usage(
            "--autoscale, --canary and --sleep-after are not supported: swarmctl run starts a single container",
        )
        .hint("swarmctl service create …"));
    }
    if args.flags.task.restart_condition.is_none() {
        let restart = spec.task.get_or_insert_default().restart.get_or_insert_default();
        restart.condition = v1::restart_policy::Condition::None as i32;
    }
    let RunArgs { interactive, detach_keys, timeout, .. } = args;
    let session = RunOptions {
        interactive,
        detach_keys,
        timeout,
        keeps_container: false,
        mode: ComposeMode::default(),
    };
    run_once(client, spec, &session).await
}

pub struct RunOptions {
    pub interactive: bool,
    pub detach_keys: DetachKeys,
    pub timeout: Duration,
    /// Whether the service stays after its container has exited.
    pub keeps_container: bool,
    pub mode: ComposeMode,
}

/// Creates the service, waits for its only task, and removes the service.
pub async fn run_once(client: &Client, mut spec: v1::ServiceSpec, args: &RunOptions) -> Result<ExitCode> {
    let container = spec.task.get_or_insert_default().container.get_or_insert_default();
    if container.tty && args.interactive && !std::io::stdin().is_terminal() {
        return Err(Failure::usage("cannot use -t: stdin is not a terminal").hint("retry without -t"));
    }
    let should_attach = args.interactive || container.tty;
    let has_terminal = container.tty;
    container.open_stdin = should_attach;
    // Signals are caught before the service is created, so that no signal can prevent its removal.
    let mut signals = TerminationSignals::install()?;
    let name = spec.name.clone();
    let service = services::create(client, spec).await?;
    let session = if should_attach {
        attach_when_running(client, &service.id, args, &mut signals).await
    } else {
        Ok(None)
    };
    let outcome = match session {
        Ok(Some(SessionOutcome::Detached)) => {
            eprintln!("  to reattach: swarmctl attach {name}\n  to remove:   swarmctl service rm {name}");
            return Ok(ExitCode::SUCCESS);
        }
        Ok(Some(SessionOutcome::Exited(code))) => Ok(exec::exit_code(code)),
        // The container is not attached or has already exited, so its output comes from the log.
        Ok(Some(SessionOutcome::Rejected(_)) | None) => follow_logs(client, &service.id, args, signals).await,
        Err(failure) => Err(failure),
    };
    // The loss of a manager must not end a migration.
    if outcome
        .as_ref()
        .is_err_and(|it| link::was_lost() || it.code == FailureCode::Unreachable && !has_terminal)
    {
        let hint = format!(
            "the container may still run: swarmctl service logs {name}; when it has ended: swarmctl service rm {name}"
        );
        return outcome.map_err(|failure| exec::explain_lost_link(failure).hint(hint));
    }
    // A container that still runs, e.g. after a signal, must not outlive the command.
    if !(args.keeps_container && await_exit(client, &service.id).await) {
        remove(client, &service.id, &name).await;
    }
    outcome
}

/// Whether the managers learn of the container's exit within [`LOG_DRAIN_TIMEOUT`].
async fn await_exit(client: &Client, service_id: &str) -> bool {
    let running = async {
        Watch::service(client, service_id)
            .await?
            .wait_for_tasks(LOG_DRAIN_TIMEOUT, |it| !it.has_ended())
            .await
    };
    match tokio::time::timeout(LOG_DRAIN_TIMEOUT, running).await {
        Ok(Err(_)) => {
            client.tasks_of(service_id).await.is_ok_and(|tasks| tasks.iter().all(v1::Task::has_ended))
        }
        waited => matches!(waited, Ok(Ok(None))),
    }
}

/// Returns each state of the service's task. It ends with an error if the leader changes, as the container's output does.
async fn task_states(client: &Client, service_id: &str) -> Result<BoxStream<'static, Result<v1::Task>>> {
    let options =
        WatchOptions { service_id: service_id.to_owned(), needs_each_change: true, ..Default::default() };
    let watch = Watch::open(client, options).await?;
    let states =
        stream::try_unfold((watch.state_as_events().into_iter(), watch), |(mut events, mut watch)| async {
            loop {
                if let Some(cause) = watch.interruption.take() {
                    return Err(Failure::from(cause));
                }
                match events.next() {
                    Some(v1::watch_event::Event::Task(task)) => return Ok(Some((task, (events, watch)))),
                    Some(_) => {}
                    None => events = watch.next().await?.into_iter(),
                }
            }
        });
    Ok(Box::pin(states))
}

/// Attaches to the container as soon as it runs. Returns `None` if it has already exited.
async fn attach_when_running(
    client: &Client,
    service_id: &str,
    args: &RunOptions,
    signals: &mut TerminationSignals,
) -> Result<Option<SessionOutcome>> {
    let mut states = task_states(client, service_id).await?;
    let start_deadline = tokio::time::sleep(args.timeout);
    tokio::pin!(start_deadline);
    let mut reason = String::new();
    let task = loop {
        tokio::select! {
            Some(task) = states.next() => {
                let task = task?;
                task_reason(&task).clone_into(&mut reason);
                match task.state() {
                    v1::TaskState::Running => break task.id,
                    state if state > v1::TaskState::Running => return Ok(None),
                    _ => {}
                }
            }
            () = &mut start_deadline => {
                return Err(Failure::new(FailureCode::Timeout, "timed out waiting for the container to start").cause(reason));
            }
            code = signals.wait() => return Ok(Some(SessionOutcome::Exited(code.into()))),
        }
    };
    drop(states);
    let command = v1::AttachCommand { stdin: args.interactive, owns_task: true, terminal: None };
    match exec::attach_to(client, task.clone(), command, args.detach_keys.clone()).await {
        Ok(outcome) => Ok(Some(outcome)),
        Err(failure) => {
            let task = client.tasks().get(v1::GetTaskRequest { task }).await?.into_inner();
            // The container may have exited between its `Running` status and the attach request.
            let has_ended = task.status.is_some_and(|status| status.state() > v1::TaskState::Running);
            if has_ended { Ok(None) } else { Err(failure) }
        }
    }
}

pub(super) struct TerminationSignals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
}

impl TerminationSignals {
    pub(super) fn install() -> Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for a signal and returns the corresponding exit code.
    pub(super) async fn wait(&mut self) -> u8 {
        let kind = tokio::select! {
            _ = self.interrupt.recv() => SignalKind::interrupt(),
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.hang_up.recv() => SignalKind::hangup(),
        };
        crate::display::plugin_signal::record_own_signal();
        exec::SIGNAL_EXIT_BASE + u8::try_from(kind.as_raw_value()).unwrap_or(0)
    }
}

async fn remove(client: &Client, service_id: &str, name: &str) {
    let removing = client.retry(|| {
        let (mut services, service_id) = (client.services(), service_id.to_owned());
        async move { services.remove(v1::RemoveServiceRequest { service_id }).await }
    });
    let reason = match tokio::time::timeout(REMOVAL_TIMEOUT, removing).await {
        Ok(Ok(_)) => return,
        Ok(Err(status)) if status.code() == tonic::Code::NotFound => return,
        Ok(Err(status)) => status.message().to_owned(),
        Err(_) => "the managers are not responding".to_owned(),
    };
    eprintln!("warning: service {name} was not removed: {reason}\n  next: swarmctl service rm {name}");
}

async fn follow_logs(
    client: &Client,
    service_id: &str,
    args: &RunOptions,
    mut signals: TerminationSignals,
) -> Result<ExitCode> {
    let mut states = task_states(client, service_id).await?;
    let subscribe =
        v1::SubscribeLogsRequest { service_id: service_id.to_owned(), follow: true, ..Default::default() };
    let mut logs = client.logs().subscribe(subscribe).await?.into_inner();
    let start_deadline = tokio::time::sleep(args.timeout);
    let signals = signals.wait();
    tokio::pin!(start_deadline, signals);
    let (mut running, mut logs_open) = (false, true);
    let mut reason = String::new();
    loop {
        tokio::select! {
            Some(task) = states.next() => {
                let task = task?;
                task_reason(&task).clone_into(&mut reason);
                let status = task.status.unwrap_or_default();
                running |= status.state() >= v1::TaskState::Running;
                if status.state() >= v1::TaskState::Complete {
                    if logs_open && status.state() != v1::TaskState::Rejected {
                        drain_logs(&mut logs).await?;
                    }
                    return report_exit(&status, args.mode);
                }
            }
            entry = logs.next(), if logs_open => match entry {
                Some(entry) => print(&entry?)?,
                None => logs_open = false,
            },
            () = &mut start_deadline, if !running => {
                return Err(Failure::new(FailureCode::Timeout, "timed out waiting for the container to start").cause(reason));
            }
            code = &mut signals => return Ok(code.into()),
        }
    }
}

async fn drain_logs(logs: &mut tonic::Streaming<v1::LogEntry>) -> Result<()> {
    loop {
        match tokio::time::timeout(LOG_DRAIN_TIMEOUT, logs.next()).await {
            Ok(Some(entry)) => print(&entry?)?,
            Ok(None) => return Ok(()),
            Err(_) if link::is_stalled() => {}
            Err(_) => {
                return Err(Failure::failed("the container exited, but its output is incomplete").cause(
                    format!(
                        "timed out after {} seconds waiting for the remaining output",
                        LOG_DRAIN_TIMEOUT.as_secs()
                    ),
                ));
            }
        }
    }
}

fn print(entry: &v1::LogEntry) -> Result<()> {
    if !entry.notice.is_empty() {
        eprintln!("{}", entry.notice);
        return Ok(());
    }
    let mut line = entry.line.to_vec();
    if !entry.partial {
        line.push(b'\n');
    }
    if entry.stderr {
        std::io::stderr().write_all(&line)?;
    } else {
        std::io::stdout().write_all(&line)?;
        std::io::stdout().flush()?;
    }
    Ok(())
}

fn report_exit(status: &v1::TaskStatus, mode: ComposeMode) -> Result<ExitCode> {
    if status.oom_killed {
        eprintln!("{}", status.error);
    }
    match status.exit_code {
        Some(code) => Ok(exec::exit_code(code)),
        None if status.state() == v1::TaskState::Complete => Ok(ExitCode::SUCCESS),
        None => {
            eprintln!("error: the container did not run\n  why: {}", status.error);
            Ok(if mode.has_compose_exit_codes { ExitCode::FAILURE } else { NEVER_RAN_EXIT_CODE.into() })
        }
    }
}
