//! Adopts or removes the containers and state that an earlier agent left on this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use procfs::process::Process;
use procfs::{CurrentSI, KernelStats};
use swarm_agent_core::{FoundContainer, RecoveredState, TaskRecord, may_restart};
use swarm_errors::chain;
use swarm_model::{TaskId, Timestamp};
use swarm_runtime::{Container, FoundState, Outcome};
use tokio_util::sync::DropGuard;

use super::{Containers, discard_files, exit_from_outcome, file_system, idle, prepare, watch_exit};
use crate::executor::OpenLocalError;
use crate::executor::local::health::TEST_CONTAINER_NAME;
use crate::state_store::StoredState;

/// Loads the stored state, adopts the existing containers, and starts watching the running containers.
pub fn recover(containers: &Arc<Containers>) -> Result<RecoveredState, OpenLocalError> {
    let node = &containers.node;
    let mut stored = node.state.load()?;
    containers.log_forwarding.recover();
    file_system::remove_scratch_directories(node);
    stored.tasks.iter().for_each(|record| containers.add_to_log_history(&record.assignment));
    let mut states = BTreeMap::new();
    for found in node.runtime.adopt()? {
        if found.id == TEST_CONTAINER_NAME || found.id.starts_with(idle::NAME_PREFIX) {
            // Removes the leftover container of a runtime self-test or a copy. If this fails, the next one tries again.
            let _ = node.runtime.remove(&found.id);
            continue;
        }
        let Ok(task) = found.id.parse::<TaskId>() else {
            tracing::warn!(
                container.id = found.id,
                "ignoring a container directory whose name is not a task ID"
            );
            continue;
        };
        let record = stored.tasks.iter().find(|record| record.assignment.task == task);
        if record.is_none() && !node.runtime.started_in_this_boot(&found.id) {
            stored.pre_reboot_tasks.insert(task);
        }
        let restartable = record.filter(|it| it.ended.is_none() && may_restart(&it.assignment));
        if let Some(record) = record.filter(|it| it.ended.is_none()) {
            prepare::adopt(Arc::clone(node), Arc::clone(&record.assignment));
        }
        let state = match found.state {
            FoundState::Exited(exited) => {
                if restartable.is_none() && !record.is_some_and(|it| it.assignment.keeps_files) {
                    discard_files(node, task);
                }
                FoundContainer::Exited(exit_from_outcome(Outcome::Exited(exited)))
            }
            // The previous daemon died while restarting this container, so clean up and repeat the restart.
            FoundState::Lost
                if restartable.is_some_and(|it| it.restarts.is_waiting())
                    && !stored.pre_reboot_tasks.contains(&task) =>
            {
                if let Err(error) = node.runtime.kill_container(&found.id) {
                    tracing::error!(task.id = %task, error = chain(&error), "cannot clean up after an interrupted container restart");
                }
                FoundContainer::Exited(exit_from_outcome(Outcome::Lost))
            }
            FoundState::Lost => {
                remove_lost_container(containers, task, &stored);
                discard_files(node, task);
                FoundContainer::Exited(exit_from_outcome(Outcome::Lost))
            }
            FoundState::Running(container) => {
                let pid = container.init_pid();
                adopt_running(containers, task, container, record);
                FoundContainer::Running { pid: pid.cast_unsigned(), since: process_start_time(pid) }
            }
        };
        states.insert(task, state);
    }
    let running = states.values().filter(|found| matches!(found, FoundContainer::Running { .. })).count();
    if running > 0 {
        tracing::info!(containers = running, "found running containers from a previous swarmd run");
    }
    let StoredState { node, tasks, pre_reboot_tasks, networks } = stored;
    Ok(RecoveredState { node, tasks, containers: states, pre_reboot_tasks, networks })
}

fn adopt_running(
    containers: &Arc<Containers>,
    task: TaskId,
    container: Container,
    record: Option<&TaskRecord>,
) {
    let node = &containers.node;
    let container = Arc::new(container);
    let docker_socket = adopt_docker_socket(containers, task, &container);
    node.tasks.upsert(task, |local| {
        local.container = Some(Arc::clone(&container));
        local.is_adopted = true;
        local.docker_socket = docker_socket;
        if let Some(record) = record {
            local.apply_assignment(&record.assignment, &containers.node.config);
        }
    });
    crate::executor::local::live_changes::recover_pause(node, task, &container);
    containers.log_forwarding.mark_running(task);
    node.task_tracker.spawn(watch_exit(Arc::clone(containers), task, container));
}

fn adopt_docker_socket(containers: &Containers, task: TaskId, container: &Container) -> Option<DropGuard> {
    containers.docker_sockets.adopt(task, container).unwrap_or_else(|error| {
        tracing::error!(task.id = %task, %error, "cannot reopen the Docker socket mounted in the task, so the task cannot use the Docker API; \
             recreate it with swarmctl service update --force");
        None
    })
}

/// Removes a container that lost its shim, because its processes may still run alongside its replacement. After a
/// reboot no process is left, so the container and its logs are kept.
fn remove_lost_container(containers: &Containers, task: TaskId, stored: &StoredState) {
    if stored.pre_reboot_tasks.contains(&task) {
        return;
    }
    containers.preserve_logs(task);
    if let Err(error) = containers.node.runtime.remove(&task.to_string()) {
        tracing::error!(task.id = %task, error = chain(&error), "cannot remove a container whose supervisor process (shim) has exited");
    }
}

/// Returns the start time of a process, or the Unix epoch if the time is unknown.
fn process_start_time(pid: i32) -> Timestamp {
    let since_epoch = Process::new(pid).and_then(|process| {
        let since_boot = Duration::from_millis(process.stat()?.starttime * 1000 / procfs::ticks_per_second());
        Ok(Duration::from_secs(KernelStats::current()?.btime) + since_boot)
    });
    Timestamp::ZERO + since_epoch.unwrap_or_default()
}
