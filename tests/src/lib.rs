//! Shared code for the end-to-end tests and benchmarks.
#![forbid(unsafe_code)]

pub mod bench;
pub mod chaos;
pub mod e2e;
pub mod load;
pub mod supervisor;
pub mod upgrade;
