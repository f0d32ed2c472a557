//! The logic of a manager: Raft, the leader and the event loop, above the crates in `api`, `decisions` and `state`.
//!
//! These crates are a pure state machine without I/O, async, clock, threads or global randomness. All input and output
//! goes through [`interface`].
#![forbid(unsafe_code)]
#![warn(clippy::iter_over_hash_type)]

// The event loop.
mod manager_core;
pub mod recovery;

// Raft, the leader and the dispatcher, which produce the effects for the I/O layer to perform.
pub mod background;
mod consensus;
mod dispatcher;
pub mod interface;
mod leader;
mod watch;

pub use manager_core::{AppliedState, ManagerCore, StartError, WRITE_BATCH_THRESHOLD};
pub use store::first_raft_id;
pub use store::format_versions::unsupported_feature;
pub use swarm_manager_api::api;
use swarm_manager_api::{admission, overview, queries, views};
use swarm_manager_decisions::{observed, placement};
pub use swarm_manager_decisions::{orchestrator, scheduler};
use swarm_manager_state::{randomness, store};
