//! Finds the directories of running tasks that were deleted or replaced on the host, or whose disk was unmounted.
//! It also reports files that a rollback could not restore.

use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use swarm_model::{FaultScope, NodeCheck, NodeFault, TaskId};
use swarm_runtime::DetachedMount;

use super::RunningTask;
use crate::executor::Executor;

const PROBE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct DataCheck {
    /// The probes by task and PID.
    probes: BTreeMap<(TaskId, i32), Probe>,
}

/// Each container has at most one thread, which stays blocked while one of its file systems hangs.
#[derive(Default)]
struct Probe {
    thread: Option<JoinHandle<Option<String>>>,
    started: Option<Instant>,
    found: Option<String>,
}

impl DataCheck {
    pub fn run(&mut self, tasks: &[RunningTask], executor: &dyn Executor) -> Vec<NodeFault> {
        let mut before = std::mem::take(&mut self.probes);
        for (task, pid) in tasks.iter().filter(|(task, _)| !task.spec.container.mounts.is_empty()) {
            let mut probe = before.remove(&(task.task, *pid)).unwrap_or_default();
            if let Some(thread) = probe.thread.take_if(|thread| thread.is_finished()) {
                probe.found = thread.join().ok().flatten();
            }
            let is_due =
                probe.found.is_some() || probe.started.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
            if let Some(container) =
                executor.container(task.task).filter(|_| is_due && probe.thread.is_none())
            {
                let (store, task) = (executor.volumes().cloned(), task.clone());
                let find = move || {
                    let store = store?;
                    store
                        .detached_directories(&task, &container)
                        .first()
                        .map(describe)
                        .or_else(|| store.rollback_failure(&task))
                };
                probe.thread = std::thread::Builder::new().spawn(find).ok();
                probe.started = Some(Instant::now());
            }
            self.probes.insert((task.task, *pid), probe);
        }
        let fault = |((task, _), probe): (&(TaskId, i32), &Probe)| {
            let detail = probe.found.clone()?;
            Some(NodeFault { check: NodeCheck::Data, scope: FaultScope::Task(*task), detail })
        };
        self.probes.iter().filter_map(fault).collect()
    }
}

pub(crate) fn describe(DetachedMount { source, is_replaced }: &DetachedMount) -> String {
    let text = match is_replaced {
        true => {
            "was replaced, or its disk was unmounted. Put it back, or restart the service to use the new directory"
        }
        false => {
            "was deleted or moved, or its disk was unmounted. Put it back, or restore it and restart the service"
        }
    };
    format!("the mounted directory {} {text}", source.display())
}
