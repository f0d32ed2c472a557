//! Sends each agent its assignments, their secrets and configs, the routing mesh and the service networks.
//!
//! The dispatcher exists for one leadership term, and the next leader rebuilds it from the agents' reports. It makes no
//! decisions about tasks and only sends the contents of the store.

mod assignments;
pub(crate) mod avoidance;
mod connection_holds;
mod drain_gates;
mod files;
mod image_pulls;
mod lost_tasks;
mod mesh;
mod networks;
mod promotion;
mod published_targets;
mod released_addresses;
mod request_drains;
mod route_backends;
mod routes;
#[cfg(test)]
mod routes_tests;
mod task_specs;
#[cfg(test)]
mod tests;
mod versioned_table;
mod writable_layers;

pub(crate) use assignments::Assignments;
pub(crate) use connection_holds::ConnectionHolds;
pub(crate) use drain_gates::DrainGates;
pub(crate) use files::{FileDispatcher, TaskFiles};
pub(crate) use lost_tasks::LostTasks;
pub(crate) use mesh::Mesh;
pub(crate) use networks::NetworkDispatcher;
pub(crate) use published_targets::ingress_ports;
pub(crate) use request_drains::DRAIN_TIMEOUT;
pub(crate) use route_backends::{BackendSource as RouteTasks, moved_route_ports, pre_update_ports};
pub(crate) use routes::Routes;
