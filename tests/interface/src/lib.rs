//! Checks that programs which follow the documentation of the previous release keep working.
//!
//! `snapshot/PART.txt` lists facts about one part of that release's interface, one fact per line. Every line must still
//! be true, so additions pass and removals fail. Facts contain no help or message text, and no hidden flags.
//!
//! To replace the snapshot, run this as root at a release's commit, after `tools/test` has passed:
//!
//! ```text
//! RECORD_INTERFACE=1 cargo test --workspace compatible_with_releases
//! ```
#![forbid(unsafe_code)]

pub mod command_line;
pub mod json;
pub mod metrics;
#[cfg(test)]
mod protobuf;
mod snapshot;

pub use snapshot::{Error, Facts, check, check_with};
