//! Writes down what the agent is to know again when it starts anew. In the background: a disk that does not answer must not keep it
//! from telling managers that it is there. What a crash loses of it, managers say again.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_agent_core::Change;
use swarm_model::{NetworkId, TaskId};
use tokio::sync::Notify;

use super::Local;
use crate::error_text::chain;
use crate::state_store::StateError;

/// What is yet to be written: of each thing the newest.
#[derive(Default)]
pub(super) struct Unwritten {
    changes: Mutex<BTreeMap<About, Change>>,
    added: Notify,
    /// Held by who writes, so that none is written before an older one.
    writing: Mutex<()>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum About {
    Node,
    Network(NetworkId),
    Task(TaskId),
}

impl Unwritten {
    pub fn put(&self, changes: Vec<Change>) {
        let about = |change: &Change| match change {
            Change::Node(_) => About::Node,
            Change::Network(network, _) => About::Network(*network),
            Change::Task(record) => About::Task(record.assignment.task),
            Change::Forget(task) => About::Task(*task),
        };
        self.changes.lock().extend(changes.into_iter().map(|change| (about(&change), change)));
        self.added.notify_one();
    }
}

/// Until the agent ends, and then what is left.
pub(super) async fn write(node: Arc<Local>) {
    loop {
        let stops = tokio::select! {
            () = node.unwritten.added.notified() => false,
            () = node.stopping.cancelled() => true,
        };
        let worker = Arc::clone(&node);
        // A panic has been reported by its own hook.
        let _ = tokio::task::spawn_blocking(move || write_all(&worker)).await;
        if stops {
            return;
        }
    }
}

/// Before the task starts: what is not in its record then, the next agent would never do. Blocks.
pub(super) fn write_task(node: &Local, task: TaskId) {
    let _turn = node.unwritten.writing.lock();
    let change = node.unwritten.changes.lock().remove(&About::Task(task));
    node.state.write(change.into_iter().collect()).unwrap_or_else(failed);
}

fn write_all(node: &Arc<Local>) {
    let _turn = node.unwritten.writing.lock();
    let changes = std::mem::take(&mut *node.unwritten.changes.lock());
    let is_about_node = changes.contains_key(&About::Node);
    node.state.write(changes.into_values().collect()).unwrap_or_else(failed);
    if is_about_node {
        // On a busy disk it takes seconds.
        let worker = Arc::clone(node);
        node.work.spawn_blocking(move || worker.state.sync_node().unwrap_or_else(failed));
    }
}

fn failed(error: StateError) {
    tracing::error!(
        error = chain(&error),
        "cannot save this node's task state to disk; recent changes may be lost if swarmd restarts"
    );
}
