//! What all commands that restore backups share. They gather the facts, print the planner's answer, and have the leader
//! run it. See ADR 52.

pub mod plan;
pub mod run;
