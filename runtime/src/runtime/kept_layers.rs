//! Writable layers that outlive their containers. A container's directory only has symlinks to such a layer, so no
//! failure or removal of the container deletes it. The caller ensures that one container at a time uses a layer.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use swarm_remove::remove_tree;

use super::Runtime;
use crate::container::Container;
use crate::container_directory::{IDLE_MARKER, PRIVATE_MOUNTS_DIR, UPPER_DIR};
use crate::error::StartError;
use crate::spec::ContainerSpec;

/// The name starts with a dot, so it is not a container's ID.
const KEPT_LAYERS_DIR: &str = ".kept";

impl Runtime {
    /// Makes the next [`Self::restart`] of the container `id` use the kept layer `name`, which is created if missing.
    pub fn use_kept_layer(&self, id: &str, name: &str) -> io::Result<()> {
        self.link_layer(id, &self.kept_directory(name))
    }

    fn link_layer(&self, id: &str, kept: &Path) -> io::Result<()> {
        let directory = self.directory(id);
        DirBuilder::new().recursive(true).mode(0o700).create(directory.path())?;
        for part in [UPPER_DIR, PRIVATE_MOUNTS_DIR] {
            fs::create_dir_all(kept.join(part))?;
            match symlink(kept.join(part), directory.join(part)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                linked => linked?,
            }
        }
        Ok(())
    }

    /// Starts a container with the kept layer `name` and the mounts of `spec`, but runs no command. Its purpose is
    /// [`Container::copy`]. The caller removes the container, also after an error.
    pub fn start_idle(&self, spec: ContainerSpec, name: &str) -> Result<Container, StartError> {
        let linked = self.use_kept_layer(&spec.id, name);
        self.start_linked(spec, linked)
    }

    /// Like [`Self::start_idle`], with the files of the exited container `exited`.
    pub fn start_idle_on(&self, spec: ContainerSpec, exited: &str) -> Result<Container, StartError> {
        let link = || {
            if !self.has_intact_layer(exited)? {
                return Err(io::Error::other("it was deleted when the container ended"));
            }
            // The shim may still have the layer mounted.
            self.kill_container(exited).map_err(io::Error::other)?;
            self.link_layer(&spec.id, self.directory(exited).path())
        };
        let linked = link();
        self.start_linked(spec, linked)
    }

    /// Whether a container with this ID was started and not removed.
    #[must_use]
    pub fn exists(&self, id: &str) -> bool {
        self.directory(id).path().exists()
    }

    /// Creates an exited container that has run no command, for [`Self::start_idle_on`].
    pub fn create_exited(&self, spec: ContainerSpec) -> io::Result<()> {
        let id = spec.id.clone();
        let created = DirBuilder::new().recursive(true).mode(0o700).create(self.directory(&id).path());
        if let Err(error) = self.start_linked(spec, created) {
            self.remove(&id).map_err(io::Error::other)?;
            return Err(io::Error::other(error));
        }
        self.kill_container(&id).map_err(io::Error::other)?;
        self.sync_writable_layer(&id).map(drop)
    }

    fn start_linked(&self, spec: ContainerSpec, linked: io::Result<()>) -> Result<Container, StartError> {
        linked.and_then(|()| File::create(self.directory(&spec.id).join(IDLE_MARKER))).map_err(|source| {
            StartError::Prepare { id: spec.id.clone(), step: "its writable layer", source }
        })?;
        self.restart(spec)
    }

    /// Returns the path of a kept layer, which is created if missing.
    pub fn kept_layer(&self, name: &str) -> io::Result<PathBuf> {
        let layer = self.kept_directory(name).join(UPPER_DIR);
        fs::create_dir_all(&layer)?;
        Ok(layer)
    }

    /// Returns the path of a container's writable layer, or `None` if the layer was discarded.
    #[must_use]
    pub fn writable_layer(&self, id: &str) -> Option<PathBuf> {
        Some(self.directory(id).join(UPPER_DIR)).filter(|layer| layer.exists())
    }

    /// Deletes a kept layer. A missing layer is not an error, and a retry after an error is safe.
    pub fn remove_kept_layer(&self, name: &str) -> io::Result<()> {
        remove_tree(self.kept_directory(name))
    }

    fn kept_directory(&self, name: &str) -> PathBuf {
        self.config.root.join(KEPT_LAYERS_DIR).join(name)
    }
}
