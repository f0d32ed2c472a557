//! The tasks that get connections, and how many of each service count as running. The leader decides which tasks these are.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use swarm_model::{ServiceId, TaskId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Backend {
    pub service: ServiceId,
    pub address: Ipv4Addr,
    /// `false`: the task waits for a required port, and gets connections only as a last resort.
    pub is_running: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Serving {
    tasks: BTreeMap<TaskId, Backend>,
    running: BTreeMap<ServiceId, u32>,
}

impl Serving {
    pub fn running(&self, service: ServiceId) -> u32 {
        self.running.get(&service).copied().unwrap_or(0)
    }

    /// Whether the task counts as running.
    pub fn contains(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(|backend| backend.is_running)
    }

    pub fn is_backend(&self, task: TaskId) -> bool {
        self.tasks.contains_key(&task)
    }

    /// Returns the task's previous entry.
    pub fn set(&mut self, task: TaskId, backend: Option<Backend>) -> Option<Backend> {
        let before = match backend {
            Some(backend) => self.tasks.insert(task, backend),
            None => self.tasks.remove(&task),
        };
        if let Some(Backend { service, .. }) = backend.filter(|it| it.is_running) {
            *self.running.entry(service).or_default() += 1;
        }
        if let Some(Backend { service, .. }) = before.filter(|it| it.is_running)
            && let Some(count) = self.running.get_mut(&service)
        {
            *count -= 1;
            if *count == 0 {
                self.running.remove(&service);
            }
        }
        before
    }
}
