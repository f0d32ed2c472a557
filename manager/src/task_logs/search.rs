//! Runs one operator's log search: sends it to every node, relays the results, and names the nodes that are missing.
//!
//! The managers do not know which nodes have a service's history, so they cannot verify the names in an entry. They set
//! the node's host name.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_manager_core::api::{ApiError, ListNodes};
use swarm_model::{LogSearch, LogSubscription, ManagerMessage, NodeId, Principal};
use swarm_proto::v1;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior};

use super::search_target::{LiveObjects, SearchTarget, TargetState};
use super::subscription::{IDLE_TIMEOUT, OPEN_TIMEOUT, RETRY_INTERVAL};
use super::{LogBroker, MAX_QUEUED_BATCHES, PublisherEvent};

const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The second pass that a node reports has started after the manager began to count, so it has the last lines.
const FINAL_PASSES: u32 = 2;
/// The number of missing nodes that an error names.
const MAX_NAMED_NODES: usize = 10;

#[derive(Debug, Clone)]
pub struct SearchRequest {
    pub by: Principal,
    pub target: SearchTarget,
    /// The filters. The names are set from `target`.
    pub search: LogSearch,
    pub follow: bool,
    pub tail: Option<u64>,
    pub since_micros: Option<u64>,
    /// Whether to send an entry that marks the end of the stored lines.
    pub marks_caught_up: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum SearchError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("invalid search pattern: {0}")]
    InvalidPattern(String),
    #[error("no logs found on the nodes{}", .notices.iter().flat_map(|it| ["; ", it]).collect::<String>())]
    NotFound { notices: Vec<String> },
    #[error("the client reading the logs has disconnected")]
    SubscriberGone,
}

pub type SearchResult = Result<v1::LogEntry, SearchError>;

#[derive(Default)]
struct SearchedNode {
    hostname: String,
    /// The ID of the open log request.
    request: Option<u64>,
    /// With an open request, the deadline for the next message. Otherwise, the time of the next request.
    deadline: Option<Instant>,
    /// The time from which a repeated request continues, once the node has sent its stored lines.
    resume_micros: Option<u64>,
    /// Whether the subscriber has had a notice about this node since the node last completed a pass.
    is_reported: bool,
    /// The passes that the node has completed since the target stopped writing.
    final_passes: u32,
}

pub struct SearchRelay {
    broker: LogBroker,
    request: SearchRequest,
    live: LiveObjects,
    state: TargetState,
    nodes: BTreeMap<NodeId, SearchedNode>,
    /// The node of each open log request.
    requests: BTreeMap<u64, NodeId>,
    event_sender: mpsc::Sender<PublisherEvent>,
    events: mpsc::Receiver<PublisherEvent>,
    outgoing: mpsc::Sender<SearchResult>,
    /// Reports whether the pattern is valid and the target has logs. Until then, entries wait in `early_notices`.
    accepted: Option<oneshot::Sender<Result<(), SearchError>>>,
    early_notices: Vec<v1::LogEntry>,
}

impl SearchRelay {
    pub async fn start(
        broker: LogBroker,
        mut request: SearchRequest,
        outgoing: mpsc::Sender<SearchResult>,
        accepted: oneshot::Sender<Result<(), SearchError>>,
    ) -> Result<Self, ApiError> {
        let engine = broker.0.engine.clone();
        request.target.set_names(&engine, &request.by, &mut request.search).await?;
        let live = LiveObjects::find(&engine, &request.by, &request.search).await?;
        if let Some(scope) = request.by.scope() {
            request.search.allowed_stacks.clone_from(&scope.stacks);
            request.search.access_log &= live.has_services();
        }
        let state = live.state(&engine, &request.by).await?;
        request.follow &= state == TargetState::Running;
        let (event_sender, events) = mpsc::channel(MAX_QUEUED_BATCHES);
        let (nodes, requests, early_notices) = Default::default();
        let accepted = Some(accepted);
        let mut relay = Self {
            broker,
            request,
            live,
            state,
            nodes,
            requests,
            event_sender,
            events,
            outgoing,
            accepted,
            early_notices,
        };
        relay.update_nodes().await?;
        Ok(relay)
    }

    pub async fn run(mut self) {
        let result = self.relay().await;
        for (id, node) in &self.requests {
            self.cancel(*node, *id);
        }
        // Sending fails only if the subscriber has disconnected.
        match (result, self.accepted) {
            (Ok(()), _) => {}
            (Err(error), Some(accepted)) => drop(accepted.send(Err(error))),
            (Err(error), None) => drop(self.outgoing.send(Err(error)).await),
        }
    }

    async fn relay(&mut self) -> Result<(), SearchError> {
        let mut ticks = tokio::time::interval_at(Instant::now() + TICK_INTERVAL, TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.handle_deadlines().await?;
        let has_stored_lines = |node: &SearchedNode| {
            let is_pending = node.request.is_some() || (node.deadline.is_some() && !node.is_reported);
            is_pending && node.resume_micros.is_none()
        };
        while self.nodes.values().any(has_stored_lines) {
            self.step(&mut ticks).await?;
        }
        if self.accepted.is_some() && self.state == TargetState::Removed {
            let notices = self.early_notices.drain(..).take(MAX_NAMED_NODES).map(|entry| entry.notice);
            return Err(SearchError::NotFound { notices: notices.collect() });
        }
        self.accept().await?;
        if self.request.marks_caught_up {
            self.send(v1::LogEntry { caught_up: true, ..Default::default() }).await?;
        }
        let may_send_more = |node: &SearchedNode| node.request.is_some() && node.final_passes < FINAL_PASSES;
        while self.request.follow
            && (self.state == TargetState::Running || self.nodes.values().any(may_send_more))
        {
            self.step(&mut ticks).await?;
        }
        Ok(())
    }

    /// Waits for the next event or tick, and handles it.
    async fn step(&mut self, ticks: &mut tokio::time::Interval) -> Result<(), SearchError> {
        tokio::select! {
            event = self.events.recv() => self.handle_event(event.expect("this search holds a sender")).await,
            _ = ticks.tick() => {
                if self.request.follow {
                    self.update_nodes().await?;
                    let (engine, by) = (&self.broker.0.engine, &self.request.by);
                    self.live = LiveObjects::find(engine, by, &self.request.search).await?;
                    self.state = self.live.state(engine, by).await?;
                }
                self.handle_deadlines().await
            }
            () = self.outgoing.closed() => Err(SearchError::SubscriberGone),
        }
    }

    async fn update_nodes(&mut self) -> Result<(), ApiError> {
        for view in self.broker.0.engine.query(ListNodes).await? {
            self.nodes.entry(view.node.id).or_insert_with(|| SearchedNode {
                hostname: view.node.engine.hostname.clone(),
                deadline: Some(Instant::now()),
                ..Default::default()
            });
        }
        Ok(())
    }

    async fn handle_deadlines(&mut self) -> Result<(), SearchError> {
        let now = Instant::now();
        let due = self.nodes.iter().filter(|(_, node)| node.deadline.is_some_and(|deadline| deadline <= now));
        for (id, is_open) in due.map(|(id, node)| (*id, node.request.is_some())).collect::<Vec<_>>() {
            // While events are queued, the subscriber may be the slow one.
            if is_open && self.events.is_empty() {
                self.close(id, "is not responding").await?;
            } else if !is_open && !self.open(id) && !self.broker.0.engine.awaits_agents() {
                self.close(id, "is not connected").await?;
            }
        }
        Ok(())
    }

    /// Sends the search to a node. Returns `false` if the node has no session.
    fn open(&mut self, id: NodeId) -> bool {
        let Some(node) = self.nodes.get_mut(&id) else { return false };
        let request_id = self.broker.open_route(id, None, self.event_sender.clone());
        let subscription = LogSubscription {
            id: request_id,
            tasks: Vec::new(),
            follow: self.request.follow,
            tail: self.request.tail.filter(|_| node.resume_micros.unwrap_or(0) == 0),
            since_micros: node.resume_micros.max(self.request.since_micros),
            health_checks: false,
            search: Some(self.request.search.clone()),
        };
        if !self.broker.0.engine.try_send_to_node(id, ManagerMessage::SubscribeLogs(subscription)) {
            self.broker.close_route(request_id);
            return false;
        }
        (node.request, node.deadline) = (Some(request_id), Some(Instant::now() + OPEN_TIMEOUT));
        self.requests.insert(request_id, id);
        true
    }

    fn cancel(&self, node: NodeId, request: u64) {
        self.broker.close_route(request);
        self.broker.0.engine.try_send_to_node(node, ManagerMessage::CancelLogs(request));
    }

    /// Ends a node's request, and reports `reason` unless the node has sent everything. With `follow`, plans a retry.
    async fn close(&mut self, id: NodeId, reason: &str) -> Result<(), SearchError> {
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        node.deadline = self.request.follow.then(|| Instant::now() + RETRY_INTERVAL);
        let is_complete = !self.request.follow && node.resume_micros.is_some();
        if let Some(request) = node.request.take() {
            self.requests.remove(&request);
            self.cancel(id, request);
        }
        if is_complete {
            Ok(())
        } else {
            self.report(id, &format!("{reason}: logs on that node are missing")).await
        }
    }

    async fn report(&mut self, id: NodeId, text: &str) -> Result<(), SearchError> {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| !node.is_reported) else { return Ok(()) };
        node.is_reported = true;
        let (notice, node_hostname) = (format!("{} {text}", node.hostname), node.hostname.clone());
        let entry = v1::LogEntry { notice, node_hostname, ..Default::default() };
        if self.accepted.is_none() {
            return self.send(entry).await;
        }
        self.early_notices.push(entry);
        Ok(())
    }

    async fn handle_event(&mut self, event: PublisherEvent) -> Result<(), SearchError> {
        match event {
            PublisherEvent::Searched(request, batch) => match self.requests.get(&request) {
                Some(node) => self.handle_batch(*node, batch).await,
                None => Ok(()),
            },
            // gRPC does not distinguish a finished call from a cancelled one.
            PublisherEvent::Finished(request) | PublisherEvent::Broken(request) => {
                match self.requests.get(&request) {
                    Some(node) => self.close(*node, "disconnected").await,
                    None => Ok(()),
                }
            }
            PublisherEvent::Opened(_) | PublisherEvent::Entries(_) => Ok(()),
        }
    }

    async fn handle_batch(&mut self, id: NodeId, batch: v1::PublishLogsRequest) -> Result<(), SearchError> {
        let progress = batch.search.unwrap_or_default();
        if !progress.invalid_pattern.is_empty() {
            return Err(SearchError::InvalidPattern(progress.invalid_pattern));
        }
        let is_pattern_valid = progress.error.is_empty();
        if progress.has_logs
            || !batch.entries.is_empty()
            || (is_pattern_valid && self.state != TargetState::Removed)
        {
            self.accept().await?;
        }
        let newest_micros = self.relay_entries(id, batch.entries).await?;
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        node.deadline = Some(Instant::now() + IDLE_TIMEOUT);
        if progress.caught_up_at != 0 || node.resume_micros.is_some() {
            node.resume_micros = node.resume_micros.max(newest_micros).max(Some(progress.caught_up_at));
        }
        if progress.caught_up_at != 0 {
            let is_final = self.state == TargetState::Exited
                || (self.state == TargetState::Removed && !progress.has_tasks);
            node.final_passes = if is_final { node.final_passes + 1 } else { 0 };
            node.is_reported = false;
        }
        if progress.error.is_empty() {
            return Ok(());
        }
        self.close(id, &format!("cannot search its logs ({})", progress.error)).await
    }

    /// Relays a node's entries, and returns the time that follows the newest.
    async fn relay_entries(
        &self,
        id: NodeId,
        entries: Vec<v1::LogEntry>,
    ) -> Result<Option<u64>, SearchError> {
        let hostname = self.nodes.get(&id).map_or("", |node| &node.hostname);
        let next_micros = entries.iter().map(|entry| entry.at.saturating_add(1)).max();
        let LogSearch { until_micros, .. } = &self.request.search;
        let is_scoped = self.request.by.scope().is_some();
        for mut entry in entries {
            if !entry.notice.is_empty() {
                entry.notice = format!("{hostname}: {}", entry.notice);
            } else if until_micros.is_some_and(|until| entry.at > until)
                || (entry.access && is_scoped && !self.live.has_served(&entry.service_name, entry.at))
            {
                continue;
            }
            self.send(v1::LogEntry { node_hostname: hostname.to_owned(), caught_up: false, ..entry }).await?;
        }
        Ok(next_micros)
    }

    /// Lets the subscriber's call return, and sends the notices that have waited.
    async fn accept(&mut self) -> Result<(), SearchError> {
        let Some(accepted) = self.accepted.take() else { return Ok(()) };
        accepted.send(Ok(())).map_err(|_| SearchError::SubscriberGone)?;
        for notice in std::mem::take(&mut self.early_notices) {
            self.send(notice).await?;
        }
        Ok(())
    }

    async fn send(&self, entry: v1::LogEntry) -> Result<(), SearchError> {
        self.outgoing.send(Ok(entry)).await.map_err(|_| SearchError::SubscriberGone)
    }
}
