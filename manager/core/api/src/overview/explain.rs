//! Explains one object: its problems, the rules that exclude nodes for its tasks, its tasks, and its history.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    Event, EventPayload, Lifecycle, Node, NodeId, NodeState, ObjectKind, Resources, Service, Stack,
    StackState, Task, TaskId, TaskState, format_size,
};

use super::node_choice::placement_fact;
use super::service::ServiceDiagnosis;
use super::slot::SlotCause;
use super::view::{ClusterOverview, ExcludedNodes, Explanation, Fact, Problem, Subject};
use super::{OverviewCache, cluster, nodes};
use crate::store::{Store, stack_of};
use crate::views::wording::node_name;
use crate::views::{ApiError, EventView, LeaderView, ResourceKind, TaskView, lookup};

const MAX_LISTED_TASKS: usize = 50;
const MAX_LISTED_EVENTS: usize = 30;
const MAX_EXPLAINED_PLACEMENTS: usize = 3;
/// The maximum number of finished tasks that are listed per slot. The last one is the most informative.
const MAX_FINISHED_PER_SLOT: usize = 2;

enum ExplainTarget<'a> {
    Service(&'a Arc<Service>),
    Task(&'a Arc<Task>),
    Node(&'a Arc<Node>),
    Stack(&'a Arc<Stack>),
}

/// Finds the object that `query` names. Without a `kind`, searches all kinds.
fn find_target<'a>(
    store: &'a Store,
    query: &str,
    kind: Option<ObjectKind>,
) -> Result<ExplainTarget<'a>, ApiError> {
    match kind {
        Some(ObjectKind::Service) => return lookup::service(store, query).map(ExplainTarget::Service),
        Some(ObjectKind::Task) => return lookup::task(store, query).map(ExplainTarget::Task),
        Some(ObjectKind::Node) => return lookup::node(store, query).map(ExplainTarget::Node),
        Some(ObjectKind::Stack) => return lookup::stack(store, query).map(ExplainTarget::Stack),
        Some(other) => {
            let text = format!(
                "cannot explain objects of type {}: only services, tasks, nodes and stacks are \
                     supported",
                other.name()
            );
            return Err(ApiError::FailedPrecondition(text));
        }
        None => {}
    }
    let found = [
        (ResourceKind::Service, lookup::service(store, query).map(ExplainTarget::Service)),
        (ResourceKind::Task, lookup::task(store, query).map(ExplainTarget::Task)),
        (ResourceKind::Node, lookup::node(store, query).map(ExplainTarget::Node)),
        (ResourceKind::Stack, lookup::stack(store, query).map(ExplainTarget::Stack)),
    ];
    let (mut objects, mut candidates) = (Vec::new(), Vec::new());
    for (kind, found) in found {
        match found {
            Ok(object) => objects.push((kind, object)),
            Err(ApiError::NotFound { candidates: more, .. }) => candidates.extend(more),
            Err(other) => return Err(other),
        }
    }
    match (objects.pop(), objects.is_empty()) {
        (Some((_, only)), true) => Ok(only),
        (None, _) => Err(ApiError::NoMatch { query: lookup::truncate_query(query), candidates }),
        (Some((last, _)), false) => {
            let kinds = objects.iter().map(|(kind, _)| *kind).chain([last]).collect();
            Err(ApiError::SeveralKinds { query: lookup::truncate_query(query), kinds })
        }
    }
}

impl OverviewCache {
    /// Explains the object that `query` names. Fails if no object or several objects match.
    pub fn explain(
        &self,
        view: &LeaderView<'_>,
        query: &str,
        kind: Option<ObjectKind>,
    ) -> Result<Explanation, ApiError> {
        let object = find_target(view.store, query, kind)?;
        let overview = self.latest.as_ref().map(|task_view| &*task_view.overview);
        let overview = overview.ok_or_else(|| {
            ApiError::Unavailable("the cluster status is not available yet; retry in a moment".to_owned())
        })?;
        Ok(match object {
            ExplainTarget::Service(service) => self.explain_service(view, overview, service),
            ExplainTarget::Task(task) => self.explain_task(view, overview, task),
            ExplainTarget::Node(node) => self.explain_node(view, overview, node),
            ExplainTarget::Stack(stack) => explain_stack(view, overview, stack),
        })
    }

    fn explain_service(
        &self,
        view: &LeaderView<'_>,
        overview: &ClusterOverview,
        service: &Arc<Service>,
    ) -> Explanation {
        let tasks: Vec<&Arc<Task>> = view.store.tasks_of_service(service.id).collect();
        let diagnosis = self.services.get(&service.id);
        let id = service.id.to_string();
        let subject = Subject { kind: ObjectKind::Service, id, name: service.spec.name.clone() };
        let problems = problems_of(overview, &subject);
        let state = match (problems.first(), diagnosis) {
            (Some(problem), _) if problem.subject == subject => problem.state.clone(),
            (_, Some(ServiceDiagnosis { summarize_service, slot_problems, .. }))
                if slot_problems.iter().any(|it| it.finding.cause == SlotCause::Unknown) =>
            {
                format!(
                    "state unknown, {} of {} last reported running",
                    summarize_service.running, summarize_service.desired
                )
            }
            (_, Some(ServiceDiagnosis { summarize_service, activity: Some(activity), .. })) => {
                format!(
                    "{}, {} of {} running",
                    activity.description, summarize_service.running, summarize_service.desired
                )
            }
            (_, Some(ServiceDiagnosis { summarize_service, .. }))
                if summarize_service.lifecycle == Lifecycle::Asleep =>
            {
                "asleep".to_owned()
            }
            (_, Some(ServiceDiagnosis { summarize_service, .. }))
                if summarize_service.lifecycle == Lifecycle::Stopped =>
            {
                "stopped".to_owned()
            }
            (_, Some(ServiceDiagnosis { summarize_service, .. }))
                if !summarize_service.job_status.is_empty() =>
            {
                summarize_service.job_status.clone()
            }
            (_, Some(ServiceDiagnosis { summarize_service, .. })) => {
                let (running, desired) = (summarize_service.running, summarize_service.desired);
                format!("{running} of {desired} running{}", kept_awake_suffix(view, service))
            }
            (_, None) => "new".to_owned(),
        };
        let waiting = tasks.iter().find(|task| task.is_live() && task.node.is_none());
        let held = tasks.iter().filter(|task| view.data_wait_reason(task).is_some());
        let waited_for: BTreeSet<NodeId> =
            held.filter_map(|task| view.store.data_node(service, task.revision, task.slot)).collect();
        Explanation {
            state,
            problems,
            facts: service_facts(view, service, diagnosis),
            exclusions: waiting.map_or_else(Vec::new, |task| node_exclusions(view, service, task)),
            tasks: listed_tasks(view, &tasks),
            history: matching_events(view.store, |event| {
                is_service_event(event, service) || is_node_event(event, &waited_for)
            }),
            last_failed_task: last_failed_task(view, &tasks),
            subject,
        }
    }

    fn explain_task(
        &self,
        view: &LeaderView<'_>,
        overview: &ClusterOverview,
        task: &Arc<Task>,
    ) -> Explanation {
        let slot_tasks: Vec<&Arc<Task>> = view.store.tasks_of_slot(task.service, task.slot).collect();
        let record = view.store.service_record(task.service);
        let service = record.map(|record| &record.service);
        let name = service.map_or("", |service| &service.spec.name);
        let task_view = view.task(task);
        let of_service = Subject::service(task.service, name);
        let mut facts = vec![Fact::new("service", name.to_owned())];
        let mut fact = |name: &str, value: String| {
            if !value.is_empty() {
                facts.push(Fact::new(name, value));
            }
        };
        fact("node", task_view.node_hostname.to_string());
        fact("says", task_view.status.message.clone());
        fact("ended", task_view.status.error.clone());
        let restarts = if task.restarts > 0 { format!("{} in a row", task.restarts) } else { String::new() };
        fact("restarts", restarts);
        let in_place = task_view.status.restarts.map(|it| it.count.to_string()).unwrap_or_default();
        fact("restarts in place", in_place);
        facts.extend(placement_fact(view, task));
        let waits = task.is_live() && task.node.is_none();
        let task_name = format!("{name}.{}", task.slot);
        Explanation {
            subject: Subject { kind: ObjectKind::Task, id: task.id.to_string(), name: task_name },
            state: task_view.status.state.to_string(),
            problems: problems_of(overview, &of_service),
            facts,
            exclusions: service.filter(|_| waits).map_or_else(Vec::new, |it| node_exclusions(view, it, task)),
            tasks: self::listed_tasks(view, &slot_tasks),
            history: matching_events(view.store, |event| match &event.payload {
                EventPayload::Task(it) => (it.service, it.slot) == (task.service, task.slot),
                EventPayload::Change(_) | EventPayload::Node(_) => false,
            }),
            last_failed_task: last_failed_task(view, &slot_tasks),
        }
    }

    fn explain_node(
        &self,
        view: &LeaderView<'_>,
        overview: &ClusterOverview,
        node: &Arc<Node>,
    ) -> Explanation {
        let tasks: Vec<&Arc<Task>> = view.store.tasks_on_node(node.id).collect();
        let subject = nodes::node_subject(node);
        let node_view = view.node(node);
        let problems = problems_of(overview, &subject);
        let state = match (problems.first(), node_view.state) {
            (Some(problem), _) if problem.subject == subject => problem.state.clone(),
            (_, NodeState::Ready) => "ready".to_owned(),
            (_, NodeState::Unknown) => "not heard of yet".to_owned(),
            (_, NodeState::Down) => "away".to_owned(),
        };
        let Resources { cpu_nanos, memory_bytes } = node.engine.capacity();
        let cpu = format!(
            "{:.1} of {:.1} CPU",
            nanos_to_cpus(node_view.reserved_resources.cpu_nanos),
            nanos_to_cpus(cpu_nanos)
        );
        let memory = format!(
            "{:.1} of {:.1} GiB",
            bytes_to_gib(node_view.reserved_resources.memory_bytes),
            bytes_to_gib(memory_bytes)
        );
        let labels = node.spec.labels.iter().map(|(key, value)| format!("{key}={value}"));
        let mut facts = vec![
            Fact::new("reserved", format!("{cpu}, {memory}")),
            Fact::new("tasks", node_view.tasks.to_string()),
            Fact::new("availability", format!("{:?}", node.spec.availability).to_lowercase()),
            Fact::new("labels", labels.collect::<Vec<_>>().join(", ")),
            Fact::new("swarmd", node.engine.version.clone()),
            Fact::new("says", node_view.message),
        ];
        facts.retain(|fact| !fact.is_empty());
        let nodes = BTreeSet::from([node.id]);
        Explanation {
            state,
            problems,
            facts,
            exclusions: Vec::new(),
            tasks: listed_tasks(view, &tasks),
            history: matching_events(view.store, |event| is_node_event(event, &nodes)),
            last_failed_task: None,
            subject,
        }
    }
}

fn explain_stack(view: &LeaderView<'_>, overview: &ClusterOverview, stack: &Arc<Stack>) -> Explanation {
    let subject = cluster::stack_subject(stack);
    let services = overview.services.iter().filter(|service| service.summary.stack == stack.name);
    let services: Vec<_> = services.collect();
    let ids: Vec<&str> = services.iter().map(|service| service.summary.id.as_str()).collect();
    let concerns = |it: &Subject| *it == subject || ids.contains(&it.id.as_str());
    let problems = overview.problems.iter();
    let problems = problems.filter(|it| concerns(&it.subject) || it.affected.iter().any(concerns));
    let state = match stack.status.state {
        StackState::Deploying => "is being deployed",
        StackState::Done => deployed_stack_state(&services),
        StackState::Failed => "deployment failed",
        StackState::RollingBack => "is on its way back",
        StackState::RolledBack => "went back to what it was",
        StackState::Removing => "is being removed",
    };
    let of_service = |service: &&super::ServiceOverview| {
        let summary = &service.summary;
        let state = match summary.lifecycle == Lifecycle::Asleep {
            true => "asleep".to_owned(),
            false => format!("{} of {} running", summary.running, summary.desired),
        };
        Fact::new(&summary.name, format!("{state}, {}", summary.image_version))
    };
    let message = Some(Fact::new("says", stack.status.message.clone())).filter(|fact| !fact.is_empty());
    let tasks = view.store.services().filter(|it| stack_of(&it.spec.labels) == Some(stack.name.as_str()));
    let tasks: Vec<&Arc<Task>> = tasks.flat_map(|it| view.store.tasks_of_service(it.id)).collect();
    Explanation {
        state: state.to_owned(),
        problems: problems.cloned().collect(),
        facts: services.iter().map(of_service).chain(message).collect(),
        exclusions: Vec::new(),
        tasks: listed_tasks(view, &tasks),
        history: matching_events(view.store, |event| match &event.payload {
            EventPayload::Change(it) => it.kind == ObjectKind::Stack && it.name == stack.name,
            EventPayload::Task(_) | EventPayload::Node(_) => false,
        }),
        last_failed_task: last_failed_task(view, &tasks),
        subject,
    }
}

/// Names the user that keeps an idle service awake. The names of other stacks may be hidden from the caller.
fn kept_awake_suffix(view: &LeaderView<'_>, service: &Service) -> String {
    let user = view.plan_state.kept_awake_by.get(&service.id).and_then(|id| view.store.service(*id));
    match user {
        None => String::new(),
        Some(user)
            if crate::store::stack_of(&user.spec.labels) == crate::store::stack_of(&service.spec.labels) =>
        {
            format!(", kept awake by {}", user.spec.name)
        }
        Some(_) => ", kept awake by a service outside its stack".to_owned(),
    }
}

/// Describes a deployed stack by its services' current state, as its stored status covers only the deployment.
fn deployed_stack_state(services: &[&super::ServiceOverview]) -> &'static str {
    let summaries = || services.iter().map(|service| &service.summary);
    if summaries().any(|it| it.job_status.is_empty() && it.running < it.desired && !it.has_completed()) {
        "deployed, but not all tasks are running"
    } else if services.iter().any(|service| service.has_problem) {
        "deployed, but has a problem"
    } else if summaries().any(|it| it.lifecycle == Lifecycle::Stopped) {
        if summaries().all(|it| it.lifecycle == Lifecycle::Stopped) { "stopped" } else { "partly stopped" }
    } else if summaries().any(|it| it.lifecycle == Lifecycle::Asleep) {
        if summaries().any(|it| it.running > 0) { "partly asleep" } else { "asleep" }
    } else {
        "runs as deployed"
    }
}

fn problems_of(overview: &ClusterOverview, subject: &Subject) -> Vec<Problem> {
    let concerns = |problem: &&Problem| problem.subject == *subject || problem.affected.contains(subject);
    overview.problems.iter().filter(concerns).cloned().collect()
}

fn service_facts(
    view: &LeaderView<'_>,
    service: &Service,
    diagnosis: Option<&ServiceDiagnosis>,
) -> Vec<Fact> {
    let task = &service.spec.task;
    let Resources { cpu_nanos, memory_bytes } = task.reservations;
    let reserves = match (cpu_nanos, memory_bytes) {
        (0, 0) => String::new(),
        (cpu, 0) => format!("{:.2} CPU per task", nanos_to_cpus(cpu)),
        (0, memory) => format!("{} per task", format_size(memory)),
        (cpu, memory) => format!("{:.2} CPU and {} per task", nanos_to_cpus(cpu), format_size(memory)),
    };
    let limit = task.limits.memory_bytes.map_or_else(String::new, format_size);
    let constraints = task.placement.constraints.iter().map(ToString::to_string);
    let data = match view.store.single_node_volumes(&service.spec).next() {
        Some(volume) if view.store.has_failed_over(&service.spec) => {
            format!(
                "the files of the last deployment, because the node of volume {} is unavailable",
                volume.name
            )
        }
        Some(volume) => {
            let node = volume.owner.node.and_then(|node| view.store.node(node));
            node.map_or_else(String::new, |node| format!("volume {} on {}", volume.name, node_name(node)))
        }
        None => String::new(),
    };
    let update = service.update.as_ref().map_or_else(String::new, |update| update.message.clone());
    let reasons = view.plan_state.status_reasons(service.id).iter().take(5).map(ToString::to_string);
    let summary = diagnosis.map(|diagnosis| &diagnosis.summarize_service);
    let mut facts = vec![
        Fact::new("image", task.container.image.name.clone()),
        Fact::new("answers on", summary.map_or_else(String::new, |summary| summary.endpoints.clone())),
        Fact {
            name: "needs".to_owned(),
            items: summary.map_or_else(Vec::new, |summary| summary.depends_on.clone()),
        },
        Fact::new("reserves", reserves),
        Fact::new("memory limit", limit),
        Fact::new("runs where", constraints.collect::<Vec<_>>().join(" and ")),
        Fact::new("data", data),
        Fact::new("last update", update),
        Fact::new("job", summary.map_or_else(String::new, |summary| summary.job_status.clone())),
    ];
    facts.retain(|fact| !fact.is_empty());
    facts.extend(
        view.store
            .tasks_of_service(service.id)
            .filter_map(|task| placement_fact(view, task))
            .take(MAX_EXPLAINED_PLACEMENTS),
    );
    facts.extend(reasons.map(|reason| Fact::new("managers say", reason)));
    facts
}

fn node_exclusions(view: &LeaderView<'_>, service: &Service, task: &Task) -> Vec<ExcludedNodes> {
    let rejection = view.plan_state.explain_placement(service, task.revision, task.slot, view.store);
    let excluded = rejection.into_iter().flat_map(|rejection| rejection.excluded);
    let excluded = excluded.map(|exclusion| ExcludedNodes {
        node_count: exclusion.node_count,
        rule: exclusion.cause.to_string(),
        closest_node: exclusion.closest_text(),
    });
    excluded.collect()
}

/// Selects the tasks to list: failing tasks first, then by slot, newest first.
fn listed_tasks(view: &LeaderView<'_>, tasks: &[&Arc<Task>]) -> Vec<TaskView> {
    let mut newest: BTreeMap<_, _> = BTreeMap::new();
    for task in tasks {
        let last = newest.entry((task.service, task.slot)).or_insert(task.created_at);
        *last = (*last).max(task.created_at);
    }
    let rank = |task: &Task| {
        let is_newest = newest.get(&(task.service, task.slot)) == Some(&task.created_at);
        match (view.observed.serving.is_running(task.id), is_newest, &task.outcome) {
            (false, true, _) => 0,
            (false, false, Some(end)) if matches!(end.state, TaskState::Failed | TaskState::Rejected) => 1,
            (true, ..) => 2,
            (false, false, _) => 3,
        }
    };
    let mut tasks: Vec<&Arc<Task>> = tasks.to_vec();
    tasks.sort_by_key(|task| (rank(task), task.service, task.slot, Reverse(task.created_at)));
    let mut ended: BTreeMap<_, usize> = BTreeMap::new();
    tasks.retain(|task| {
        let before = ended.entry((task.service, task.slot)).or_default();
        *before += usize::from(task.outcome.is_some());
        task.outcome.is_none() || *before <= MAX_FINISHED_PER_SLOT
    });
    tasks.into_iter().take(MAX_LISTED_TASKS).map(|task| view.task(task)).collect()
}

/// Returns the task that failed last on a connected node, which may still have its logs.
fn last_failed_task(view: &LeaderView<'_>, tasks: &[&Arc<Task>]) -> Option<TaskId> {
    let failed = tasks.iter().filter_map(|task| {
        let end = task.outcome.as_ref().filter(|end| end.state == TaskState::Failed);
        let at = end.map(|end| end.at).or_else(|| Some(view.observed.tasks.get(task.id)?.crash?.at))?;
        view.observed.fleet.session(task.node?)?;
        Some((at, task.id))
    });
    failed.max().map(|(_, task)| task)
}

fn is_service_event(event: &Event, service: &Service) -> bool {
    match &event.payload {
        EventPayload::Task(it) => it.service == service.id,
        EventPayload::Change(it) => {
            it.kind == ObjectKind::Service && it.name == service.spec.name
                || it.kind == ObjectKind::Stack && Some(it.name.as_str()) == stack_of(&service.spec.labels)
        }
        EventPayload::Node(_) => false,
    }
}

fn is_node_event(event: &Event, nodes: &BTreeSet<NodeId>) -> bool {
    match &event.payload {
        EventPayload::Node(it) => nodes.contains(&it.node),
        EventPayload::Change(it) => {
            it.kind == ObjectKind::Node && it.id.parse().is_ok_and(|id| nodes.contains(&id))
        }
        EventPayload::Task(_) => false,
    }
}

fn matching_events(store: &Store, is_part: impl Fn(&Event) -> bool) -> Vec<EventView> {
    let events = store.audit().latest_matching(is_part, MAX_LISTED_EVENTS).into_iter();
    events.map(|event| EventView::from_event(event, store)).collect()
}

#[expect(clippy::cast_precision_loss, reason = "two digits are shown")]
fn bytes_to_gib(bytes: u64) -> f64 {
    bytes as f64 / (1u64 << 30) as f64
}

#[expect(clippy::cast_precision_loss, reason = "two digits are shown")]
fn nanos_to_cpus(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}
