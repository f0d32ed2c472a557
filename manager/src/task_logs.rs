//! Relays task logs. An operator subscribes here, and the tasks' agents receive a request on their sessions. Each agent
//! then opens a separate call, whose entries go only to that subscriber.
//!
//! Except in a search, an agent may send logs only for the requested tasks. An unreachable node is reported in a notice
//! at once, so that the subscriber does not hang. All queues are bounded, so a slow reader slows its agents down.

mod search;
mod search_target;
mod subscription;
mod tracked;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use swarm_manager_core::api::ApiError;
use swarm_model::{NodeId, Principal, TaskId};
use swarm_proto::v1;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::engine::Engine;
pub use search::{SearchError, SearchRequest};
use search::{SearchRelay, SearchResult};
pub use search_target::SearchTarget;
use subscription::Subscription;

const MAX_SUBSCRIBERS: usize = 256;
const MAX_QUEUED_ENTRIES: usize = 256;
const MAX_QUEUED_BATCHES: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRequest {
    pub by: Principal,
    pub target: LogTarget,
    pub follow: bool,
    /// The number of final lines per task. `None` means all stored lines.
    pub tail: Option<u64>,
    pub since_micros: Option<u64>,
    /// Whether to read the recent health check results instead of the output.
    pub health_checks: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogTarget {
    /// Every task of a service, by id, unique prefix or name.
    Service(String),
    Task(String),
}

/// A cloneable handle that connects log subscribers to agents.
#[derive(Clone)]
pub struct LogBroker(Arc<BrokerInner>);

struct BrokerInner {
    engine: Engine,
    next_route_id: AtomicU64,
    subscriber_permits: Arc<Semaphore>,
    routes: Mutex<BTreeMap<u64, LogRoute>>,
}

/// Connects one agent's log stream to one subscriber. It is unregistered when the agent opens the stream.
struct LogRoute {
    node: NodeId,
    /// The requested tasks, or `None` for a search.
    tasks: Option<BTreeSet<TaskId>>,
    events: mpsc::Sender<PublisherEvent>,
}

/// An event from an agent's log stream. Each `u64` is the ID of the log request that the agent is serving.
#[derive(Debug)]
enum PublisherEvent {
    Opened(u64),
    Entries(Vec<(TaskId, v1::LogEntry)>),
    Searched(u64, v1::PublishLogsRequest),
    /// The agent has sent all entries.
    Finished(u64),
    Broken(u64),
}

#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    #[error("log request {0} not found for this node: the client may have stopped reading the logs")]
    UnknownRequest(u64),
    #[error("protocol error: a node sent logs of a task whose logs were not requested")]
    ForeignTask,
    #[error("the client reading the logs has disconnected")]
    SubscriberGone,
}

impl LogBroker {
    pub fn new(engine: Engine) -> Self {
        Self(Arc::new(BrokerInner {
            engine,
            next_route_id: AtomicU64::new(1),
            subscriber_permits: Arc::new(Semaphore::new(MAX_SUBSCRIBERS)),
            routes: Mutex::default(),
        }))
    }

    /// Starts a subscription, which runs until all entries are sent or the receiver is dropped. Fails if the target
    /// does not exist or there are too many subscribers.
    pub async fn subscribe(&self, request: LogRequest) -> Result<mpsc::Receiver<v1::LogEntry>, ApiError> {
        let permit = self.subscriber_permit()?;
        let (outgoing, entries) = mpsc::channel(MAX_QUEUED_ENTRIES);
        let subscription = Subscription::start(self.clone(), request, outgoing).await?;
        tokio::spawn(async move {
            subscription.run().await;
            drop(permit);
        });
        Ok(entries)
    }

    /// Starts a search on all nodes. Returns once a node has checked the pattern and the target is known to exist or to
    /// have logs.
    pub async fn search(&self, request: SearchRequest) -> Result<mpsc::Receiver<SearchResult>, SearchError> {
        let permit = self.subscriber_permit()?;
        let ((outgoing, entries), (accepted, acceptance)) =
            (mpsc::channel(MAX_QUEUED_ENTRIES), oneshot::channel());
        let relay = SearchRelay::start(self.clone(), request, outgoing, accepted).await?;
        tokio::spawn(async move {
            relay.run().await;
            drop(permit);
        });
        acceptance.await.unwrap_or(Err(SearchError::SubscriberGone)).map(|()| entries)
    }

    fn subscriber_permit(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        Arc::clone(&self.0.subscriber_permits).try_acquire_owned().map_err(|_| {
            ApiError::Unavailable("this manager has too many open log streams; retry later".to_owned())
        })
    }

    /// Accepts an agent's stream for log request `id`. Fails if it was sent to another node or the reader is gone.
    pub async fn publish(&self, node: NodeId, id: u64) -> Result<LogPublisher, PublishError> {
        let route = {
            let mut routes = self.0.routes.lock();
            match routes.get(&id) {
                Some(route) if route.node == node => routes.remove(&id),
                Some(_) | None => None,
            }
        };
        let route = route.ok_or(PublishError::UnknownRequest(id))?;
        route.events.send(PublisherEvent::Opened(id)).await.map_err(|_| PublishError::SubscriberGone)?;
        Ok(LogPublisher { id, route, finished: false })
    }

    fn open_route(
        &self,
        node: NodeId,
        tasks: Option<BTreeSet<TaskId>>,
        events: mpsc::Sender<PublisherEvent>,
    ) -> u64 {
        let id = self.0.next_route_id.fetch_add(1, Ordering::Relaxed);
        self.0.routes.lock().insert(id, LogRoute { node, tasks, events });
        id
    }

    fn close_route(&self, id: u64) {
        self.0.routes.lock().remove(&id);
    }
}

/// One agent's log stream. Dropping it before [`Self::finish`] reports a broken stream to the subscriber.
#[derive(Debug)]
pub struct LogPublisher {
    id: u64,
    route: LogRoute,
    finished: bool,
}

impl LogPublisher {
    /// Passes entries to the subscriber, waiting if it is slow. Fails for an unrequested task or a closed subscriber.
    pub async fn send(&self, batch: v1::PublishLogsRequest) -> Result<(), PublishError> {
        let Some(tasks) = &self.route.tasks else {
            let sent = self.route.events.send(PublisherEvent::Searched(self.id, batch)).await;
            return sent.map_err(|_| PublishError::SubscriberGone);
        };
        let mut checked = Vec::with_capacity(batch.entries.len());
        for entry in batch.entries {
            let task = entry.task_id.parse().ok().filter(|task| tasks.contains(task));
            checked.push((task.ok_or(PublishError::ForeignTask)?, entry));
        }
        let sent = self.route.events.send(PublisherEvent::Entries(checked)).await;
        sent.map_err(|_| PublishError::SubscriberGone)
    }

    /// Reports that all requested entries were sent.
    pub async fn finish(mut self) {
        self.finished = true;
        let _ = self.route.events.send(PublisherEvent::Finished(self.id)).await;
    }

    /// Resolves when the subscriber is gone.
    pub async fn subscriber_closed(&self) {
        self.route.events.closed().await;
    }
}

impl Drop for LogPublisher {
    fn drop(&mut self) {
        if !self.finished {
            let (id, events) = (self.id, self.route.events.clone());
            // The queue may be full and `drop` cannot wait, so a task sends the event. Without a runtime there is no
            // subscriber.
            if let Ok(runtime) = tokio::runtime::Handle::try_current() {
                runtime.spawn(async move { events.send(PublisherEvent::Broken(id)).await });
            }
        }
    }
}

impl std::fmt::Debug for LogRoute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Route").field("node", &self.node).field("tasks", &self.tasks).finish_non_exhaustive()
    }
}
