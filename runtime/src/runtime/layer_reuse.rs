//! Lets a new container reuse the writable layer of an exited container.
//!
//! A container writes its layer without syncs. After a reboot the layer is intact only if it has the marker, which is
//! written after a sync and removed before the next write.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::PoisonError;

use super::{FoundState, Runtime};
use crate::atomic_files::{self, Durability};
use crate::container_directory::{LaunchRecord, PRIVATE_MOUNTS_DIR, SYNCED_MARKER, UPPER_DIR};

impl Runtime {
    /// Syncs an exited container's writable layer. Returns `false` if it is missing or a reboot may have damaged it.
    pub fn sync_writable_layer(&self, id: &str) -> io::Result<bool> {
        let directory = self.directory(id);
        if !self.has_intact_layer(id)? {
            return Ok(false);
        }
        if !directory.join(SYNCED_MARKER).exists() {
            rustix::fs::syncfs(File::open(directory.path())?)?;
            let _lock = self.layer_lock.lock().unwrap_or_else(PoisonError::into_inner);
            if directory.join(UPPER_DIR).exists() {
                atomic_files::replace(&directory.join(SYNCED_MARKER), b"", Durability::Host)?;
            }
        }
        Ok(true)
    }

    /// Moves the files of the exited container `from` to the new container `to`, which [`Self::restart`] then starts.
    /// Returns `false` if `from` has no intact files, or had other image layers than `layers`.
    pub fn transfer_writable_layer(
        &self,
        from: &str,
        to: &str,
        layers: Option<&[PathBuf]>,
    ) -> io::Result<bool> {
        let (source, target) = (self.directory(from), self.directory(to));
        let has_layers =
            |layers| LaunchRecord::read(&source).is_ok_and(|launch| launch.spec.layers == layers);
        if !self.has_intact_layer(from)? || !layers.is_none_or(has_layers) || target.path().exists() {
            return Ok(false);
        }
        // The shim may still have the layer mounted.
        self.kill_container(from).map_err(io::Error::other)?;
        let _lock = self.layer_lock.lock().unwrap_or_else(PoisonError::into_inner);
        source.unmark_synced()?;
        DirBuilder::new().mode(0o700).create(target.path())?;
        if source.join(PRIVATE_MOUNTS_DIR).exists() {
            fs::rename(source.join(PRIVATE_MOUNTS_DIR), target.join(PRIVATE_MOUNTS_DIR))?;
        }
        fs::rename(source.join(UPPER_DIR), target.join(UPPER_DIR))?;
        Ok(true)
    }

    pub(super) fn has_intact_layer(&self, id: &str) -> io::Result<bool> {
        let directory = self.directory(id);
        Ok(directory.join(UPPER_DIR).exists()
            && (directory.join(SYNCED_MARKER).exists() || self.started_in_this_boot(id))
            && matches!(self.read_state(id)?, FoundState::Exited(_)))
    }
}
