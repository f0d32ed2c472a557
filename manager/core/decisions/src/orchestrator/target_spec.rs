//! The spec that a service's slots should reach, and the phase of the update that leads there.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{
    DesiredState, FailureAction, Placement, PortMode, RestartCondition, RestartPolicy, Service, ServiceSpec,
    SystemFields, Task, TaskSpec, TaskState, UpdateOrder, UpdatePolicy, UpdateState, UpdateStatus,
};

use super::GlobalSlots;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UpdatePhase {
    /// No update is in progress, so every new task has the current revision.
    Idle,
    Updating,
    /// An update stopped before it replaced all slots.
    UpdatePaused,
    RollingBack,
    RollbackPaused,
}

/// The service, including the changes of the plan that is being built.
pub(super) struct TargetSpec<'a> {
    pub service: Cow<'a, Service>,
    pub global_slots: &'a GlobalSlots,
    /// See [`super::ServiceInput::has_sidecar_data`].
    pub has_sidecar_data: bool,
    /// Whether the service runs to completion instead of serving. Set only while an update is unfinished.
    pub rollback_repeats_work: bool,
    /// For each other revision that has tasks, whether its tasks are equivalent to those of the current revision.
    equivalent_revisions: BTreeMap<u64, bool>,
}

impl<'a> TargetSpec<'a> {
    /// `revisions` yields the revisions of the service's tasks.
    pub fn new(service: &'a Service, slots: &'a GlobalSlots, revisions: impl Iterator<Item = u64>) -> Self {
        let mut target = Self {
            service: Cow::Borrowed(service),
            global_slots: slots,
            has_sidecar_data: false,
            rollback_repeats_work: false,
            equivalent_revisions: BTreeMap::new(),
        };
        revisions.for_each(|revision| target.compare_revision(revision));
        target
    }

    fn compare_revision(&mut self, revision: u64) {
        if revision != self.service.revision && !self.equivalent_revisions.contains_key(&revision) {
            self.equivalent_revisions.insert(revision, is_equivalent(&self.service, revision));
        }
    }

    pub fn revision(&self) -> u64 {
        self.service.revision
    }

    /// Whether a task of this revision needs no replacement.
    pub fn is_current(&self, revision: u64) -> bool {
        revision == self.service.revision
            || self.equivalent_revisions.get(&revision).copied().unwrap_or(false)
    }

    pub fn is_of_update(&self, revision: u64) -> bool {
        is_of_update(&self.service, revision)
    }

    /// Returns the status of the update to the current revision, or `None` if no such update has started.
    pub fn update_status(&self) -> Option<&UpdateStatus> {
        self.service.update.as_ref().filter(|update| update.to_revision == self.service.revision)
    }

    pub fn phase(&self) -> UpdatePhase {
        if self.service.spec.mode.is_job() {
            // A new revision of a job starts a new run instead of a rolling update.
            return UpdatePhase::Idle;
        }
        match self.update_status().map(|update| update.state) {
            None | Some(UpdateState::Completed | UpdateState::RollbackCompleted) => UpdatePhase::Idle,
            Some(UpdateState::Updating) => UpdatePhase::Updating,
            Some(UpdateState::Paused) => UpdatePhase::UpdatePaused,
            Some(UpdateState::RollbackStarted) => UpdatePhase::RollingBack,
            Some(UpdateState::RollbackPaused) => UpdatePhase::RollbackPaused,
        }
    }

    pub fn is_paused(&self) -> bool {
        matches!(self.phase(), UpdatePhase::UpdatePaused | UpdatePhase::RollbackPaused)
    }

    pub fn update_policy(&self) -> Cow<'_, UpdatePolicy> {
        let policy = match self.phase() {
            UpdatePhase::Idle | UpdatePhase::Updating | UpdatePhase::UpdatePaused => {
                &self.service.spec.update
            }
            UpdatePhase::RollingBack | UpdatePhase::RollbackPaused => &self.service.spec.rollback,
        };
        match self.update_status() {
            // An update of all slots at once always rolls back automatically on failure.
            Some(update) if update.at_once => Cow::Owned(UpdatePolicy {
                parallelism: 0,
                failure_action: FailureAction::Rollback,
                ..policy.clone()
            }),
            _ => Cow::Borrowed(policy),
        }
    }

    /// Returns the service's update order, or stop-first if a sidecar has data that two tasks must not share.
    pub fn update_order(&self) -> UpdateOrder {
        if self.has_sidecar_data {
            UpdateOrder::StopFirst
        } else {
            self.service.spec.update_order(&self.update_policy())
        }
    }

    /// Returns the restart policy for a task of `revision`: its own until the update replaces it, else the newest.
    pub fn restart_policy(&self, revision: u64) -> &RestartPolicy {
        let current = &self.service.spec.task.restart;
        if self.keeps_revision(revision) {
            self.service.task_spec(revision).map_or(current, |spec| &spec.restart)
        } else {
            current
        }
    }

    /// Returns the revision for new slots. During a canary or a paused update, that is the previous, working revision.
    pub fn revision_of_new_slots(&self) -> u64 {
        let before = self.update_status().map(|update| update.from_revision);
        let is_unproven = self.phase() == UpdatePhase::UpdatePaused && !self.rollback_repeats_work
            || self.service.canary_step().is_some();
        before.filter(|it| is_unproven && self.service.revisions.contains_key(it)).unwrap_or(self.revision())
    }

    /// Whether slots with this revision keep it until the update reaches them.
    pub fn keeps_revision(&self, revision: u64) -> bool {
        match self.phase() {
            UpdatePhase::Idle | UpdatePhase::RollingBack | UpdatePhase::RollbackPaused => false,
            UpdatePhase::Updating | UpdatePhase::UpdatePaused => {
                !self.is_current(revision) && self.service.revisions.contains_key(&revision)
            }
        }
    }

    pub fn set_update(&mut self, update: UpdateStatus) {
        self.service.to_mut().update = Some(update);
    }

    /// Restores the spec of revision `to` as a new revision. Returns `false` if that revision is no longer stored.
    pub fn roll_back(&mut self, to: u64, update: UpdateStatus) -> bool {
        let Some(old) = self.service.revisions.get(&to) else { return false };
        let ServiceSpec { mode, stopped, .. } = *self.service.spec;
        let spec = Arc::new(ServiceSpec { mode, stopped, ..(**old).clone() });
        let previous = self.service.revision;
        let service = self.service.to_mut();
        service.revision = update.to_revision;
        service.revisions.insert(update.to_revision, spec.clone());
        service.spec = spec;
        service.update = Some(update);
        let known = std::mem::take(&mut self.equivalent_revisions).into_keys();
        known.chain([previous]).for_each(|revision| self.compare_revision(revision));
        true
    }
}

/// Returns the placement rules for tasks of `revision`: the newest rules if the tasks need no replacement.
pub fn placement_rules(service: &Service, revision: u64) -> Option<&Placement> {
    let own = service.revisions.get(&revision)?;
    let rules = if is_equivalent(service, revision) { &service.spec } else { own };
    Some(&rules.task.placement)
}

/// Whether tasks of `revision` are equivalent to those of the current revision. Each run of a job is distinct.
pub fn is_equivalent(service: &Service, revision: u64) -> bool {
    revision == service.revision
        || !service.spec.mode.is_job()
            && service
                .revisions
                .get(&revision)
                .is_some_and(|spec| produces_same_tasks(spec, &service.spec) || is_kept(service, revision))
}

/// Whether `up --no-recreate` has left the tasks of `revision` beside newer ones. A later change of the tasks ends that.
fn is_kept(service: &Service, revision: u64) -> bool {
    service.spec.labels.kept_revision().is_some_and(|last| {
        revision <= last && has_same_tasks(service, last.saturating_add(1), service.revision)
    })
}

/// Whether both revisions are stored and produce the same tasks.
pub fn has_same_tasks(service: &Service, one: u64, other: u64) -> bool {
    service
        .revisions
        .get(&one)
        .zip(service.revisions.get(&other))
        .is_some_and(|(a, b)| produces_same_tasks(a, b))
}

/// Whether the update monitors the tasks of `revision` as its own. Access rules that are added during an update get a
/// new revision, but the tasks that the update has already started still belong to it.
pub fn is_of_update(service: &Service, revision: u64) -> bool {
    let includes_revision = |update: &UpdateStatus| {
        matches!(update.state, UpdateState::Updating | UpdateState::Paused)
            && update.to_revision == service.revision
            && update.from_revision < revision
    };
    let has_same_rollout = |spec: &ServiceSpec| {
        spec.task == service.spec.task
            && produces_same_tasks(spec, &service.spec)
            && !changes_ports(spec, &service.spec)
    };
    revision == service.revision
        || !service.spec.mode.is_job()
            && service.update.as_ref().is_some_and(includes_revision)
            && service.revisions.contains_key(&revision)
            && service.revisions.range(revision..).all(|(_, spec)| has_same_rollout(spec))
}

/// Whether the published ports change, or a route targets a new container port that needs a listener check.
pub fn changes_ports(before: &ServiceSpec, spec: &ServiceSpec) -> bool {
    spec.ports != before.ports || spec.checks_ports() && !spec.route_ports().is_subset(&before.route_ports())
}

/// Returns the newest revision with the same tasks as `revision`. Its ports and routes apply to those tasks.
pub fn newest_equivalent_revision(service: &Service, revision: u64) -> u64 {
    let Some(own) = service.revisions.get(&revision) else { return revision };
    let mut newer = service.revisions.range(revision + 1..).filter(|_| !service.spec.mode.is_job());
    newer.rfind(|(_, spec)| produces_same_tasks(own, spec)).map_or(revision, |(newer, _)| *newer)
}

/// Whether the service has more replicas than before its last update.
pub fn adds_slots(service: &Service) -> bool {
    let before = service.update.as_ref().and_then(|update| service.revisions.get(&update.from_revision));
    before.is_none_or(|before| before.mode.slot_count() < service.spec.mode.slot_count())
}

/// Whether the service is autoscaled and `placed` replicas reach its minimum, which is enough for a rollout.
pub fn has_autoscaled_minimum(service: &Service, placed: usize) -> bool {
    service.spec.autoscale.is_some_and(|it| placed >= it.min as usize)
}

/// Counts the slots whose newest task has the current spec and succeeded. `tasks` are all tasks of the service.
pub fn count_completed_slots<'t>(service: &Service, tasks: impl Iterator<Item = &'t Task>) -> u32 {
    count_completed_by_state(service, tasks, |task| task.outcome.as_ref().map(|outcome| outcome.state))
}

/// Returns the newest task of each slot. A task that was ordered to stop has been replaced or is no longer needed. A
/// live task outranks a newer one that has ended, because a failed start-first update leaves the old task in place.
pub fn newest_per_slot<'t>(tasks: impl Iterator<Item = &'t Task>) -> BTreeMap<u32, &'t Task> {
    let mut newest: BTreeMap<u32, &Task> = BTreeMap::new();
    for task in tasks.filter(|task| task.desired <= DesiredState::Running) {
        let known = newest.entry(task.slot).or_insert(task);
        let rank = |it: &Task| (it.is_live(), it.created_at, it.id);
        if rank(known) < rank(task) {
            *known = task;
        }
    }
    newest
}

/// Like [`count_completed_slots`], but reads task states with `state`.
pub fn count_completed_by_state<'t>(
    service: &Service,
    tasks: impl Iterator<Item = &'t Task>,
    state: impl Fn(&Task) -> Option<TaskState>,
) -> u32 {
    let newest = newest_per_slot(tasks);
    let is_done =
        |task: &&&Task| state(task) == Some(TaskState::Complete) && is_equivalent(service, task.revision);
    u32::try_from(newest.values().filter(is_done).count()).unwrap_or(u32::MAX)
}

/// Whether the service runs to completion, has no schedule, and has succeeded in all slots.
pub fn has_completed<'t>(service: &Service, tasks: impl Iterator<Item = &'t Task>) -> bool {
    let (spec, tasks) = (&service.spec, tasks.collect::<Vec<_>>());
    let runs_to_completion = spec.mode.is_job() || spec.task.restart.condition != RestartCondition::Any;
    let slots = spec.mode.slot_count().unwrap_or(1).max(1);
    let has_no_live_task = || !tasks.iter().any(|task| task.is_live());
    runs_to_completion
        && spec.schedule.is_none()
        && has_no_live_task()
        && count_completed_slots(service, tasks.iter().copied()) >= slots
}

/// Whether the two specs produce the same tasks on a node. Placement and restarts by the managers are ignored: a node
/// that no longer suits a task shows in the task's [`super::NodeCondition`].
pub fn produces_same_tasks(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let TaskSpec { container, limits, reservations, restart, placement: _, force_update } = &one.task;
    // If the agent restarts containers itself, it keeps the task's original policy, so a change needs new tasks.
    let is_agents_policy = restart.in_place || other.task.restart.in_place;
    let host_ports = |spec: &ServiceSpec| {
        let mut ports: Vec<_> =
            spec.ports.iter().filter(|port| port.mode == PortMode::Host).cloned().collect();
        ports.sort();
        ports
    };
    *container == other.task.container
        && (!is_agents_policy || *restart == other.task.restart)
        && *limits == other.task.limits
        && *reservations == other.task.reservations
        && *force_update == other.task.force_update
        && host_ports(one) == host_ports(other)
        && one.is_fenced() == other.is_fenced()
}
