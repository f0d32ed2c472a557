//! What can go wrong with checkpoints. The texts are for an operator whose manager just stopped.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error("cannot {action} the cluster state database {path}")]
    Sled {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: sled::Error,
    },
    #[error("cannot {action} the cluster state database {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the cluster state database {path} is incomplete: the manager stopped while writing it")]
    Unfinished { path: PathBuf },
    #[error("the cluster state database {path} is corrupt: {what}")]
    Damaged { path: PathBuf, what: String },
    #[error(
        "the cluster state database {path} is encrypted with a different data key; restore the \
         matching data.key file, or start the swarmd version that wrote the store"
    )]
    OtherKey { path: PathBuf },
    #[error(
        "both copies of the cluster state database {path} are corrupt, so this manager cannot \
         start. If the cluster has other managers, run `swarmctl node rm --force` for this node on \
         one of them, move this node's data directory aside, and join again; otherwise, restore the \
         cluster from a backup. Error in the second copy: {second}; error in the first copy"
    )]
    BothDamaged {
        path: PathBuf,
        second: String,
        #[source]
        first: Box<CheckpointError>,
    },
}

impl CheckpointError {
    /// Whether it is the copy that is at fault, so that the other one is to replace it. A full disk, say, is not.
    pub(super) fn is_damage(&self) -> bool {
        match self {
            Self::Sled { source: sled::Error::Io(source), .. } | Self::Io { source, .. } => {
                let is_unreadable = source.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error());
                is_unreadable || matches!(source.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidData)
            }
            Self::Sled { .. } | Self::Unfinished { .. } | Self::Damaged { .. } => true,
            // The other copy has the same key. And nothing is left to repair with.
            Self::OtherKey { .. } | Self::BothDamaged { .. } => false,
        }
    }
}
