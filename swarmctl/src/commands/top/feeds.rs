//! Streams the cluster overview, and the details and logs of the object that the UI displays.

use std::time::{Duration, Instant};

use futures_util::StreamExt;
use swarm_proto::v1;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::Streaming;

use super::rows::sanitize;
use super::state::{ConnectionState, FeedEvent, TopState};
use crate::connection::client::Client;
use crate::failure::Failure;

/// The maximum number of unread events per subscription.
const QUEUE_CAPACITY: usize = 16;
/// How often the displayed object's details are polled, and a closed log stream is reopened.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// The stream counts as failed after this long. Managers send a cluster overview at least every 10 s.
const OVERVIEW_TIMEOUT: Duration = Duration::from_secs(13);
/// After this long without an overview, the displayed data is marked as stale.
const STALE_AFTER: Duration = Duration::from_secs(3);
const OFFLINE_AFTER: Duration = Duration::from_secs(10);
/// The number of earlier log lines to fetch for each task.
const LOG_TAIL_LINES: u64 = 20;
const MAX_LOG_BATCH: usize = 100;

pub struct Feeds {
    client: Client,
    /// The service whose tasks the overview counts per node. `None` until the overview is first watched.
    highlighted_service: Option<String>,
    overview_feed: Feed,
    subject: Option<v1::Subject>,
    object_feed: Feed,
}

/// One subscription. Dropping it cancels its tasks and discards its unread events.
struct Feed {
    sender: mpsc::Sender<FeedEvent>,
    receiver: mpsc::Receiver<FeedEvent>,
    tasks: JoinSet<()>,
}

impl Feed {
    fn new() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        Self { sender, receiver, tasks: JoinSet::new() }
    }
}

impl Feeds {
    pub fn new(client: &Client) -> Self {
        let (overview_feed, object_feed) = (Feed::new(), Feed::new());
        Self { client: client.clone(), highlighted_service: None, overview_feed, subject: None, object_feed }
    }

    /// Subscribes to the data of the current screen and cancels other subscriptions.
    pub fn update_subscriptions(&mut self, state: &TopState) {
        if self.highlighted_service.as_deref() != Some(state.highlighted_service()) {
            self.highlighted_service = Some(state.highlighted_service().to_owned());
            self.overview_feed = Feed::new();
            let sender = self.overview_feed.sender.clone();
            self.overview_feed.tasks.spawn(watch_overview(
                self.client.clone(),
                state.highlighted_service().to_owned(),
                sender,
            ));
        }
        if self.subject.as_ref() != state.displayed_object() {
            self.subject = state.displayed_object().cloned();
            self.object_feed = Feed::new();
            if let Some(subject) = &self.subject {
                let (tasks, sender) = (&mut self.object_feed.tasks, &self.object_feed.sender);
                tasks.spawn(poll_explanation(self.client.clone(), subject.clone(), sender.clone()));
                tasks.spawn(follow_logs(self.client.clone(), subject.clone(), sender.clone()));
            }
        }
    }

    pub async fn next(&mut self) -> FeedEvent {
        let news = tokio::select! {
            news = self.overview_feed.receiver.recv() => news,
            news = self.object_feed.receiver.recv() => news,
        };
        news.expect("we have a sender of each")
    }
}

async fn watch_overview(client: Client, service: String, events: mpsc::Sender<FeedEvent>) {
    let mut last_received = Instant::now();
    let mut reported = ConnectionState::Live;
    let mut reason = vec!["no manager is responding".to_owned()];
    loop {
        let mut overview = client.overview();
        let connecting = overview.watch(v1::GetOverviewRequest { r#where: service.clone() });
        tokio::pin!(connecting);
        // Connecting to an unreachable manager can take long, so the connection state is reported meanwhile.
        let stream = loop {
            tokio::select! {
                stream = &mut connecting => break stream,
                () = tokio::time::sleep(RECONNECT_DELAY) => report_connection(&events, last_received, &reason, &mut reported).await,
            }
        };
        let failure = match stream {
            Ok(stream) => forward_overviews(stream.into_inner(), &events, &mut last_received).await,
            Err(status) => status.into(),
        };
        reason = failure.lines();
        report_connection(&events, last_received, &reason, &mut reported).await;
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Reports the connection state, based on the age of the last overview, if that state has changed.
async fn report_connection(
    events: &mpsc::Sender<FeedEvent>,
    last_received: Instant,
    reason: &[String],
    reported: &mut ConnectionState,
) {
    let connection = match last_received.elapsed() {
        elapsed if elapsed < STALE_AFTER => ConnectionState::Live,
        elapsed if elapsed < OFFLINE_AFTER => ConnectionState::Stale,
        _ => ConnectionState::Offline(reason.to_vec()),
    };
    if connection != *reported {
        *reported = connection.clone();
        let _ = events.send(FeedEvent::Connection(connection)).await;
    }
}

/// Forwards overviews until the stream fails, and returns the failure.
async fn forward_overviews(
    mut stream: Streaming<v1::ClusterOverview>,
    events: &mpsc::Sender<FeedEvent>,
    last_received: &mut Instant,
) -> Failure {
    loop {
        match tokio::time::timeout(OVERVIEW_TIMEOUT, stream.message()).await {
            Ok(Ok(Some(overview))) => {
                *last_received = Instant::now();
                let _ = events.send(FeedEvent::Overview(Box::new(overview))).await;
            }
            Ok(Ok(None)) => return Failure::failed("the manager closed the connection"),
            Ok(Err(status)) => return status.into(),
            Err(_) => return Failure::failed("the manager stopped responding"),
        }
    }
}

async fn poll_explanation(client: Client, subject: v1::Subject, events: mpsc::Sender<FeedEvent>) {
    let object = if subject.id.is_empty() { subject.name } else { subject.id };
    // The cluster and volumes have no details beyond their problems.
    if matches!(v1::ObjectKind::try_from(subject.kind), Ok(v1::ObjectKind::Cluster | v1::ObjectKind::Volume))
    {
        return;
    }
    loop {
        let request = v1::ExplainRequest { object: object.clone(), kind: subject.kind };
        let explanation = client.overview().explain(request).await;
        let explanation = explanation
            .map(|explanation| Box::new(explanation.into_inner()))
            .map_err(|status| sanitize(status.message()));
        let _ = events.send(FeedEvent::Explanation(explanation)).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn follow_logs(client: Client, subject: v1::Subject, events: mpsc::Sender<FeedEvent>) {
    let mut request =
        v1::SubscribeLogsRequest { follow: true, tail: Some(LOG_TAIL_LINES), ..Default::default() };
    match subject.kind() {
        v1::ObjectKind::Service => request.service_id = subject.id,
        v1::ObjectKind::Task => request.task_id = subject.id,
        _ => return,
    }
    loop {
        if let Ok(lines) = client.logs().subscribe(request.clone()).await {
            let mut batches =
                lines.into_inner().filter_map(async |line| line.ok()).boxed().ready_chunks(MAX_LOG_BATCH);
            while let Some(lines) = batches.next().await {
                request.since = lines.last().map_or(request.since, |line| line.at.max(request.since));
                let _ = events.send(FeedEvent::Logs(lines)).await;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
