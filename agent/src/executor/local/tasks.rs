//! The executor's in-memory state of each task.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_agent_core::{ProbeKind, TaskFile};
use swarm_model::{Assignment, ServiceId, TaskId};
use swarm_network::DnsSockets;
use swarm_runtime::{Container, ContainerSpec, Signal};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::images::ReadyImage;
use crate::name_server::TaskSockets;

/// All tasks, under one lock. The lock is held while a method's closure runs.
#[derive(Default)]
pub(super) struct TaskTable(Mutex<HashMap<TaskId, LocalTask>>);

impl TaskTable {
    /// Runs `act` on a task, which is added if it is unknown.
    pub fn upsert<T>(&self, task: TaskId, act: impl FnOnce(&mut LocalTask) -> T) -> T {
        act(self.0.lock().entry(task).or_default())
    }

    /// Runs `act` on a task. Returns `None` if the task is unknown.
    pub fn with_task<T>(&self, task: TaskId, act: impl FnOnce(&mut LocalTask) -> T) -> Option<T> {
        self.0.lock().get_mut(&task).map(act)
    }

    pub fn filter_map<T, C: FromIterator<T>>(&self, act: impl Fn(TaskId, &mut LocalTask) -> Option<T>) -> C {
        self.0.lock().iter_mut().filter_map(|(task, local)| act(*task, local)).collect()
    }

    pub fn count(&self, matches: impl Fn(&LocalTask) -> bool) -> usize {
        self.0.lock().values().filter(|local| matches(local)).count()
    }

    pub fn container(&self, task: TaskId) -> Option<Arc<Container>> {
        self.with_task(task, |local| local.container.clone())?
    }

    pub fn remove(&self, task: TaskId) {
        self.0.lock().remove(&task);
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

#[derive(Default)]
pub(super) struct LocalTask {
    pub cancel: Option<CancellationToken>,
    pub prepared_spec: Option<ContainerSpec>,
    pub image: Option<Arc<ReadyImage>>,
    pub container: Option<Arc<Container>>,
    pub membership: Option<NetworkMembership>,
    /// The guard of the task's Docker API socket, which is served until the guard is dropped.
    pub docker_socket: Option<DropGuard>,
    /// Whether the task must be killed when its lease (a time-limited permission from the managers) expires.
    pub is_fenced: bool,
    /// The volumes that the task mounts, with templates expanded. Set from just before its start until its exit.
    pub volumes: Vec<String>,
    /// The size limit of the writable layer in bytes, if the spec sets one.
    pub disk_limit_bytes: Option<u64>,
    /// Whether an earlier daemon started the container.
    pub is_adopted: bool,
    /// The newest secrets and configs that have not been written to the container yet.
    pub pending_files: Option<Vec<TaskFile>>,
    /// Held while the secrets and configs are replaced.
    pub files_lock: Arc<Mutex<()>>,
    /// The disk limit in bytes, if the container is being killed for exceeding it.
    pub exceeded_disk_limit: Option<u64>,
    /// Whether the writable layer is kept after an exit, so that the container can restart in place.
    pub may_restart: bool,
    /// The tasks whose writable layer this task may reuse when it starts, in order of preference.
    pub predecessors: Vec<TaskId>,
    /// The service whose kept layer the container uses.
    pub layer_owner: Option<ServiceId>,
    /// The service whose kept layer is deleted when this task is removed.
    pub last_task_of: Option<ServiceId>,
    /// An operator's signal for the next stop.
    pub stop_signal: Option<Signal>,
    pub is_killed: bool,
    /// The memory reservation. Set from just before the task's start until its exit.
    pub reserved_bytes: u64,
    pub has_own_oom_score: bool,
    pub probes: BTreeMap<ProbeKind, CancellationToken>,
}

impl LocalTask {
    /// Copies the settings that the executor enforces while the container runs.
    pub fn apply_assignment(&mut self, assignment: &Assignment, config: &super::LocalConfig) {
        self.is_fenced = assignment.is_fenced;
        self.layer_owner = assignment.keeps_container_files().then_some(assignment.service);
        self.may_restart = swarm_agent_core::may_restart(assignment);
        let facts = swarm_model::TemplateContext::new(assignment, config.node, &config.engine);
        let volume = |mount: &swarm_model::Mount| match &mount.kind {
            swarm_model::MountKind::Volume { name, .. } => facts.expand(name).ok(),
            _ => None,
        };
        self.volumes = assignment.spec.container.mounts.iter().filter_map(volume).collect();
        self.disk_limit_bytes = assignment.spec.limits.disk_bytes;
        self.reserved_bytes = assignment.spec.reservations.memory_bytes;
        self.has_own_oom_score = assignment.spec.container.oom_score_adj != 0;
    }

    /// Releases the task's resources after its container has exited or failed to start.
    pub fn release(&mut self) {
        (self.container, self.image, self.membership) = (None, None, None);
        (self.docker_socket, self.stop_signal) = (None, None);
        self.volumes.clear();
        self.reserved_bytes = 0;
    }
}

/// The network state of a running task.
pub(super) enum NetworkMembership {
    /// An earlier agent started the task, and this process does not have its networks' tables yet.
    Adopted {
        assignment: Arc<Assignment>,
        sockets: DnsSockets,
    },
    Joined {
        primary_network: Option<String>,
        dns: Arc<TaskSockets>,
    },
}

impl NetworkMembership {
    pub fn primary_network(&self) -> Option<String> {
        match self {
            Self::Adopted { assignment, .. } => assignment.spec.container.primary_network.clone(),
            Self::Joined { primary_network, .. } => primary_network.clone(),
        }
    }
}

/// Returns the name of a task's container and network namespace.
pub(super) fn container_name(assignment: &Assignment) -> String {
    assignment.task.to_string()
}
