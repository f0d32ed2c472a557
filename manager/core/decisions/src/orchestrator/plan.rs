//! The orchestrator's decisions about a service. The executor chooses only the node of a new task.

use swarm_model::{DesiredState, NodeId, Outcome, TaskId, Timestamp, UpdateStatus};

use super::StatusReason;

/// The decisions about one service that go into one log entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServicePlan {
    /// The task actions in execution order. A task may appear twice: it is ordered to stop, then gets its outcome.
    pub actions: Vec<TaskAction>,
    /// The new update status, if it changed. On a rollback, `to_revision` is the number that the restored spec gets:
    /// one above the service's revision.
    pub update: Option<UpdateStatus>,
    /// The revision whose spec is restored, except for its replica count.
    pub rollback_to: Option<u64>,
    /// The update status at the start of the rollback to `rollback_to`. `update` may hold a later status.
    pub rollback_start_status: Option<UpdateStatus>,
    pub reruns_job: bool,
    /// Whether work remains that did not fit in this plan. The service is reconciled again once the plan is written.
    pub has_more_work: bool,
    /// Whether to reconcile again when a task of the service starts. If unset, a service with thousands of tasks starts
    /// without one reconciliation per task.
    pub reconciles_on_task_start: bool,
    pub next_wakeup: Option<Timestamp>,
    /// The input's slots that need no further check until their tasks or the nodes of those tasks change.
    pub clean_slots: Vec<u32>,
    /// Unplaced tasks, each with the node that pulls its image in the meantime.
    pub image_pulls: Vec<(TaskId, NodeId)>,
    /// The reasons why expected actions were deferred or skipped.
    pub status_reasons: Vec<StatusReason>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskAction {
    Create {
        id: TaskId,
        slot: u32,
        /// The desired state is either `Ready` or `Running`.
        desired: DesiredState,
        not_before: Option<Timestamp>,
        restarts: u32,
        revision: u64,
    },
    /// Advances the task's desired state, e.g. from running to shutdown. It never moves backwards.
    SetDesired {
        id: TaskId,
        desired: DesiredState,
    },
    SetUnleased {
        id: TaskId,
        unleased: bool,
    },
    /// Records the outcome of a task that has exited or counts as exited.
    Finish {
        id: TaskId,
        outcome: Outcome,
    },
    Forget {
        id: TaskId,
    },
}

impl ServicePlan {
    pub fn is_empty(&self) -> bool {
        self.actions.is_empty() && self.update.is_none() && self.rollback_to.is_none()
    }
}
