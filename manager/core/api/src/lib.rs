//! The API operations of the manager's core: the admission of commands, queries, and the overview.
#![forbid(unsafe_code)]
#![warn(clippy::iter_over_hash_type)]

pub mod admission;
pub mod api;
pub mod overview;
pub mod queries;
pub mod views;

use swarm_manager_decisions::{observed, orchestrator, placement, scheduler};
use swarm_manager_state::store;
