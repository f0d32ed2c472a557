//! `cluster create`, `cluster rebuild`, `node add`, `cluster upgrade` and `cluster maintain`.
//!
//! The commands store no progress on the client. Each run reads the state of the hosts and the cluster. Join tokens and
//! unlock keys travel only inside API calls through the SSH tunnel.

mod download;
mod health;
mod host;
mod join;
mod maintain;
mod package;
mod rebuild;
mod requirements;
mod upgrade;
mod upgrade_path;

pub use join::{add, create};
pub use maintain::maintain;
pub use rebuild::rebuild;
pub use upgrade::upgrade;
