//! A slot: one numbered replica of a service, with its current and past tasks.

use swarm_model::{DataOwner, DesiredState, Outcome, Service, TaskId, TaskState, Timestamp, UpdateOrder};

use super::plan::TaskAction;
use super::plan_builder::PlanBuilder;
use super::slot_task::{SlotTask, slot_data_location};
use super::target_spec::{TargetSpec, UpdatePhase};
use super::{DataLocation, GlobalSlot, NodeCondition, PrimaryState, SpareCapacity, StatusReason};

#[derive(Debug)]
pub(super) struct Slot<'a> {
    /// The slot's number, starting at 1.
    pub number: u32,
    /// The tasks of the slot, oldest first.
    pub tasks: Vec<SlotTask<'a>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct NewTaskParams {
    pub revision: u64,
    pub restarts: u32,
    pub not_before: Option<Timestamp>,
}

impl NewTaskParams {
    /// Returns the parameters of a task without earlier restarts.
    pub fn first_attempt(revision: u64) -> Self {
        Self { revision, restarts: 0, not_before: None }
    }
}

impl<'a> Slot<'a> {
    pub fn live_tasks(&self) -> impl DoubleEndedIterator<Item = &SlotTask<'a>> {
        self.tasks.iter().filter(|task| task.is_live())
    }

    /// Whether the slot waits for a task to start: a replacement, or a task that is only prepared so far.
    pub fn awaits_start(&self) -> bool {
        let mut live = self.live_tasks();
        live.next().is_some_and(|first| first.desired == DesiredState::Ready || live.next().is_some())
    }

    /// Whether the slot's last task succeeded, on a node that is still in the cluster.
    pub fn has_completed(&self) -> bool {
        let ended_well = |end: &Outcome| end.state == TaskState::Complete;
        let last = self.tasks.last().filter(|last| last.node_condition != NodeCondition::Gone);
        last.and_then(SlotTask::spontaneous_exit).is_some_and(ended_well)
    }

    pub fn has_running_task(&self) -> bool {
        self.live_tasks().any(SlotTask::is_running)
    }

    /// Whether the slot runs, but only bad tasks.
    pub fn is_bad(&self) -> bool {
        self.has_running_task() && self.live_tasks().all(|it| it.is_bad || !it.is_running())
    }

    /// Whether an unstopped task is on a node that has not reported to this leader. The slot is then not reconciled.
    pub fn has_unknown_node(&self) -> bool {
        self.live_tasks().any(|task| task.node_condition == NodeCondition::Unknown)
    }

    /// Whether updates apply to the slot now. A global slot whose node is away or paused catches up later.
    pub fn is_updatable(&self, target: &TargetSpec<'_>) -> bool {
        !target.service.spec.mode.is_global()
            || self.has_unknown_node()
            || target.global_slots.get(&self.number) == Some(&GlobalSlot::Eligible)
    }

    /// Whether this global service's slot may have missed an update while its node was unavailable.
    pub fn may_have_missed_update(&self, target: &TargetSpec<'_>) -> bool {
        target.phase() == UpdatePhase::Idle
            && target.service.spec.mode.is_global()
            && self.is_updatable(target)
    }

    /// Recomputes the data's location after a spec change, because the new spec may keep data where the old spec did
    /// not. Assigns the same data owner as the store will.
    pub fn locate_data(&mut self, target: &mut TargetSpec<'_>) {
        let needs_owner = target.service.spec.keeps_data() && !target.service.data.contains_key(&self.number);
        let placed = self.tasks.iter().filter_map(|task| Some((task.created_at, task.node?)));
        if let Some((_, node)) = placed.max().filter(|_| needs_owner) {
            target.service.to_mut().data.insert(self.number, DataOwner { node: Some(node), epoch: 0 });
        }
        for task in &mut self.tasks {
            task.data_location =
                slot_data_location(&target.service, self.number, task.node, task.volume_location);
        }
    }

    /// Whether the slot has an unfinished task that only a node that is down can run.
    pub fn awaits_node(&self) -> bool {
        self.tasks.iter().any(SlotTask::awaits_node)
    }

    /// Whether the slot must wait for a node that is down, as no lease expiry lets another task take over its data.
    pub fn is_blocked_on_node(&self, service: &Service) -> bool {
        self.tasks.iter().any(|it| it.awaits_node() && !(it.is_leased && service.spec.is_fenced()))
    }

    /// Returns a reason if updating this slot would stop a running task for a replacement that fits nowhere. With
    /// start-first, a replacement that may run on any node is created anyway and waits for capacity.
    pub fn missing_capacity_reason(&self, order: UpdateOrder) -> Option<StatusReason> {
        let slot = self.number;
        if self.has_running_with_capacity(SpareCapacity::NoneOnThisNode) {
            return Some(StatusReason::NoCapacityOnDataNode { slot });
        }
        (order == UpdateOrder::StopFirst && self.has_running_with_capacity(SpareCapacity::NoneOnAnyNode))
            .then_some(StatusReason::NoCapacityForReplacement { slot })
    }

    /// Whether the replacement fits only after the running task has stopped.
    pub fn blocks_replacement(&self) -> bool {
        self.has_running_with_capacity(SpareCapacity::AfterStop)
    }

    fn has_running_with_capacity(&self, capacity: SpareCapacity) -> bool {
        self.live_tasks().any(|task| task.capacity == capacity && task.is_running())
    }

    /// Returns the unstopped, up-to-date task that may stay on its node. Prefers a running task, then the newest.
    pub fn current_task(&self, target: &TargetSpec<'_>) -> Option<&SlotTask<'a>> {
        self.live_tasks()
            .filter(|task| target.is_current(task.revision) && !task.must_leave_node())
            .max_by_key(|task| (task.is_running(), task.age_sort_key()))
    }

    /// Returns the unstopped task that has an outdated spec and may stay on its node until an update replaces it.
    pub fn outdated_task(&self, target: &TargetSpec<'_>) -> Option<&SlotTask<'a>> {
        let other = |task: &&SlotTask<'_>| !task.must_leave_node() && !target.is_current(task.revision);
        self.live_tasks().filter(other).max_by_key(|task| task.keep_sort_key())
    }

    /// Returns the index of the task that decides whether a slot without an up-to-date task is restarted: the newest
    /// task that is not stopped or its replacement, or else the task that finished last.
    pub fn deciding_task_index(&self, target: &TargetSpec<'_>) -> Option<usize> {
        let position = self.tasks.iter().rposition(SlotTask::is_live);
        if let Some(base) = position {
            let revision = self.tasks[base].revision;
            let replaces = |task: &SlotTask<'_>| {
                !task.is_superseded() && (task.revision == revision || target.is_current(task.revision))
            };
            return self.tasks[base..].iter().rposition(replaces).map(|offset| base + offset);
        }
        // Prefer tasks of the desired revision, unless the update is paused and the slot stays on its old revision.
        let prefer_wanted = target.phase() != UpdatePhase::UpdatePaused;
        let ended = self.tasks.iter().enumerate().filter(|(_, task)| !task.is_superseded());
        let last = ended.max_by_key(|(index, task)| {
            let wanted = prefer_wanted && target.is_of_update(task.revision);
            (wanted, task.outcome.as_ref().map(|end| end.at), *index)
        });
        last.map(|(index, _)| index)
    }

    /// Returns the newest running task that may keep running until its replacement runs. A task that may be running on
    /// a lost node is the second choice.
    pub fn serving_task(&self, target: &TargetSpec<'_>) -> Option<TaskId> {
        let serving = self.live_tasks().filter(|task| task.may_be_running() && task.may_overlap(target));
        serving.max_by_key(|task| task.keep_sort_key()).map(|task| task.id)
    }

    /// Returns the revision for the replacement of a task of revision `ended`. During an update, only the update moves
    /// a slot to the new revision, so that a crash does not spread a broken version. A rollback never returns to the
    /// revision that it replaces.
    pub fn replacement_revision(&self, ended: u64, target: &TargetSpec<'_>) -> u64 {
        let update_started = match target.phase() {
            // A paused update does not continue with its new tasks, so the previous revision is restored.
            UpdatePhase::UpdatePaused => false,
            UpdatePhase::Idle
            | UpdatePhase::Updating
            | UpdatePhase::RollingBack
            | UpdatePhase::RollbackPaused => self.tasks.iter().any(|task| target.is_of_update(task.revision)),
        };
        if target.keeps_revision(ended) && !update_started { ended } else { target.revision() }
    }

    /// Whether this is the slot's first task of the revision being rolled out, which marks the start of its update.
    pub fn is_first_of_update(&self, task: &SlotTask<'_>, target: &TargetSpec<'_>) -> bool {
        target.phase() != UpdatePhase::Idle
            && (self.tasks.iter().find(|first| target.is_of_update(first.revision)))
                .is_some_and(|first| first.id == task.id)
    }

    /// Stops the active tasks that match `predicate`. Tasks that never had a node are deleted at once.
    pub fn stop_where(&mut self, builder: &mut PlanBuilder<'_>, predicate: impl Fn(&SlotTask<'a>) -> bool) {
        self.tasks.retain_mut(|task| {
            if !task.is_live() || !predicate(task) {
                return true;
            }
            if task.node_condition == NodeCondition::Unplaced {
                builder.add_action(TaskAction::Forget { id: task.id });
                return false;
            }
            task.stop(builder);
            true
        });
    }

    /// Whether a task runs on a node from which the slot's data was taken. Its replacement can still be placed there,
    /// which returns the data to that node, so it must not start before it has a node.
    pub fn runs_without_its_data(&self) -> bool {
        self.live_tasks()
            .any(|it| it.desired == DesiredState::Running && it.data_location == DataLocation::Elsewhere)
    }

    /// Adds a task and stops all other tasks except `keep`.
    ///
    /// The new task is prepared but not started if it must wait for old tasks to exit (stop-first), for its service's
    /// dependencies, or as a sidecar for its primary task.
    pub fn replace_tasks(
        &mut self,
        builder: &mut PlanBuilder<'_>,
        keep: Option<TaskId>,
        params: NewTaskParams,
        order: UpdateOrder,
    ) {
        self.stop_where(builder, |task| Some(task.id) != keep);
        let waits = match order {
            UpdateOrder::StopFirst => self.tasks.iter().any(SlotTask::is_stopping),
            UpdateOrder::StartFirst => false,
        } || builder.dependency_waits.start_blocker.is_some() && !self.has_running_task()
            || builder.is_sidecar
            || self.runs_without_its_data();
        let desired =
            if waits || params.not_before.is_some() { DesiredState::Ready } else { DesiredState::Running };
        self.add_task(builder, desired, params);
    }

    pub fn add_task(&mut self, builder: &mut PlanBuilder<'_>, desired: DesiredState, params: NewTaskParams) {
        let id = builder.new_task_id();
        builder.add_action(TaskAction::Create {
            id,
            slot: self.number,
            desired,
            not_before: params.not_before,
            restarts: params.restarts,
            revision: params.revision,
        });
        self.tasks.push(SlotTask {
            id,
            revision: params.revision,
            created_at: builder.now,
            desired,
            desired_since: builder.now,
            not_before: params.not_before,
            restarts: params.restarts,
            node: None,
            node_condition: NodeCondition::Unplaced,
            volume_location: DataLocation::None,
            data_location: DataLocation::Here,
            is_leased: false,
            unleased_since: None,
            capacity: SpareCapacity::Enough,
            primary_state: if builder.is_sidecar { PrimaryState::Starting } else { PrimaryState::NotSidecar },
            is_node_bound: false,
            is_bad: false,
            observed: None,
            outcome: None,
        });
    }
}
