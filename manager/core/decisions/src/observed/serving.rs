//! The tasks that receive connections, and each service's count of running tasks, as decided by the leader.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use swarm_model::{ServiceId, TaskId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backend {
    pub service: ServiceId,
    pub address: Ipv4Addr,
    /// `false` while the task waits for a required port. The task then receives connections only as a last resort.
    pub is_running: bool,
}

/// A starting or stopping task that receives connections only while its service has no regular backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FallbackBackend {
    /// The first health check has not passed yet. Passing it may require a connection from a peer or a user.
    Starting { service: ServiceId, address: Ipv4Addr },
    /// The task was ordered to stop. It is reachable over networks, but not through published ports.
    Stopping,
}

#[derive(Debug, Default)]
pub struct ServingTasks {
    fallbacks: BTreeMap<TaskId, FallbackBackend>,
    tasks: BTreeMap<TaskId, Backend>,
    running_count: BTreeMap<ServiceId, u32>,
}

impl ServingTasks {
    pub fn running_count(&self, service: ServiceId) -> u32 {
        self.running_count.get(&service).copied().unwrap_or(0)
    }

    pub fn is_running(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(|backend| backend.is_running)
    }

    pub fn is_backend(&self, task: TaskId) -> bool {
        self.tasks.contains_key(&task)
    }

    pub fn is_starting(&self, task: TaskId) -> bool {
        matches!(self.fallbacks.get(&task), Some(FallbackBackend::Starting { .. }))
    }

    pub fn is_stopping(&self, task: TaskId) -> bool {
        self.fallbacks.get(&task) == Some(&FallbackBackend::Stopping)
    }

    pub fn is_in_mesh(&self, task: TaskId) -> bool {
        self.routing_mesh_target(task).is_some()
    }

    /// The task's service and address, if published ports may lead to the task.
    pub fn routing_mesh_target(&self, task: TaskId) -> Option<(ServiceId, Ipv4Addr)> {
        match (self.tasks.get(&task), self.fallbacks.get(&task)) {
            (Some(Backend { service, address, .. }), _)
            | (None, Some(FallbackBackend::Starting { service, address })) => Some((*service, *address)),
            (None, Some(FallbackBackend::Stopping) | None) => None,
        }
    }

    /// Sets or clears the task's role as a fallback backend, and returns the previous value.
    pub fn set_fallback(
        &mut self,
        task: TaskId,
        fallback: Option<FallbackBackend>,
    ) -> Option<FallbackBackend> {
        match fallback {
            Some(fallback) => self.fallbacks.insert(task, fallback),
            None => self.fallbacks.remove(&task),
        }
    }

    /// Sets or clears the task's backend, updates the running count, and returns the previous backend.
    pub fn set_backend(&mut self, task: TaskId, backend: Option<Backend>) -> Option<Backend> {
        let before = match backend {
            Some(backend) => self.tasks.insert(task, backend),
            None => self.tasks.remove(&task),
        };
        if let Some(Backend { service, .. }) = backend.filter(|it| it.is_running) {
            *self.running_count.entry(service).or_default() += 1;
        }
        if let Some(Backend { service, .. }) = before.filter(|it| it.is_running)
            && let Some(count) = self.running_count.get_mut(&service)
        {
            *count -= 1;
            if *count == 0 {
                self.running_count.remove(&service);
            }
        }
        before
    }
}
