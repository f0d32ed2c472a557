//! Restores from backups: the planner, and the record of a plan that the leader runs. See ADR 52.

pub mod plan;
pub(crate) mod run;
pub mod undo;
