//! A fake manager. It hands each session to the test, serves image content, and collects logs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::BoxStream;
use swarm_agent::{AgentConfig, Managers, Parallelism, UnreachableError};
use swarm_image::ContentStore;
use swarm_model::{
    AgentMessage, Assignment, AssignmentsDelta, ClusterId, ManagerMessage, NodeId, Registration,
    TableVersion, TaskId, TaskState, TaskStatus, Welcome,
};
use swarm_proto::convert::FromAgent;
use swarm_proto::v1 as wire;
use swarm_proto::v1::images_server::{Images, ImagesServer};
use swarm_proto::v1::logs_server::{Logs, LogsServer};
use swarm_proto::v1::sessions_server::{Sessions, SessionsServer};
use swarm_test_support::Deadline;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};

pub const CLUSTER: ClusterId = ClusterId::from_u128(11);
pub const NODE: NodeId = NodeId::from_u128(12);
/// The timeout for every wait. Only a hung operation takes this long.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Manager {
    pub address: SocketAddr,
    sessions: mpsc::Receiver<Session>,
    /// Log entries, in the order of their arrival.
    pub logs: mpsc::Receiver<wire::LogEntry>,
    /// If set, new sessions are rejected with this status.
    pub rejection: Arc<Mutex<Option<Status>>>,
    _server: AbortOnDropHandle<()>,
}

pub struct Session {
    /// The agent's registration, until the test reads it.
    registration_message: Option<wire::AgentMessage>,
    inbound: Streaming<wire::AgentMessage>,
    outbound: mpsc::Sender<Result<wire::ManagerMessage, Status>>,
    version_number: u64,
}

#[derive(Clone)]
struct Service {
    sessions: mpsc::Sender<Session>,
    logs: mpsc::Sender<wire::LogEntry>,
    rejection: Arc<Mutex<Option<Status>>>,
    content: Option<ContentStore>,
}

impl Manager {
    pub async fn start(content: Option<ContentStore>) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (session_sender, sessions) = mpsc::channel(8);
        let (log_sender, logs) = mpsc::channel(1_024);
        let rejection = Arc::default();
        let service = Service {
            sessions: session_sender,
            logs: log_sender,
            rejection: Arc::clone(&rejection),
            content,
        };
        let server = Server::builder()
            .add_service(SessionsServer::new(service.clone()))
            .add_service(ImagesServer::new(service.clone()))
            .add_service(LogsServer::new(service))
            .serve_with_incoming(TcpListenerStream::new(listener));
        let server = AbortOnDropHandle::new(tokio::spawn(async { server.await.unwrap() }));
        Self { address, sessions, logs, rejection, _server: server }
    }

    pub async fn session(&mut self) -> Session {
        tokio::time::timeout(WAIT_TIMEOUT, self.sessions.recv()).await.expect("no session came").unwrap()
    }

    pub async fn log(&mut self) -> wire::LogEntry {
        tokio::time::timeout(WAIT_TIMEOUT, self.logs.recv()).await.expect("no log entry came").unwrap()
    }
}

/// Returns a manager connector without TLS, which has separate tests.
pub fn managers() -> Managers {
    Managers::new(|manager| {
        Box::pin(async move {
            let endpoint = Endpoint::from_shared(format!("http://{manager}")).unwrap();
            let failed =
                |error: tonic::transport::Error| UnreachableError { manager, reason: error.to_string() };
            endpoint.connect().await.map_err(failed)
        })
    })
}

pub fn config(addresses: &[SocketAddr]) -> AgentConfig {
    let description = swarm_agent::describe_node(
        Some("node-1".to_owned()),
        Default::default(),
        std::net::Ipv4Addr::LOCALHOST,
        "test".to_owned(),
    );
    AgentConfig {
        cluster: CLUSTER,
        node: NODE,
        engine: description,
        managers: addresses.iter().map(ToString::to_string).collect(),
        parallelism: Parallelism::for_cpus(2),
        device_directories: Vec::new(),
    }
}

pub fn default_welcome() -> Welcome {
    Welcome {
        cluster: CLUSTER,
        node: NODE,
        node_index: 1,
        gateway_pool: "10.192.0.0/10".parse().unwrap(),
        ipv6: true,
        data_port: swarm_model::DataPort::FOR_NEW_CLUSTERS,
        heartbeat_ms: 1_000,
        role: swarm_model::NodeRole::Worker,
        managers: Vec::new(),
    }
}

impl Session {
    /// Returns the agent's next message, and responds to heartbeats meanwhile.
    async fn receive(&mut self) -> FromAgent {
        let message = match self.registration_message.take() {
            Some(first) => first,
            None => {
                let message = tokio::time::timeout(WAIT_TIMEOUT, self.inbound.next()).await;
                message.expect("no message came").expect("the session ended").unwrap()
            }
        };
        let message = message.try_into().unwrap();
        if matches!(message, FromAgent::Message(AgentMessage::Heartbeat { .. })) {
            self.send(ManagerMessage::Heartbeat { heartbeat_ms: 0 }).await;
        }
        message
    }

    pub async fn registration(&mut self) -> Registration {
        match self.receive().await {
            FromAgent::Registration(registration) => registration,
            FromAgent::Message(message) => panic!("{message:?} came first"),
        }
    }

    pub async fn message(&mut self) -> AgentMessage {
        match self.receive().await {
            FromAgent::Message(message) => message,
            FromAgent::Registration(_) => panic!("a second registration came"),
        }
    }

    pub async fn wait_for(&mut self, expected: &AgentMessage) {
        let deadline = Deadline::start();
        while self.message().await != *expected {
            deadline.check(&format!("{expected:?}"));
        }
    }

    /// Waits for the next status of `task` that has reached at least `state`.
    pub async fn status(&mut self, task: TaskId, state: TaskState) -> TaskStatus {
        let deadline = Deadline::start();
        loop {
            deadline.check("a task status");
            if let AgentMessage::Statuses(statuses) = self.message().await {
                let found = statuses.into_iter().find(|(of, status)| *of == task && status.state >= state);
                if let Some((_, status)) = found {
                    return status;
                }
            }
        }
    }

    /// Waits until `count` tasks have reported a state that `matches`, and returns each task's latest such status.
    pub async fn statuses(
        &mut self,
        count: usize,
        matches: fn(TaskState) -> bool,
    ) -> BTreeMap<TaskId, TaskStatus> {
        let mut found = BTreeMap::new();
        let deadline = Deadline::start();
        while found.len() < count {
            deadline.check("the task statuses");
            if let AgentMessage::Statuses(statuses) = self.message().await {
                found.extend(statuses.into_iter().filter(|(_, status)| matches(status.state)));
            }
        }
        found
    }

    pub async fn send(&self, message: ManagerMessage) {
        self.outbound.send(Ok((&message).into())).await.unwrap();
    }

    pub async fn welcome(&self, addresses: &[SocketAddr]) {
        let managers = addresses.iter().map(ToString::to_string).collect();
        self.send(ManagerMessage::Welcome(Welcome { managers, ..default_welcome() })).await;
    }

    pub async fn assign(&mut self, upsert: Vec<Assignment>) {
        self.version_number += 1;
        let version = TableVersion { epoch: 1, number: self.version_number };
        let delta = AssignmentsDelta { base: None, version, upsert, remove: Vec::new() };
        self.send(ManagerMessage::Assignments(delta)).await;
    }

    pub async fn close_with(self, status: Status) {
        self.outbound.send(Err(status)).await.unwrap();
    }
}

macro_rules! unimplemented_calls {
    ($($name:ident($request:ty) -> $response:ty;)*) => {$(
        async fn $name(&self, _: Request<$request>) -> Result<Response<$response>, Status> {
            Err(Status::unimplemented("the fake manager does not serve this call"))
        }
    )*};
}

impl Sessions for Service {
    type OpenStream = ReceiverStream<Result<wire::ManagerMessage, Status>>;

    async fn open(
        &self,
        request: Request<Streaming<wire::AgentMessage>>,
    ) -> Result<Response<Self::OpenStream>, Status> {
        if let Some(rejection) = self.rejection.lock().unwrap().clone() {
            return Err(rejection);
        }
        let (outbound, messages) = mpsc::channel(64);
        // Table versions increase from session to session, as with a real leader.
        let micros = std::time::UNIX_EPOCH.elapsed().unwrap().as_micros();
        let version_number = u64::try_from(micros).unwrap();
        let mut inbound = request.into_inner();
        // Wait for the registration before accepting the session, as a real manager does.
        let registration_message = inbound.next().await.transpose()?;
        let session = Session { registration_message, inbound, outbound, version_number };
        self.sessions.send(session).await.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(ReceiverStream::new(messages)))
    }

    async fn renew_leases(
        &self,
        request: Request<wire::RenewLeasesRequest>,
    ) -> Result<Response<wire::RenewLeasesResponse>, Status> {
        Ok(Response::new(wire::RenewLeasesResponse { tasks: request.into_inner().tasks }))
    }

    unimplemented_calls! {
        check_machine(wire::Machine) -> wire::CheckMachineResponse;
    }
}

impl Images for Service {
    type PullStream = BoxStream<'static, Result<wire::PullImageProgress, Status>>;
    type PushStream = BoxStream<'static, Result<wire::PushImageProgress, Status>>;
    type SaveStream = BoxStream<'static, Result<wire::BlobChunk, Status>>;
    type GetBlobStream = BoxStream<'static, Result<wire::BlobChunk, Status>>;

    async fn get_blob(
        &self,
        request: Request<wire::GetBlobRequest>,
    ) -> Result<Response<Self::GetBlobStream>, Status> {
        use std::io::Read;
        let digest = request.into_inner().digest.parse().unwrap();
        let content = self.content.as_ref().ok_or_else(|| Status::not_found("no images"))?;
        let mut file = content.open_blob(&digest).map_err(|error| Status::not_found(error.to_string()))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        let total_bytes = bytes.len() as u64;
        let chunks: Vec<_> = bytes
            .chunks(1 << 20)
            .map(|chunk| Ok(wire::BlobChunk { total_bytes, data: chunk.to_vec().into() }))
            .collect();
        Ok(Response::new(Box::pin(tokio_stream::iter(chunks))))
    }

    unimplemented_calls! {
        load(Streaming<wire::LoadImageRequest>) -> wire::LoadImageResponse;
        add_layer(Streaming<wire::AddLayerRequest>) -> wire::Image;
        pull(wire::PullImageRequest) -> Self::PullStream;
        list(wire::ListImagesRequest) -> wire::ListImagesResponse;
        remove(wire::RemoveImageRequest) -> wire::RemoveImageResponse;
        prune(wire::PruneImagesRequest) -> wire::PruneImagesResponse;
        collect_garbage(wire::CollectImageGarbageRequest) -> wire::CollectImageGarbageResponse;
        inspect(wire::InspectImageRequest) -> wire::InspectImageResponse;
        plan_build(wire::PlanBuildRequest) -> wire::BuildPlan;
        combine(wire::CombineImagesRequest) -> wire::LoadImageResponse;
        tag(wire::TagImageRequest) -> wire::Image;
        resolve(wire::ResolveImageRequest) -> wire::ResolveImageResponse;
        get_defaults(wire::GetImageDefaultsRequest) -> wire::ImageDefaults;
        save(wire::SaveImagesRequest) -> Self::SaveStream;
        push(wire::PushImageRequest) -> Self::PushStream;
        share(wire::ShareImageRequest) -> wire::ShareImageResponse;
        list_frames(wire::ListFramesRequest) -> wire::ListFramesResponse;
    }
}

impl Logs for Service {
    type SubscribeStream = BoxStream<'static, Result<wire::LogEntry, Status>>;

    async fn publish(
        &self,
        request: Request<Streaming<wire::PublishLogsRequest>>,
    ) -> Result<Response<wire::PublishLogsResponse>, Status> {
        let mut inbound = request.into_inner();
        while let Some(batch) = inbound.message().await? {
            for entry in batch.entries {
                self.logs.send(entry).await.map_err(|_| Status::cancelled("the test is over"))?;
            }
        }
        // This entry signals to the test that the stream is complete.
        let end = wire::LogEntry { notice: "end".to_owned(), ..wire::LogEntry::default() };
        self.logs.send(end).await.map_err(|_| Status::cancelled("the test is over"))?;
        Ok(Response::new(wire::PublishLogsResponse {}))
    }

    unimplemented_calls! {
        subscribe(wire::SubscribeLogsRequest) -> Self::SubscribeStream;
    }
}
