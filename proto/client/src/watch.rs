//! A copy of some services and their tasks, which a filtered watch on the managers keeps current.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use swarm_proto::v1;
use swarm_proto::v1::watch_event::Event;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming};

use crate::api::{Api, RETRY_TIMEOUT, is_transient, retry_for};
use crate::container::is_up;

/// The longest wait of a refresh, so that callers also notice the passing of time.
const MAX_IDLE_TIME: Duration = Duration::from_millis(100);
const REOPEN_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub struct WatchOptions {
    /// An empty filter selects all services.
    pub stack: String,
    pub service_id: String,
    /// Whether the caller needs each change more than states of one instant, for which a stream without batches is
    /// reopened.
    pub needs_each_change: bool,
    /// Whether a running task keeps its status under a new leader. A verdict on a rollout must not rely on that status.
    pub keeps_known_status: bool,
    pub open_timeout: Duration,
    pub reopen_timeout: Duration,
    pub may_retry: fn(&Status) -> bool,
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            stack: String::new(),
            service_id: String::new(),
            needs_each_change: false,
            keeps_known_status: false,
            open_timeout: RETRY_TIMEOUT,
            reopen_timeout: RETRY_TIMEOUT,
            may_retry: is_transient,
        }
    }
}

pub struct Watch {
    /// The mutex only makes the watch `Sync`.
    updates: Mutex<BoxStream<'static, Result<Update, Status>>>,
    keeps_known_status: bool,
    /// Why the last stream ended, while the watch reconnects.
    pub interruption: Option<Status>,
    pub services: BTreeMap<String, v1::Service>,
    pub tasks: BTreeMap<String, v1::Task>,
}

enum Update {
    State(Vec<Event>),
    Changes(Vec<Event>),
    Interrupted(Status),
}

impl Watch {
    pub async fn stack(api: &Api, stack: &str) -> Result<Self, Status> {
        Self::open(api, WatchOptions { stack: stack.to_owned(), ..Default::default() }).await
    }

    pub async fn service(api: &Api, id: &str) -> Result<Self, Status> {
        Self::open(api, WatchOptions { service_id: id.to_owned(), ..Default::default() }).await
    }

    pub async fn open(api: &Api, options: WatchOptions) -> Result<Self, Status> {
        let WatchOptions { open_timeout: limit, keeps_known_status, .. } = options;
        let mut source = Source { api: api.clone(), options, reader: None };
        let state = source.open(limit).await?;
        let updates = stream::unfold(source, |mut it| async move { Some((it.next().await, it)) });
        let (services, tasks) = Default::default();
        let mut watch = Self {
            updates: Mutex::new(updates.boxed()),
            keeps_known_status,
            interruption: None,
            services,
            tasks,
        };
        state.into_iter().for_each(|event| watch.apply(event));
        Ok(watch)
    }

    /// The copy may be outdated while the watch reconnects, e.g. to a new leader.
    pub fn is_current(&self) -> bool {
        self.interruption.is_none()
    }

    /// Returns the copy as events: the services, and then the tasks from the oldest to the newest.
    pub fn state_as_events(&self) -> Vec<Event> {
        let mut tasks = Vec::from_iter(self.tasks.values().cloned());
        tasks.sort_by_key(|task| task.meta.map(|meta| meta.created_at));
        self.services
            .values()
            .cloned()
            .map(Event::Service)
            .chain(tasks.into_iter().map(Event::Task))
            .collect()
    }

    /// Applies and returns the next changes. An interruption returns none, and the reconnection returns the whole state
    /// and the removals that were missed. Cancelling the call loses nothing.
    pub async fn next(&mut self) -> Result<Vec<Event>, Status> {
        let update = self.updates.get_mut().next().await.ok_or_else(ended)??;
        self.interruption = None;
        match update {
            Update::Interrupted(cause) => {
                self.interruption = Some(cause);
                Ok(Vec::new())
            }
            Update::Changes(mut events) => {
                for event in &mut events {
                    self.keep_known_status(event);
                    self.apply(event.clone());
                }
                Ok(events)
            }
            Update::State(mut state) => {
                state.iter_mut().for_each(|event| self.keep_known_status(event));
                let (services, tasks) = (std::mem::take(&mut self.services), std::mem::take(&mut self.tasks));
                state.into_iter().for_each(|event| self.apply(event));
                let tasks = tasks.into_keys().filter(|id| !self.tasks.contains_key(id));
                let services = services.into_keys().filter(|id| !self.services.contains_key(id));
                let removals = tasks.map(Event::RemovedTaskId).chain(services.map(Event::RemovedServiceId));
                Ok(removals.chain(self.state_as_events()).collect())
            }
        }
    }

    /// Waits briefly for the next changes, and returns only with a current copy.
    pub async fn refresh(&mut self) -> Result<(), Status> {
        timeout(MAX_IDLE_TIME, self.next()).await.ok().transpose()?;
        while !self.is_current() {
            self.next().await?;
        }
        Ok(())
    }

    /// Waits until `awaited` returns `None`. After `limit`, returns its last result.
    pub async fn wait<T, E: From<Status>>(
        &mut self,
        limit: Duration,
        mut awaited: impl FnMut(&Self) -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        let started = Instant::now();
        loop {
            match awaited(self)? {
                Some(_) if started.elapsed() < limit => {}
                last => return Ok(last),
            }
            self.refresh().await?;
        }
    }

    /// Waits until no task is `awaited`. After `limit`, returns one that still is.
    pub async fn wait_for_tasks(
        &mut self,
        limit: Duration,
        awaited: impl Fn(&v1::Task) -> bool,
    ) -> Result<Option<v1::Task>, Status> {
        self.wait(limit, |it| Ok(it.tasks.values().find(|task| awaited(task)).cloned())).await
    }

    /// A new leader shows a running task as assigned until its node has reported, which would look like another start.
    fn keep_known_status(&self, event: &mut Event) {
        if let Event::Task(task) = event
            && self.keeps_known_status
            && task.state() < v1::TaskState::Starting
            && let Some(known) = self.tasks.get(&task.id).filter(|it| is_up(it))
        {
            task.status.clone_from(&known.status);
        }
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Service(service) => drop(self.services.insert(service.id.clone(), service)),
            Event::Task(task) => drop(self.tasks.insert(task.id.clone(), task)),
            Event::RemovedServiceId(id) => drop(self.services.remove(&id)),
            Event::RemovedTaskId(id) => drop(self.tasks.remove(&id)),
            Event::Node(_) | Event::RemovedNodeId(_) | Event::Synced(_) | Event::Batch(_) => {}
        }
    }
}

/// Opens a new stream whenever the last one has ended.
struct Source {
    api: Api,
    options: WatchOptions,
    reader: Option<Reader>,
}

impl Source {
    async fn open(&mut self, limit: Duration) -> Result<Vec<Event>, Status> {
        let (api, WatchOptions { stack, service_id, may_retry, .. }) = (&self.api, self.options.clone());
        let request = v1::WatchRequest {
            services: true,
            tasks: true,
            nodes: false,
            mark_batches: true,
            stack,
            service_id,
        };
        let attempt = || async {
            let events = api.watch().watch(request.clone()).await?.into_inner();
            let mut reader = Reader { events, lacks_batches: false };
            Ok((reader.batch(false).await?, reader))
        };
        let (state, reader) = retry_for(limit, may_retry, attempt).await?;
        self.reader = Some(reader);
        Ok(state)
    }

    async fn next(&mut self) -> Result<Update, Status> {
        let Some(reader) = &mut self.reader else {
            sleep(REOPEN_DELAY).await;
            return self.open(self.options.reopen_timeout).await.map(Update::State);
        };
        let changes = match self.options.needs_each_change {
            false if reader.lacks_batches => Err(ended()),
            accepts_part => reader.batch(accepts_part).await,
        };
        self.reader.take_if(|_| changes.is_err());
        Ok(changes.map_or_else(Update::Interrupted, Update::Changes))
    }
}

struct Reader {
    events: Streaming<v1::WatchEvent>,
    /// Whether the initial state has arrived without batches, as a follower of 0.4.0 sends it to a read-only caller.
    /// Single events follow.
    lacks_batches: bool,
}

impl Reader {
    async fn batch(&mut self, accepts_part: bool) -> Result<Vec<Event>, Status> {
        let mut events = Vec::new();
        loop {
            match self.events.message().await?.ok_or_else(ended)?.event {
                Some(Event::Batch(batch)) => {
                    events.extend(batch.events.into_iter().filter_map(|it| it.event));
                    if accepts_part || !batch.is_partial {
                        return Ok(events);
                    }
                }
                Some(Event::Synced(_)) => self.lacks_batches = true,
                event => events.extend(event),
            }
            if self.lacks_batches {
                return Ok(events);
            }
        }
    }
}

fn ended() -> Status {
    Status::unavailable("the manager closed the connection")
}
