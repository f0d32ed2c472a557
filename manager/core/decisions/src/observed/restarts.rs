//! Counts each service's restarts during this leader's term, for metrics.

use swarm_model::{Task, TaskState, TaskStatus};

use super::ObservedState;
use crate::store::Store;

impl ObservedState {
    /// Counts container restarts since the stored status, so call it first. A task's first report is not counted.
    pub fn count_restarts_in_place(&mut self, task: &Task, status: &TaskStatus) {
        let count = |status: &TaskStatus| status.restarts.map_or(0, |restarts| restarts.count);
        let known = self.tasks.get(task.id).filter(|known| !known.status.state.is_final());
        let added = known.map_or(0, |known| count(status).saturating_sub(count(&known.status)));
        if added > 0 {
            *self.restart_counts.entry(task.service).or_default() += u64::from(added);
        }
    }

    /// Counts a new task if its predecessor exited. Updates, drains and lost nodes do not count.
    pub fn count_replacement(&mut self, task: &Task, store: &Store) {
        if task.restarts == 0 {
            return;
        }
        let others = store.tasks_of_slot(task.service, task.slot).filter(|other| other.id != task.id);
        let state = others.max_by_key(|other| (other.created_at, other.id)).and_then(|previous| {
            previous.outcome.as_ref().map(|outcome| outcome.state).or_else(|| self.tasks.state(previous.id))
        });
        if matches!(state, Some(TaskState::Failed | TaskState::Complete)) {
            *self.restart_counts.entry(task.service).or_default() += 1;
        }
    }
}
