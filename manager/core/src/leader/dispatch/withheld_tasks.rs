//! Keeps a task from its node while it could start on outdated data after a recovery.
//!
//! A node registers before it reports its volumes, and the stop of an outdated task takes a log entry. The task's writes
//! until then would be lost once the newer copy is adopted.

use swarm_model::{Task, Timestamp};

use crate::observed::ObservedState;
use crate::store::Store;

/// A task that its node has reported is never withheld, because the node would remove it.
pub(super) fn is_withheld(task: &Task, observed: &ObservedState, store: &Store, now: Timestamp) -> bool {
    let is_new = |task: &Task| task.is_live() && observed.tasks.get(task.id).is_none();
    let expects_report = || {
        let facts = task.node.and_then(|node| observed.node_facts.get(&node));
        facts.is_some_and(|it| now < it.volumes_due_at)
    };
    let waits = |task: &Task| {
        is_new(task)
            && (observed.volumes.awaits_report_for(task, store) && expects_report()
                || observed.volumes.uses_outdated_volume(task, store))
    };
    // A sidecar cannot start without the network of its primary task.
    let primary = task.network_of.and_then(|it| store.task(it));
    waits(task) || is_new(task) && primary.is_some_and(|it| waits(it))
}
