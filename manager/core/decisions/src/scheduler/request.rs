//! The inputs and the result of a placement.

use std::collections::BTreeMap;

use swarm_model::{
    GenericDemand, HostPort, NodeId, NodeState, Placement, Resources, ServiceId, TaskId, Timestamp,
};

use super::nodes::Footprint;
use super::rejection::PlacementRejection;

/// The observed state of a node, which is not replicated.
#[derive(Debug, Clone, Copy)]
pub struct NodeStatus<'a> {
    pub state: NodeState,
    /// The time at which the node entered `state`.
    pub since: Timestamp,
    /// The reason why a ready node gets no new tasks, e.g. `restarting`, for messages such as "2 restarting".
    pub pressure_reason: Option<&'a str>,
    /// Whether the node's disk is full. The node then gets only tasks whose data it holds.
    pub is_disk_full: bool,
}

/// A task that has a node and holds resources there, whether or not it is running.
#[derive(Debug, Clone, Copy)]
pub struct PlacedTask<'a> {
    pub id: TaskId,
    pub service: ServiceId,
    pub node: NodeId,
    pub reservations: Resources,
    pub host_ports: &'a [HostPort],
    pub generic_resources: &'a BTreeMap<String, GenericDemand>,
}

/// Tasks of one service revision that need a node each.
#[derive(Debug, Clone, Copy)]
pub struct PlacementRequest<'a> {
    pub service: ServiceId,
    pub revision: u64,
    pub placement: &'a Placement,
    /// The reservations of each task.
    pub reservations: Resources,
    /// The host ports of each task. If there are any, at most one task fits on a node.
    pub host_ports: &'a [HostPort],
    /// The generic resources of each task, by kind.
    pub generic_resources: &'a BTreeMap<String, GenericDemand>,
    /// The only node that the tasks may use, because it holds their data.
    pub required_node: Option<NodeId>,
    /// Whether `required_node` is set because the service runs one task per node, and not because of data.
    pub is_global: bool,
    /// Whether a replaced task keeps running until its replacement runs.
    pub starts_first: bool,
    pub tasks: &'a [TaskId],
}

#[derive(Debug, Clone, PartialEq)]
pub struct PlacementPlan {
    /// The placed tasks, which are a prefix of the request's tasks.
    pub placed: Vec<(TaskId, NodeId)>,
    /// The reason why the remaining tasks were not placed. `None` if all were placed.
    pub rejection: Option<PlacementRejection>,
}

impl PlacementRequest<'_> {
    pub(super) fn footprint(&self) -> Footprint {
        Footprint {
            service: self.service,
            reservations: self.reservations,
            host_ports: self.host_ports.into(),
            generic_resources: self.generic_resources.clone(),
        }
    }
}
