//! The files of one forwarder.
//!
//! ```text
//! route.json    the driver, and the fields that identify the container
//! cursor.json   the end of the delivered output
//! logs/         the container's log files, after the container was removed
//! ```
//!
//! Nothing is synced, as with the log files themselves. A lost cursor only causes duplicates.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use swarm_errors::ignore_not_found;
use swarm_model::{LogDriver, LogOrigin};
use swarm_runtime::atomic_files::{self, Durability};
use swarm_runtime::logs::{Batch, Cursor};

const CONFIG_FILE: &str = "route.json";
const CURSOR_FILE: &str = "cursor.json";
const LOGS_DIRECTORY: &str = "logs";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ForwarderConfig {
    pub driver: LogDriver,
    pub origin: LogOrigin,
}

impl ForwarderConfig {
    pub fn load(directory: &Path) -> io::Result<Self> {
        serde_json::from_slice(&fs::read(directory.join(CONFIG_FILE))?)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    pub fn store(&self, directory: &Path) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        fs::write(directory.join(CONFIG_FILE), serde_json::to_vec(self)?)
    }
}

pub(super) struct Backlog {
    directory: PathBuf,
    /// The log directory. The lock keeps it from moving during a read.
    log_directory: Mutex<PathBuf>,
    cursor: Mutex<Cursor>,
}

impl Backlog {
    pub fn new(directory: PathBuf, container_logs: PathBuf) -> Self {
        let logs = Some(directory.join(LOGS_DIRECTORY))
            .filter(|preserved| preserved.exists())
            .unwrap_or(container_logs);
        let cursor =
            fs::read(directory.join(CURSOR_FILE)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self { directory, log_directory: Mutex::new(logs), cursor: Mutex::new(cursor.unwrap_or_default()) }
    }

    pub fn has_container(&self) -> bool {
        self.log_directory.lock().parent().is_some_and(|parent| parent != self.directory && parent.exists())
    }

    pub fn read(&self) -> io::Result<Option<Batch>> {
        self.cursor.lock().read(&self.log_directory.lock())
    }

    /// Stores the cursor. The cursor advances in memory even if the write fails.
    pub fn advance(&self, cursor: Cursor) -> io::Result<()> {
        let bytes = serde_json::to_vec(&cursor)?;
        *self.cursor.lock() = cursor;
        atomic_files::replace(&self.directory.join(CURSOR_FILE), &bytes, Durability::Process)
    }

    pub fn preserve_logs(&self) -> io::Result<()> {
        let (mut logs, preserved) = (self.log_directory.lock(), self.directory.join(LOGS_DIRECTORY));
        // The directory is missing if the container wrote nothing.
        ignore_not_found(fs::rename(std::mem::replace(&mut *logs, preserved.clone()), preserved))
    }

    pub fn size_bytes(&self) -> io::Result<u64> {
        fs::read_dir(&*self.log_directory.lock())?.map(|file| Ok(file?.metadata()?.len())).sum()
    }

    pub fn delete(&self) -> io::Result<()> {
        swarm_remove::remove_tree(&self.directory)
    }
}

/// Deletes a forwarder directory that has no usable `route.json`.
pub(super) fn delete(directory: &Path) {
    if let Err(error) = swarm_remove::remove_tree(directory) {
        tracing::warn!(path = %directory.display(), %error, "cannot remove a task's leftover log forwarding files");
    }
}

#[cfg(test)]
mod stored_tests {
    use swarm_stored::{Encoding, check_samples};

    use super::*;

    #[test]
    fn stored_samples_decode_without_loss() {
        check_samples::<ForwarderConfig>("log-forwarding-route", Encoding::Json);
        check_samples::<Cursor>("log-forwarding-cursor", Encoding::Json);
    }
}
