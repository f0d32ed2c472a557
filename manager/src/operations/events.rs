//! Streams the audit trail: past events page by page, then new events. Every manager serves it from its own store.

use std::time::Duration;

use swarm_manager_core::api::{ApiError, EventQuery, EventView, QueryStart};
use swarm_model::{EventId, ObjectKind, Principal};
use tokio::sync::mpsc;

use super::{OperationError, Operations};
use crate::engine::Engine;

/// The number of events that are read at a time, which is at most 0.5 MiB.
const PAGE_SIZE: usize = 1_000;
const MAX_QUEUED_EVENTS: usize = 256;
/// A client that reads nothing for this long is disconnected. It can resume from its last event.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

type EventSender = mpsc::Sender<Result<EventView, OperationError>>;

impl Operations {
    /// Streams past events, and with `follow` also future events. The limit in `first` applies only to a query for the
    /// newest events. Fails if some of the requested events are no longer stored.
    pub async fn events(
        &self,
        by: &Principal,
        mut first: EventQuery,
        follow: bool,
    ) -> Result<mpsc::Receiver<Result<EventView, OperationError>>, OperationError> {
        let reader =
            EventReader { engine: self.engine.clone(), by: by.clone(), kinds: first.kinds.clone(), follow };
        // If the query finds nothing, the stream continues after the newest event that existed before the query.
        let mut last = reader.engine.last_audit_event().borrow().unwrap_or(EventId::START);
        if let QueryStart::Event(after) = first.start {
            last = after;
        }
        let is_last_page = first.start == QueryStart::Newest;
        if !is_last_page {
            first.limit = PAGE_SIZE;
        }
        let page = self.query(by, first).await?;
        if let Some(newest) = page.last() {
            last = newest.event.id;
        }
        let (sender, events) = mpsc::channel(MAX_QUEUED_EVENTS);
        let stopping = self.stop_token.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = reader.run(page, is_last_page, last, &sender) => {}
                () = stopping.cancelled() => {
                    let error = ApiError::Unavailable("this manager is shutting down".to_owned());
                    let _ = sender.try_send(Err(error.into()));
                }
            }
        });
        Ok(events)
    }
}

struct EventReader {
    engine: Engine,
    by: Principal,
    kinds: Vec<ObjectKind>,
    follow: bool,
}

impl EventReader {
    /// Sends `page` and the following events. `is_last_page` means that no further past events were requested.
    async fn run(
        &self,
        mut page: Vec<EventView>,
        mut is_last_page: bool,
        mut last: EventId,
        sender: &EventSender,
    ) {
        let mut last_audit_event = self.engine.last_audit_event();
        loop {
            let full = page.len() >= PAGE_SIZE && !is_last_page;
            is_last_page = false;
            for view in page {
                last = last.max(view.event.id);
                if sender.send_timeout(Ok(view), SEND_TIMEOUT).await.is_err() {
                    return;
                }
            }
            if !full {
                if !self.follow {
                    return;
                }
                let new_event =
                    last_audit_event.wait_for(|newest| newest.is_some_and(|newest| newest > last));
                tokio::select! {
                    new_event = new_event => if new_event.is_err() { return },
                    () = sender.closed() => return,
                }
            }
            let query =
                EventQuery { start: QueryStart::Event(last), kinds: self.kinds.clone(), limit: PAGE_SIZE };
            let newest = (*last_audit_event.borrow()).unwrap_or(last);
            page = match self.engine.query_as(&self.by, query).await {
                Ok(page) => page,
                Err(error) => {
                    let _ = sender.send_timeout(Err(error.into()), SEND_TIMEOUT).await;
                    return;
                }
            };
            if page.is_empty() {
                // None of the new events is visible and of a requested kind, so later queries can skip them.
                last = last.max(newest);
            }
        }
    }
}
