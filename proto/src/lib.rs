//! The messages and services generated from `swarm/v1/*.proto`, and their conversion to and from the model.
//!
//! A conversion validates everything once. In the model, required values are not optional and nothing is left to parse.
#![forbid(unsafe_code)]

/// Generated from `proto/swarm/v1/*.proto`.
#[allow(clippy::all, clippy::pedantic)]
pub mod v1 {
    tonic::include_proto!("swarm.v1");
}

/// Every file, message and service of the protocol: an encoded `google.protobuf.FileDescriptorSet`.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Marks the error of a node that cannot serve the cluster's API: it is a worker, locked, or in no cluster.
pub const NO_MANAGER_TRAILER: &str = "swarm-no-manager";
/// Marks the rejection of a request about a whole node or a stack, because it is outside the caller's scope.
pub const SCOPED_TRAILER: &str = "swarm-scoped";
/// Marks the error of a join that reached no manager.
pub const UNREACHABLE_TRAILER: &str = "swarm-managers-unreachable";
/// Marks the error of an init or join whose data path address is not on the host.
pub const FOREIGN_ADDRESS_TRAILER: &str = "swarm-foreign-address";

/// Marks the response or error of a log search. Clients of 0.4.0 require it.
pub const LOG_SEARCH_HEADER: &str = "swarm-log-search";

mod accessors;
mod capacity;
pub mod convert;
mod labels;
pub mod node_usage;
pub mod port_address;
mod revision_status;

pub mod backup;
pub mod blob_stream;
pub mod task_stream;
