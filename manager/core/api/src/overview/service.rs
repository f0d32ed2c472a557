//! Diagnoses one service: which slots have a working task, why the others do not, and any update in progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    DesiredState, NodeId, PortMode, PortRange, PortSpec, Protocol, Resources, Service, StackState,
    SystemFields, Task, TaskState, Timestamp, UpdateState, UpdateStatus, stored_text,
};

use super::outage;
use super::slot::{SlotAssessment, SlotAssessor, SlotCause, SlotFinding};
use super::view::{Activity, Remedy, ServiceSummary, SlotState, Subject};
use crate::orchestrator::{StatusReason, is_of_update};
use crate::store::stack_of;
use crate::views::{LeaderView, wording};

/// How long the managers may take to create missing tasks before that is reported.
const CREATION_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of slots that one slot problem lists, and of distinct causes per service.
const MAX_LISTED_SLOTS: usize = 4;
const MAX_CAUSES: usize = 8;

pub(super) struct ServiceDiagnosis {
    pub service: Arc<Service>,
    pub summarize_service: Arc<ServiceSummary>,
    /// The slot problems, ordered by the number of affected slots, largest first.
    pub slot_problems: Vec<SlotProblem>,
    /// The problem of a service with no ready task. It is reported only if no other problem covers the service.
    pub outage: Option<SlotProblem>,
    pub tasks_by_node: BTreeMap<NodeId, TasksOnNode>,
    pub activity: Option<Activity>,
    /// The time at which the service must be checked again even if nothing changes.
    pub recheck_at: Option<Timestamp>,
}

/// Slots that lack a working task for the same reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SlotProblem {
    pub finding: SlotFinding,
    /// The first few affected slots. Empty if the problem concerns the whole service.
    pub slots: Vec<u32>,
    pub count: usize,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TasksOnNode {
    pub task_count: u32,
    pub has_failure: bool,
}

#[derive(Default)]
struct SlotCounts {
    slots: Vec<(u32, SlotState)>,
    existing: u32,
    running: u32,
    updated: u32,
    monitored: u32,
    waiting: u32,
    done: u32,
    desired: u32,
}

impl ServiceDiagnosis {
    pub fn compute(view: &LeaderView<'_>, service: &Arc<Service>, now: Timestamp) -> Self {
        let is_stopped = service.lifecycle().stops_tasks();
        let mut assessor = SlotAssessor::new(view, service, now);
        let mut counts = SlotCounts {
            desired: if is_stopped {
                0
            } else {
                view.plan_state.desired_slots(service, view.store, view.observed)
            },
            ..SlotCounts::default()
        };
        let (mut slot_problems, mut tasks_by_node) = (Vec::new(), BTreeMap::new());
        let mut tasks = view.store.tasks_of_service(service.id).peekable();
        let mut slot_tasks: Vec<&Arc<Task>> = Vec::new();
        while let Some(first) = tasks.next() {
            slot_tasks.clear();
            slot_tasks.push(first);
            slot_tasks.extend(std::iter::from_fn(|| tasks.next_if(|next| next.slot == first.slot)));
            // After a scale-down, a replicated service may keep slots whose numbers are above its replica count.
            let is_kept = !service.spec.mode.is_job()
                && slot_tasks.iter().any(|task| task.desired <= DesiredState::Running);
            let is_surplus =
                !is_kept && service.spec.mode.slot_count().is_some_and(|slots| first.slot > slots);
            let is_stopped = is_stopped || service.spec.labels.stopped_slots().contains(&first.slot);
            let assessment = if is_surplus || is_stopped { None } else { assessor.assess_slot(&slot_tasks) };
            count_by_node(&mut tasks_by_node, &slot_tasks, assessment.as_ref());
            if let Some((state, finding)) = assessment {
                counts.record_slot(first.slot, state, finding.as_ref());
                finding.into_iter().for_each(|finding| record_slot(&mut slot_problems, finding, first.slot));
            }
        }
        let missing = counts.desired.saturating_sub(counts.existing);
        if missing > 0 && !service.spec.mode.is_job() {
            let problem = missing_slots_problem(view, service, missing, &mut assessor.recheck_at, now);
            slot_problems.extend(problem);
        }
        let is_down = counts.running == 0 && counts.done < counts.desired && !service.spec.mode.is_job();
        let outage = is_down.then(|| {
            outage::find_outage(view, service, slot_problems.iter().find_map(SlotProblem::awaited_service))
        });
        let outage = outage.flatten().filter(|(_, due)| assessor.is_due(*due));
        let outage = outage.map(|(finding, _)| service_wide_problem(finding.cause, finding.since, 0));
        slot_problems.extend(paused_update_problem(service).filter(|_| !is_stopped));
        slot_problems.sort_by_key(|problem| std::cmp::Reverse(problem.count));
        // Check again later, because causes and remedies also depend on node reports, e.g. of their volumes.
        let recheck_at =
            (!slot_problems.is_empty() || outage.is_some()).then(|| now + super::REFRESH_INTERVAL);
        let recovering =
            assessor.recovering_failure.filter(|_| slot_problems.is_empty()).map(|finding| Activity {
                subject: Subject::service(service.id, &service.spec.name),
                description: "is running again after repeated failures".to_owned(),
                since: finding.since,
                progress: vec![format!("{} of {} running", counts.running, counts.desired)],
                expected_end: None,
                undo: None,
            });
        Self {
            summarize_service: Arc::new(summarize_service(view, service, &mut counts)),
            activity: activity(view, service, &counts, &slot_problems, outage.is_some()).or(recovering),
            service: Arc::clone(service),
            slot_problems,
            outage,
            tasks_by_node,
            recheck_at: assessor.recheck_at.into_iter().chain(recheck_at).min(),
        }
    }

    pub fn subject(&self) -> Subject {
        Subject::service(self.service.id, &self.summarize_service.name)
    }

    /// Returns the resources that the service's tasks on a node reserve, by the current spec.
    pub fn reserved_resources(&self, on_node: TasksOnNode) -> Resources {
        let Resources { cpu_nanos, memory_bytes } = self.service.spec.task.reservations;
        let tasks = u64::from(on_node.task_count);
        Resources {
            cpu_nanos: cpu_nanos.saturating_mul(tasks),
            memory_bytes: memory_bytes.saturating_mul(tasks),
        }
    }
}

impl SlotProblem {
    pub fn awaited_service(&self) -> Option<&str> {
        let SlotCause::WaitsForService { service, .. } = &self.finding.cause else { return None };
        Some(service)
    }
}

impl SlotCounts {
    fn record_slot(&mut self, slot: u32, state: SlotState, finding: Option<&SlotFinding>) {
        match state {
            SlotState::Waiting | SlotState::Failing if finding.is_some_and(SlotFinding::is_running) => {
                self.running += 1
            }
            SlotState::Running => self.running += 1,
            SlotState::Monitored => (self.running, self.monitored) = (self.running + 1, self.monitored + 1),
            SlotState::Updated => (self.running, self.updated) = (self.running + 1, self.updated + 1),
            SlotState::Waiting => self.waiting += 1,
            SlotState::Completed => self.done += 1,
            SlotState::Failing => {}
        }
        self.existing += 1;
        self.slots.push((slot, state));
    }
}

fn count_by_node(
    tasks_by_node: &mut BTreeMap<NodeId, TasksOnNode>,
    tasks: &[&Arc<Task>],
    assessment: Option<&SlotAssessment>,
) {
    let is_bad = assessment.is_some_and(|(state, _)| *state == SlotState::Failing);
    for node in tasks.iter().filter(|task| task.outcome.is_none()).filter_map(|task| task.node) {
        let on_node = tasks_by_node.entry(node).or_default();
        on_node.task_count += 1;
        on_node.has_failure |= is_bad;
    }
}

/// Adds the slot to the group with the same cause. Beyond `MAX_CAUSES` groups, it joins the last group.
fn record_slot(slot_problems: &mut Vec<SlotProblem>, finding: SlotFinding, slot: u32) {
    let is_same = |known: &SlotProblem| {
        (&known.finding.cause, known.finding.lost_node) == (&finding.cause, finding.lost_node)
    };
    let known = slot_problems.iter().position(is_same);
    let known = known.or_else(|| (slot_problems.len() >= MAX_CAUSES).then(|| slot_problems.len() - 1));
    let Some(known) = known.map(|at| &mut slot_problems[at]) else {
        return slot_problems.push(SlotProblem { finding, slots: vec![slot], count: 1 });
    };
    known.count += 1;
    if known.slots.len() < MAX_LISTED_SLOTS {
        known.slots.push(slot);
    }
    let all = &mut known.finding;
    all.since = all.since.min(finding.since);
    all.is_repeated |= finding.is_repeated;
    all.restarts_exhausted |= finding.restarts_exhausted;
    all.is_recently_restarted &= finding.is_recently_restarted;
}

fn service_wide_problem(cause: SlotCause, since: Timestamp, count: usize) -> SlotProblem {
    SlotProblem { finding: SlotFinding::new(cause, since), slots: Vec::new(), count }
}

/// Reports slots that are still missing after [`CREATION_TIMEOUT`], with the orchestrator's reason.
fn missing_slots_problem(
    view: &LeaderView<'_>,
    service: &Service,
    missing: u32,
    due: &mut Option<Timestamp>,
    now: Timestamp,
) -> Option<SlotProblem> {
    let at = service.desired_since().max(view.observed.elected_at) + CREATION_TIMEOUT;
    if at > now {
        *due = Some(due.map_or(at, |due| due.min(at)));
        return None;
    }
    let reasons = view.plan_state.status_reasons(service.id).iter().filter(|reason| reason.slot().is_none());
    let cause = reasons
        .map(StatusReason::text)
        .next()
        .unwrap_or_else(|| "the managers have not created the tasks yet".to_owned());
    Some(service_wide_problem(SlotCause::StartTimedOut(cause), service.desired_since(), missing as usize))
}

fn paused_update_problem(service: &Service) -> Option<SlotProblem> {
    let update = service.update.as_ref()?;
    match update.state {
        UpdateState::Paused | UpdateState::RollbackPaused => {
            // Keep only the cause, because the problem shows the state and the remedy separately.
            let message = stored_text::pause_cause(&update.message);
            let since = update.completed_at.unwrap_or(update.started_at);
            Some(service_wide_problem(SlotCause::Paused(message.to_owned()), since, 0))
        }
        UpdateState::Updating
        | UpdateState::Completed
        | UpdateState::RollbackStarted
        | UpdateState::RollbackCompleted => None,
    }
}

fn summarize_service(view: &LeaderView<'_>, service: &Service, counts: &mut SlotCounts) -> ServiceSummary {
    let spec = &service.spec;
    let mut slots = std::mem::take(&mut counts.slots);
    if let Some(wanted) = spec
        .mode
        .slot_count()
        .filter(|slots| !service.lifecycle().stops_tasks() && *slots as usize <= ServiceSummary::MAX_SLOTS)
    {
        let missing = (1..=wanted).filter(|slot| !slots.iter().any(|(known, _)| known == slot));
        let missing: Vec<u32> = missing.take((wanted as usize).saturating_sub(slots.len())).collect();
        slots.extend(missing.into_iter().map(|slot| (slot, SlotState::Waiting)));
        slots.sort_by_key(|(slot, _)| *slot);
    }
    if slots.len() > ServiceSummary::MAX_SLOTS {
        slots.clear();
    }
    ServiceSummary {
        id: service.id.to_string(),
        name: spec.name.clone(),
        stack: stack_of(&spec.labels).unwrap_or_default().to_owned(),
        image_version: wording::image_version(spec),
        running: counts.running,
        desired: counts.desired,
        slots,
        depends_on: spec.depends_on.keys().cloned().collect(),
        endpoints: describe_endpoints(&service.ports, &spec.routes, &view.store.proxy_settings().options),
        lifecycle: view.lifecycle(service),
        job_status: if spec.mode.is_job() && !service.lifecycle().stops_tasks() {
            job_status(view, service, counts)
        } else {
            String::new()
        },
    }
}

fn describe_endpoints(
    ports: &[PortSpec],
    routes: &[swarm_model::Route],
    proxy: &swarm_model::ProxyOptions,
) -> String {
    let of = |mode: PortMode, place: &str| {
        let ports =
            PortRange::group(ports).into_iter().filter(|range| range.first.mode == mode).flat_map(|range| {
                let protocol = if range.first.protocol == Protocol::Udp { "/udp" } else { "" };
                range.endpoints("").into_iter().map(move |endpoint| endpoint + protocol)
            });
        let ports: Vec<String> = ports.collect();
        (!ports.is_empty()).then(|| format!("{} on {place}", ports.join(" ")))
    };
    let tasks_by_node =
        [of(PortMode::Ingress, "every node"), of(PortMode::Host, "each node that runs one of its tasks")];
    let urls = routes.iter().map(|route| proxy.url_of(route));
    urls.chain(tasks_by_node.into_iter().flatten()).collect::<Vec<_>>().join(", ")
}

fn job_status(view: &LeaderView<'_>, service: &Service, counts: &SlotCounts) -> String {
    let reasons = view.plan_state.status_reasons(service.id);
    let next = reasons.iter().find(|reason| matches!(reason, StatusReason::NextRun { .. }));
    if let Some(next) = next {
        return next.text();
    }
    let done = view.completed_slot_count(service);
    format!("{done} of {} done", counts.desired)
}

/// Describes an update or start in progress. A start that is failing is reported as a problem instead.
fn activity(
    view: &LeaderView<'_>,
    service: &Service,
    counts: &SlotCounts,
    slot_problems: &[SlotProblem],
    has_outage: bool,
) -> Option<Activity> {
    if service.spec.mode.is_job() || service.lifecycle().stops_tasks() {
        return None;
    }
    let name = &service.spec.name;
    let subject = Subject::service(service.id, name);
    let update = service
        .update
        .as_ref()
        .filter(|update| matches!(update.state, UpdateState::Updating | UpdateState::RollbackStarted));
    let Some(update) = update else {
        let missing = counts.desired.saturating_sub(counts.running);
        let has_problem =
            has_outage || slot_problems.iter().any(|problem| problem.awaited_service().is_none());
        return (missing > 0 && counts.waiting + counts.desired > counts.existing && !has_problem).then(
            || {
                let description = match slot_problems.first().map(|problem| &problem.finding.cause) {
                    Some(SlotCause::WaitsForService { service: other, reason }) => {
                        format!("is waiting for {other}: {reason}")
                    }
                    _ => "is starting".to_owned(),
                };
                let progress = vec![format!("{} of {} running", counts.running, counts.desired)];
                let since = service.desired_since();
                Activity { subject, description, since, progress, expected_end: None, undo: None }
            },
        );
    };
    let is_rollback = update.state == UpdateState::RollbackStarted;
    let version = wording::image_version(&service.spec);
    let before = service.revisions.get(&update.from_revision).map(|spec| wording::image_version(spec));
    let description = match (is_rollback, before.is_some_and(|before| before != version)) {
        (true, _) => format!("rolling back to {version}"),
        (false, true) => format!("updating to {version}"),
        (false, false) => "is being updated".to_owned(),
    };
    // During a stack deployment, suggest a stack rollback: rolling back only the service would fail the deployment.
    let stack = stack_of(&service.spec.labels).filter(|_| service.canary_step().is_some());
    let stack = stack.and_then(|name| view.store.stack(name));
    let command = match stack.filter(|it| it.status.state == StackState::Deploying && it.proven.is_some()) {
        Some(stack) => format!("swarmctl stack rollback {}", stack.name),
        None => format!("swarmctl service rollback {name}"),
    };
    let undo = (!is_rollback).then(|| Remedy::on_any_host(command));
    let (progress, expected_end) = match service.canary_step() {
        Some(_) => (vec![update.message.clone()], None),
        None => describe_progress(view, service, update, counts),
    };
    Some(Activity { subject, description, since: update.started_at, progress, expected_end, undo })
}

/// Describes an update's progress, and estimates its end from the rate so far.
fn describe_progress(
    view: &LeaderView<'_>,
    service: &Service,
    update: &UpdateStatus,
    counts: &SlotCounts,
) -> (Vec<String>, Option<Timestamp>) {
    let done = counts.updated;
    let mut parts = vec![format!("{done} of {} done", counts.desired)];
    if counts.monitored > 0 {
        parts.push(format!("{} being monitored", counts.monitored));
    }
    let tasks = || view.store.tasks_of_service(service.id).filter(|it| is_of_update(service, it.revision));
    let failed = tasks().filter(|it| it.outcome.as_ref().is_some_and(|end| end.state == TaskState::Failed));
    match failed.count() {
        0 => parts.push("none failed".to_owned()),
        failed => parts.push(format!("{failed} failed")),
    }
    match tasks().filter(|it| it.is_live() && it.node.is_none()).count() {
        0 => {}
        waiting => parts.push(format!("{waiting} waiting for a node")),
    }
    parts.extend(super::releases::describe_trial(view, service));
    let runs = tasks().filter_map(|task| view.observed.tasks.get(task.id)?.running_since);
    let last = runs.max().map(|last| last.since(update.started_at));
    let reached = done + counts.monitored;
    let end = last.filter(|_| reached > 0 && reached < counts.desired).map(|last| {
        update.started_at + last.saturating_mul(counts.desired) / reached + service.spec.update.monitor
    });
    (parts, end)
}
