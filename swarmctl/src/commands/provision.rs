//! `cluster create`, `node add` and `cluster upgrade`.
//!
//! The commands store no progress. Each run reads the state of the hosts and does the remaining steps. Join tokens and unlock
//! keys travel only inside API calls through the SSH tunnel.

mod health;
mod host;
mod join;
mod package;
mod upgrade;

pub use join::{add, create};
pub use upgrade::upgrade;
