//! Checks that a rolling update never takes more slots out of service than its parallelism allows, and none under
//! start-first. No slot goes out of service before the image of its replacement is pulled.
//!
//! The leader decides shortly before the commit, so the check ignores tasks that started or stopped in between.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{
    DesiredState, MoveStage, NodeState, Service, ServiceId, SystemFields, Task, TaskId, TaskState, Timestamp,
    UpdateState,
};

use super::slots::{always_starts_first, must_leave};
use super::{LeaderView, Transition};

/// The longest assumed time from a decision to the commit of its log entry.
const MAX_COMMIT_DELAY: Duration = Duration::from_secs(4);

/// A slot fails if its new task does not start within ten minutes; the update continues if it tolerates failures. The
/// margin is needed because the leader counts from its decision, and its clock may be slightly fast.
const SLOT_TIMEOUT: Duration = Duration::from_secs(10 * 60 - 5);

#[derive(Debug, Default)]
pub struct UpdateTracker {
    /// The slots that an update took out of service, with the target revision and the start time.
    down_slots: BTreeMap<(ServiceId, u32), (u64, Timestamp)>,
    /// The first and the last time that each task was seen running.
    running_spans: BTreeMap<TaskId, (Timestamp, Timestamp)>,
    /// The creation time of each task by the simulation's clock, which may differ from a manager's clock.
    created_at: BTreeMap<TaskId, Timestamp>,
    /// The recent parallelism values of each service, with the last time that each was in force.
    recent_parallelism: BTreeMap<(ServiceId, u64), Timestamp>,
}

pub fn check(step: &Transition<'_>, leader_view: &LeaderView, tracker: &mut UpdateTracker) -> Vec<String> {
    tracker.record_step(step, leader_view);
    let mut affected = Vec::new();
    let mut violations = Vec::new();
    for task in step.after.tasks.values().filter(|task| is_being_stopped(step, task)) {
        let Some(service) = step.after.services.get(&task.service) else { continue };
        let is_requested =
            service.lifecycle().stops_tasks() || service.spec.labels.stopped_slots().contains(&task.slot);
        if is_requested || !served_alone(step, leader_view, tracker, task, service) {
            continue;
        }
        // Start-first falls back to stop-first when the replacement needs the old task's capacity.
        let lacks_capacity =
            step.after.slot_tasks(service.id, task.slot).any(|it| it.is_live() && it.node.is_none());
        if always_starts_first(service) && !lacks_capacity {
            violations.push(format!("start-first took {}.{} out of service", service.spec.name, task.slot));
        }
        let others = || step.before.slot_tasks(service.id, task.slot).filter(|it| it.id != task.id);
        // If a task has no node, the state does not show whether its image was pulled.
        let has_image = |it: &Task| {
            it.is_live()
                && (it.node.is_none() || leader_view.state(it.id).is_none_or(|it| it >= TaskState::Ready))
        };
        if !others().any(|it| has_image(it)) {
            violations.push(format!(
                "{}.{} stopped before its successor had its image",
                service.spec.name, task.slot
            ));
        }
        // The slot's timeout includes the image pull.
        let started_at = others()
            .filter(|it| it.revision == service.revision)
            .filter_map(|it| tracker.created_at.get(&it.id));
        let started_at = started_at.min().copied().unwrap_or(step.now);
        tracker.down_slots.insert((service.id, task.slot), (service.revision, started_at));
        affected.push(service.id);
    }
    tracker.prune_down_slots(step, leader_view);
    for service in affected.iter().filter_map(|id| step.after.services.get(id)) {
        let down = tracker.down_slots.range((service.id, 0)..=(service.id, u32::MAX)).count() as u64;
        // The leader may have used a spec that the operator replaced before the plan was committed.
        let recent = tracker
            .recent_parallelism
            .range((service.id, 0)..=(service.id, u64::MAX))
            .map(|((_, limit), _)| *limit);
        let allowed = parallelism(service).map(|now| recent.fold(now, u64::max));
        if let Some(allowed) = allowed.filter(|allowed| down > *allowed) {
            violations.push(format!(
                "the update of {} holds {down} slots down, {allowed} allowed",
                service.spec.name
            ));
        }
    }
    violations
}

fn is_being_stopped(step: &Transition<'_>, task: &Task) -> bool {
    let before = step.before.tasks.get(&task.id);
    task.desired == DesiredState::Shutdown && before.is_some_and(|before| before.is_live())
}

/// Whether the outdated task was the only one serving its slot, and only the update can have caused its stop.
fn served_alone(
    step: &Transition<'_>,
    leader_view: &LeaderView,
    tracker: &UpdateTracker,
    task: &Task,
    service: &Service,
) -> bool {
    let has_run_long = |id: TaskId| {
        tracker.running_spans.get(&id).is_some_and(|(since, _)| step.now.since(*since) > MAX_COMMIT_DELAY)
    };
    let ready = task.node.is_some_and(|node| leader_view.node(node) == Some(NodeState::Ready));
    let stays = ready && !must_leave(step, task);
    let recent = |id: TaskId| {
        let last = tracker.running_spans.get(&id).map(|(_, last)| *last).max(leader_view.last_running_at(id));
        last.is_some_and(|last| step.now.since(last) < MAX_COMMIT_DELAY)
    };
    let mut others = step.after.slot_tasks(service.id, task.slot).filter(|other| other.id != task.id);
    leader_view.state(task.id) == Some(TaskState::Running)
        && has_run_long(task.id)
        // The leader may have decided while the task waited for a restart in place.
        && !leader_view.has_restarted(task.id)
        && stays
        && task.slot <= service.replicas()
        // The next run of a job replaces the previous run in all slots at once.
        && !service.spec.mode.is_job()
        && task.revision != service.revision
        && !stops_for_move(step, task)
        && !step.before.has_lost_primary(task)
        && !step.after.has_lost_primary(task)
        && !others.any(|other| recent(other.id))
}

/// Whether the task stops because its volume moves to another node, regardless of the update.
fn stops_for_move(step: &Transition<'_>, task: &Task) -> bool {
    let mut volumes =
        step.after.spec_of(task).into_iter().flat_map(|spec| step.after.single_volumes(&spec.task));
    volumes.any(|volume| volume.moving.as_ref().is_some_and(|moving| moving.stage == MoveStage::Stopping))
}

/// Returns the parallelism in force, or `None` if no update or rollback is in progress.
fn parallelism(service: &Service) -> Option<u64> {
    let policy = match service.update.as_ref()?.state {
        UpdateState::Updating => &service.spec.update,
        UpdateState::RollbackStarted => &service.spec.rollback,
        UpdateState::Paused
        | UpdateState::Completed
        | UpdateState::RollbackPaused
        | UpdateState::RollbackCompleted => return None,
    };
    Some(if policy.parallelism == 0 { u64::MAX } else { policy.parallelism })
}

impl UpdateTracker {
    fn record_step(&mut self, step: &Transition<'_>, leader_view: &LeaderView) {
        let services = step.before.services.values();
        let allowed = services.filter_map(|service| Some(((service.id, parallelism(service)?), step.now)));
        self.recent_parallelism.extend(allowed);
        self.recent_parallelism.retain(|_, at| step.now.since(*at) < MAX_COMMIT_DELAY);
        self.created_at.retain(|id, _| step.after.tasks.contains_key(id));
        for id in step.after.tasks.keys() {
            self.created_at.entry(*id).or_insert(step.now);
        }
        self.running_spans.retain(|id, _| step.after.tasks.contains_key(id));
        for id in step.after.tasks.keys().filter(|id| leader_view.state(**id) == Some(TaskState::Running)) {
            self.running_spans.entry(*id).or_insert((step.now, step.now)).1 = step.now;
        }
        let stopped = |id: &TaskId| leader_view.state(*id).is_some_and(|state| state > TaskState::Running);
        for (id, (since, _)) in &mut self.running_spans {
            if stopped(id) {
                *since = step.now;
            }
        }
    }

    /// Drops the slots that serve again, that failed by themselves, or that were scaled away.
    fn prune_down_slots(&mut self, step: &Transition<'_>, leader_view: &LeaderView) {
        self.down_slots.retain(|(service, slot), (revision, since)| {
            let Some(service) = step.after.services.get(service) else { return false };
            let mut tasks = step.after.slot_tasks(service.id, *slot);
            let is_finished = tasks.any(|task| {
                let runs = task.is_live() && leader_view.state(task.id) == Some(TaskState::Running);
                runs || (task.revision == *revision
                    && (task.outcome.is_some() || leader_view.has_restarted(task.id)))
            });
            let timed_out = step.now.since(*since) >= SLOT_TIMEOUT;
            // A scale-down removed this slot.
            let dropped =
                !step.after.slot_tasks(service.id, *slot).any(|task| task.desired < DesiredState::Remove);
            service.revision == *revision && !dropped && !is_finished && !timed_out
        });
    }
}
