//! The decisions of the manager's core: which tasks run and where, from the replicated and the observed state.
#![forbid(unsafe_code)]
#![warn(clippy::iter_over_hash_type)]

pub mod observed;
pub mod orchestrator;
pub mod placement;
pub mod scheduler;

use swarm_manager_state::store;
