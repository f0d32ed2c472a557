//! Errors of the Raft log. The messages are written for an operator whose manager has just stopped.

use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the Raft log is read-only after a failed write or sync; restart the manager")]
    Poisoned,
    #[error(
        "the Raft log is corrupt: {path}, offset {offset}: {reason}. Nothing was changed. This \
         manager cannot start because it may have lost votes or acknowledged writes. If the cluster \
         has other managers, run `swarmctl node rm --force` for this node on one of them, move this \
         node's data directory aside, and join again; otherwise, restore the cluster from a backup. \
         Do not delete the file"
    )]
    Damaged { path: PathBuf, offset: u64, reason: String },
    #[error("cannot save a cluster state change: {bytes} bytes exceeds the limit of {limit} bytes")]
    TooLarge { bytes: u64, limit: u64 },
}
