//! Checks that programs written against an earlier release keep working.
//!
//! `releases/RELEASE/PART.txt` lists facts about one part of a release's interface, one fact per line. Every line of
//! every release must still be true, so additions pass and removals fail. Facts contain no help or message text.
//!
//! To record a release, run this as root at the release's commit, after `tools/test` has built the binaries:
//!
//! ```text
//! RECORD_INTERFACE=RELEASE cargo test --workspace compatible_with_releases
//! ```
//!
//! Recording never overwrites a file. `releases.rs` lists the parts that each release must have.
//!
//! The snapshot of 62fcdcf has only the protobuf descriptors and the names in `swarmctl`'s help. It omits what b05ddb37
//! had given another meaning: `--host` after `service create` and `run`, and the name of the protobuf field
//! `ContainerSpec.stop_grace_micros` (now `stop_grace_period`, with the same number and type).
#![forbid(unsafe_code)]

pub mod command_line;
pub mod json;
pub mod metrics;
#[cfg(test)]
mod protobuf;
#[cfg(test)]
mod releases;
mod snapshot;

pub use snapshot::{Error, Facts, check, check_with};
