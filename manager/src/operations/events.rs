//! The audit trail, to be followed: pages of it, and then what comes. Every manager serves it from its own store.

use std::time::Duration;

use swarm_manager_core::api::{After, ApiError, EventQuery, EventView};
use swarm_model::{EventId, ObjectKind};
use tokio::sync::mpsc;

use super::{OperationError, Operations};
use crate::engine::Engine;

/// Events that are read at a time: 0.5 MiB at the most.
const PAGE: usize = 1_000;
/// On their way to a reader.
const MAX_WAITING: usize = 256;
/// A reader that takes nothing for so long is cut; it can go on where it was.
const SLOW: Duration = Duration::from_secs(30);

type Outgoing = mpsc::Sender<Result<EventView, OperationError>>;

impl Operations {
    /// What happened, and with `follow` also what happens from now on. The limit of `first` is one of the newest events; from
    /// anywhere else on there are all.
    ///
    /// # Errors
    /// What is asked for is not all there any more.
    pub async fn events(
        &self,
        mut first: EventQuery,
        follow: bool,
    ) -> Result<mpsc::Receiver<Result<EventView, OperationError>>, OperationError> {
        let reader = Reader { engine: self.engine.clone(), kinds: first.kinds.clone(), follow };
        // Where nothing is found, the stream goes on behind what had happened before it was looked for.
        let mut last = reader.engine.happened().borrow().unwrap_or(EventId::START);
        if let After::Event(after) = first.after {
            last = after;
        }
        let whole = first.after == After::Newest;
        if !whole {
            first.limit = PAGE;
        }
        let page = self.query(first).await?;
        if let Some(newest) = page.last() {
            last = newest.event.at;
        }
        let (sender, events) = mpsc::channel(MAX_WAITING);
        let stopping = self.stopping.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = reader.run(page, whole, last, &sender) => {}
                () = stopping.cancelled() => {
                    let stops = ApiError::Unavailable("this manager is shutting down".to_owned());
                    let _ = sender.try_send(Err(stops.into()));
                }
            }
        });
        Ok(events)
    }
}

struct Reader {
    engine: Engine,
    kinds: Vec<ObjectKind>,
    follow: bool,
}

impl Reader {
    /// `whole`: the first page is all that is asked for of the past.
    async fn run(&self, mut page: Vec<EventView>, mut whole: bool, mut last: EventId, sender: &Outgoing) {
        let mut happened = self.engine.happened();
        loop {
            let full = page.len() >= PAGE && !whole;
            whole = false;
            for view in page {
                last = last.max(view.event.at);
                if sender.send_timeout(Ok(view), SLOW).await.is_err() {
                    return;
                }
            }
            if !full {
                if !self.follow {
                    return;
                }
                let news = happened.wait_for(|newest| newest.is_some_and(|newest| newest > last));
                tokio::select! {
                    news = news => if news.is_err() { return },
                    () = sender.closed() => return,
                }
            }
            let query = EventQuery { after: After::Event(last), kinds: self.kinds.clone(), limit: PAGE };
            let newest = (*happened.borrow()).unwrap_or(last);
            page = match self.engine.query(query).await {
                Ok(page) => page,
                Err(error) => {
                    let _ = sender.send_timeout(Err(error.into()), SLOW).await;
                    return;
                }
            };
            if page.is_empty() {
                // What happened is of another kind: it need not be looked at again.
                last = last.max(newest);
            }
        }
    }
}
