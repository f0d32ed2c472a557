//! Watches send all existing objects, then their changes. A slow client receives only the latest state of each object.
//! A client that falls far behind is disconnected and must watch again.

mod stack_filter;
mod unsent;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use swarm_manager_core::api::{ApiError, Change, ListNodes, ScopedChanges, TakeSnapshot, WatchSnapshot};
use swarm_manager_core::interface::{Leadership, Publication};
use swarm_model::{Principal, ServiceId};
use tokio::sync::{OwnedSemaphorePermit, broadcast, mpsc};
use tokio::time::Instant;

use super::{OperationError, Operations};
use crate::engine::Engine;
use stack_filter::StackFilter;
use unsent::UnsentChanges;

/// The maximum number of changes in a client's channel. Further changes are coalesced per object.
const MAX_QUEUED_CHANGES: usize = 256;
/// The time limit for a client to accept one change.
const READER_TIMEOUT: Duration = Duration::from_secs(10);

/// A change and its Raft index. `None` marks the end of the initial snapshot, or of a batch.
pub type WatchItem = Result<(u64, Option<Change>), OperationError>;

#[derive(Debug, Clone)]
pub struct WatchFilter {
    pub services: bool,
    pub tasks: bool,
    pub nodes: bool,
    /// Limits services and tasks to this service.
    pub service: Option<ServiceId>,
    pub stack: Option<String>,
    /// Whether the watcher gets a mark each time that it has received all changes.
    pub mark_batches: bool,
}

impl Operations {
    /// Starts a watch, which holds `permit` while it runs. Fails on a follower or if the service does not exist.
    pub async fn watch(
        &self,
        by: &Principal,
        filter: WatchFilter,
        permit: OwnedSemaphorePermit,
    ) -> Result<mpsc::Receiver<WatchItem>, OperationError> {
        // Subscribes before taking the snapshot, so that no change is missed.
        let publications = self.engine.subscribe_changes();
        let service = filter.service.map(|service| service.to_string());
        let start = self.query(by, TakeSnapshot { service, include_tasks: filter.tasks }).await?;
        let (outgoing, receiver) = mpsc::channel(MAX_QUEUED_CHANGES);
        let scoped = by.scope().map(|scope| ScopedChanges::new(Arc::clone(scope), &start.changes));
        let watch = WatchSession {
            engine: self.engine.clone(),
            by: by.clone(),
            scoped,
            stack: filter.stack.clone().map(StackFilter::new),
            filter,
            outgoing,
            publications,
            _permit: permit,
        };
        let stopping = self.stop_token.clone();
        tokio::spawn(async move {
            let outgoing = watch.outgoing.clone();
            let reason = tokio::select! {
                reason = watch.run(start) => reason,
                () = stopping.cancelled() => unavailable_error("this manager is shutting down; restart the watch"),
                () = outgoing.closed() => return,
            };
            // Sends the reason for closing, unless the client has stopped reading.
            let _ = tokio::time::timeout(READER_TIMEOUT, outgoing.send(Err(reason))).await;
        });
        Ok(receiver)
    }
}

struct WatchSession {
    engine: Engine,
    by: Principal,
    scoped: Option<ScopedChanges>,
    stack: Option<StackFilter>,
    filter: WatchFilter,
    outgoing: mpsc::Sender<WatchItem>,
    publications: broadcast::Receiver<Arc<Publication>>,
    _permit: OwnedSemaphorePermit,
}

impl WatchSession {
    fn includes(&mut self, change: &Change) -> bool {
        self.stack.as_mut().is_none_or(|it| it.includes(change)) && self.filter.includes(change)
    }

    async fn enqueue(
        &mut self,
        publication: &Publication,
        unsent: &mut UnsentChanges,
    ) -> Result<(), OperationError> {
        let mut changes = Cow::from(&publication.changes);
        if let Some(scoped) = &mut self.scoped {
            let has_nodes = self.filter.nodes && changes.iter().any(|it| matches!(it, Change::Node(_)));
            let nodes = if has_nodes { self.engine.query_as(&self.by, ListNodes).await? } else { Vec::new() };
            changes = scoped.limit(&changes, &nodes).into();
        }
        for change in changes.iter().filter(|change| self.includes(change)) {
            unsent.enqueue(publication.index, change);
        }
        if unsent.is_full() { Err(slow_reader_error()) } else { Ok(()) }
    }

    /// Runs the watch, and returns the reason why it stopped.
    async fn run(mut self, start: WatchSnapshot) -> OperationError {
        let WatchSnapshot { mut sequence, index, mut changes } = start;
        changes.retain(|change| self.includes(change));
        for change in changes.into_iter().map(Some).chain([None]) {
            if self.outgoing.send_timeout(Ok((index, change)), READER_TIMEOUT).await.is_err() {
                return slow_reader_error();
            }
        }
        let mut leadership = self.engine.leadership();
        let mut unsent = UnsentChanges::default();
        let mut last_sent_at = Instant::now();
        let mut received: Option<Arc<Publication>> = None;
        loop {
            if let Some(publication) = received.take()
                && let Err(error) = self.enqueue(&publication, &mut unsent).await
            {
                return error;
            }
            tokio::select! {
                publication = self.publications.recv() => {
                    let publication = match publication {
                        Ok(publication) => publication,
                        Err(broadcast::error::RecvError::Lagged(_)) => return slow_reader_error(),
                        Err(broadcast::error::RecvError::Closed) => return unavailable_error("this manager is shutting down"),
                    };
                    if publication.sequence <= sequence {
                        continue;
                    }
                    if publication.sequence != sequence + 1 {
                        return slow_reader_error();
                    }
                    sequence = publication.sequence;
                    if unsent.is_empty() {
                        last_sent_at = Instant::now();
                    }
                    received = Some(publication);
                }
                room = self.outgoing.reserve(), if !unsent.is_empty() => {
                    let Ok(room) = room else { return slow_reader_error() };
                    last_sent_at = Instant::now();
                    if let Some((index, change)) = unsent.dequeue() {
                        room.send(Ok((index, Some(change))));
                        if self.filter.mark_batches
                            && unsent.is_empty()
                            && self.outgoing.send_timeout(Ok((index, None)), READER_TIMEOUT).await.is_err()
                        {
                            return slow_reader_error();
                        }
                    }
                }
                () = tokio::time::sleep_until(last_sent_at + READER_TIMEOUT), if !unsent.is_empty() => {
                    return slow_reader_error();
                }
                () = leadership.wait_for(|now| matches!(now, Leadership::Follower { .. })).map(drop) => {
                    return unavailable_error("this manager is no longer the leader; restart the watch");
                }
            }
        }
    }
}

fn slow_reader_error() -> OperationError {
    OperationError::Exhausted("the client is reading changes too slowly; restart the watch")
}

fn unavailable_error(text: &str) -> OperationError {
    ApiError::Unavailable(text.to_owned()).into()
}

impl WatchFilter {
    fn includes(&self, change: &Change) -> bool {
        let is_selected = |service: ServiceId| self.service.is_none_or(|selected| selected == service);
        match change {
            Change::Service(view) => self.services && is_selected(view.service.id),
            Change::ServiceRemoved(service) => self.services && is_selected(*service),
            Change::Task(view) => self.tasks && is_selected(view.task.service),
            Change::TaskRemoved { service, .. } => self.tasks && is_selected(*service),
            Change::Node(_) | Change::NodeRemoved(_) => self.nodes,
            Change::Image(_) | Change::ImageRemoved(_) => false,
        }
    }
}
