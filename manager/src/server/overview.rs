//! The `Overview` gRPC service: the cluster's status summary, and explanations of single objects.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{
    Activity, ClusterOverview, ExcludedNodes, Explain, Explanation, Fact, GetCapacity, GetOverview,
    NodeOverview, OverviewView, Problem, Remedy, ServiceOverview, SlotState, Subject,
};
use swarm_model::{Lifecycle, ObjectKind, Principal, TaskId, Timestamp};
use swarm_proto::convert::WireField;
use swarm_proto::v1;
use swarm_proto::v1::overview_server::Overview;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Request, Response, Status};

use super::callers::principal;
use super::{Reply, ResponseStream, events, stream_response, traffic, usage, views};
use crate::operations::Operations;
use crate::task_logs::{LogRequest, LogTarget};

const MAX_WATCHES: usize = 256;
/// The minimum time between two updates of a watch. With 250 ms for the client to render, it lags under a second.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between checks for changes, once `MIN_UPDATE_INTERVAL` has passed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// An unchanged overview is sent again after this time, to show the client that the manager is alive.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const LOG_TAIL_LINES: u64 = 10;
const MAX_LINE_CHARS: usize = 400;
const LOG_TAIL_TIMEOUT: Duration = Duration::from_secs(1);
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

pub struct OverviewCalls {
    operations: Operations,
    watch_permits: Arc<Semaphore>,
}

impl OverviewCalls {
    pub fn new(operations: Operations) -> Self {
        Self { operations, watch_permits: Arc::new(Semaphore::new(MAX_WATCHES)) }
    }
}

impl Overview for OverviewCalls {
    type WatchStream = ResponseStream<v1::ClusterOverview>;

    async fn get(&self, request: Request<v1::GetOverviewRequest>) -> Reply<v1::ClusterOverview> {
        let by = principal(&request)?;
        let query = GetOverview { service: service_filter(request.into_inner()), known_version: None };
        let view = self.operations.query(&by, query).await?;
        let view = view.ok_or_else(|| Status::unavailable("this manager is no longer the leader"))?;
        let mut overview = wire_overview(&self.operations, &view);
        overview.notices.extend(self.operations.images.for_caller(&by).retention_notice().await);
        Ok(Response::new(overview))
    }

    async fn watch(&self, request: Request<v1::GetOverviewRequest>) -> Reply<Self::WatchStream> {
        let by = principal(&request)?;
        let service = service_filter(request.into_inner());
        let permit = Arc::clone(&self.watch_permits).try_acquire_owned();
        let permit = permit.map_err(|_| {
            Status::resource_exhausted("too many clients are watching the cluster status on this manager")
        })?;
        let operations = self.operations.clone();
        let (sender, views) = mpsc::channel(1);
        // The first query runs here, so that an invalid request fails the call itself.
        let first =
            operations.query(&by, GetOverview { service: service.clone(), known_version: None }).await?;
        tokio::spawn(async move {
            tokio::select! {
                () = stream_overview(&operations, &by, service, first, &sender) => {}
                () = operations.stop_token.cancelled() => {
                    let _ = sender.try_send(Err(Status::unavailable("this manager is shutting down; restart the watch")));
                }
                () = sender.closed() => {}
            }
            drop(permit);
        });
        Ok(stream_response(views, |view| view))
    }

    async fn get_capacity(&self, request: Request<v1::GetCapacityRequest>) -> Reply<v1::CapacityReport> {
        let by = principal(&request)?;
        let query = match request.into_inner() {
            v1::GetCapacityRequest { node, .. } if !node.is_empty() => GetCapacity::WithoutNode(node),
            v1::GetCapacityRequest { name, .. } if !name.is_empty() => GetCapacity::Services(name),
            _ => GetCapacity::Cluster,
        };
        Ok(Response::new(super::capacity::wire_report(self.operations.query(&by, query).await?)))
    }

    async fn explain(&self, request: Request<v1::ExplainRequest>) -> Reply<v1::Explanation> {
        let by = principal(&request)?;
        let request = request.into_inner();
        let kind = match request.kind() {
            v1::ObjectKind::Unspecified => None,
            kind => Some(events::model_kind(kind)?),
        };
        let explained = self.operations.query(&by, Explain { object: request.object, kind }).await?;
        let last_words = match explained.last_failed_task {
            Some(task) => log_tail(&self.operations, by, task).await,
            None => Vec::new(),
        };
        let service =
            explained.subject.id.parse().ok().filter(|_| explained.subject.kind == ObjectKind::Service);
        let usage = service.map(|service| usage::wire_history(&self.operations.usage.history(service)));
        let traffic = service.map(|service| traffic::wire_history(self.operations.traffic.history(service)));
        let traffic = traffic.filter(|history| !history.series.is_empty());
        Ok(Response::new(wire_explanation(&explained, last_words, usage, traffic)))
    }
}

/// Returns a task's last log lines, as far as its node sends them within [`LOG_TAIL_TIMEOUT`].
async fn log_tail(operations: &Operations, by: Principal, task: TaskId) -> Vec<String> {
    let (target, tail) = (LogTarget::Task(task.to_string()), Some(LOG_TAIL_LINES));
    let subscription =
        LogRequest { by, target, follow: false, tail, since_micros: None, health_checks: false };
    let mut lines = Vec::new();
    let read = async {
        let Ok(mut entries) = operations.logs.subscribe(subscription).await else { return };
        while let Some(entry) = entries.recv().await {
            if entry.notice.is_empty() {
                let line = String::from_utf8_lossy(&entry.line);
                let line = swarm_model::terminal_text::strip(&line);
                lines.push(line.chars().filter(|c| *c != '\n').take(MAX_LINE_CHARS).collect());
            }
        }
    };
    // After a timeout, the lines received so far are still returned.
    let _ = tokio::time::timeout(LOG_TAIL_TIMEOUT, read).await;
    lines
}

fn wire_explanation(
    explained: &Explanation,
    last_words: Vec<String>,
    usage: Option<v1::UsageHistory>,
    traffic: Option<v1::TrafficHistory>,
) -> v1::Explanation {
    let fact = |Fact { name, items }: &Fact| v1::explanation::Fact {
        name: name.clone(),
        value: items.join(", "),
        items: items.clone(),
    };
    let exclusion = |excluded: &ExcludedNodes| v1::explanation::Exclusion {
        nodes: u32::try_from(excluded.node_count).unwrap_or(u32::MAX),
        rule: excluded.rule.clone(),
        closest: excluded.closest_node.clone(),
    };
    v1::Explanation {
        subject: Some(wire_subject(&explained.subject)),
        verdict: format!("{}: {}", explained.subject.name, explained.state),
        problems: explained.problems.iter().map(wire_problem).collect(),
        facts: explained.facts.iter().map(fact).collect(),
        exclusions: explained.exclusions.iter().map(exclusion).collect(),
        tasks: explained.tasks.iter().map(views::wire_task).collect(),
        history: explained.history.iter().map(events::wire_event).collect(),
        last_words,
        usage,
        traffic,
    }
}

fn service_filter(request: v1::GetOverviewRequest) -> Option<String> {
    Some(request.r#where).filter(|service| !service.is_empty())
}

type OverviewSender = mpsc::Sender<Result<v1::ClusterOverview, Status>>;

async fn stream_overview(
    operations: &Operations,
    by: &Principal,
    service: Option<String>,
    mut view: Option<OverviewView>,
    sender: &OverviewSender,
) {
    let mut known_version: Option<Timestamp> = None;
    let mut sent_at = Instant::now();
    loop {
        if let Some(view) = view.take() {
            if sender.send_timeout(Ok(wire_overview(operations, &view)), SEND_TIMEOUT).await.is_err() {
                return;
            }
            (known_version, sent_at) = (Some(view.changed_at), Instant::now());
            sleep_until(sent_at + MIN_UPDATE_INTERVAL).await;
        } else {
            sleep(POLL_INTERVAL).await;
        }
        let known_version = known_version.filter(|_| sent_at.elapsed() < KEEPALIVE_INTERVAL);
        view = match operations.query(by, GetOverview { service: service.clone(), known_version }).await {
            Ok(view) => view,
            Err(error) => {
                let _ = sender.send_timeout(Err(error.into()), SEND_TIMEOUT).await;
                return;
            }
        };
    }
}

fn wire_overview(operations: &Operations, view: &OverviewView) -> v1::ClusterOverview {
    let ClusterOverview {
        headline,
        detail,
        problems,
        rollbacks: _,
        announced_notices,
        notices,
        activities,
        services,
        nodes,
        largest_free_resources,
    } = &*view.overview;
    let of_service =
        |node: &NodeOverview| view.tasks_by_node.get(&node.view.node.id).copied().unwrap_or_default();
    v1::ClusterOverview {
        at: view.at.as_micros(),
        verdict: headline.clone(),
        detail: detail.clone(),
        problems: problems.iter().map(wire_problem).collect(),
        notices: announced_notices.iter().chain(notices).map(wire_problem).collect(),
        under_way: activities.iter().map(wire_activity).collect(),
        services: services.iter().map(wire_service).collect(),
        nodes: nodes.iter().map(|node| wire_node(operations, node, services, of_service(node))).collect(),
        largest_free: largest_free_resources.to_wire(),
    }
}

fn wire_subject(subject: &Subject) -> v1::Subject {
    let (kind, id, name) =
        (v1::ObjectKind::from(subject.kind) as i32, subject.id.clone(), subject.name.clone());
    v1::Subject { kind, id, name }
}

fn wire_remedy(remedy: &Remedy) -> v1::Remedy {
    let Remedy { command, host, caution } = remedy.clone();
    v1::Remedy { command, host, caution }
}

fn wire_problem(problem: &Problem) -> v1::Problem {
    v1::Problem {
        id: problem.id.clone(),
        subject: Some(wire_subject(&problem.subject)),
        others: problem.affected.iter().map(wire_subject).collect(),
        is_warning: problem.is_warning,
        state: problem.state.clone(),
        since: problem.since.as_micros(),
        cause: problem.cause.clone(),
        change: problem.preceding_change.clone(),
        remedies: problem.remedies.iter().map(wire_remedy).collect(),
    }
}

fn wire_activity(way: &Activity) -> v1::UnderWay {
    v1::UnderWay {
        subject: Some(wire_subject(&way.subject)),
        what: way.description.clone(),
        since: way.since.as_micros(),
        progress: way.progress.join(", "),
        progress_parts: way.progress.clone(),
        expected_end: way.expected_end.to_wire(),
        undo: way.undo.as_ref().map(wire_remedy),
    }
}

fn wire_service(glance: &ServiceOverview) -> v1::ServiceSummary {
    let summary = &glance.summary;
    let slot = |(number, state): &(u32, SlotState)| v1::service_summary::Slot {
        number: *number,
        state: match state {
            SlotState::Running => v1::service_summary::State::Runs,
            SlotState::Waiting => v1::service_summary::State::Waits,
            SlotState::Failing => v1::service_summary::State::Bad,
            SlotState::Monitored => v1::service_summary::State::Watched,
            SlotState::Updated => v1::service_summary::State::Updated,
            SlotState::Completed => v1::service_summary::State::Done,
        } as i32,
    };
    v1::ServiceSummary {
        id: summary.id.clone(),
        name: summary.name.clone(),
        stack: summary.stack.clone(),
        version: summary.image_version.clone(),
        running: summary.running,
        desired: summary.desired,
        slots: summary.slots.iter().map(slot).collect(),
        needs: summary.depends_on.clone(),
        answers_on: summary.endpoints.clone(),
        has_problem: glance.has_problem,
        job: summary.job_status.clone(),
        lifecycle: v1::Lifecycle::from(summary.lifecycle).into(),
        asleep: summary.lifecycle == Lifecycle::Asleep,
    }
}

fn wire_node(
    operations: &Operations,
    glance: &NodeOverview,
    services: &[ServiceOverview],
    of_service: u32,
) -> v1::NodeSummary {
    let v1::Node {
        id, spec, engine, state, state_since, state_message, manager_status, reserved, tasks, ..
    } = views::wire_node(&glance.view);
    let engine = engine.unwrap_or_default();
    // Large clusters list no shares, and so need no measurements.
    let measured =
        LazyCell::new(|| operations.usage.services_on(glance.view.node.id, operations.engine.clock().now()));
    let used_by = |name: &str| {
        let index = services.binary_search_by(|it| it.summary.name.as_str().cmp(name)).ok()?;
        let used = measured.get(&services[index].summary.id.parse::<swarm_model::ServiceId>().ok()?)?;
        Some(v1::Resources { cpu_nanos: used.cpu_nanos, memory_bytes: used.memory_bytes })
    };
    let share = |share: &swarm_manager_core::api::ServiceUsage| v1::node_summary::Share {
        service: share.service.clone(),
        tasks: share.task_count,
        reserved: share.reserved.to_wire(),
        is_bad: share.has_failure,
        used: used_by(&share.service),
    };
    v1::NodeSummary {
        id,
        hostname: engine.hostname,
        state,
        state_since,
        message: state_message,
        availability: spec.map(|spec| spec.availability).unwrap_or_default(),
        manager: manager_status,
        total: engine.resources,
        reserved,
        tasks,
        shares: glance.usage.iter().map(share).collect(),
        of_service,
        has_problem: glance.has_problem,
        usage: usage::node_usage(operations, &glance.view),
    }
}
