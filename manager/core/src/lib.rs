//! The logic of a manager: replicated store, Raft, admission, scheduling, orchestration and dispatch.
//!
//! The crate is a pure state machine without I/O, async, clock, threads or global randomness. All input and output goes
//! through [`interface`].
//!
//! The modules are listed in layers, from the top down. A module imports only from its own layer and the layers below.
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

// The API's operations: validation of commands, and queries.
mod admission;
pub mod api;
mod overview;
mod queries;
mod views;

// The scheduler and the orchestrator.
pub mod orchestrator;
mod placement;
pub mod scheduler;

// State that the leader observes from the agents' reports and does not replicate.
mod observed;

// Replicated state.
mod randomness;
mod store;

pub use manager_core::{AppliedState, ManagerCore, StartError, WRITE_BATCH_THRESHOLD};
pub use store::first_raft_id;
pub use store::format_versions::unsupported_feature;
