//! Shared code for the end-to-end tests and benchmarks.
//!
//! This crate does not depend on the manager or the agent, so that a change there does not rebuild the tests.
#![forbid(unsafe_code)]

pub mod chaos;
pub mod docker_engine;
pub mod e2e;
pub mod host_programs;
pub mod load;
pub mod programs;
pub mod supervisor;
pub mod upgrade;
