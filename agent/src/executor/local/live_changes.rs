//! Changes a running container: its cgroup limits, its networks, its delivered files, and an operator's pause.

use std::sync::Arc;

use parking_lot::Mutex;
use swarm_agent_core::Event;
use swarm_errors::chain;
use swarm_model::{Assignment, SystemFields, TaskId};
use swarm_runtime::Container;

use super::LocalNode;
use super::data_path::{DataPath, networks};
use super::storage::Storage;
use crate::container::runtime_resources;

/// Held while a pause starts or ends, so that the events have the order of the changes.
static PAUSE_LOCK: Mutex<()> = Mutex::new(());

pub(super) fn apply_settings(
    node: Arc<LocalNode>,
    data_path: Arc<DataPath>,
    storage: Arc<Storage>,
    assignment: Arc<Assignment>,
) {
    node.task_tracker.clone().spawn(async move {
        let (task, version) = (assignment.task, assignment.settings_version);
        let mut result = Ok(());
        if assignment.file_rollbacks.is_empty() || assignment.service_labels.live_changes().is_some() {
            result = set_limits_and_networks(&node, data_path, Arc::clone(&assignment)).await;
        }
        let work = move || storage.volumes().roll_back_files(&assignment, storage.locks());
        let result =
            tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string()).flatten().and(result);
        node.events.send(Event::SettingsApplied { task, version, result }).await;
    });
}

async fn set_limits_and_networks(
    node: &LocalNode,
    data_path: Arc<DataPath>,
    assignment: Arc<Assignment>,
) -> Result<(), String> {
    let container = node.tasks.container(assignment.task).ok_or("the container has exited")?;
    node.tasks
        .with_task(assignment.task, |local| local.reserved_bytes = assignment.spec.reservations.memory_bytes);
    let network = data_path.ready_network().await?;
    let work = move || {
        let limits = container.set_resources(&runtime_resources(&assignment));
        let networks = networks::reconnect(&data_path, &network, &assignment, &container);
        limits.map_err(|error| chain(&error)).and(networks)
    };
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}

/// Pauses or unpauses a container and reports the change. This call blocks.
pub(super) fn set_paused(node: &LocalNode, task: TaskId, is_paused: bool) -> Result<(), String> {
    let container = node.tasks.container(task).ok_or("the container is not running")?;
    let _in_order = PAUSE_LOCK.lock();
    if is_paused || container.is_held() {
        container.set_held(is_paused).map_err(|error| chain(&error))?;
    }
    node.events.post(Event::PauseChanged { task, pid: container.init_pid().cast_unsigned(), is_paused });
    Ok(())
}

pub(super) fn unpause(node: Arc<LocalNode>, task: TaskId) {
    node.task_tracker.clone().spawn_blocking(move || {
        if let Err(error) = set_paused(&node, task, false) {
            tracing::warn!(task.id = %task, error, "cannot unpause the container before its stop");
        }
    });
}

/// Reports the pause of a container that an earlier agent started. The shim holds that state.
pub(super) fn recover_pause(node: &LocalNode, task: TaskId, container: &Container) {
    if container.is_held() {
        let pid = container.init_pid().cast_unsigned();
        node.events.post(Event::PauseChanged { task, pid, is_paused: true });
    }
}
