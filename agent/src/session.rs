//! The gRPC stream (session) to a manager. At most one exists, and `AgentCore` decides when to open and close it.

use std::error::Error as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use swarm_agent_core::{CloseReason, Event, SessionId};
use swarm_model::{AgentMessage, ManagerMessage, Registration, Timestamp};
use swarm_proto::v1 as wire;
use swarm_proto::v1::sessions_client::SessionsClient;
use swarm_proto::v1::usage_client::UsageClient;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::event_sender::EventSender;
use crate::executor::Executor;
use crate::host_prober::HostProber;
use crate::logs::LogStreams;
use crate::manager_connections::{Managers, NodeReports, WatchedValue};
use crate::node_health;
use crate::task_streams::TaskStreams;

/// The send queue's limit. Overflow closes the session; the next one sends a full report, so nothing is lost.
const MAX_OUTBOUND_MESSAGES: usize = 1_024;
/// The size limit of a manager's message, enough for the assignments of 1,000 tasks and the routing mesh.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
const USAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// This is below the shortest idle time after which a service sleeps.
const STREAM_DEMAND_INTERVAL: Duration = Duration::from_millis(500);
const LEADER_TRAILER: &str = "swarm-leader";
/// The gRPC trailer in which a manager reports when this node was removed.
const REMOVED_TRAILER: &str = "swarm-removed";

/// Holds the current session, if any. Dropping this closes the session.
pub(crate) struct Sessions {
    managers: Managers,
    events: EventSender,
    handlers: RequestHandlers,
    current: Option<OpenSession>,
}

/// The handlers for manager requests that do not go through the agent's state machine, e.g. logs and `exec`.
#[derive(Clone)]
pub(crate) struct RequestHandlers {
    pub logs: LogStreams,
    pub tasks: TaskStreams,
    pub executor: Arc<dyn Executor>,
}

struct OpenSession {
    session: SessionId,
    outbound: mpsc::Sender<wire::AgentMessage>,
    _task: AbortOnDropHandle<()>,
}

impl Sessions {
    pub fn new(managers: Managers, events: EventSender, handlers: RequestHandlers) -> Self {
        Self { managers, events, handlers, current: None }
    }

    pub fn connect(&mut self, session: SessionId, manager: String) {
        let (outbound, messages) = mpsc::channel(MAX_OUTBOUND_MESSAGES);
        let (managers, events) = (self.managers.clone(), self.events.clone());
        let handlers = self.handlers.clone();
        let reports = outbound.clone();
        let task = tokio::spawn(async move {
            let run = run(session, &manager, (reports, messages), &managers, &events, &handlers);
            let reason = run.await;
            // Cancel only log streams. `exec`, `attach` and `cp` streams continue, as they may use another manager.
            handlers.logs.cancel_all();
            events.post(Event::SessionClosed { session, reason });
        });
        self.current = Some(OpenSession { session, outbound, _task: AbortOnDropHandle::new(task) });
    }

    pub fn register(&mut self, session: SessionId, registration: &Registration) {
        let registration = Registration { machine: self.managers.machine(), ..registration.clone() };
        self.send(session, (&registration).into());
    }

    pub fn send(&mut self, session: SessionId, message: wire::AgentMessage) {
        let Some(current) = self.current.as_ref().filter(|current| current.session == session) else {
            return;
        };
        if let Err(mpsc::error::TrySendError::Full(_)) = current.outbound.try_send(message) {
            self.disconnect(session);
            let reason = CloseReason::Failed(
                "send queue is full: the manager is not reading this node's messages".to_owned(),
            );
            self.events.post(Event::SessionClosed { session, reason });
        }
    }

    pub fn disconnect(&mut self, session: SessionId) {
        if self.current.as_ref().is_some_and(|current| current.session == session) {
            self.current = None;
            self.handlers.logs.cancel_all();
        }
    }
}

/// Runs a session until it closes, and returns the reason.
async fn run(
    session: SessionId,
    manager: &str,
    (outbound, messages): (mpsc::Sender<wire::AgentMessage>, mpsc::Receiver<wire::AgentMessage>),
    managers: &Managers,
    events: &EventSender,
    handlers: &RequestHandlers,
) -> CloseReason {
    let channel = match managers.dial(manager).await {
        Ok(channel) => channel,
        Err(error) => return CloseReason::Failed(error.to_string()),
    };
    events.post(Event::SessionOpened { session });
    let mut client = SessionsClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    // The node's registration arrives through `messages`. `open` returns only after the manager has received it.
    let inbound = match client.open(ReceiverStream::new(messages)).await {
        Ok(response) => response.into_inner(),
        Err(status) => return close_reason(manager, &status, managers),
    };
    let mut prober = HostProber::new(Arc::clone(&handlers.executor), outbound.clone());
    let reports = &managers.reports;
    let result = tokio::select! {
        result = receive(session, inbound, manager, managers, events, handlers, &mut prober) => result,
        () = report_changes(&reports.certificate, AgentMessage::Certificate, &outbound) => Ok(()),
        () = report_usage(managers, channel.clone()) => Ok(()),
        () = report_node_usage(managers, channel) => Ok(()),
        () = report_changes(&reports.host_listeners, AgentMessage::HostListeners, &outbound) => Ok(()),
        () = report_changes(&reports.docker, AgentMessage::Docker, &outbound) => Ok(()),
        () = report_changes(&reports.faults, node_health::health_message, &outbound) => Ok(()),
        () = report_changes(&reports.volumes, AgentMessage::Volumes, &outbound) => Ok(()),
        () = report_changes(&reports.tunnel_keys, AgentMessage::TunnelKeys, &outbound) => Ok(()),
        () = report_changes(&reports.encryption, AgentMessage::Encryption, &outbound) => Ok(()),
        () = report_proxy(managers, &outbound) => Ok(()),
        () = report_streamed_services(managers, &outbound) => Ok(()),
    };
    match result {
        Ok(()) => CloseReason::Failed(format!("manager {manager} closed the connection")),
        Err(SessionError::Status(status)) => close_reason(manager, &status, managers),
        Err(SessionError::Message(error)) => {
            CloseReason::Failed(format!("manager {manager} sent an invalid message: {error}"))
        }
    }
}

enum SessionError {
    Status(Status),
    Message(String),
}

/// Sends the watched value once it is known, and again after every change.
async fn report_changes<T: Clone + PartialEq>(
    latest: &WatchedValue<T>,
    message: impl Fn(T) -> AgentMessage,
    outbound: &mpsc::Sender<wire::AgentMessage>,
) {
    let mut watched = latest.watch();
    loop {
        let value = watched.borrow_and_update().clone();
        if let Some(value) = value
            && outbound.send((&message(value)).into()).await.is_err()
        {
            return;
        }
        if watched.changed().await.is_err() {
            return;
        }
    }
}

/// Sends the proxy's reports. A new session gets the last demand and acknowledgement, but only new traffic reports,
/// because an earlier session may have sent the last one.
async fn report_proxy(managers: &Managers, outbound: &mpsc::Sender<wire::AgentMessage>) {
    let NodeReports { demand, routes_applied, traffic, .. } = &*managers.reports;
    let (mut demand, mut applied, mut traffic) = (demand.watch(), routes_applied.watch(), traffic.watch());
    demand.mark_changed();
    applied.mark_changed();
    loop {
        let message = tokio::select! {
            Ok(()) = demand.changed() => {
                demand.mark_changed();
                None
            }
            Ok(()) = applied.changed() => applied.borrow_and_update().clone().map(AgentMessage::RoutesApplied),
            Ok(()) = traffic.changed() => traffic.borrow_and_update().clone().map(AgentMessage::Traffic),
            else => return,
        };
        // Demand goes first, because the leader may stop an idle service on either of the other reports.
        let is_new = demand.has_changed().unwrap_or_default();
        let services =
            is_new.then(|| demand.borrow_and_update().clone()).flatten().filter(|it| !it.is_empty());
        for message in services.map(AgentMessage::Demand).into_iter().chain(message) {
            if outbound.send((&message).into()).await.is_err() {
                return;
            }
        }
    }
}

/// Reports operators' open streams, such as `exec`, as demand for their services.
async fn report_streamed_services(managers: &Managers, outbound: &mpsc::Sender<wire::AgentMessage>) {
    let mut streams = managers.reports.streamed_services.subscribe();
    while streams.wait_for(|all| all.iter().any(|it| it.strong_count() > 0)).await.is_ok() {
        let services = streams.borrow().iter().filter_map(|it| Some(*it.upgrade()?)).collect();
        if outbound.send((&AgentMessage::Demand(services)).into()).await.is_err() {
            return;
        }
        tokio::time::sleep(STREAM_DEMAND_INTERVAL).await;
    }
}

async fn report_usage(managers: &Managers, channel: Channel) {
    let (mut reports, mut client) = (managers.reports.usage.watch(), UsageClient::new(channel));
    loop {
        let report = reports.borrow_and_update().clone();
        if let Some(report) = report {
            // Ignore errors: a lost report only leaves a gap in the metrics.
            let _ = tokio::time::timeout(USAGE_TIMEOUT, client.report(report)).await;
        }
        if reports.changed().await.is_err() {
            return;
        }
    }
}

async fn report_node_usage(managers: &Managers, channel: Channel) {
    let (mut reports, mut client) = (managers.reports.node_usage.watch(), UsageClient::new(channel));
    loop {
        let report = reports.borrow_and_update().clone();
        if let Some(report) = report {
            // Ignore errors: the next report replaces a lost one.
            let _ = tokio::time::timeout(USAGE_TIMEOUT, client.report_node(report)).await;
        }
        if reports.changed().await.is_err() {
            return;
        }
    }
}

async fn receive(
    session: SessionId,
    inbound: Streaming<wire::ManagerMessage>,
    manager: &str,
    managers: &Managers,
    events: &EventSender,
    RequestHandlers { logs, tasks, .. }: &RequestHandlers,
    prober: &mut HostProber,
) -> Result<(), SessionError> {
    let mut inbound = pin!(inbound);
    let mut welcomed = false;
    while let Some(message) = inbound.next().await {
        let message = message.map_err(SessionError::Status)?;
        let message =
            ManagerMessage::try_from(message).map_err(|error| SessionError::Message(error.to_string()))?;
        match message {
            ManagerMessage::SubscribeLogs(subscription) => logs.start(subscription, manager.to_owned()),
            ManagerMessage::CancelLogs(id) => logs.cancel(id),
            ManagerMessage::OpenTaskStream(call) => tasks.start(call),
            ManagerMessage::Welcome(welcome) => {
                managers.set_current_manager(manager.to_owned());
                managers.set_addresses(welcome.managers.clone());
                managers.set_role(welcome.role);
                prober.set_port(welcome.data_port);
                welcomed = true;
                events
                    .send(Event::SessionMessage { session, message: ManagerMessage::Welcome(welcome) })
                    .await;
            }
            ManagerMessage::TrustedRoots(roots) => managers.set_root_certs(roots),
            ManagerMessage::ProbeHosts(hosts) => prober.probe(hosts),
            ManagerMessage::Managers(addresses) => {
                if welcomed {
                    managers.set_addresses(addresses.clone());
                } else {
                    managers.add_addresses(&addresses);
                }
                let message = ManagerMessage::Managers(addresses);
                events.send(Event::SessionMessage { session, message }).await;
            }
            message @ (ManagerMessage::Assignments(_)
            | ManagerMessage::Mesh(_)
            | ManagerMessage::Networks(_)
            | ManagerMessage::Files(_)
            | ManagerMessage::Routes(_)
            | ManagerMessage::LostTasks(_)
            | ManagerMessage::Volumes(_)
            | ManagerMessage::ShutdownResponse(_)
            | ManagerMessage::Heartbeat { .. }) => {
                events.send(Event::SessionMessage { session, message }).await;
            }
        }
    }
    Ok(())
}

fn close_reason(manager: &str, status: &Status, managers: &Managers) -> CloseReason {
    if let Some(at) = removed_at(status) {
        managers.set_removed(at);
        return CloseReason::Removed;
    }
    if status.code() == Code::AlreadyExists {
        managers.mark_duplicate_node();
    }
    match status.code() {
        Code::FailedPrecondition => {
            let leader = status.metadata().get(LEADER_TRAILER).and_then(|leader| leader.to_str().ok());
            CloseReason::NotLeader { leader: leader.filter(|leader| !leader.is_empty()).map(str::to_owned) }
        }
        // A status that the transport made up for a reset stream has a source.
        Code::Cancelled if status.source().is_none() => CloseReason::Left,
        _ => CloseReason::Failed(format!("manager {manager}: {}", status.message())),
    }
}

/// Returns the time of this node's removal, if an authenticated manager's error reports one.
fn removed_at(status: &Status) -> Option<Timestamp> {
    let at = status.metadata().get(REMOVED_TRAILER).filter(|_| status.code() == Code::PermissionDenied)?;
    at.to_str().ok()?.parse().ok().map(Timestamp::from_micros)
}
