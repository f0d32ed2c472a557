//! Dependencies: the conditions that other services must meet before a service's task starts.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    pub condition: DependencyCondition,
    /// Whether this service's tasks are replaced after an operator's update replaced the dependency's tasks.
    pub restart: bool,
    /// If false, tasks do not wait for a service that is missing or never meets the condition.
    pub required: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DependencyCondition {
    /// One of the service's tasks is running, which means that the task has become ready.
    Started,
    /// One of the service's tasks is running and healthy.
    Healthy,
    Completed,
    /// A container of the service has started, even if it is not ready or has exited (Compose's `service_started`).
    Launched,
}
