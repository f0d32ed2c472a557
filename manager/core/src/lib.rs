//! The thinking of a manager: replicated store, Raft, admission, scheduling, orchestration, dispatch.
//!
//! A pure state machine: no I/O, async, clock, threads or global randomness. [`interface`] is the only way in and out.
#![forbid(unsafe_code)]
#![warn(clippy::iter_over_hash_type)]

pub mod api;
pub mod interface;

mod manager_core;

mod admission;
mod overview;
mod queries;

mod cron;
mod leader;
pub mod orchestrator;
mod raft_membership;
pub mod scheduler;

pub mod recovery;

mod consensus;
mod dispatcher;
mod fleet;
mod format_versions;
mod store;

mod addresses;
mod leader_view;
mod lookup;
mod randomness;
mod reason;
mod volume_destinations;
mod watch;

pub use format_versions::unknown_part;
pub use manager_core::{FULL_GROUP, ManagerCore, Replica, StartError};
pub use raft_membership::first_raft_id;
