//! Copies a directory to another machine while programs write to it.
//!
//! [`Sender::run_round`] first copies everything, then repeatedly copies the changes. Once a round is short, the
//! programs stop, [`Sender::run_last_round`] sends the rest, and [`Sender::commit`] renames the copy to its final name.
//! One side always has the complete data: the source is never modified, and the copy is renamed only when it is
//! complete and durable.
//!
//! Alternatively, a warm copy follows its volume ([`receive_warm_copy`]). Every few seconds the programs are frozen for
//! a few milliseconds ([`Sender::run_frozen_round`]), and the copy is updated to that snapshot. It never mixes two
//! snapshots.
//!
//! A [`LocalCopy`] uses the same rounds to take a snapshot on the volume's own machine, e.g. for a backup.
//!
//! This crate does not deal with clusters, services or volume ownership. Both sides need root.

#![deny(unsafe_code)]

mod sender;
pub use sender::{ChangeDetection, DetectionMethod, Options, RoundStats, SendError, Sender};

mod progress;
pub use progress::{NextCopyStep, Progress, RoundProgress, SHORT_ROUND_DURATION, next_step};

mod receiver;
pub use partial_copy::Destination;
pub use receiver::{ReceiveError, incoming_dir_name, receive, remove_stale_copies};

mod warm_copy;
pub use warm_copy::{
    CopySnapshot, delete_copies, delete_warm_copy, promote_warm_copy, receive_warm_copy, warm_copy_snapshot,
};

mod local_copy;
pub use local_copy::LocalCopy;

mod partial_copy;
mod protocol;
pub use protocol::SnapshotId;

mod attributes;
mod renames;
mod tree;

mod dirty_blocks;
mod extents;
#[allow(unsafe_code, reason = "asks the file system where a file is")]
mod fiemap;
mod hashes;
mod memory_budget;
pub use memory_budget::MemoryBudget;
mod trace;

/// The name prefix of a directory with removed data. On a volume's own disk it is inside the volume, and is never copied.
pub const TRASH_PREFIX: &str = ".swarm-trash-";
