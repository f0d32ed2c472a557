//! The Docker Engine API, as a client of the cluster's gRPC API.
//!
//! Every request becomes gRPC calls with the caller's identity, so the managers enforce roles and forward to the leader.
//! The only state in this crate is that of exec and attach sessions, and a cache of image configurations.
#![forbid(unsafe_code)]

mod as_sent;
mod call;
mod catalog;
mod cluster;
mod container;
mod error;
mod filters;
mod from_docker;
mod go_json;
mod image_defaults;
pub mod inspect;
mod lazy_image;
mod node_prune;
mod response;
mod routes;
mod server;
mod service_as_sent;
mod sessions;
mod stored_image;
mod summary;
mod swarm_settings;
mod task_stream;
pub mod to_docker;
mod watch;

pub use cluster::Cluster;
pub use node_prune::{NodePruneError, prune_nodes};
pub use server::Server;
pub use summary::summarize;
