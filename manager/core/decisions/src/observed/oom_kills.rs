//! The last time that each node ran out of memory: the killed tasks, and the memory use around that time.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{NodeId, ServiceId, Task, TaskId, TaskStatus, Timestamp};

use super::ObservedState;
use crate::store::Store;

/// Kills and reports within this time after a kill belong to the same shortage.
const SHORTAGE_DURATION: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct MemoryShortage {
    pub at: Timestamp,
    /// The service and slot of each killed task.
    pub killed: BTreeMap<TaskId, (ServiceId, u32)>,
    /// The highest measured use of each service and slot, with its reservation.
    pub users: BTreeMap<(ServiceId, u32), (u64, u64)>,
    pub outside_bytes: u64,
}

impl ObservedState {
    /// Records an OOM kill that the stored status does not show yet, so call it before the status is stored.
    pub fn record_oom_kill(&mut self, task: &Task, status: &TaskStatus, store: &Store, now: Timestamp) {
        let restart = status.restarts.filter(|it| it.last_oom_killed);
        let Some(node) = task.node.filter(|_| status.oom_killed || restart.is_some()) else { return };
        let known = self.tasks.get(task.id).map(|it| &it.status);
        let is_new_restart = restart
            .zip(known)
            .is_some_and(|(restart, known)| restart.count > known.restarts.map_or(0, |it| it.count));
        if known.is_some_and(|it| it.state.is_final())
            || !(is_new_restart || status.oom_killed && status.state.is_final())
        {
            return;
        }
        self.record_victim(node, task, store, now);
    }

    /// Records the kills that containers have survived. Those in the node's first report may be old.
    pub fn record_killed_processes(
        &mut self,
        node: NodeId,
        counts: &BTreeMap<TaskId, u64>,
        store: &Store,
        now: Timestamp,
    ) {
        let Some(before) = self.node_facts.get_mut(&node).and_then(|it| it.oom_kills.replace(counts.clone()))
        else {
            return;
        };
        let victims = counts
            .iter()
            .filter(|(id, count)| before.get(id) < Some(count))
            .filter_map(|it| store.task(*it.0));
        victims.filter(|it| it.node == Some(node)).for_each(|it| self.record_victim(node, it, store, now));
    }

    fn record_victim(&mut self, node: NodeId, task: &Task, store: &Store, now: Timestamp) {
        let Some(spec) = store.service(task.service).and_then(|it| it.task_spec(task.revision)) else {
            return;
        };
        // The kernel does not report which limit was hit, so assume the one that was nearer.
        let is_node_nearer = |limit: u64| {
            self.memory.node(node, now).is_some_and(|it| {
                it.total_bytes - it.used_bytes
                    < limit.saturating_sub(it.tasks.get(&task.id).map_or(0, |it| it.bytes))
            })
        };
        let capacity = store.node(node).map_or(0, |it| it.engine.capacity().memory_bytes);
        if let Some(limit) =
            spec.limits.memory_bytes.filter(|limit| *limit < capacity && !is_node_nearer(*limit))
        {
            if self.memory.node(node, now).is_some() {
                self.memory.services.entry(task.service).or_default().record(limit, now);
            }
            return;
        }
        let shortage = &mut self.node_facts.entry(node).or_default().memory_shortage;
        shortage.take_if(|it| now.since(it.at) >= SHORTAGE_DURATION);
        shortage
            .get_or_insert_with(|| MemoryShortage { at: now, ..MemoryShortage::default() })
            .killed
            .insert(task.id, (task.service, task.slot));
        self.measure_shortage(node, store, now);
    }

    /// Adds the node's last report to its shortage, if that has just happened.
    pub fn measure_shortage(&mut self, node: NodeId, store: &Store, now: Timestamp) {
        let shortage = self.node_facts.get_mut(&node).and_then(|it| it.memory_shortage.as_mut());
        let shortage = shortage.filter(|it| now.since(it.at) < SHORTAGE_DURATION);
        let Some((shortage, report)) = shortage.zip(self.memory.node(node, now)) else { return };
        // After the kill, the node's figure may still include the memory of the killed task.
        if shortage.at == now {
            shortage.outside_bytes = report.outside_bytes;
        }
        for task in store.tasks_on_node(node).filter(|task| task.outcome.is_none()) {
            let spec = store.service(task.service).and_then(|it| it.task_spec(task.revision));
            if let Some(spec) = spec {
                let user = shortage.users.entry((task.service, task.slot)).or_default();
                *user = (user.0.max(report.highest_bytes(task.id)), spec.reservations.memory_bytes);
            }
        }
    }

    pub fn memory_shortage(&self, node: NodeId) -> Option<&MemoryShortage> {
        self.node_facts.get(&node)?.memory_shortage.as_ref()
    }
}
