//! Watches: everything that exists, then what changes. A reader that is slower than the changes gets each object as it is
//! when its turn comes; one that falls far behind is cut, and watches again.

mod unsent;

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{ApiError, Change, Snapshot, TakeSnapshot};
use swarm_manager_core::interface::{Leadership, Publication};
use swarm_model::ServiceId;
use tokio::sync::{OwnedSemaphorePermit, broadcast, mpsc};
use tokio::time::Instant;

use super::{OperationError, Operations};
use crate::engine::Engine;
use unsent::Unsent;

/// Changes on their way to one reader. Behind them wait the objects that changed meanwhile, each once.
const MAX_QUEUED: usize = 256;
/// For a reader to take one change.
const READER_TIMEOUT: Duration = Duration::from_secs(10);

/// With the index of the log at which it is so. `None`: everything that exists has been told.
pub type Told = Result<(u64, Option<Change>), OperationError>;

/// What a watch wants to see.
#[derive(Debug, Clone)]
pub struct Filter {
    pub services: bool,
    pub tasks: bool,
    pub nodes: bool,
    /// Only of this one.
    pub service: Option<ServiceId>,
}

impl Operations {
    /// `room` is held as long as it lasts.
    ///
    /// # Errors
    /// There is no such service, or this manager does not lead.
    pub async fn watch(
        &self,
        filter: Filter,
        room: OwnedSemaphorePermit,
    ) -> Result<mpsc::Receiver<Told>, OperationError> {
        // First the changes, then what is there: so nothing falls between.
        let publications = self.engine.publications();
        let service = filter.service.map(|service| service.to_string());
        let start = self.query(TakeSnapshot { service, tasks: filter.tasks }).await?;
        let (outgoing, told) = mpsc::channel(MAX_QUEUED);
        let watch = Watching { engine: self.engine.clone(), filter, outgoing, publications, _room: room };
        let stopping = self.stopping.clone();
        tokio::spawn(async move {
            let outgoing = watch.outgoing.clone();
            let end = tokio::select! {
                end = watch.run(start) => end,
                () = stopping.cancelled() => unavailable("this manager is shutting down; restart the watch"),
                () = outgoing.closed() => return,
            };
            // The reader is owed the reason, unless it takes nothing.
            let _ = tokio::time::timeout(READER_TIMEOUT, outgoing.send(Err(end))).await;
        });
        Ok(told)
    }
}

struct Watching {
    engine: Engine,
    filter: Filter,
    outgoing: mpsc::Sender<Told>,
    publications: broadcast::Receiver<Arc<Publication>>,
    _room: OwnedSemaphorePermit,
}

impl Watching {
    /// Runs to the end of the watch, which has a reason.
    async fn run(mut self, start: Snapshot) -> OperationError {
        let Snapshot { mut sequence, index, changes } = start;
        let wanted = changes.into_iter().filter(|change| self.filter.wants(change)).map(Some);
        for change in wanted.chain([None]) {
            if self.outgoing.send_timeout(Ok((index, change)), READER_TIMEOUT).await.is_err() {
                return too_slow();
            }
        }
        let mut leadership = self.engine.leadership();
        let mut unsent = Unsent::default();
        let mut taken_at = Instant::now();
        loop {
            tokio::select! {
                publication = self.publications.recv() => {
                    let publication = match publication {
                        Ok(publication) => publication,
                        Err(broadcast::error::RecvError::Lagged(_)) => return too_slow(),
                        Err(broadcast::error::RecvError::Closed) => return unavailable("this manager is shutting down"),
                    };
                    if publication.sequence <= sequence {
                        continue;
                    }
                    if publication.sequence != sequence + 1 {
                        return too_slow();
                    }
                    sequence = publication.sequence;
                    if unsent.is_empty() {
                        taken_at = Instant::now();
                    }
                    for change in publication.changes.iter().filter(|change| self.filter.wants(change)) {
                        unsent.put(publication.index, change);
                    }
                    if unsent.is_full() {
                        return too_slow();
                    }
                }
                room = self.outgoing.reserve(), if !unsent.is_empty() => {
                    let Ok(room) = room else { return too_slow() };
                    taken_at = Instant::now();
                    if let Some((index, change)) = unsent.take() {
                        room.send(Ok((index, Some(change))));
                    }
                }
                () = tokio::time::sleep_until(taken_at + READER_TIMEOUT), if !unsent.is_empty() => {
                    return too_slow();
                }
                _ = leadership.wait_for(|now| matches!(now, Leadership::Follower { .. })) => {
                    return unavailable("this manager is no longer the leader; restart the watch");
                }
            }
        }
    }
}

fn too_slow() -> OperationError {
    OperationError::Exhausted("the client is reading changes too slowly; restart the watch")
}

fn unavailable(text: &str) -> OperationError {
    ApiError::Unavailable(text.to_owned()).into()
}

impl Filter {
    fn wants(&self, change: &Change) -> bool {
        let of = |service: ServiceId| self.service.is_none_or(|wanted| wanted == service);
        match change {
            Change::Service(view) => self.services && of(view.service.id),
            Change::ServiceRemoved(service) => self.services && of(*service),
            Change::Task(view) => self.tasks && of(view.task.service),
            Change::TaskRemoved { service, .. } => self.tasks && of(*service),
            Change::Node(_) | Change::NodeRemoved(_) => self.nodes,
            Change::Image(_) | Change::ImageRemoved(_) => false,
        }
    }
}
