//! The node agent, which makes its host match the managers' assignments.
//!
//! [`Agent::start`] drives an `AgentCore` (the decision logic, crate `swarm-agent-core`): it feeds events to the core
//! and performs the returned actions. All operations on the node go through [`Executor`]. [`LocalExecutor`] runs real
//! containers. [`FakeExecutor`] runs none, so that many agents can run on one machine.
//!
//! - `session/`: the stream to a manager;
//! - `logs/`, `task_streams/`: container output and `exec`, `attach` and `cp` streams, each on a separate call;
//! - `executor/`: operations on the node, using `images/` for images and `container/` for specs;
//! - `host_checks/`, `node_health/`, `tunnel_check`: checks of the host, the node's tasks and its tunnels;
//! - `devices/`: vendors' descriptions of the node's devices, and the container settings that they need;
//! - `builds/`: image builds from Dockerfiles;
//! - `volumes`: the volumes on this node;
//! - `state_store`: the state on disk, from which a restarted agent finds its containers.
#![deny(unsafe_code)]

mod agent;
mod builds;
mod cache_eviction;
mod clock;
mod container;
mod core_queries;
mod devices;
mod docker_engine;
mod docker_socket;
mod event_sender;
mod executor;
pub mod host_checks;
mod host_prober;
mod images;
mod listeners;
mod log_forwarding;
pub mod log_history;
mod logs;
mod manager_connections;
mod name_server;
mod node_call;
mod node_description;
mod node_health;
mod node_to_node;
mod path_diagnosis;
mod pidfd;
mod reachability;
mod session;
mod shutdown;
mod state_store;
mod status;
mod task_streams;
mod tunnel_check;
mod volumes;

pub use agent::{Agent, AgentConfig};
pub use builds::{BuildError, BuildEvent, BuildRequest, BuiltImage};
pub use event_sender::EventSender;
pub use executor::{
    EncryptedTunnels, Executor, FakeExecutor, IdleContainer, LocalConfig, LocalExecutor, LogLine, LogOptions,
    LogReader, NetworkOptions, OpenLocalError, is_disk_dead,
};
pub use images::OpenImagesError;
pub use manager_connections::{Managers, UnreachableError};
pub use name_server::process as dns_server;
pub use node_description::{describe_node, unsupported_limits};
pub use node_health::mount_probe;
pub use node_to_node::{BlockingStream, ExpectedVolume, NODE_PORT, VolumeTransfers};
pub use path_diagnosis::source_address;
pub use shutdown::ShutdownHandle;
pub use state_store::{StateError, StateStore};
pub use status::AgentStatus;
pub use swarm_agent_core::{ConnectionStatus, LinkState, Parallelism, fake::OperationDelays};
pub use tunnel_check::{PathTest, TunnelProber};
pub use volumes::volume_names;
