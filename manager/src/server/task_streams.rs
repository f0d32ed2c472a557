//! The `TaskStreams` gRPC service, which connects operators to agents. See `swarm/v1/task_streams.proto`.

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use swarm_model::stored_text::audit::COPY_IN_PREFIX;
use swarm_model::{Id, Principal, Verb};
use swarm_pki::{Caller, link};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::task_streams_client::TaskStreamsClient;
use swarm_proto::v1::task_streams_server::{TaskStreams, TaskStreamsServer};
use swarm_proto::v1::to_task::Message as TaskRequest;
use tonic::{Code, Request, Response, Status, Streaming};

use super::callers::{principal, split_principal};
use super::failed_streams::{self, FailureReport, RecordsOwnFailure};
use super::forward_to_leader::{ForwardingService, LeaderForwarder};
use super::sessions::calling_member;
use super::{Reply, ResponseStream, backups, builds, stream_scope};
use crate::operations::{
    AcceptedTasks, BuilderRequest, Operations, TaskAccessRequest, choose_best_task, choose_only_task,
};
use crate::task_streams::{StreamReservation, until_disconnected};

const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for an agent to open its stream after the leader has requested it.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the request to the leader is retried while no leader is available.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub struct TaskStreamCalls {
    pub operations: Operations,
    pub forwarder: LeaderForwarder,
}

impl TaskStreams for TaskStreamCalls {
    type ExecStream = ResponseStream<v1::FromTask>;
    type AttachStream = ResponseStream<v1::FromTask>;
    type CopyStream = ResponseStream<v1::FromTask>;
    type BuildStream = ResponseStream<v1::FromTask>;
    type FetchLayersStream = ResponseStream<v1::FromTask>;
    type StatsStream = ResponseStream<v1::FromTask>;
    type TopStream = ResponseStream<v1::FromTask>;
    type AnswerStream = ResponseStream<v1::ToTask>;

    async fn exec(&self, request: Request<Streaming<v1::ToTask>>) -> Reply<Self::ExecStream> {
        self.open_session(request, |what| {
            matches!(
                what,
                What::Exec(_)
                    | What::Kill(_)
                    | What::Signal(_)
                    | What::Restart(_)
                    | What::Pause(_)
                    | What::SetStopTimeout(_)
                    | What::Connect(_)
                    | What::PruneNode(_)
            )
        })
        .await
    }

    async fn attach(&self, request: Request<Streaming<v1::ToTask>>) -> Reply<Self::AttachStream> {
        self.open_session(request, |what| matches!(what, What::Attach(_))).await
    }

    async fn copy(&self, request: Request<Streaming<v1::ToTask>>) -> Reply<Self::CopyStream> {
        let is_allowed = |what: &What| {
            matches!(
                what,
                What::CopyOut(_)
                    | What::CopyIn(_)
                    | What::ComparePaths(_)
                    | What::CopyVolumeToHost(_)
                    | What::ExportVolume(_)
                    | What::ImportVolume(_)
                    | What::BackUpVolume(_)
                    | What::ListBackups(_)
                    | What::ListTrash(_)
                    | What::RestoreVolume(_)
            )
        };
        let (.., messages) = self.open_stream(request, is_allowed, "the data transfer is incomplete").await?;
        Ok(Response::new(messages))
    }

    async fn build(&self, request: Request<Streaming<v1::ToTask>>) -> Reply<Self::BuildStream> {
        let by = principal(&request)?;
        match self
            .open_stream(request, |what| matches!(what, What::Build(_)), "the build was aborted")
            .await?
        {
            (What::Build(params), id, messages) => {
                if let Some(name) = params.names.first().filter(|_| params.is_for_deployment) {
                    self.operations.images.reserve_for_deployment(name).await;
                }
                Ok(Response::new(builds::relay_build(self.operations.clone(), by, (id, params), messages)))
            }
            _ => unreachable!("it was looked at"),
        }
    }

    async fn fetch_layers(&self, request: Request<Streaming<v1::ToTask>>) -> Reply<Self::FetchLayersStream> {
        self.open_session(request, |what| matches!(what, What::FetchLayers(_))).await
    }

    async fn load_finished_layers(
        &self,
        request: Request<Streaming<v1::FinishedLayersPiece>>,
    ) -> Reply<v1::ImageRef> {
        let (node, _) = calling_member(&request)?;
        let mut chunks = request.into_inner();
        let build = first_message(&mut chunks).await?.stream_id;
        builds::load_finished_layers(&self.operations, node, &build, chunks).await
    }

    async fn find_base_image(&self, request: Request<v1::FindBaseImageRequest>) -> Reply<v1::ImageRef> {
        let (node, _) = calling_member(&request)?;
        builds::find_base_image(&self.operations, node, request.into_inner()).await
    }

    async fn find_missing_layers(
        &self,
        request: Request<v1::FindMissingLayersRequest>,
    ) -> Reply<v1::FindMissingLayersResponse> {
        let (node, _) = calling_member(&request)?;
        builds::find_missing_layers(&self.operations, node, request.into_inner()).await
    }

    async fn stats(&self, request: Request<Streaming<v1::ToTask>>) -> Reply<Self::StatsStream> {
        self.open_session(request, |what| matches!(what, What::Stats(_) | What::ExamineNetworks(_))).await
    }

    async fn top(&self, request: Request<Streaming<v1::ToTask>>) -> Reply<Self::TopStream> {
        self.open_session(request, |what| matches!(what, What::Top(_))).await
    }

    async fn answer(&self, request: Request<Streaming<v1::FromTask>>) -> Reply<Self::AnswerStream> {
        let (node, _) = calling_member(&request)?;
        let mut agent = request.into_inner();
        let Some(TaskReply::StreamId(id)) = first_message(&mut agent).await?.message else {
            return Err(Status::invalid_argument(
                "protocol error: a node answered an exec, cp, build or similar request without the \
                 request's ID (a bug or a version mismatch)",
            ));
        };
        let operator = id.parse().ok().and_then(|id| self.operations.task_streams.claim_operator(id, node));
        let operator = operator.ok_or_else(|| {
            Status::not_found(
                "the requested exec, cp, build or other stream was not found: the client may have \
                 disconnected",
            )
        })?;
        let (begin, messages) = operator.connect_agent(agent);
        let begin = v1::ToTask { message: Some(TaskRequest::Begin(begin)) };
        let stopping = self.operations.stop_token.clone().cancelled_owned();
        // The stream closes when the operator disconnects or this manager stops.
        let messages = messages.take_until(stopping);
        Ok(Response::new(stream::iter([Ok(begin)]).chain(messages).boxed()))
    }

    async fn call(&self, request: Request<v1::CallTaskRequest>) -> Reply<v1::CallTaskResponse> {
        let (by, v1::CallTaskRequest { begin, stream_id, manager, failed }) = split_principal(request)?;
        if let Some(v1::FailedTaskStream {
            begin: Some(v1::BeginTaskStream { task, what: Some(what) }),
            reason,
        }) = failed
        {
            let verb = audit_entry(what.clone()).map(|(verb, _)| verb);
            failed_streams::record(&self.operations, by, (&task, &what), verb, reason).await?;
            return Ok(Response::new(v1::CallTaskResponse::default()));
        }
        let Some(v1::BeginTaskStream { task, what: Some(mut what) }) = begin else {
            return Err(Status::invalid_argument(
                "protocol error: the request does not specify an operation such as exec or cp (a \
                 bug or a version mismatch)",
            ));
        };
        if matches!(what, What::ComparePaths(_) | What::CopyVolumeToHost(_))
            && by.actor_lacking_role(swarm_model::OperatorRole::Admin).is_some()
        {
            return Err(Status::permission_denied("access to host paths requires the admin role"));
        }
        stream_scope::limit_request(&self.operations, &by, &mut what).await?;
        let node_hostname = match (backups::volume_request(&what, &stream_id, &manager)?, what) {
            (Some(call), _) => self.operations.request_volume_stream(by, call).await?,
            (None, What::Build(v1::BuildImage { names, stack, platform, .. })) => {
                let call = BuilderRequest { names, stack, platform, stream_id, manager };
                self.operations.request_builder(by, call).await?
            }
            (
                None,
                What::ExamineNetworks(v1::ExamineNetworks { node, .. })
                | What::ComparePaths(v1::ComparePaths { node, .. })
                | What::PruneNode(v1::PruneNode { node, .. })
                | What::FetchLayers(v1::FetchLayers { node, .. }),
            ) => self.operations.request_node_stream(&by, node, stream_id, manager).await?,
            (None, what) => {
                let selector =
                    if matches!(what, What::Connect(_)) { choose_best_task } else { choose_only_task };
                let accepted = match what {
                    What::CopyIn(_) | What::CopyOut(_) => AcceptedTasks::AlsoEnded,
                    What::SetStopTimeout(_) => AcceptedTasks::AlsoAssigned,
                    _ => AcceptedTasks::WithContainer,
                };
                let audit_entry = audit_entry(what);
                let access = TaskAccessRequest { task, selector, accepted, audit_entry, stream_id, manager };
                let (task, node_hostname) = self.operations.request_task_stream(by, access).await?;
                return Ok(Response::new(v1::CallTaskResponse { node_hostname, task_id: task.to_string() }));
            }
        };
        Ok(Response::new(v1::CallTaskResponse { node_hostname, task_id: String::new() }))
    }
}

impl TaskStreamCalls {
    /// Opens a stream, e.g. for `exec` or `stats`, between the operator and a running task or a node.
    async fn open_session(
        &self,
        request: Request<Streaming<v1::ToTask>>,
        is_allowed: fn(&What) -> bool,
    ) -> Reply<ResponseStream<v1::FromTask>> {
        let (.., messages) = self
            .open_stream(request, is_allowed, "the session was disconnected, but the task keeps running")
            .await?;
        Ok(Response::new(messages))
    }

    /// Has the leader request a stream from the agent, and connects that stream to the operator's. `disconnect_effect`
    /// is added to the error message if the connection breaks.
    async fn open_stream(
        &self,
        request: Request<Streaming<v1::ToTask>>,
        is_allowed: fn(&What) -> bool,
        disconnect_effect: &'static str,
    ) -> Result<(What, Id, ResponseStream<v1::FromTask>), Status> {
        let caller = request.extensions().get::<Caller>().copied();
        let records_own_failure = request.extensions().get::<RecordsOwnFailure>().is_some();
        let by = principal(&request)?;
        let client =
            request.metadata().get(link::CLIENT_HEADER).and_then(|it| it.to_str().ok()?.parse().ok());
        let mut messages = request.into_inner();
        let (task, mut what) = match first_message(&mut messages).await?.message {
            Some(TaskRequest::Begin(v1::BeginTaskStream { task, what: Some(what) })) if is_allowed(&what) => {
                (task, what)
            }
            _ => {
                return Err(Status::invalid_argument(
                    "protocol error: the first message of the stream must specify a valid operation \
                     such as exec or cp (a bug or a version mismatch)",
                ));
            }
        };
        stream_scope::limit_request(&self.operations, &by, &mut what).await?;
        let for_leader = request_for_leader(&what);
        builds::limit_to_scope(&self.operations, &by, &mut what)?;
        backups::add_backup_access(&self.operations, &by, &mut what).await?;
        let begin = v1::BeginTaskStream { task: task.clone(), what: Some(what.clone()) };
        let waiting = self.operations.task_streams.register_operator(
            by.clone(),
            begin,
            until_disconnected(messages, client),
        );
        let (reservation, agent_stream) = waiting.ok_or_else(|| {
            Status::resource_exhausted(
                "this manager has too many open streams (e.g. exec, cp, build); use another manager",
            )
        })?;
        let request = v1::CallTaskRequest {
            begin: Some(v1::BeginTaskStream { task, what: Some(for_leader.clone()) }),
            stream_id: reservation.id.to_string(),
            manager: self.operations.peers.own_address().to_owned(),
            failed: None,
        };
        let v1::CallTaskResponse { node_hostname, task_id } = self.call_leader(caller, &by, request).await?;
        let is_audited = failed_streams::accesses_volume(&what) || audit_entry(for_leader.clone()).is_some();
        let begin = v1::BeginTaskStream { task: task_id, what: Some(for_leader) };
        let report = (is_audited && !records_own_failure).then(|| self.failure_report(caller, by, begin));
        let Ok(Ok(agent)) = tokio::time::timeout(AGENT_TIMEOUT, agent_stream).await else {
            if let Some(report) = report {
                report(format!("{node_hostname} did not respond")).await;
            }
            return Err(Status::unavailable(format!(
                "{node_hostname} did not respond within {} s: check that it can reach this manager \
                 at {} and runs the same swarmd version",
                AGENT_TIMEOUT.as_secs(),
                self.operations.peers.own_address()
            )));
        };
        let id = reservation.id;
        let mut messages = self.relay_from_agent(reservation, node_hostname, disconnect_effect, agent);
        if let Some(report) = report {
            messages = failed_streams::watch(&what, messages, report);
        }
        Ok((what, id, messages))
    }

    /// Makes the call on the leader, with the operator's identity.
    async fn call_leader(
        &self,
        caller: Option<Caller>,
        by: &Principal,
        request: v1::CallTaskRequest,
    ) -> Result<v1::CallTaskResponse, Status> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let mut call = Request::new(request.clone());
            caller.map(|caller| call.extensions_mut().insert(caller));
            by.actor().cloned().map(|by| call.extensions_mut().insert(by));
            by.scope().cloned().map(|scope| call.extensions_mut().insert(scope));
            let forwarding =
                ForwardingService::new(TaskStreamsServer::new(self.clone()), self.forwarder.clone());
            let result: BoxFuture<'_, _> =
                Box::pin(async { TaskStreamsClient::new(forwarding).call(call).await });
            match result.await {
                // Leadership is changing. A retry is safe, because only one agent stream is accepted per ID.
                Err(status) if status.code() == Code::Unavailable && Instant::now() < deadline => {
                    tokio::time::sleep(LEADER_RETRY_DELAY).await;
                }
                result => return Ok(result?.into_inner()),
            }
        }
    }

    /// Returns the function that has the leader record the failure of the request `begin`.
    fn failure_report(
        &self,
        caller: Option<Caller>,
        by: Principal,
        begin: v1::BeginTaskStream,
    ) -> FailureReport {
        let calls = self.clone();
        Box::new(move |reason| {
            let failed = Some(v1::FailedTaskStream { begin: Some(begin), reason });
            Box::pin(async move {
                let request = v1::CallTaskRequest { failed, ..Default::default() };
                if let Err(status) = calls.call_leader(caller, &by, request).await {
                    tracing::debug!(%status, "cannot record a failed request in the audit trail");
                }
            })
        })
    }

    /// Relays the agent's messages. If the connection breaks or this manager stops, the last item is an error.
    fn relay_from_agent(
        &self,
        reservation: StreamReservation,
        hostname: String,
        disconnect_effect: &'static str,
        agent: Streaming<v1::FromTask>,
    ) -> ResponseStream<v1::FromTask> {
        let messages = agent.map(move |message| {
            // The closure owns the reservation, so that it is held until the stream is dropped.
            let _: &StreamReservation = &reservation;
            message.map_err(|_| {
                Status::unavailable(format!(
                    "swarmd on {hostname} was restarted or is unreachable; {disconnect_effect}"
                ))
            })
        });
        let stopping = self.operations.stop_token.clone();
        let stops = stream::once(async move { stopping.is_cancelled() }).filter_map(move |stops| {
            let text = format!(
                "swarmd is shutting down on the manager that relays this connection; {disconnect_effect}"
            );
            std::future::ready(stops.then(|| Err(Status::unavailable(text))))
        });
        messages.take_until(self.operations.stop_token.clone().cancelled_owned()).chain(stops).boxed()
    }
}

/// Returns the request as the leader needs it. A build's files and all secrets are removed.
fn request_for_leader(what: &What) -> What {
    match what {
        What::Build(v1::BuildImage { names, stack, platform, .. }) => What::Build(v1::BuildImage {
            names: names.clone(),
            stack: stack.clone(),
            platform: platform.clone(),
            ..v1::BuildImage::default()
        }),
        What::RestoreVolume(restore) => {
            What::RestoreVolume(v1::RestoreVolume { identity: String::new(), ..restore.clone() })
        }
        What::PruneNode(v1::PruneNode { node, .. }) => {
            What::PruneNode(v1::PruneNode { node: node.clone(), ..v1::PruneNode::default() })
        }
        What::ListBackups(list) => {
            What::ListBackups(v1::ListBackups { identity: String::new(), ..list.clone() })
        }
        other => other.clone(),
    }
}

/// Returns the verb and command for the audit trail, or `None` if the request is read-only or is audited elsewhere.
fn audit_entry(what: What) -> Option<(Verb, String)> {
    match what {
        // Record only the program: its arguments may contain a password, and all operators can read the audit trail.
        What::Exec(exec) => Some((Verb::Exec, exec.args.first().cloned().unwrap_or_default())),
        What::Attach(_) => Some((Verb::Attach, String::new())),
        What::Kill(_) => Some((Verb::Kill, String::new())),
        What::Restart(_) => Some((Verb::Restart, String::new())),
        What::Pause(pause) => {
            Some((if pause.is_paused { Verb::Pause } else { Verb::Unpause }, String::new()))
        }
        What::SetStopTimeout(params) => Some((Verb::StopTimeout, format!("{}s", params.seconds))),
        What::Signal(params) => Some((Verb::Signal, params.signal)),
        What::Connect(v1::ConnectToPort { port: 0 }) => Some((Verb::PortForward, String::new())),
        What::Connect(connect) => Some((Verb::PortForward, connect.port.to_string())),
        What::CopyOut(copy) => Some((Verb::Copy, format!("from {}", copy.path))),
        What::CopyIn(copy) => Some((Verb::Copy, format!("{COPY_IN_PREFIX}{}", copy.path))),
        What::Stats(_)
        | What::Top(_)
        | What::ExamineNetworks(_)
        | What::Docker(_)
        | What::ComparePaths(_)
        | What::CopyVolumeToHost(_)
        | What::FetchLayers(_)
        | What::PruneNode(_)
        | What::ExportVolume(_)
        | What::ImportVolume(_)
        | What::BackUpVolume(_)
        | What::ListBackups(_)
        | What::ListTrash(_)
        | What::RestoreVolume(_)
        | What::Build(_) => None,
    }
}

async fn first_message<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    let message = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, stream.message()).await;
    let message = message.map_err(|_| {
        Status::deadline_exceeded(
            "protocol error: timed out waiting for the first message of an exec, cp, build or \
             similar request",
        )
    })??;
    message.ok_or_else(|| {
        Status::invalid_argument(
            "protocol error: the connection for an exec, cp, build or similar request closed before \
             its first message",
        )
    })
}
