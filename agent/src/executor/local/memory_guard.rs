//! Protects memory reservations: keeps the OOM scores and the `memory.low` settings of running containers current.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use swarm_agent_core::oom_order::OomOrder;
use swarm_errors::chain;
use swarm_model::TaskId;
use swarm_runtime::{AppliedOomScore, HostMemory};

use super::tasks::TaskTable;

pub(super) struct MemoryGuard {
    pub host: HostMemory,
    state: Mutex<GuardState>,
}

#[derive(Default)]
struct GuardState {
    /// `None` while no task has a reservation.
    order: Option<OomOrder>,
    /// The score and the protected bytes of each task and PID 1.
    applied: BTreeMap<(TaskId, i32), (AppliedOomScore, u64)>,
}

impl MemoryGuard {
    pub fn new(cgroup_parent: &str) -> Self {
        Self { host: HostMemory::new(cgroup_parent), state: Mutex::default() }
    }

    /// Returns the score adjustment for a container that is about to start. If its reservation is the node's largest,
    /// the other containers are adjusted first. This call blocks.
    pub fn initial_score(&self, reserved_bytes: u64, tasks: &TaskTable) -> i32 {
        if reserved_bytes > self.state.lock().order.map_or(0, |it| it.largest_reservation_bytes) {
            self.refresh(tasks);
        }
        self.state.lock().order.map_or(0, |order| order.adjustment(reserved_bytes, 0, || 0))
    }

    /// Adjusts all containers to their current use. This call blocks.
    pub fn refresh(&self, tasks: &TaskTable) {
        let mut state = self.state.lock();
        let tasks: Vec<_> = tasks
            .filter_map(|id, it| Some((id, it.container.clone(), it.reserved_bytes, it.has_own_oom_score)));
        let largest_reservation_bytes = tasks.iter().map(|(_, _, reserved, _)| *reserved).max().unwrap_or(0);
        if largest_reservation_bytes == 0 && state.order.is_none() {
            return;
        }
        let Some(total_bytes) = self.host.oom_total_bytes() else { return };
        let order = OomOrder { total_bytes, largest_reservation_bytes };
        state.order = (largest_reservation_bytes > 0).then_some(order);
        let (mut before, mut has_new_protection) = (std::mem::take(&mut state.applied), false);
        for (task, container, reserved_bytes, has_own_score) in tasks {
            let Some(container) = container else { continue };
            let key = (task, container.init_pid());
            let (mut applied, protected_bytes) = before.remove(&key).unwrap_or_default();
            if protected_bytes != reserved_bytes {
                // This fails only if the container has exited.
                has_new_protection |= container.protect_memory(reserved_bytes).is_ok();
            }
            if !has_own_score {
                let used_bytes = container.unreclaimable_bytes().unwrap_or(0) + container.swapped_bytes();
                container.set_oom_score(
                    order.adjustment(reserved_bytes, used_bytes, || container.largest_process_bytes()),
                    &mut applied,
                );
            }
            state.applied.insert(key, (applied, reserved_bytes));
        }
        if (has_new_protection || before.values().any(|(_, bytes)| *bytes > 0))
            && let Err(error) = self.host.protect_containers()
        {
            tracing::warn!(error = chain(&error), "cannot protect reserved memory from being reclaimed");
        }
    }
}
