//! Serves operators' streams to this node: `exec`, `attach`, `cp`, volume transfers and image builds.
//!
//! The session names a manager that waits on an operator's behalf. The agent opens a call to that manager, receives the
//! request, and relays data in both directions with backpressure. An exec command is a child of the shim. If the agent
//! exits, the command is hung up and nothing is left behind.

mod backup;
mod backup_groups;
mod build;
mod docker;
mod exec_purpose;
mod files;
mod hold;
mod host_paths;
mod import;
mod port_forward;
mod relay;
mod stats;
mod stored_copy;
mod volume;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_errors::chain;
use swarm_model::{TaskId, TaskStreamCall};
use swarm_proto::task_stream::QUEUE_CAPACITY;
use swarm_proto::v1 as wire;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::task_streams_client::TaskStreamsClient;
use swarm_proto::v1::to_task::Message as TaskRequest;
use swarm_runtime::{
    Container, ContainerError, CopySpec, ExecSpec, Session, SessionError, Signal, StdioStreams, WindowSize,
};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::core_queries::{CoreQueries, TaskSummary};
use crate::executor::Executor;
use crate::manager_connections::Managers;
use crate::tunnel_check::TunnelProber;
use relay::Purpose;

const UNSUPPORTED_MESSAGE: &str = "this operation is not supported by the node's swarmd version";
const NOT_RESTARTABLE_MESSAGE: &str = "cannot restart the container in place: its task is not on this node, or does not have in-place restarts enabled";
const NO_REQUEST_MESSAGE: &str =
    "protocol error: the client opened a stream to this node (e.g. exec, attach, cp) but sent no request";

/// The limit for open streams; read-only ones are counted separately. Further requests are ignored.
const MAX_STREAMS: usize = 128;
/// How long to wait for an operator to receive the final output.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
const EXIT_NOT_STARTED: i32 = 125;

/// All task streams of this node. Clones share the streams, which close when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct TaskStreams {
    node: StreamContext,
    streams: Arc<Mutex<JoinSet<()>>>,
    /// Streams that even read-only users may open. They have their own limit, so they cannot block other streams.
    read_only_streams: Arc<Mutex<JoinSet<()>>>,
}

#[derive(Clone)]
struct StreamContext {
    executor: Arc<dyn Executor>,
    queries: CoreQueries,
    hostname: Arc<str>,
    managers: Managers,
    backup_groups: backup_groups::BackupGroups,
}

/// The exit code and reason for a request that was not started.
struct Rejection {
    code: i32,
    reason: String,
}

impl TaskStreams {
    pub fn new(
        executor: Arc<dyn Executor>,
        queries: CoreQueries,
        hostname: Arc<str>,
        managers: Managers,
    ) -> Self {
        Self {
            node: StreamContext {
                executor,
                queries,
                hostname,
                managers,
                backup_groups: backup_groups::BackupGroups::default(),
            },
            streams: Arc::default(),
            read_only_streams: Arc::default(),
        }
    }

    /// Opens a stream to the waiting manager and serves it in the background.
    pub fn start(&self, call: TaskStreamCall) {
        let mut open = if call.is_read_only { self.read_only_streams.lock() } else { self.streams.lock() };
        while open.try_join_next().is_some() {}
        if open.len() >= MAX_STREAMS {
            tracing::warn!(
                "too many client streams (e.g. exec, attach, cp) on this node; ignoring the new request"
            );
            return;
        }
        let node = self.node.clone();
        open.spawn(async move {
            if let Err(status) = node.serve(call).await {
                tracing::debug!(%status, "a client request (e.g. exec, attach, cp) failed on this node");
            }
        });
    }
}

impl StreamContext {
    async fn serve(&self, call: TaskStreamCall) -> Result<(), Status> {
        // Use a separate connection, so that a slow reader blocks nothing else.
        let channel = self.managers.dial(&call.manager).await;
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        let (outbound, messages) = mpsc::channel(QUEUE_CAPACITY);
        send_message(&outbound, TaskReply::StreamId(call.stream_id.clone())).await;
        let mut client = TaskStreamsClient::new(channel.clone());
        let mut inbound = client.answer(ReceiverStream::new(messages)).await?.into_inner();
        let Some(wire::ToTask { message: Some(TaskRequest::Begin(begin)) }) = inbound.message().await? else {
            return Err(Status::invalid_argument(NO_REQUEST_MESSAGE));
        };
        let halves = (inbound, outbound);
        if let Some(What::BackUpVolume(request)) = begin.what {
            return backup::back_up(self, call.task, request, call.source, halves).await;
        }
        let Some(task) = call.task else {
            let (executor, rules) = (Arc::clone(&self.executor), call.rules.unwrap_or_default());
            let hold = hold::HoldReporter::new(rules.hold.clone(), channel);
            let data = import::DataAccess { executor, source: call.source, rules, hold: hold.clone() };
            return match begin.what {
                Some(What::ExportVolume(request)) => volume::export(self, request, data.source, halves).await,
                Some(What::ImportVolume(wire::ImportVolume { name, stored_copy: Some(request), .. })) => {
                    hold.renew_during(stored_copy::update(name, request, data, halves)).await
                }
                Some(What::ImportVolume(request)) => {
                    hold.renew_during(import::import(self, request, data, halves)).await
                }
                Some(What::Docker(request)) => docker::serve(self, request, halves).await,
                Some(What::ListTrash(request)) => import::list_trash(request, data, halves).await,
                Some(What::RestoreVolume(request)) => {
                    hold.renew_during(backup::restore(self, request, data, halves)).await
                }
                Some(What::ComparePaths(request)) => host_paths::compare_paths(self, request, halves).await,
                Some(What::CopyVolumeToHost(request)) => {
                    host_paths::copy_volume(self, request, data, halves).await
                }
                Some(What::ListBackups(request)) => backup::list_backups(self, request, data, halves).await,
                Some(What::ExamineNetworks(request)) => self.examine_networks(request, halves).await,
                Some(What::PruneNode(request)) => self.prune(request, halves).await,
                Some(What::FetchLayers(request)) => build::fetch_layers(self, request, halves).await,
                Some(What::Build(request)) => {
                    let manager = build::ManagerClient { client, stream_id: call.stream_id };
                    build::build(self, manager, request, halves).await
                }
                _ => reject(halves, start_rejection(UNSUPPORTED_MESSAGE.to_owned())).await,
            };
        };
        self.serve_task_request(task, begin.what, halves).await
    }

    async fn serve_task_request(
        &self,
        task: TaskId,
        operation: Option<What>,
        halves: StreamHalves,
    ) -> Result<(), Status> {
        match operation {
            Some(What::Exec(command)) => self.relay_exec(task, command, halves).await,
            Some(What::Attach(request)) => {
                let summary = self.queries.task_summary(task).await;
                let is_lossless = summary.is_some_and(|it| runs_for_its_client(&it.assignment));
                self.relay_session(task, halves, move |container| attach(container, request, is_lossless))
                    .await
            }
            Some(What::CopyOut(request)) => files::copy_out(self, task, request, halves).await,
            Some(What::CopyIn(wire::CopyToTask { path, owners })) => {
                files::copy(self, task, CopySpec::In { path, owners }, halves).await
            }
            Some(What::Connect(request)) => port_forward::connect(self, task, request.port, halves).await,
            Some(What::Stats(request)) => stats::stream_stats(self, task, &request.task_ids, halves).await,
            Some(What::Top(_)) => stats::send_process_list(self, task, halves).await,
            Some(What::Kill(_)) => self.signal(task, Signal::KILL, halves).await,
            Some(What::Restart(_)) => self.restart(task, halves).await,
            Some(What::Pause(request)) => match self.executor.set_paused(task, request.is_paused).await {
                Ok(()) => send_success(halves).await,
                Err(reason) => reject(halves, start_rejection(reason)).await,
            },
            Some(What::SetStopTimeout(request)) => self.set_stop_timeout(task, request, halves).await,
            Some(What::Signal(request)) if request.signal.is_empty() => {
                let summary = self.queries.task_summary(task).await;
                let signal = summary.map_or(Signal::TERM, |it| self.executor.stop_signal(&it.assignment));
                self.signal(task, signal, halves).await
            }
            Some(What::Signal(request)) => match request.signal.parse::<Signal>() {
                Ok(signal) => {
                    if signal == Signal::KILL {
                        self.executor.forbid_restart(task);
                    }
                    self.signal(task, signal, halves).await
                }
                Err(error) => reject(halves, start_rejection(error.to_string())).await,
            },
            Some(
                What::ExportVolume(_)
                | What::ImportVolume(_)
                | What::BackUpVolume(_)
                | What::ListBackups(_)
                | What::ListTrash(_)
                | What::RestoreVolume(_)
                | What::Build(_)
                | What::FetchLayers(_)
                | What::PruneNode(_)
                | What::ComparePaths(_)
                | What::Docker(_)
                | What::CopyVolumeToHost(_)
                | What::ExamineNetworks(_),
            )
            | None => reject(halves, start_rejection(UNSUPPORTED_MESSAGE.to_owned())).await,
        }
    }

    async fn relay_exec(
        &self,
        task: TaskId,
        command: wire::ExecCommand,
        halves: StreamHalves,
    ) -> Result<(), Status> {
        let queries = self.queries.clone();
        let open = move |container: &Container| {
            let may_migrate = exec_purpose::may_be_migration(&command);
            let opened = exec(container, command)?;
            if may_migrate {
                tokio::spawn(queries.track_exec(task, opened.session.pid()));
            }
            Ok(opened)
        };
        self.relay_session(task, halves, open).await
    }

    async fn restart(&self, task: TaskId, halves: StreamHalves) -> Result<(), Status> {
        if let Some((summary, store)) = self.queries.task_summary(task).await.zip(self.executor.volumes()) {
            summary.assignment.volume_sources.keys().for_each(|volume| store.accept_host_path(volume));
        }
        match self.queries.restart(task).await {
            true => send_success(halves).await,
            false => reject(halves, start_rejection(NOT_RESTARTABLE_MESSAGE.to_owned())).await,
        }
    }

    async fn set_stop_timeout(
        &self,
        task: TaskId,
        request: wire::SetStopTimeout,
        halves: StreamHalves,
    ) -> Result<(), Status> {
        match (!request.signal.is_empty()).then(|| request.signal.parse::<Signal>()).transpose() {
            Ok(signal) => self.executor.set_stop_signal(task, signal),
            Err(error) => return reject(halves, start_rejection(error.to_string())).await,
        }
        self.queries.set_stop_timeout(task, Duration::from_secs(request.seconds.into())).await;
        send_success(halves).await
    }

    async fn prune(&self, request: wire::PruneNode, halves: StreamHalves) -> Result<(), Status> {
        let Some(needed) = self.queries.needed_images().await else {
            return reject(halves, start_rejection("swarmd is shutting down".to_owned())).await;
        };
        let pruned = self.executor.prune(request, needed).await;
        send_last_reply(halves, TaskReply::Stdout(pruned.to_output())).await
    }

    async fn examine_networks(
        &self,
        request: wire::ExamineNetworks,
        halves: StreamHalves,
    ) -> Result<(), Status> {
        let tunnels = TunnelProber::new(self.queries.clone());
        let unreachable_peers =
            async { if request.only_counts { Vec::new() } else { tunnels.unreachable_peers().await } };
        let (mut networks, unreachable_peers) =
            futures_util::join!(self.executor.examine_networks(request.clone()), unreachable_peers);
        networks.unreached.extend(unreachable_peers.iter().map(|address| wire::Unreached {
            data_address: address.ip().to_string(),
            ..wire::Unreached::default()
        }));
        send_last_reply(halves, TaskReply::Networks(networks)).await
    }

    /// Opens a session in the task's container, and relays data in both directions.
    async fn relay_session(
        &self,
        task: TaskId,
        halves: StreamHalves,
        open: impl FnOnce(&Container) -> Result<ContainerSession, SessionError> + Send + 'static,
    ) -> Result<(), Status> {
        match self.find_container(task).await {
            Ok((summary, container)) => self.relay_in(summary, container, halves, open).await,
            Err(rejection) => reject(halves, rejection).await,
        }
    }

    async fn relay_in(
        &self,
        summary: TaskSummary,
        container: Arc<Container>,
        (inbound, outbound): StreamHalves,
        open: impl FnOnce(&Container) -> Result<ContainerSession, SessionError> + Send + 'static,
    ) -> Result<(), Status> {
        let _awake = self.managers.keep_awake(&summary.assignment);
        let task_name = format!("{}.{}", summary.service_name, summary.slot);
        // Opening blocks for some milliseconds, or longer if a file system of the container hangs.
        let opened = match tokio::task::spawn_blocking(move || open(&container)).await {
            Ok(opened) => opened.map_err(|error| session_rejection(error, &task_name, &summary.service_name)),
            Err(error) => Err(start_rejection(error.to_string())),
        };
        match opened {
            Ok(ContainerSession { has_terminal: terminal, purpose, session, streams }) => {
                let node_hostname = self.hostname.to_string();
                let begun = wire::TaskStreamBegun { task_name, node_hostname, terminal };
                send_message(&outbound, TaskReply::Begun(begun)).await;
                relay::run(session, streams, purpose, (inbound, outbound)).await
            }
            Err(rejection) => reject((inbound, outbound), rejection).await,
        }
    }

    /// Sends `signal` to the task's PID 1. If the task exits, its restart policy applies.
    async fn signal(&self, task: TaskId, signal: Signal, halves: StreamHalves) -> Result<(), Status> {
        let send = |it: &Container| if signal == Signal::KILL { it.kill() } else { it.signal(signal) };
        let sent = self.find_container(task).await.and_then(|(_, container)| match send(&container) {
            Ok(()) | Err(ContainerError::NotRunning { .. }) => Ok(()),
            Err(error) => Err(start_rejection(chain(&error))),
        });
        if sent.is_ok() && signal != Signal::KILL {
            // As in Docker, a signal ends a pause, so that the process can handle it. An error means that it has exited.
            let _ = self.executor.set_paused(task, false).await;
        }
        match sent {
            Ok(()) => send_success(halves).await,
            Err(rejection) => reject(halves, rejection).await,
        }
    }

    async fn find_container(&self, task: TaskId) -> Result<(TaskSummary, Arc<Container>), Rejection> {
        let Some(summary) = self.queries.task_summary(task).await else {
            return Err(start_rejection(format!("task not found on node {}", self.hostname)));
        };
        match self.executor.container(task) {
            Some(container) => Ok((summary, container)),
            None => {
                let TaskSummary { state, service_name, slot, .. } = summary;
                let state = state.to_string().to_lowercase();
                let reason = format!(
                    "{service_name}.{slot} is not running on {}: its state is {state}",
                    self.hostname
                );
                Err(start_rejection(reason))
            }
        }
    }
}

async fn send_last_reply((inbound, outbound): StreamHalves, last: TaskReply) -> Result<(), Status> {
    send_message(&outbound, last).await;
    drop(outbound);
    wait_for_close(inbound).await;
    Ok(())
}

async fn send_success(halves: StreamHalves) -> Result<(), Status> {
    send_last_reply(halves, TaskReply::Ended(wire::TaskCommandEnded { exit_code: 0 })).await
}

/// The two halves of a stream: messages from the operator, and messages to the operator.
type StreamHalves = (Streaming<wire::ToTask>, mpsc::Sender<wire::FromTask>);

/// An open exec, attach or copy session in a container.
struct ContainerSession {
    has_terminal: bool,
    purpose: Purpose,
    session: Session,
    streams: StdioStreams,
}

fn exec(container: &Container, command: wire::ExecCommand) -> Result<ContainerSession, SessionError> {
    let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
    let command = ExecSpec {
        args: command.args,
        env: command.env,
        user: non_empty(command.user),
        cwd: non_empty(command.workdir),
        stdin: command.stdin,
        terminal: command.terminal.map(window_size),
        is_probe: false,
    };
    let (session, streams) = container.exec(&command)?;
    let purpose = if command.terminal.is_some() { Purpose::Console } else { Purpose::Command };
    Ok(ContainerSession { purpose, has_terminal: command.terminal.is_some(), session, streams })
}

/// Whether the task is a single run, as of `run`, whose output may be data. A service must not wait for a slow client.
fn runs_for_its_client(assignment: &swarm_model::Assignment) -> bool {
    assignment.spec.container.open_stdin
        && assignment.spec.restart.condition == swarm_model::RestartCondition::None
        && !assignment.service_labels.contains_key(swarm_model::Stack::LABEL)
}

fn attach(
    container: &Container,
    request: wire::AttachCommand,
    is_lossless: bool,
) -> Result<ContainerSession, SessionError> {
    let attach = if is_lossless { Container::attach_lossless } else { Container::attach };
    let (session, streams) = attach(container, request.stdin)?;
    let has_terminal = streams.stderr.is_none();
    if let Some(size) = request.terminal.map(window_size).filter(|_| has_terminal) {
        // Terminal programs redraw after a resize, so this gives the client the full screen at once.
        let other = WindowSize { rows: size.rows.saturating_add(1), ..size };
        let _ = session.resize(other).and_then(|()| session.resize(size));
    }
    let purpose =
        if request.owns_task && is_lossless && !has_terminal { Purpose::Command } else { Purpose::Console };
    Ok(ContainerSession { has_terminal, purpose, session, streams })
}

fn start_rejection(reason: String) -> Rejection {
    Rejection { code: EXIT_NOT_STARTED, reason }
}

fn session_rejection(error: SessionError, task: &str, service: &str) -> Rejection {
    match error {
        SessionError::Rejected { code, reason, .. } => Rejection { code, reason },
        SessionError::OldShim { .. } => start_rejection(format!(
            "{task} was started by an older version of swarmd that does not support this operation; \
             recreate the task with: swarmctl service update --force {service}"
        )),
        SessionError::NotRunning { .. } => start_rejection(format!("{task} has just exited")),
        error @ (SessionError::Invalid { .. } | SessionError::Shim { .. }) => start_rejection(chain(&error)),
    }
}

async fn reject(halves: StreamHalves, Rejection { code, reason }: Rejection) -> Result<(), Status> {
    send_last_reply(halves, TaskReply::Refused(wire::TaskStreamRefused { exit_code: code, reason })).await
}

fn window_size(size: wire::WindowSize) -> WindowSize {
    let short = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);
    WindowSize { columns: short(size.columns), rows: short(size.rows) }
}

/// Sends a message to the operator. Errors are ignored, because the receiving half detects a disconnect.
async fn send_message(outbound: &mpsc::Sender<wire::FromTask>, message: TaskReply) {
    let _ = outbound.send(wire::FromTask { message: Some(message) }).await;
}

/// Waits until the manager has received all output and closes the call. Closing first would discard data in flight.
async fn wait_for_close(mut inbound: Streaming<wire::ToTask>) {
    let closed = async { while let Ok(Some(_)) = inbound.message().await {} };
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, closed).await;
}
