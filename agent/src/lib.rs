//! The agent of a node: it makes its host match what the managers assigned.
//!
//! [`Agent::start`] drives an `AgentCore` (the thinking, crate `swarm-agent-core`): it feeds it what happens and does
//! what it answers. What is done on the node goes through one seam, [`Executor`]: [`LocalExecutor`] runs real containers,
//! [`FakeExecutor`] none at all, for fleets of agents on one machine.
//!
//! - `session/`: the one stream to a manager;
//! - `witness`: signs of life of other hosts, for the leader; `tunnels`: whether the tunnel reaches them, for operators;
//! - `logs/`: the output of containers, sent by calls of their own; `task_streams/`: operators inside of containers, too;
//! - `moves`: volumes on their way to and from other nodes;
//! - `executor/`: operations on the node; `images/` and `container/` are its knowledge of images and of specs;
//! - `devices/`: what vendors say of the node's devices, and what a container needs for them;
//! - `builds/`: images from Dockerfiles;
//! - `volumes`: the data of operators on this node;
//! - `state/`: what is kept on disk, so that a restarted agent finds its containers again.
#![deny(unsafe_code)]

mod agent;
mod answers;
mod ask_silent_hosts;
mod builds;
mod clock;
mod container;
mod departure;
mod devices;
mod docker_socket;
mod error_text;
mod executor;
mod images;
mod listeners;
mod log_forwarding;
mod logs;
mod manager_connections;
mod name_server;
mod node_call;
mod node_description;
mod node_health;
mod node_to_node;
mod pidfd;
mod questions;
mod reachability;
mod session;
mod state_store;
mod status;
mod task_streams;
mod tunnel_check;
mod volumes;

pub use agent::{Agent, AgentConfig};
pub use answers::Answers;
pub use builds::{BuildError, BuildEvent, BuildRequest, BuiltImage};
pub use departure::Departures;
pub use executor::{
    EncryptedTunnels, Executor, FakeExecutor, LocalConfig, LocalExecutor, LogLine, LogOptions, LogReader,
    NetworkOptions, OpenLocalError,
};
pub use images::OpenImagesError;
pub use manager_connections::{Managers, UnreachableError};
pub use name_server::process as dns_server;
pub use node_description::describe;
pub use node_health::mount_probe;
pub use node_to_node::{BlockingStream, ExpectedVolume, Moves, NODE_PORT};
pub use state_store::{StateError, StateStore};
pub use status::AgentStatus;
pub use swarm_agent_core::{Connection, Link, Parallelism, fake::Delays};
pub use tunnel_check::Tunnels;
