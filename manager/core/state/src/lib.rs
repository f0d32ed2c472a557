//! The lowest layer of the manager's core: the replicated state, with its log entries and their encoding.
#![forbid(unsafe_code)]
#![warn(clippy::iter_over_hash_type)]

pub mod randomness;
pub mod store;
