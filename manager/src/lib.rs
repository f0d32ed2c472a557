//! The manager's I/O layer: disk, network and timers. The decisions are made in `swarm-manager-core`.
#![forbid(unsafe_code)]

mod manager;

mod alerts;
mod certificates;
pub mod metrics;
mod server;

mod operations;
mod peer_probe;

mod authority;
mod background;
mod images;
mod oidc;
mod raft_transport;
mod task_logs;
mod task_streams;
mod traffic;
mod usage;

pub mod engine;

pub mod checkpoint;
pub mod raft_log;

pub mod keys;

pub mod backup;
mod force_new_cluster;

mod durable_directories;

pub use engine::{RESUME_FREE_BYTES, is_implausible};
pub use manager::{BootstrapOptions, Manager, ManagerConfig, ManagerError, move_stale_state_aside};
pub use operations::TaskConnection;
pub use operations::permissions::{PERMISSIONS, Scoping};
pub use peer_probe::ManagerSurvey;
pub use swarm_manager_core::api::LocalManagerState;

pub use force_new_cluster::{ForceNewClusterError, recover};
