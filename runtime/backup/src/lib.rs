//! Keeps archives in a directory or in an S3-compatible store, compressed, each whole or not there.
//!
//! All of it happens in a process of its own ([`worker`]), which has nothing but its pipes: a directory that an operator chose may
//! be on a network file system whose server is gone, and whoever touches it then may hang for ever. The caller ([`Worker`]) waits
//! with limits, and gives up by forgetting the process. Knows nothing of clusters.
//!
//! ```text
//! DESTINATION/NAME/20261223T222331.123Z.tar.zst             made when somebody asked for it
//! DESTINATION/NAME/20261223T180000.004Z-scheduled.tar.zst   made by a schedule, which deletes it some day
//! ```
#![forbid(unsafe_code)]

mod backoff;
mod caller;
mod credentials;
mod directory;
mod error_text;
mod names;
mod protocol;
mod s3_bucket;
mod verify;
pub mod worker;

use std::io::{self, Read, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use caller::Worker;
pub use credentials::Credentials;
pub use names::Backup;

/// Where backups are kept.
#[derive(Debug, Serialize, Deserialize)]
pub enum Destination {
    Directory {
        path: PathBuf,
        /// Directories that others than the host's root write to: no link leads out of them.
        shared: Vec<PathBuf>,
        /// What lies on the disk of this file leaves [`KEEP_FREE_BYTES`] there.
        careful_beside: PathBuf,
    },
    Bucket {
        /// `https://s3.example.com`; `None`: Amazon's.
        endpoint: Option<String>,
        region: String,
        bucket: String,
        /// Of all names; may be empty.
        prefix: String,
        credentials: Credentials,
    },
}

/// For a disk that others need, too.
pub const KEEP_FREE_BYTES: u64 = 1 << 30;

/// What a worker is to do, about backups of one name.
#[derive(Debug, Serialize, Deserialize)]
pub struct Job {
    pub destination: Destination,
    /// No path: one part of one.
    pub name: String,
    pub task: Task,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Task {
    /// Keep the archive that comes.
    Put {
        /// Microseconds since the Unix epoch: by it a backup is named, and the oldest ones go.
        at_micros: u64,
        /// For a schedule, which then deletes the oldest of its own beyond so many. `None`: somebody asked for it.
        keep: Option<u32>,
        /// About so much will come.
        expected_bytes: u64,
    },
    /// Give an archive back.
    Get {
        /// By its name; `None`: the newest.
        backup: Option<String>,
    },
    List,
}

/// What has become of [`Task::Put`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Made {
    pub backup: Backup,
    /// Why older ones that are not to be kept are still there; for operators. Many a store lets nobody delete who may write.
    pub undeleted: Option<String>,
}

/// Where archives lie by name.
trait Store {
    /// In no order. What is not whole is not among them.
    fn list(&self) -> io::Result<Vec<Backup>>;
    fn read(&self, file: &str) -> io::Result<Box<dyn Read + '_>>;
    /// Nothing is there before it is finished; dropped before, nothing stays.
    fn write(&self, file: &str) -> io::Result<Box<dyn Upload + '_>>;
    fn remove(&self, file: &str) -> io::Result<()>;
}

trait Upload: Write {
    /// Returns when all of it is durable under its name: how many bytes that are.
    fn finish(&mut self) -> io::Result<u64>;
}
