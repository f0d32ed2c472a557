//! `/events`. Events come from the audit log and from changes of containers, so every API server reports the same ones.

mod audit;
mod containers;
mod event;
mod late_subscriber;
#[cfg(test)]
mod tests;

use std::time::Duration;

use futures_util::{StreamExt, stream};
use swarm_client::standalone::is_standalone;
use swarm_model::Verb;
use swarm_proto::v1;
use swarm_proto::v1::subscribe_events_request::Begin;
use tonic::Streaming;

use self::audit::Translator;
use self::containers::container_events;
use self::event::{Event, FILTER_KEYS};
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::error::{Error, Result, none_if_not_found};
use crate::filters::Filters;
use crate::response::{self, JSON_CONTENT_TYPE, Output};
use crate::to_docker::now_micros;
use crate::watch::{ContainerChange, Watch, reconnect};

pub async fn subscribe(call: ApiCall) -> Result {
    let filters = call.filters(&FILTER_KEYS)?;
    let (cluster, since, until) =
        (call.cluster().clone(), call.query_time("since")?, call.query_time("until")?);
    if let Some((since, until)) = since.zip(until).filter(|(since, until)| since > until) {
        let [since, until] = [since, until].map(|micros| micros / 1_000_000);
        return Err(Error::invalid(format!("`since` time ({since}) cannot be after `until` time ({until})")));
    }
    let wants_history = since.is_some() || until.is_some();
    let watch = Watch::open(&cluster, "").await?;
    let stored = read_audit_log(&cluster, (!wants_history).then_some(Begin::Newest(1))).await?;
    let last = stored.last().and_then(|event| event.at);
    let mut translator = Translator::new(cluster.clone(), watch.containers.values());
    let mut history = if wants_history { translator.replay(&stored) } else { Vec::new() };
    history.retain(|event| (since.unwrap_or(0)..=until.unwrap_or(u64::MAX)).contains(&event.at_micros));
    history.extend(late_subscriber::refresh_event(&call.headers, watch.containers.values()));
    response::stream(JSON_CONTENT_TYPE, |output| async move {
        let mut subscription = Subscription { cluster, output, filters, translator, last };
        subscription.send(history).await;
        let duration =
            until.map_or(Duration::MAX, |until| Duration::from_micros(until.saturating_sub(now_micros())));
        tokio::time::timeout(duration, subscription.follow(watch)).await.unwrap_or(Ok(()))
    })
}

async fn subscribe_audit_log(
    cluster: &Cluster,
    start: Option<Begin>,
    follow: bool,
) -> tonic::Result<Streaming<v1::Event>> {
    let request = v1::SubscribeEventsRequest { begin: start, follow, kinds: audit::object_kinds() };
    Ok(cluster.events().subscribe(request).await?.into_inner())
}

async fn read_audit_log(cluster: &Cluster, start: Option<Begin>) -> Result<Vec<v1::Event>> {
    let (mut stream, mut events) = (subscribe_audit_log(cluster, start, false).await?, Vec::new());
    while let Some(event) = stream.message().await? {
        events.push(event);
    }
    Ok(events)
}

struct Subscription {
    cluster: Cluster,
    output: Output,
    filters: Filters,
    translator: Translator,
    /// The last audit event that was translated.
    last: Option<v1::EventId>,
}

impl Subscription {
    async fn follow(&mut self, watch: Watch) -> Result<()> {
        let cluster = self.cluster.clone();
        let mut audit_log = subscribe_audit_log(&cluster, self.last.map(Begin::After), true).await?;
        // The stream keeps an unfinished `Watch::next`, which would lose changes if it were cancelled.
        let changes = stream::unfold(watch, |mut watch| async move { Some((watch.next().await, watch)) });
        let mut changes = changes.boxed();
        loop {
            tokio::select! {
                Some(change) = changes.next() => self.on_container_change(change?).await,
                message = audit_log.message() => match message {
                    Ok(Some(event)) => self.on_audit_event(event).await,
                    Ok(None) | Err(_) => {
                        let start = self.last.map(Begin::After);
                        audit_log = reconnect(|| subscribe_audit_log(&cluster, start, true)).await?;
                    }
                },
            }
        }
    }

    async fn on_container_change(&mut self, change: ContainerChange) {
        // The signal or restart that caused an exit is in the audit log, and must be reported first.
        if container_events(&change, false).iter().any(|event| event.action == "die") {
            let missed = read_audit_log(&self.cluster, self.last.map(Begin::After)).await;
            // After an error, the audit stream delivers the same events later.
            for event in missed.unwrap_or_default() {
                self.on_audit_event(event).await;
            }
        }
        let events = self.translator.translate_change(&change);
        self.send(events).await;
    }

    async fn on_audit_event(&mut self, event: v1::Event) {
        let position = |id: Option<v1::EventId>| id.map(|id| (id.index, id.position));
        if position(event.at) <= position(self.last) {
            return;
        }
        self.last = event.at;
        // The watch may not have shown yet that a new service is a container.
        if event.kind() == v1::ObjectKind::Service
            && event.verb() == Verb::Create
            && let Ok(Some(service)) = none_if_not_found(self.cluster.service(&event.id).await)
            && is_standalone(&service)
        {
            self.translator.add_standalone(service.id);
        }
        let events = self.translator.translate(&event);
        self.send(events).await;
    }

    async fn send(&self, events: Vec<Event>) {
        for event in events {
            if event.matches(&self.filters) {
                self.output.send_json(event.into_message()).await;
            }
        }
    }
}
