//! A copy of some services and their tasks, which a watch on the managers keeps current.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::v1;
use swarm_proto::v1::watch_event::Event;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming};

use super::Client;
use crate::failure::Result;

/// The longest wait for a change, so that callers also notice the passing of time.
const MAX_IDLE_TIME: Duration = Duration::from_millis(100);

pub struct Watch {
    client: Client,
    request: v1::WatchRequest,
    /// `None` if the next refresh needs a new watch.
    events: Option<Streaming<v1::WatchEvent>>,
    pub services: BTreeMap<String, v1::Service>,
    pub tasks: BTreeMap<String, v1::Task>,
}

impl Watch {
    /// An empty name selects all services. Older managers always send all.
    pub async fn stack(client: &Client, stack: &str) -> Result<Self> {
        Self::open(client, v1::WatchRequest { stack: stack.to_owned(), ..Default::default() }).await
    }

    pub async fn service(client: &Client, id: &str) -> Result<Self> {
        Self::open(client, v1::WatchRequest { service_id: id.to_owned(), ..Default::default() }).await
    }

    async fn open(client: &Client, filter: v1::WatchRequest) -> Result<Self> {
        let request = v1::WatchRequest { services: true, tasks: true, mark_batches: true, ..filter };
        let attempt = || async {
            let events = client.watch().watch(request.clone()).await?.into_inner();
            let (services, tasks) = Default::default();
            let mut watch =
                Self { client: client.clone(), request: request.clone(), events: None, services, tasks };
            watch.read_batch(events, None).await.map(|()| watch)
        };
        Ok(client.retry(attempt).await?)
    }

    /// Waits briefly for the next changes. A change of the leader starts a new watch.
    pub async fn refresh(&mut self) -> Result<()> {
        if let Some(mut events) = self.events.take() {
            match timeout(MAX_IDLE_TIME, events.message()).await {
                Err(_) => self.events = Some(events),
                Ok(Ok(Some(first))) => drop(self.read_batch(events, first.event).await),
                Ok(Ok(None) | Err(_)) => {}
            }
        }
        if self.events.is_none() {
            sleep(MAX_IDLE_TIME).await;
            *self = Self::open(&self.client, self.request.clone()).await?;
        }
        Ok(())
    }

    /// Waits until `awaited` returns `None`. After `limit`, returns its last result.
    pub async fn wait<T>(
        &mut self,
        limit: Duration,
        mut awaited: impl FnMut(&Self) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let started = Instant::now();
        loop {
            match awaited(self)? {
                Some(_) if started.elapsed() < limit => self.refresh().await?,
                last => return Ok(last),
            }
        }
    }

    async fn read_batch(
        &mut self,
        mut events: Streaming<v1::WatchEvent>,
        mut event: Option<Event>,
    ) -> std::result::Result<(), Status> {
        loop {
            match event {
                Some(Event::Service(service)) => drop(self.services.insert(service.id.clone(), service)),
                Some(Event::Task(task)) => drop(self.tasks.insert(task.id.clone(), task)),
                Some(Event::RemovedServiceId(id)) => drop(self.services.remove(&id)),
                Some(Event::RemovedTaskId(id)) => drop(self.tasks.remove(&id)),
                Some(Event::BatchEnd(_)) => {
                    self.events = Some(events);
                    return Ok(());
                }
                // Older managers do not mark batches, so only their initial state is consistent.
                Some(Event::Synced(_)) => return Ok(()),
                Some(Event::Node(_) | Event::RemovedNodeId(_)) | None => {}
            }
            event = events
                .message()
                .await?
                .ok_or_else(|| Status::unavailable("the manager ended the watch"))?
                .event;
        }
    }
}
