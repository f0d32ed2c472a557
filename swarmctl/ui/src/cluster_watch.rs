//! Watches the cluster for all browser tabs. Reconnects after a failure, and keeps the last state meanwhile.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use swarm_client::Api;
use swarm_proto::v1;
use swarm_proto::v1::subscribe_events_request::Begin;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

/// The maximum number of events that are kept. A screen shows only a few of them.
const MAX_EVENTS: usize = 200;
/// The stream counts as failed after this long without a message. Managers send one at least every ten seconds.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
const FIRST_OVERVIEW_TIMEOUT: Duration = Duration::from_secs(1);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The latest received state of the cluster. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct ClusterSnapshot {
    /// `None` until the first overview is received.
    pub overview: Option<Arc<v1::ClusterOverview>>,
    /// Recent events, newest first. Task events are excluded.
    pub events: Arc<VecDeque<v1::Event>>,
    /// The reason why no manager is reachable, or `None` while connected.
    pub connection_error: Option<Arc<str>>,
}

#[derive(Debug, Clone)]
pub enum QueryError {
    /// No object has the name, or the name is ambiguous.
    NotFound(String),
    /// The operator lacks permission.
    Forbidden(String),
    /// No manager responds, or the query failed for another reason that may be temporary.
    Unavailable(String),
}

impl QueryError {
    pub fn reason(&self) -> &str {
        let (Self::NotFound(reason) | Self::Forbidden(reason) | Self::Unavailable(reason)) = self;
        reason
    }
}

/// Formats a gRPC error with the same wording as the command line.
pub type ErrorFormatter = fn(Status) -> String;

#[derive(Clone)]
pub struct ClusterWatcher {
    pub api: Api,
    format_error: ErrorFormatter,
    snapshot: watch::Receiver<ClusterSnapshot>,
}

impl ClusterWatcher {
    /// Starts background tasks that watch the cluster until the returned value and its clones are dropped.
    pub fn start(api: Api, format_error: ErrorFormatter) -> Self {
        let (sender, snapshot) = watch::channel(ClusterSnapshot::default());
        let sender = Arc::new(sender);
        tokio::spawn(follow_overview(api.clone(), Arc::clone(&sender), format_error));
        tokio::spawn(follow_events(api.clone(), sender));
        Self { api, format_error, snapshot }
    }

    pub fn watch(&self) -> watch::Receiver<ClusterSnapshot> {
        self.snapshot.clone()
    }

    /// Returns the latest state. Right after startup, waits briefly for the first overview or connection error.
    pub async fn snapshot(&self) -> ClusterSnapshot {
        let mut snapshot = self.snapshot.clone();
        let received =
            snapshot.wait_for(|snapshot| snapshot.overview.is_some() || snapshot.connection_error.is_some());
        let _ = timeout(FIRST_OVERVIEW_TIMEOUT, received).await;
        snapshot.borrow().clone()
    }

    /// Fetches a cluster overview that also counts the tasks of `service` on each node.
    pub async fn service_overview(&self, service: &str) -> Result<v1::ClusterOverview, QueryError> {
        let request = v1::GetOverviewRequest { r#where: service.to_owned() };
        let mut client = self.api.overview();
        self.query(client.get(request)).await
    }

    pub async fn explain(&self, kind: v1::ObjectKind, name: &str) -> Result<v1::Explanation, QueryError> {
        let request = v1::ExplainRequest { object: name.to_owned(), kind: kind as i32 };
        let mut client = self.api.overview();
        self.query(client.explain(request)).await
    }

    /// Returns the command that joins a worker, or `None` if the operator lacks permission or no manager responds.
    pub async fn join_command(&self) -> Option<String> {
        let mut clusters = self.api.clusters();
        let request = v1::GetJoinTokenRequest { role: v1::NodeRole::Worker as i32 };
        let join = self.query(clusters.get_join_token(request)).await.ok()?;
        Some(format!("swarmctl cluster join --token {} {}", join.token, join.managers.join(" ")))
    }

    pub async fn logs(
        &self,
        request: v1::SubscribeLogsRequest,
    ) -> Result<Streaming<v1::LogEntry>, QueryError> {
        let mut logs = self.api.logs();
        self.query(logs.subscribe(request)).await
    }

    pub fn query_error(&self, status: Status) -> QueryError {
        let kind = match status.code() {
            Code::NotFound | Code::InvalidArgument => QueryError::NotFound,
            Code::PermissionDenied => QueryError::Forbidden,
            _ => QueryError::Unavailable,
        };
        kind((self.format_error)(status))
    }

    pub async fn query<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, QueryError> {
        match timeout(QUERY_TIMEOUT, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.query_error(status)),
            Err(_) => Err(QueryError::Unavailable(format!(
                "timed out after {} s waiting for a manager",
                QUERY_TIMEOUT.as_secs()
            ))),
        }
    }
}

async fn follow_overview(
    api: Api,
    snapshot: Arc<watch::Sender<ClusterSnapshot>>,
    format_error: ErrorFormatter,
) {
    while !snapshot.is_closed() {
        let message = match receive_overviews(&api, &snapshot).await {
            Some(status) => format_error(status),
            None => format!("no update received from a manager for {} s", STREAM_IDLE_TIMEOUT.as_secs()),
        };
        snapshot.send_if_modified(|snapshot| {
            let is_new = snapshot.connection_error.as_deref() != Some(message.as_str());
            snapshot.connection_error = Some(message.into());
            is_new
        });
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Receives overviews until the stream fails. Returns the error, or `None` after an idle timeout.
async fn receive_overviews(api: &Api, snapshot: &watch::Sender<ClusterSnapshot>) -> Option<Status> {
    let mut client = api.overview();
    let mut stream =
        match timeout(STREAM_IDLE_TIMEOUT, client.watch(v1::GetOverviewRequest::default())).await.ok()? {
            Ok(stream) => stream.into_inner(),
            Err(status) => return Some(status),
        };
    loop {
        match timeout(STREAM_IDLE_TIMEOUT, stream.message()).await.ok()? {
            Ok(Some(overview)) => snapshot.send_modify(|snapshot| {
                snapshot.overview = Some(Arc::new(overview));
                snapshot.connection_error = None;
            }),
            Ok(None) => return Some(Status::unavailable("the manager closed the connection")),
            Err(status) => return Some(status),
        }
    }
}

/// Watches the cluster's events. After a stream failure, starts again with the newest events.
async fn follow_events(api: Api, snapshot: Arc<watch::Sender<ClusterSnapshot>>) {
    let newest = u32::try_from(MAX_EVENTS).unwrap_or(u32::MAX);
    let kinds = (1..=i32::from(u8::MAX)).map_while(|kind| v1::ObjectKind::try_from(kind).ok());
    let request = v1::SubscribeEventsRequest {
        begin: Some(Begin::Newest(newest)),
        follow: true,
        kinds: kinds.filter(|kind| *kind != v1::ObjectKind::Task).map(i32::from).collect(),
    };
    while !snapshot.is_closed() {
        let mut events = api.events();
        if let Ok(stream) = events.subscribe(request.clone()).await {
            let mut stream = stream.into_inner();
            let mut received = VecDeque::new();
            while let Ok(Some(event)) = stream.message().await {
                received.push_front(event);
                received.truncate(MAX_EVENTS);
                let received = Arc::new(received.clone());
                snapshot.send_modify(|snapshot| snapshot.events = received);
            }
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}
