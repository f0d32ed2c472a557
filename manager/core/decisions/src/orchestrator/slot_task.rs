//! A task's state, including the changes of the plan that is being built.

use std::borrow::Cow;
use std::time::Duration;

use swarm_model::{
    DesiredState, FAILOVER_DELAY, FailureCause, NodeId, Outcome, Service, SystemFields, Task, TaskId,
    TaskState, TaskStatus, Timestamp, UpdateOrder,
};

use super::plan_builder::PlanBuilder;
use super::target_spec::TargetSpec;
use super::{
    DataLocation, NodeCondition, ObservedStatus, PrimaryState, SpareCapacity, TaskAction, TaskInput,
};

/// How long a node must be down before its tasks that await removal are forgotten. Until then the agent may still
/// confirm the stop. An agent that returns later removes the tasks that are not assigned to it.
const FORGET_DELAY: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub(super) struct SlotTask<'a> {
    pub id: TaskId,
    pub revision: u64,
    pub created_at: Timestamp,
    pub desired: DesiredState,
    pub desired_since: Timestamp,
    pub not_before: Option<Timestamp>,
    pub restarts: u32,
    pub node: Option<NodeId>,
    pub node_condition: NodeCondition,
    pub volume_location: DataLocation,
    pub data_location: DataLocation,
    /// Whether the task needs a time-limited lease from the managers to write to its shared storage.
    pub is_leased: bool,
    pub unleased_since: Option<Timestamp>,
    pub capacity: SpareCapacity,
    pub primary_state: PrimaryState,
    /// Whether the task cannot change nodes, because it is global or a sidecar beside its primary task.
    pub is_node_bound: bool,
    /// See [`TaskInput::is_bad`].
    pub is_bad: bool,
    pub observed: Option<ObservedStatus<'a>>,
    pub outcome: Option<Cow<'a, Outcome>>,
}

impl<'a> SlotTask<'a> {
    pub fn from_input(input: &TaskInput<'a>, service: &Service) -> Self {
        let task: &'a Task = input.task;
        Self {
            id: task.id,
            revision: task.revision,
            created_at: task.created_at,
            desired: task.desired,
            desired_since: task.desired_since,
            not_before: task.not_before,
            restarts: task.restarts,
            node: task.node,
            node_condition: input.node,
            volume_location: input.volume_location,
            data_location: slot_data_location(service, task.slot, task.node, input.volume_location),
            is_leased: service.revisions.get(&task.revision).is_some_and(|spec| spec.is_fenced()),
            unleased_since: input.unleased_since,
            capacity: input.capacity,
            primary_state: input.primary_state,
            is_node_bound: service.spec.mode.is_global()
                || !matches!(input.primary_state, PrimaryState::NotSidecar | PrimaryState::Gone),
            observed: input.observed,
            is_bad: input.is_bad,
            outcome: task.outcome.as_ref().map(Cow::Borrowed),
        }
    }

    /// Whether the task has no outcome and was not ordered to stop.
    pub fn is_live(&self) -> bool {
        self.outcome.is_none() && self.desired <= DesiredState::Running
    }

    /// Whether the task was ordered to stop and has no outcome yet.
    pub fn is_stopping(&self) -> bool {
        self.outcome.is_none() && self.desired >= DesiredState::Shutdown
    }

    /// Returns when the task started running. Reports from nodes that are down or unknown are ignored.
    pub fn running_since(&self) -> Option<Timestamp> {
        let is_reporting = match self.node_condition {
            NodeCondition::Usable
            | NodeCondition::Draining
            | NodeCondition::Mismatch
            | NodeCondition::Crowded => true,
            NodeCondition::Unplaced
            | NodeCondition::Unknown
            | NodeCondition::Down { .. }
            | NodeCondition::Gone => false,
        };
        let observed = self.observed.filter(|_| is_reporting && self.outcome.is_none())?;
        (observed.status.state == TaskState::Running).then_some(observed.since)
    }

    pub fn is_running(&self) -> bool {
        self.running_since().is_some()
    }

    pub fn has_had_clients(&self, port: u16) -> bool {
        self.observed.and_then(|it| it.client_ports).is_some_and(|it| it.contains(&port))
            || self.outcome.as_ref().is_some_and(|it| it.client_ports.contains(&port))
    }

    /// Of several tasks that could serve until a replacement runs, the one with the highest key stays.
    pub fn keep_sort_key(&self) -> impl Ord + use<> {
        (self.is_running(), !self.is_bad, self.age_sort_key())
    }

    /// Whether the task has ever run, or may have run on a lost node.
    pub fn has_run(&self) -> bool {
        match &self.outcome {
            Some(outcome) => outcome.ran_since.is_some(),
            None => {
                let restarted = self.observed.is_some_and(|it| it.status.restarts.is_some());
                self.is_running() || restarted || self.lost_since().is_some()
            }
        }
    }

    pub fn awaits_readiness(&self) -> bool {
        let is_starting = |status: &TaskStatus| status.state == TaskState::Starting && status.pid.is_some();
        self.is_live()
            && self.lost_since().is_none()
            && self.observed.is_some_and(|it| is_starting(it.status))
    }

    /// Whether the task was not ordered to stop, and its container runs or its node has not reported yet.
    pub fn may_have_container(&self) -> bool {
        let is_unreported =
            self.node_condition == NodeCondition::Unknown && self.desired == DesiredState::Running;
        self.is_live() && (self.is_running() || self.awaits_readiness() || is_unreported)
    }

    /// Whether the task is running, or may still be running on a lost node.
    pub fn may_be_running(&self) -> bool {
        let ran = || self.observed.is_none_or(|observed| observed.status.state == TaskState::Running);
        self.is_running() || self.lost_since().is_some() && self.desired == DesiredState::Running && ran()
    }

    /// Whether the task must move to another node. It may keep running until its replacement runs.
    ///
    /// A task with local data leaves only a drained node. Global tasks and sidecars never move by themselves.
    pub fn must_leave_node(&self) -> bool {
        match self.node_condition {
            _ if self.is_node_bound => false,
            NodeCondition::Unplaced | NodeCondition::Unknown | NodeCondition::Gone => false,
            NodeCondition::Usable => self.data_location == DataLocation::Elsewhere,
            NodeCondition::Draining => true,
            NodeCondition::Mismatch | NodeCondition::Crowded | NodeCondition::Down { .. } => {
                self.data_location != DataLocation::Here
            }
        }
    }

    /// Whether the task is unfinished and its node is down, but its data or placement ties it to that node.
    pub fn awaits_node(&self) -> bool {
        let down = matches!(self.node_condition, NodeCondition::Down { .. });
        down && (self.data_location == DataLocation::Here || self.is_node_bound) && self.outcome.is_none()
    }

    /// Returns when the node of this unfinished task went down.
    pub fn lost_since(&self) -> Option<Timestamp> {
        match self.node_condition {
            NodeCondition::Down { since } => self.outcome.is_none().then_some(since),
            NodeCondition::Unplaced
            | NodeCondition::Usable
            | NodeCondition::Unknown
            | NodeCondition::Draining
            | NodeCondition::Gone
            | NodeCondition::Crowded
            | NodeCondition::Mismatch => None,
        }
    }

    /// Whether the task may run alongside its replacement: with start-first, or if the task must leave its node and the
    /// replacement does not get its data.
    pub fn may_overlap(&self, target: &TargetSpec<'_>) -> bool {
        match target.update_order() {
            // Two tasks of a job must not overlap, or its work would be done twice.
            _ if target.service.spec.mode.is_job() => false,
            // The replacement would wait for this task's static address.
            _ if target.service.spec.has_static_address() => false,
            UpdateOrder::StartFirst => true,
            UpdateOrder::StopFirst => self.must_leave_node() && self.data_location != DataLocation::Here,
        }
    }

    pub fn advance_desired_state(&mut self, desired: DesiredState, builder: &mut PlanBuilder<'_>) {
        self.desired = desired;
        self.desired_since = builder.now;
        builder.add_action(TaskAction::SetDesired { id: self.id, desired });
    }

    pub fn finish(&mut self, outcome: Outcome, builder: &mut PlanBuilder<'_>) {
        builder.add_action(TaskAction::Finish { id: self.id, outcome: outcome.clone() });
        self.outcome = Some(Cow::Owned(outcome));
    }

    /// Whether an unreachable task has been without a lease for long enough. The first call revokes the lease.
    ///
    /// A task that started before its service used leases can write until its node reports its exit or is removed.
    pub fn cannot_write(&self, builder: &mut PlanBuilder<'_>) -> bool {
        match self.unleased_since {
            // The task was never allowed to start.
            _ if self.desired == DesiredState::Ready => true,
            _ if !self.is_leased => self.node_condition == NodeCondition::Gone,
            Some(since) => builder.is_due(since + FAILOVER_DELAY),
            None => {
                builder.add_action(TaskAction::SetUnleased { id: self.id, unleased: true });
                false
            }
        }
    }

    /// Orders the task's removal, or deletes it and returns `true` if no stop confirmation is needed or possible.
    pub fn remove(&self, service: &Service, builder: &mut PlanBuilder<'_>) -> bool {
        let ended =
            self.outcome.is_some() || self.observed.is_some_and(|observed| observed.status.state.is_final());
        let forget = ended
            || match self.node_condition {
                NodeCondition::Unplaced => true,
                NodeCondition::Down { .. } | NodeCondition::Gone if service.spec.is_fenced() => {
                    self.cannot_write(builder)
                }
                NodeCondition::Gone => true,
                // The next preview of a branch waits for the removal of this one.
                NodeCondition::Down { .. } if service.spec.labels.preview().is_some() => true,
                NodeCondition::Down { since } => builder.is_due(since + FORGET_DELAY),
                NodeCondition::Usable
                | NodeCondition::Unknown
                | NodeCondition::Draining
                | NodeCondition::Mismatch
                | NodeCondition::Crowded => false,
            };
        if forget {
            builder.add_removal(TaskAction::Forget { id: self.id });
        } else if self.desired < DesiredState::Remove {
            builder.add_removal(TaskAction::SetDesired { id: self.id, desired: DesiredState::Remove });
        }
        forget
    }

    /// Orders the task to stop. On a node that is down, it is marked as orphaned unless it is tied to that node.
    pub fn stop(&mut self, builder: &mut PlanBuilder<'_>) {
        self.advance_desired_state(DesiredState::Shutdown, builder);
        if self.lost_since().is_some() && !self.awaits_node() {
            self.orphan(FailureCause::NodeDown, builder);
        }
    }

    /// Finishes a task that was lost with its node. If the node returns, its agent stops the task.
    pub fn orphan(&mut self, cause: FailureCause, builder: &mut PlanBuilder<'_>) {
        if self.desired < DesiredState::Shutdown {
            self.advance_desired_state(DesiredState::Shutdown, builder);
        }
        let ran_since = self.observed.and_then(|observed| {
            observed.ran_since.or((observed.status.state == TaskState::Running).then_some(observed.since))
        });
        let outcome = Outcome { ran_since, ..Outcome::new(TaskState::Orphaned, builder.now, Some(cause)) };
        self.finish(outcome, builder);
    }

    /// Returns the outcome if the container exited or failed on its own while its desired state was running.
    pub fn spontaneous_exit(&self) -> Option<&Outcome> {
        let outcome = self.outcome.as_deref()?;
        let is_exit = matches!(outcome.state, TaskState::Failed | TaskState::Complete);
        (is_exit && self.desired == DesiredState::Running).then_some(outcome)
    }

    pub fn is_orphaned(&self) -> bool {
        self.outcome.as_ref().is_some_and(|outcome| outcome.state == TaskState::Orphaned)
    }

    /// Whether the task was deliberately stopped, as opposed to lost with its node, so that its slot ignores it.
    pub fn is_superseded(&self) -> bool {
        self.desired >= DesiredState::Shutdown && !self.is_orphaned()
    }

    /// Returns when the task was allowed to start.
    pub fn started_at(&self) -> Timestamp {
        self.not_before.map_or(self.created_at, |time| time.max(self.created_at))
    }

    /// Returns a key that sorts older tasks first. The fields after the creation time only break ties.
    pub fn age_sort_key(&self) -> (Timestamp, u64, bool, TaskId) {
        (self.created_at, self.revision, self.is_live(), self.id)
    }
}

/// Returns where the slot's data is for a task on `node`. Single-node volumes take precedence over other data.
pub(super) fn slot_data_location(
    service: &Service,
    slot: u32,
    node: Option<NodeId>,
    volumes: DataLocation,
) -> DataLocation {
    if volumes != DataLocation::None {
        return volumes;
    }
    if service.spec.is_fenced() {
        // Shared storage is available on every node.
        return DataLocation::Here;
    }
    if !service.spec.keeps_data() {
        return DataLocation::None;
    }
    let owner = service.data.get(&slot);
    if node.is_none() || owner.is_none_or(|owner| owner.node == node) {
        DataLocation::Here
    } else {
        DataLocation::Elsewhere
    }
}
