//! Runs one operator's log subscription, from the first request to an agent to the last entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{ApiError, Change, GetService, GetTask, ListTasks, ServiceView, TaskView};
use swarm_manager_core::interface::Publication;
use swarm_model::{LogSubscription, ManagerMessage, NodeId, Principal, RestartCondition, ServiceId, TaskId};
use swarm_proto::v1;
use tokio::sync::{broadcast, mpsc};
use tokio::time::Instant;

use super::tracked::{NodeLogQuery, TrackedTasks};
use super::{LogBroker, LogRequest, LogTarget, MAX_QUEUED_BATCHES, PublisherEvent};

/// The time limit for an agent to open its log stream after it was sent a log request.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for the next entry, for subscriptions without `follow`.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// With `follow`, the interval at which unreachable nodes are retried.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub struct Subscription {
    broker: LogBroker,
    request: LogRequest,
    scope: SubscriptionScope,
    /// The subscribed service, or the service of the subscribed task.
    service: Option<ServiceId>,
    tracked_tasks: TrackedTasks,
    /// The unfinished log requests to agents, by request ID.
    pending_requests: BTreeMap<u64, PendingRequest>,
    outgoing: mpsc::Sender<v1::LogEntry>,
    event_sender: mpsc::Sender<PublisherEvent>,
    events: mpsc::Receiver<PublisherEvent>,
    publications: broadcast::Receiver<Arc<Publication>>,
    last_entry_at: Instant,
    retry_at: Option<Instant>,
    /// The nodes that were reported as unreachable and have not responded since.
    reported_unreachable: BTreeSet<NodeId>,
}

/// The task or service that the subscription covers, with the state that decides whether more logs can follow.
enum SubscriptionScope {
    Task { id: TaskId },
    Service { id: ServiceId, replicas: usize, restarts: bool, removed: bool },
}

struct PendingRequest {
    node: NodeId,
    /// The deadline for the agent to open its log stream, or `None` once it has.
    open_deadline: Option<Instant>,
}

struct SubscriberGone;

impl Subscription {
    pub async fn start(
        broker: LogBroker,
        request: LogRequest,
        outgoing: mpsc::Sender<v1::LogEntry>,
    ) -> Result<Self, ApiError> {
        // Subscribes to changes before listing the tasks, so that no change is missed.
        let publications = broker.0.engine.subscribe_changes();
        let (event_sender, events) = mpsc::channel(MAX_QUEUED_BATCHES);
        let (scope, tasks) = resolve_target(&broker, &request.by, &request.target).await?;
        let service = match scope {
            SubscriptionScope::Service { id, .. } => Some(id),
            SubscriptionScope::Task { .. } => tasks.first().map(|view| view.task.service),
        };
        let mut tracked_tasks = TrackedTasks::default();
        tasks.iter().for_each(|task| tracked_tasks.observe(task));
        let (pending_requests, last_entry_at) = (BTreeMap::new(), Instant::now());
        Ok(Self {
            broker,
            request,
            scope,
            service,
            tracked_tasks,
            pending_requests,
            outgoing,
            event_sender,
            events,
            publications,
            last_entry_at,
            retry_at: None,
            reported_unreachable: BTreeSet::new(),
        })
    }

    pub async fn run(mut self) {
        // The cleanup is the same whether all entries were sent or the subscriber disconnected.
        let _ = self.relay().await;
        for (id, pending) in &self.pending_requests {
            self.broker.close_route(*id);
            self.broker.0.engine.try_send_to_node(pending.node, ManagerMessage::CancelLogs(*id));
        }
    }

    async fn relay(&mut self) -> Result<(), SubscriberGone> {
        loop {
            self.send_requests().await?;
            if self.is_finished() {
                return Ok(());
            }
            let deadline = self.next_deadline();
            tokio::select! {
                event = self.events.recv() => {
                    self.handle_event(event.expect("this subscription holds a sender")).await?;
                }
                publication = self.publications.recv(), if self.request.follow => {
                    if publication.as_ref().is_ok_and(|it| it.changes.iter().any(|it| self.ends_access(it))) {
                        return Ok(());
                    }
                    self.apply_publication(publication).await;
                }
                () = tokio::time::sleep_until(deadline) => self.handle_timeouts().await?,
                () = self.outgoing.closed() => return Err(SubscriberGone),
            }
        }
    }

    fn is_finished(&self) -> bool {
        if self.tracked_tasks.is_busy() {
            return false;
        }
        if !self.request.follow {
            return true;
        }
        match self.scope {
            SubscriptionScope::Task { .. } => self.tracked_tasks.all_exited(1),
            SubscriptionScope::Service { removed: true, .. } => true,
            SubscriptionScope::Service { replicas, restarts, .. } => {
                !restarts && replicas > 0 && self.tracked_tasks.all_exited(replicas)
            }
        }
    }

    /// Requests the logs that have not been requested yet from their nodes. An unreachable node is reported at once.
    async fn send_requests(&mut self) -> Result<(), SubscriberGone> {
        for query in self.tracked_tasks.due_queries() {
            let id = self.broker.open_route(query.node, Some(query.tasks.clone()), self.event_sender.clone());
            let message = ManagerMessage::SubscribeLogs(self.agent_request(id, &query));
            if self.broker.0.engine.send_to_node(query.node, message).await {
                self.tracked_tasks.mark_reading(&query.tasks, id);
                let pending =
                    PendingRequest { node: query.node, open_deadline: Some(Instant::now() + OPEN_TIMEOUT) };
                self.pending_requests.insert(id, pending);
            } else {
                self.broker.close_route(id);
                self.report_unreachable(query.node, &query.tasks, "is not connected").await?;
            }
        }
        Ok(())
    }

    fn agent_request(&self, id: u64, query: &NodeLogQuery) -> LogSubscription {
        let is_resumed = query.last_entry_time != 0;
        LogSubscription {
            id,
            tasks: query.tasks.iter().copied().collect(),
            follow: self.request.follow,
            tail: if is_resumed { None } else { self.request.tail },
            since_micros: if is_resumed { Some(query.last_entry_time) } else { self.request.since_micros },
            health_checks: self.request.health_checks,
            search: None,
        }
    }

    /// Marks the tasks as unreachable, and sends one notice per node until that node responds again.
    async fn report_unreachable(
        &mut self,
        node: NodeId,
        tasks: &BTreeSet<TaskId>,
        reason: &str,
    ) -> Result<(), SubscriberGone> {
        if tasks.is_empty() {
            return Ok(());
        }
        self.tracked_tasks.mark_unreachable(tasks);
        self.retry_at = self.request.follow.then(|| Instant::now() + RETRY_INTERVAL);
        if !self.reported_unreachable.insert(node) {
            return Ok(());
        }
        let (hostname, names) = self.tracked_tasks.host_and_task_names(tasks);
        let notice = format!("{hostname} {reason}: logs of {names} on that node are missing");
        self.send(v1::LogEntry { node_hostname: hostname, notice, ..v1::LogEntry::default() }).await
    }

    async fn handle_event(&mut self, event: PublisherEvent) -> Result<(), SubscriberGone> {
        match event {
            PublisherEvent::Opened(id) => {
                if let Some(pending) = self.pending_requests.get_mut(&id) {
                    pending.open_deadline = None;
                    self.reported_unreachable.remove(&pending.node);
                }
                self.last_entry_at = Instant::now();
            }
            PublisherEvent::Entries(entries) => {
                for (task, entry) in entries {
                    self.relay_entry(task, entry).await?;
                }
                self.last_entry_at = Instant::now();
            }
            PublisherEvent::Searched(..) => {}
            PublisherEvent::Finished(id) => {
                self.pending_requests.remove(&id);
                let tasks = self.tracked_tasks.finish_request(id);
                self.retry_unfinished_tasks(&tasks);
            }
            PublisherEvent::Broken(id) => {
                let Some(pending) = self.pending_requests.remove(&id) else { return Ok(()) };
                let tasks = self.tracked_tasks.finish_request(id);
                self.report_unreachable(pending.node, &tasks, "disconnected").await?;
            }
        }
        Ok(())
    }

    /// With `follow`, an agent finishes its call only when the tasks have exited. An earlier finish is a cancellation,
    /// which gRPC does not distinguish, so the remaining logs are requested again.
    fn retry_unfinished_tasks(&mut self, tasks: &BTreeSet<TaskId>) {
        let live = self.tracked_tasks.unfinished_subset(tasks);
        if self.request.follow && !live.is_empty() {
            self.tracked_tasks.mark_unreachable(&live);
            self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
        }
    }

    /// Relays an entry, with the service name, slot and host name from the managers' state instead of the agent's.
    async fn relay_entry(&mut self, task: TaskId, entry: v1::LogEntry) -> Result<(), SubscriberGone> {
        let Some(known) = self.tracked_tasks.task_mut(task) else { return Ok(()) };
        known.last_entry_time = known.last_entry_time.max(entry.at);
        let entry = v1::LogEntry {
            service_name: known.service_name.clone(),
            slot: known.slot,
            node_hostname: known.hostname.clone(),
            ..entry
        };
        self.send(entry).await
    }

    async fn send(&self, entry: v1::LogEntry) -> Result<(), SubscriberGone> {
        self.outgoing.send(entry).await.map_err(|_| SubscriberGone)
    }

    fn next_deadline(&self) -> Instant {
        let opening = self.pending_requests.values().filter_map(|pending| pending.open_deadline).min();
        let idle = (!self.request.follow).then(|| self.last_entry_at + IDLE_TIMEOUT);
        let earliest = [opening, idle, self.retry_at].into_iter().flatten().min();
        // Without any deadline, the loop still wakes up periodically.
        earliest.unwrap_or_else(|| Instant::now() + IDLE_TIMEOUT)
    }

    async fn handle_timeouts(&mut self) -> Result<(), SubscriberGone> {
        let now = Instant::now();
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.tracked_tasks.retry_unreachable();
        }
        let idle = !self.request.follow && self.last_entry_at + IDLE_TIMEOUT <= now;
        let overdue = |pending: &PendingRequest| {
            idle || pending.open_deadline.is_some_and(|open_deadline| open_deadline <= now)
        };
        let late: Vec<u64> =
            self.pending_requests.iter().filter(|(_, pending)| overdue(pending)).map(|(id, _)| *id).collect();
        for id in late {
            let Some(pending) = self.pending_requests.remove(&id) else { continue };
            self.broker.close_route(id);
            self.broker.0.engine.try_send_to_node(pending.node, ManagerMessage::CancelLogs(id));
            let tasks = self.tracked_tasks.finish_request(id);
            self.report_unreachable(pending.node, &tasks, "is not responding").await?;
        }
        Ok(())
    }

    async fn apply_publication(
        &mut self,
        publication: Result<Arc<Publication>, broadcast::error::RecvError>,
    ) {
        match publication {
            Ok(publication) => publication.changes.iter().for_each(|change| self.apply_change(change)),
            Err(broadcast::error::RecvError::Lagged(_)) => {
                match resolve_target(&self.broker, &self.request.by, &self.target()).await {
                    Ok((_, tasks)) => tasks.iter().for_each(|task| self.tracked_tasks.observe(task)),
                    Err(_) => self.set_removed(),
                }
            }
            Err(broadcast::error::RecvError::Closed) => self.set_removed(),
        }
    }

    fn apply_change(&mut self, change: &Change) {
        match change {
            Change::Task(view) if self.covers_task(view.task.service, view.task.id) => {
                self.tracked_tasks.observe(view);
            }
            Change::TaskRemoved { task, service } if self.covers_task(*service, *task) => {
                self.tracked_tasks.forget(*task);
            }
            Change::Service(view) => self.update_service(view),
            Change::ServiceRemoved(gone) => {
                if matches!(self.scope, SubscriptionScope::Service { id, .. } if id == *gone) {
                    self.set_removed();
                }
            }
            Change::Task(_)
            | Change::TaskRemoved { .. }
            | Change::Node(_)
            | Change::NodeRemoved(_)
            | Change::Image(_)
            | Change::ImageRemoved(_) => {}
        }
    }

    /// Whether the change moves the subscribed service out of the subscriber's scope.
    fn ends_access(&self, change: &Change) -> bool {
        let (Change::Service(view), Some(scope)) = (change, self.request.by.scope()) else { return false };
        Some(view.service.id) == self.service && !scope.owns(&view.service.spec.labels)
    }

    fn covers_task(&self, of_service: ServiceId, task: TaskId) -> bool {
        match self.scope {
            SubscriptionScope::Task { id } => id == task,
            SubscriptionScope::Service { id, .. } => id == of_service,
        }
    }

    fn update_service(&mut self, view: &ServiceView) {
        if matches!(self.scope, SubscriptionScope::Service { id, .. } if id == view.service.id) {
            self.scope = service_scope(view);
        }
    }

    fn set_removed(&mut self) {
        match &mut self.scope {
            SubscriptionScope::Service { removed, .. } => *removed = true,
            SubscriptionScope::Task { id } => self.tracked_tasks.forget(*id),
        }
    }

    fn target(&self) -> LogTarget {
        match self.scope {
            SubscriptionScope::Task { id } => LogTarget::Task(id.to_string()),
            SubscriptionScope::Service { id, .. } => LogTarget::Service(id.to_string()),
        }
    }
}

fn service_scope(view: &ServiceView) -> SubscriptionScope {
    let restart = &view.service.spec.task.restart;
    SubscriptionScope::Service {
        id: view.service.id,
        replicas: usize::try_from(view.desired).unwrap_or(usize::MAX),
        restarts: restart.condition != RestartCondition::None,
        removed: false,
    }
}

async fn resolve_target(
    logs: &LogBroker,
    by: &Principal,
    target: &LogTarget,
) -> Result<(SubscriptionScope, Vec<TaskView>), ApiError> {
    let engine = &logs.0.engine;
    match target {
        LogTarget::Task(task) => {
            let view = engine.query_as(by, GetTask(task.clone())).await?;
            Ok((SubscriptionScope::Task { id: view.task.id }, vec![view]))
        }
        LogTarget::Service(service) => {
            let view = engine.query_as(by, GetService(service.clone())).await?;
            let list = ListTasks { service: Some(view.service.id.to_string()), node: None };
            Ok((service_scope(&view), engine.query_as(by, list).await?))
        }
    }
}
