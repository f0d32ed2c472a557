//! Stores compressed archives in a directory or an S3-compatible store. A backup is either complete or not visible.
//!
//! All work happens in a separate process ([`worker`]) that holds only its pipes, because the directory may be on a
//! network file system whose server is down, and an access may then hang forever. The caller ([`Worker`]) waits with
//! timeouts and abandons a hung process. The crate does not depend on the cluster.
//!
//! ```text
//! DESTINATION/NAME/20261223T222331.123Z.tar.zst             a manual backup
//! DESTINATION/NAME/20261223T180000.004Z-scheduled.tar.zst   a scheduled backup, which its schedule later deletes
//! DESTINATION/NAME/20261223T222331.123Z.tar.zst.age         an encrypted backup
//! DESTINATION/NAME/20261223T222331.123Z.unverified          a mark; also `.verified` and `.inconsistent`
//! ```
#![forbid(unsafe_code)]
#![cfg_attr(
    not(target_os = "linux"),
    allow(dead_code, reason = "clients on other systems only read backups")
)]

mod backoff;
#[cfg(target_os = "linux")]
mod caller;
mod catalog;
mod credentials;
#[cfg(target_os = "linux")]
mod directory;
mod encryption;
mod layers;
mod names;
mod progress;
mod protocol;
mod retention;
mod s3_bucket;
mod verify;
#[cfg(target_os = "linux")]
pub mod worker;

use std::io::{self, Read, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[cfg(target_os = "linux")]
pub use caller::Worker;
pub use catalog::Catalog;
pub use credentials::Credentials;
pub use layers::{CLUSTER_PREFIX, Layer, LayerSource, layer_directory};
pub use names::Backup;
pub use retention::Retention;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Destination {
    Directory {
        path: PathBuf,
        /// Directories that users other than the host's root can write to. Symlinks must not lead out of them.
        shared: Vec<PathBuf>,
        /// If the destination is on the same disk as this path, backups leave [`KEEP_FREE_BYTES`] free.
        #[serde(rename = "careful_beside")]
        protected_path: PathBuf,
    },
    Bucket {
        /// The store's URL, e.g. `https://s3.example.com`; `None` means Amazon S3.
        endpoint: Option<String>,
        region: String,
        bucket: String,
        /// The prefix of all object keys, which may be empty.
        prefix: String,
        credentials: Credentials,
    },
}

/// The free space that backups leave on a disk that is shared with the volumes.
pub const KEEP_FREE_BYTES: u64 = 1 << 30;

/// A worker's job, which operates on the backups of one name.
#[derive(Debug, Serialize, Deserialize)]
pub struct Job {
    pub destination: Destination,
    /// The name under which the backups are stored. It must be a single path component.
    pub name: String,
    pub task: BackupOperation,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum BackupOperation {
    /// Stores the archive that the caller sends.
    Put {
        /// The backup's time in microseconds since the Unix epoch. It determines the name and the order of deletion.
        at_micros: u64,
        /// The scheduled backups to keep; the others are deleted. `None` for a manual backup.
        retention: Option<Retention>,
        /// The age public keys to encrypt to. If empty, the backup is not encrypted.
        recipients: Vec<String>,
        expected_bytes: u64,
        /// Marks the backup as part of an incomplete set, until a `Complete` job removes the mark.
        #[serde(default)]
        is_incomplete: bool,
        #[serde(default)]
        is_empty: bool,
    },
    /// Like `Put`, for a backup of the cluster. First stores those of its image layers that the destination lacks.
    PutCluster {
        at_micros: u64,
        retention: Option<Retention>,
        recipients: Vec<String>,
        layers: Vec<LayerSource>,
    },
    GetLayer {
        file: String,
        identity: String,
    },
    /// Records that the other volumes of a backup's set were backed up too, so that it displaces older backups.
    Complete {
        backup: String,
        retention: Option<Retention>,
    },
    /// Returns a stored archive.
    Get {
        /// The backup's name; `None` selects the newest backup that is not unverified.
        backup: Option<String>,
        /// The content of an age identity file. Empty if the operator gave none.
        identity: String,
    },
    List,
    /// Like `List`, but a directory without backups of the name is not an error.
    Find,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PutResult {
    pub backup: Backup,
    /// A message for operators if old backups could not be deleted. Many stores allow writes but not deletes.
    pub undeleted: Option<String>,
}

/// A storage backend that holds archives by file name.
trait Store {
    /// Lists the names and sizes of all files.
    fn files(&self) -> io::Result<Vec<(String, u64)>>;
    fn read(&self, file: &str) -> io::Result<Box<dyn Read + '_>>;
    /// Starts an upload. The file becomes visible only when the upload finishes; a dropped upload leaves nothing.
    fn write(&self, file: &str) -> io::Result<Box<dyn Upload + '_>>;
    fn remove(&self, file: &str) -> io::Result<()>;

    fn write_small(&self, file: &str, content: &str) -> io::Result<()> {
        let mut upload = self.write(file)?;
        upload.write_all(content.as_bytes())?;
        upload.finish().map(drop)
    }

    /// Whether the backups use space on the disk that holds the volumes.
    fn shares_volume_disk(&self) -> bool {
        false
    }

    /// Whether a removed file turned out to stay as an old version.
    fn keeps_removed_files(&self) -> bool {
        false
    }

    /// Lists the complete backups, oldest first.
    fn list(&self) -> io::Result<Vec<Backup>> {
        Ok(names::parse_listing(&self.files()?))
    }
}

trait Upload: Write {
    /// Makes the file durable under its final name, and returns its size in bytes.
    fn finish(&mut self) -> io::Result<u64>;
}
