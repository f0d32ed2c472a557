//! Collects the actions, status reasons and next deadline of a plan.

use std::time::Duration;

use swarm_model::{Lifecycle, NodeId, TaskId, Timestamp, UpdateStatus};

use super::{DependencyWaits, ServiceInput, ServicePlan, StatusReason, TaskAction, UnmetDependency};
use crate::observed::releases::ReleaseTrial;
use crate::observed::responses::VersionResponses;
use crate::observed::traffic::CanarySample;

const MAX_REMOVED_TASKS: usize = 100_000;
/// The maximum number of status reasons in one plan. An operator would not read more.
const MAX_STATUS_REASONS: usize = 100;

pub(super) struct PlanBuilder<'i> {
    pub now: Timestamp,
    pub dependency_waits: DependencyWaits,
    pub canary_sample: Option<CanarySample>,
    pub responses: Option<VersionResponses>,
    pub trial: Option<&'i ReleaseTrial>,
    /// Whether any revision of the service is a sidecar.
    pub is_sidecar: bool,
    pub leader_since: Timestamp,
    plan: ServicePlan,
    removed_count: usize,
    new_task_id: &'i mut dyn FnMut() -> TaskId,
}

impl<'i> PlanBuilder<'i> {
    pub fn new(input: &ServiceInput<'i>, now: Timestamp, new_task_id: &'i mut dyn FnMut() -> TaskId) -> Self {
        let (mut dependency_waits, leader_since) = (input.dependency_waits.clone(), input.leader_since);
        if input.service.lifecycle() == Lifecycle::Held {
            let reason = "the container was created, and `docker start` has not started it".to_owned();
            dependency_waits.start_blocker =
                Some(UnmetDependency { service: input.service.spec.name.clone(), reason });
        }
        let is_sidecar = input.service.revisions.values().any(|spec| spec.primary_service().is_some());
        let plan = ServicePlan::default();
        Self {
            now,
            dependency_waits,
            canary_sample: input.canary_sample,
            responses: input.responses,
            trial: input.trial,
            is_sidecar,
            leader_since,
            plan,
            removed_count: 0,
            new_task_id,
        }
    }

    pub fn into_plan(self) -> ServicePlan {
        self.plan
    }

    pub fn add_action(&mut self, action: TaskAction) {
        self.plan.actions.push(action);
    }

    pub fn new_task_id(&mut self) -> TaskId {
        (self.new_task_id)()
    }

    pub fn pull_image(&mut self, task: TaskId, node: NodeId) {
        self.plan.image_pulls.push((task, node));
    }

    pub fn rerun_job(&mut self) {
        self.plan.reruns_job = true;
    }

    pub fn request_next_plan(&mut self) {
        self.plan.has_more_work = true;
    }

    pub fn add_reason(&mut self, reason: StatusReason) {
        if self.plan.status_reasons.len() < MAX_STATUS_REASONS {
            self.plan.status_reasons.push(reason);
        }
    }

    /// Whether `time` has been reached. If not, schedules another reconciliation for that time.
    pub fn is_due(&mut self, time: Timestamp) -> bool {
        if time <= self.now {
            return true;
        }
        let earlier = self.plan.next_wakeup.map_or(time, |planned| planned.min(time));
        self.plan.next_wakeup = Some(earlier);
        false
    }

    /// Whether `limit` has passed since `since`, or since this leader's election if later, as clocks may differ.
    pub fn is_overdue(&mut self, since: Timestamp, limit: Duration) -> bool {
        self.is_due(since.max(self.leader_since) + limit)
    }

    pub fn set_update(&mut self, status: UpdateStatus) {
        self.plan.update = Some(status);
    }

    pub fn roll_back(&mut self, to_revision: u64, status: UpdateStatus) {
        self.plan.rollback_to = Some(to_revision);
        self.plan.rollback_start_status = Some(status);
    }

    /// Adds a removal action, or defers it to the next plan if this plan has reached [`MAX_REMOVED_TASKS`].
    pub fn add_removal(&mut self, action: TaskAction) {
        if self.removed_count == MAX_REMOVED_TASKS {
            return self.request_next_plan();
        }
        self.removed_count += 1;
        self.add_action(action);
    }
}
