//! Derives an update's progress from the tasks of the revision being rolled out.

use std::time::Duration;

use swarm_model::units::{Precision, duration_in_words};
use swarm_model::{
    DesiredState, Outcome, RestartCondition, SecondTry, TaskId, TaskState, Timestamp, UpdatePolicy,
};

use crate::orchestrator::plan_builder::PlanBuilder;
use crate::orchestrator::readiness::{self, not_ready_reason};
use crate::orchestrator::request_check::{self, RequestVerdict};
use crate::orchestrator::restart::{self, RestartDecision};
use crate::orchestrator::slot::Slot;
use crate::orchestrator::slot_task::SlotTask;
use crate::orchestrator::target_spec::{TargetSpec, UpdatePhase, adds_slots, has_autoscaled_minimum};
use crate::orchestrator::{NodeCondition, SpareCapacity, crash_reason, loopback_check, standby};

#[derive(Debug, Default)]
pub(in crate::orchestrator) struct UpdateProgress {
    /// The indices of the slots that are still to be replaced.
    pub waiting_slots: Vec<usize>,
    pub has_running_old_task: bool,
    /// The new revision, if a slot has failed because it fails most requests.
    pub failed_revision: Option<u64>,
    /// The revision of the old tasks, if every slot still runs an old task and all have the same revision.
    pub serving_revision: Option<u64>,
    /// Set with `failed_revision`, unless this is the second try.
    pub second_try: Option<SecondTry>,
    /// The old task that keeps running beside its replacement.
    pub standby_task: Option<TaskId>,
    /// Whether the update may replace further tasks, but not complete.
    awaits_verdict: bool,
    total: usize,
    /// The number of slots that fit on no node and are not needed to complete the update.
    ignored_slots: usize,
    /// The number of slots whose update has started but whose new task is not running yet.
    started_slots: usize,
    /// The number of slots whose new task fits on no node and stopped no old task. They do not delay other slots.
    unplaceable_slots: usize,
    /// The number of slots whose progress is unknown, as their node has not reported or they do not exist yet.
    unknown_slots: usize,
    /// For each slot that runs the new revision, the time at which its task started running.
    running_since: Vec<Timestamp>,
    /// The number of slots whose new task has exited and, by its restart policy, is not restarted.
    exited_slots: usize,
    failed_slots: usize,
    /// The number of failed slots whose new task missed its readiness deadline but is left running.
    timed_out_slots: usize,
    first_failure: Option<String>,
    monitor_period: Duration,
    now: Timestamp,
}

enum SlotStage {
    /// The slot already had a suitable task before this update.
    Untouched,
    Waiting,
    Started,
    Unknown,
    Running(Timestamp),
    Exited,
    Failed(String),
    /// The new task missed its deadline but keeps running, as it may be migrating data or be the only replica.
    LeftRunning(String),
}

impl UpdateProgress {
    pub fn compute(
        target: &TargetSpec<'_>,
        slots: &[Slot<'_>],
        missing: usize,
        builder: &mut PlanBuilder<'_>,
    ) -> Self {
        let mut progress = Self {
            total: slots.len() + missing,
            unknown_slots: missing,
            monitor_period: target.update_policy().monitor,
            now: builder.now,
            ..Self::default()
        };
        if target.phase() == UpdatePhase::Idle {
            return progress;
        }
        let old = |slot: &Slot<'_>| {
            let has_ports = |it: &SlotTask<'_>| it.observed.is_some_and(|it| !it.status.has_missing_port());
            slot.outdated_task(target).filter(|it| it.is_running() && has_ports(it)).map(|it| it.revision)
        };
        progress.serving_revision = slots.iter().map(old).reduce(|a, b| a.filter(|_| a == b)).flatten();
        let updated = slots.iter().enumerate().filter(|(_, slot)| slot.is_updatable(target));
        let stages = updated.map(|(index, slot)| (index, slot, stage_with_ports(slot, target, builder)));
        let (vacant, others): (Vec<_>, Vec<_>) =
            stages.partition(|(_, slot, stage)| is_vacant_without_capacity(slot, stage, target));
        // Slots without capacity are ignored if other slots can test the version, unless the update adds replicas.
        let ignores_vacant = !others.is_empty()
            && (!adds_slots(&target.service) || has_autoscaled_minimum(&target.service, others.len()));
        progress.ignored_slots = if ignores_vacant { vacant.len() } else { 0 };
        let has_old_task =
            slots.iter().any(|slot| old(slot).is_some() && !standby::is_replaced(slot, target));
        let new_since = others
            .iter()
            .filter_map(|(.., stage)| if let SlotStage::Running(since) = stage { Some(*since) } else { None })
            .min();
        let verdict = new_since
            .map(|since| progress.judge(slots, target, since, has_old_task, builder))
            .unwrap_or_default();
        // The new version may have migrated data that the old one cannot read.
        let must_stay = target.service.spec.has_local_data();
        for (index, slot, stage) in others {
            let stage = match (stage, &verdict) {
                (SlotStage::Running(_), RequestVerdict::Undecided) => SlotStage::Started,
                (SlotStage::Running(_), RequestVerdict::Failed(reason)) => {
                    if must_stay {
                        SlotStage::LeftRunning(reason.clone())
                    } else {
                        SlotStage::Failed(reason.clone())
                    }
                }
                (stage, _) => stage,
            };
            progress.count_slot(index, slot, stage);
        }
        for (index, slot, stage) in vacant.into_iter().filter(|_| !ignores_vacant) {
            if matches!(stage, SlotStage::Started) {
                progress.unplaceable_slots += 1;
            } else {
                progress.count_slot(index, slot, stage);
            }
        }
        for since in &progress.running_since {
            builder.is_due(*since + progress.monitor_period);
        }
        progress
    }

    fn judge(
        &mut self,
        slots: &[Slot<'_>],
        target: &TargetSpec<'_>,
        new_since: Timestamp,
        has_old_task: bool,
        builder: &mut PlanBuilder<'_>,
    ) -> RequestVerdict {
        let verdict = request_check::judge(target, new_since, has_old_task, builder);
        self.standby_task = standby::standby_task(slots, target, &verdict, new_since, builder);
        if matches!(verdict, RequestVerdict::Failed(_)) {
            self.failed_revision = Some(target.revision());
            self.second_try = builder.trial.filter(|it| !it.is_second_try).map(|_| SecondTry::Allowed);
        } else {
            self.awaits_verdict = verdict == RequestVerdict::Unfinished
                || standby::awaits_reconnections(slots, target, builder);
        }
        match loopback_check::judge(slots, target, builder) {
            RequestVerdict::NoObjection => verdict,
            loopback => {
                self.standby_task = loopback_check::kept_task(slots, target).or(self.standby_task);
                if matches!(loopback, RequestVerdict::Failed(_)) { loopback } else { verdict.max(loopback) }
            }
        }
    }

    fn count_slot(&mut self, index: usize, slot: &Slot<'_>, stage: SlotStage) {
        match stage {
            SlotStage::Untouched => {}
            SlotStage::Waiting => {
                self.waiting_slots.push(index);
                self.has_running_old_task |= slot.tasks.iter().any(SlotTask::may_be_running);
            }
            SlotStage::Started => self.started_slots += 1,
            SlotStage::Unknown => self.unknown_slots += 1,
            SlotStage::Running(since) => self.running_since.push(since),
            SlotStage::Exited => self.exited_slots += 1,
            SlotStage::LeftRunning(reason) => {
                self.timed_out_slots += 1;
                self.count_slot(index, slot, SlotStage::Failed(reason));
            }
            SlotStage::Failed(reason) => {
                self.failed_slots += 1;
                self.first_failure.get_or_insert_with(|| format!("slot {}: {reason}", slot.number));
            }
        }
    }

    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns the number of slots that can have a running task.
    pub fn placeable_count(&self) -> usize {
        self.total - self.ignored_slots
    }

    /// Returns the number of slots that the update brought to the new revision.
    pub fn updated_count(&self) -> usize {
        self.running_since.len() + self.exited_slots
    }

    pub fn failure_count(&self) -> usize {
        self.failed_slots
    }

    pub fn has_task_left_running(&self) -> bool {
        self.timed_out_slots > 0
    }

    pub fn has_failed(&self, policy: &UpdatePolicy) -> bool {
        let tolerated = u64::from(policy.max_failure_ratio_millionths) * self.total as u64;
        self.failed_slots as u64 * 1_000_000 > tolerated
    }

    pub fn failure_text(&self) -> String {
        let first = self.first_failure.as_deref().unwrap_or("unknown cause");
        format!("{first} ({} of {} replicas failed)", self.failed_slots, self.total)
    }

    /// Whether every slot is updated and has passed its monitor period.
    pub fn is_complete(&self) -> bool {
        self.waiting_slots.is_empty()
            && !self.awaits_verdict
            && self.is_idle()
            && self.running_since.iter().all(|since| self.is_verified(*since))
    }

    /// Whether no slot is currently being updated or in an unknown state.
    pub fn is_idle(&self) -> bool {
        self.started_slots + self.unplaceable_slots + self.unknown_slots == 0
    }

    fn is_verified(&self, since: Timestamp) -> bool {
        since + self.monitor_period <= self.now
    }

    /// Counts the slots that occupy the update's parallelism: until they run, and then for the policy's delay. The
    /// first slots count for the whole `monitor` period. A tolerated failure does not count.
    pub fn in_progress_count(&self, policy: &UpdatePolicy, builder: &mut PlanBuilder<'_>) -> usize {
        let proven = self.exited_slots > 0 || self.running_since.iter().any(|since| self.is_verified(*since));
        let pause = if proven { policy.delay } else { policy.delay.max(self.monitor_period) };
        let pausing = self.running_since.iter().filter(|since| !builder.is_due(**since + pause)).count();
        self.started_slots + self.unknown_slots + pausing
    }
}

/// Whether the slot had no working task for the update to stop, and its new task got no capacity or got it too late.
fn is_vacant_without_capacity(slot: &Slot<'_>, stage: &SlotStage, target: &TargetSpec<'_>) -> bool {
    let (Some(update), Some(current)) = (target.update_status(), slot.current_task(target)) else {
        return false;
    };
    let waits = match stage {
        SlotStage::Started => current.capacity == SpareCapacity::NoneOnAnyNode,
        // A task that awaits readiness has been placed, so its failure was not caused by a lack of capacity.
        SlotStage::Failed(_) => !current.awaits_readiness(),
        SlotStage::Untouched
        | SlotStage::Waiting
        | SlotStage::Unknown
        | SlotStage::Running(_)
        | SlotStage::Exited
        | SlotStage::LeftRunning(_) => false,
    };
    let was_absent = |task: &SlotTask<'_>| {
        task.is_orphaned()
            || task.lost_since().is_some()
            || task.outcome.as_ref().is_some_and(|end| end.at < update.started_at)
    };
    waits && slot.tasks.iter().all(|task| task.id == current.id || was_absent(task))
}

/// Like [`slot_stage`], but a slot stays in progress while its task lacks a required port.
fn stage_with_ports(slot: &Slot<'_>, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) -> SlotStage {
    let stage = slot_stage(slot, target, builder);
    let timeout = target.service.spec.readiness.timeout();
    let (cause, since) = match stage {
        SlotStage::Untouched => {
            (readiness::missing_route_port_reason(slot, target).map(|cause| (cause, timeout)), None)
        }
        SlotStage::Running(since) => (readiness::missing_port_status(slot, target), Some(since)),
        SlotStage::Waiting
        | SlotStage::Started
        | SlotStage::Unknown
        | SlotStage::Exited
        | SlotStage::Failed(_)
        | SlotStage::LeftRunning(_) => {
            return stage;
        }
    };
    let Some(((cause, timeout), update)) = cause.zip(target.update_status()) else { return stage };
    if slot.has_unknown_node() || slot.awaits_node() {
        SlotStage::Unknown
    } else if builder.is_overdue(since.unwrap_or_default().max(update.started_at), timeout) {
        let (reason, is_new) = (not_ready_reason(timeout, cause), since.is_some());
        if is_new && target.service.spec.has_local_data() {
            SlotStage::LeftRunning(reason)
        } else {
            SlotStage::Failed(reason)
        }
    } else {
        SlotStage::Started
    }
}

fn slot_stage(slot: &Slot<'_>, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) -> SlotStage {
    let outdated = slot.outdated_task(target);
    let serves = outdated.is_some_and(SlotTask::is_running);
    // A new task does not count if it was stopped, or must leave its node before taking over. It is recreated.
    let is_over = |task: &SlotTask<'_>| {
        task.is_superseded() || task.is_live() && task.must_leave_node() && (serves || !task.may_be_running())
    };
    let mut new_tasks = slot.tasks.iter().filter(|task| target.is_of_update(task.revision));
    let started = new_tasks.any(|task| outdated.is_none() || !is_over(task));
    let failure =
        |task| early_failure_reason(task, slot, target).or_else(|| early_crash_reason(task, target));
    if let Some(reason) = slot.tasks.iter().find_map(failure) {
        return SlotStage::Failed(reason);
    }
    // Eviction, not the update, replaces an older task whose node violates the new placement rules.
    let moves = |task: &&SlotTask<'_>| task.must_leave_node() && !target.is_of_update(task.revision);
    let serving = || slot.live_tasks().filter(|task| target.is_current(task.revision));
    let running = serving().filter(|task| !moves(task)).filter_map(SlotTask::running_since).min();
    match (started, running) {
        (true, Some(since)) => SlotStage::Running(since),
        (true, None) => started_slot_stage(slot, target, builder),
        (false, Some(_)) => SlotStage::Untouched,
        (false, None) if outdated.is_none() && serving().any(|it| moves(&it) && it.is_running()) => {
            let started = serving().map(|task| task.created_at).max();
            let since = started.max(target.update_status().map(|update| update.started_at));
            match since
                .is_some_and(|since| builder.is_overdue(since, target.service.spec.readiness.timeout()))
            {
                true => timed_out_stage(target, "see `swarmctl service ps` for the cause"),
                false => SlotStage::Unknown,
            }
        }
        (false, None) => unstarted_slot_stage(slot, target, builder),
    }
}

/// Returns the reason if a new task exited on its own before it had run for `monitor`.
fn early_failure_reason(task: &SlotTask<'_>, slot: &Slot<'_>, target: &TargetSpec<'_>) -> Option<String> {
    let outcome = task.spontaneous_exit().filter(|_| target.is_of_update(task.revision))?;
    let update = target.update_status()?;
    let failed = match outcome.state {
        // A long-running service that exits with code 0 is as broken as a service that crashes.
        TaskState::Complete => {
            // Check `rollback_repeats_work` first: an interrupted run of a one-shot service also looks long-running.
            let was_server = !target.rollback_repeats_work && was_long_running(slot, target);
            target.service.spec.task.restart.condition == RestartCondition::Any || was_server
        }
        TaskState::New
        | TaskState::Pending
        | TaskState::Assigned
        | TaskState::Accepted
        | TaskState::Preparing
        | TaskState::Ready
        | TaskState::Starting
        | TaskState::Running
        | TaskState::Shutdown
        | TaskState::Failed
        | TaskState::Rejected
        | TaskState::Orphaned => true,
    };
    let early =
        outcome.ran_since.is_none_or(|since| outcome.at.since(since) < target.update_policy().monitor);
    // An operator who resumes an update has accepted the failures before that.
    (failed && early && outcome.at >= update.started_at).then(|| {
        let reason = &outcome.reason;
        if reason.is_empty() { "task exited right after starting".to_owned() } else { reason.clone() }
    })
}

/// Returns the reason if a new task's container failed before it had run for `monitor`, and was restarted in place.
fn early_crash_reason(task: &SlotTask<'_>, target: &TargetSpec<'_>) -> Option<String> {
    let crash = task.observed?.crash.filter(|_| target.is_of_update(task.revision))?;
    let is_early = crash.run_time.is_none_or(|ran| ran < target.update_policy().monitor);
    (is_early && crash.at >= target.update_status()?.started_at).then(|| crash_reason(&crash).to_string())
}

/// Whether the previous version ran until it was replaced, or is still running.
fn was_long_running(slot: &Slot<'_>, target: &TargetSpec<'_>) -> bool {
    let mut others = slot.tasks.iter().filter(|task| !target.is_of_update(task.revision));
    others.any(|task| {
        let stopped = task.outcome.as_deref().filter(|_| task.is_superseded());
        // Stopping a service also marks already completed tasks as stopped, so exclude those.
        let had_completed = |end: &Outcome| end.state == TaskState::Complete && end.at < task.desired_since;
        task.is_running() || stopped.is_some_and(|end| end.ran_since.is_some() && !had_completed(end))
    })
}

fn started_slot_stage(slot: &Slot<'_>, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) -> SlotStage {
    if slot.has_unknown_node() || slot.awaits_node() {
        return SlotStage::Unknown;
    }
    if let Some(index) = slot.deciding_task_index(target)
        && !slot.tasks[index].is_live()
        && target.is_of_update(slot.tasks[index].revision)
    {
        let reason = || slot.tasks[index].outcome.as_ref().map(|outcome| outcome.reason.clone());
        match restart::decide_for_slot(slot, index, target) {
            RestartDecision::NoRestart if slot.tasks[index].spontaneous_exit().is_some() => {
                return SlotStage::Exited;
            }
            RestartDecision::NoRestart | RestartDecision::Exhausted { .. } => {
                return SlotStage::Failed(reason().unwrap_or_default());
            }
            RestartDecision::Restart { .. } | RestartDecision::Retry { .. } => {}
        }
    }
    let new_tasks = || slot.tasks.iter().filter(|task| target.is_of_update(task.revision));
    if new_tasks().any(|task| readiness::has_agent_deadline(task, target)) {
        return SlotStage::Started;
    }
    // Replacing a task that ran or was lost with its node is not a failure of the update, so the timeout restarts.
    let last_ran = new_tasks().filter_map(|task| task.outcome.as_deref());
    let last_ran = last_ran
        .filter(|it| it.ran_since.is_some() || it.state == TaskState::Orphaned)
        .map(|outcome| outcome.at)
        .max();
    // The timeout also restarts for a task that had to leave its node.
    let last_left = new_tasks().filter(|task| task.desired >= DesiredState::Shutdown);
    let last_left = last_left.map(|task| task.desired_since).max();
    let last_lost = new_tasks().filter_map(SlotTask::lost_since).max();
    let first = new_tasks().map(|first| first.created_at).min();
    let since =
        [first, last_ran, last_left, last_lost, target.update_status().map(|update| update.started_at)];
    let Some(since) = since.into_iter().flatten().max() else { return SlotStage::Started };
    if !builder.is_overdue(since, target.service.spec.readiness.timeout()) {
        return SlotStage::Started;
    }
    if let Some(starting) = new_tasks().find(|task| task.awaits_readiness()).and_then(|task| task.observed) {
        let reason = not_ready_reason(target.service.spec.readiness.timeout(), &starting.status.message);
        let is_left_running = readiness::pauses_on_timeout(slot, target);
        return if is_left_running { SlotStage::LeftRunning(reason) } else { SlotStage::Failed(reason) };
    }
    let rejection = new_tasks().filter_map(|task| task.outcome.as_deref()).next_back();
    let rejection = rejection.map(|outcome| outcome.reason.as_str()).filter(|reason| !reason.is_empty());
    timed_out_stage(target, rejection.unwrap_or("see `swarmctl service ps` for the cause"))
}

fn timed_out_stage(target: &TargetSpec<'_>, reason: &str) -> SlotStage {
    let timeout = duration_in_words(target.service.spec.readiness.timeout(), Precision::Exact);
    SlotStage::Failed(format!("the new task is still not running after {timeout}: {reason}"))
}

fn unstarted_slot_stage(
    slot: &Slot<'_>,
    target: &TargetSpec<'_>,
    builder: &mut PlanBuilder<'_>,
) -> SlotStage {
    let (current, other): (Vec<_>, Vec<_>) =
        slot.live_tasks().partition(|task| target.is_current(task.revision));
    if current.iter().any(|task| other.is_empty() || !task.must_leave_node()) {
        // An earlier update may still be replacing old tasks here. Unplaced ones do not count, as they are deleted.
        let is_dropped =
            |task: &&SlotTask<'_>| task.node_condition == NodeCondition::Unplaced && !slot.has_unknown_node();
        let settled = other.iter().all(is_dropped) && !slot.tasks.iter().any(SlotTask::is_stopping);
        return if settled { SlotStage::Untouched } else { started_slot_stage(slot, target, builder) };
    }
    if slot.has_unknown_node() {
        return SlotStage::Unknown;
    }
    if let Some(reason) = slot.missing_capacity_reason(target.update_order())
        && let Some(update) = target.update_status()
        && builder.is_overdue(update.started_at, target.service.spec.readiness.timeout())
    {
        return timed_out_stage(target, &reason.text());
    }
    if !other.is_empty() {
        return SlotStage::Waiting;
    }
    let Some(index) = slot.deciding_task_index(target) else { return SlotStage::Untouched };
    let deciding = &slot.tasks[index];
    if !target.is_current(deciding.revision) {
        return SlotStage::Waiting;
    }
    // The finished task has the current spec. A new revision retries a slot that its restart policy had abandoned.
    match restart::decide_for_slot(slot, index, target) {
        RestartDecision::Restart { .. } | RestartDecision::Retry { .. } => SlotStage::Untouched,
        RestartDecision::Exhausted { .. } | RestartDecision::NoRestart => SlotStage::Waiting,
    }
}
