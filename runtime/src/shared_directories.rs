//! Tracks the host directories that any container could write to, and that may therefore contain malicious symlinks.
//!
//! A bind source below such a directory must not resolve outside it. For example, `/srv/data/app` is rejected if
//! another container replaced it with a symlink to `/etc`. Directories are recorded by the paths that operators
//! specified, and are forgotten only on request.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::atomic_files::{self, Durability};
use crate::spec::{ContainerSpec, Mount};

/// The file is in the runtime's root. The name cannot collide with a container ID.
const LIST_FILE_NAME: &str = ".shared.json";
const MAX_FILE_BYTES: u64 = 64 << 20;

#[derive(Debug)]
pub struct SharedDirectories {
    file: PathBuf,
    paths: Mutex<BTreeSet<PathBuf>>,
}

impl SharedDirectories {
    pub fn open(root: &Path) -> io::Result<Self> {
        let file = root.join(LIST_FILE_NAME);
        let paths = match atomic_files::read_bounded(&file, MAX_FILE_BYTES) {
            Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or_else(|error| {
                // A corrupt list must not affect running containers.
                tracing::warn!(%error, file = %file.display(), "ignoring the corrupt list of host directories that containers can write to; new bind mounts \
                    may follow symbolic links that earlier containers created there");
                BTreeSet::new()
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            Err(error) => return Err(error),
        };
        Ok(Self { file, paths: Mutex::new(paths) })
    }

    /// Returns the directories that containers can write to and that contain a bind source of this container.
    pub fn dirs_containing_sources(&self, spec: &ContainerSpec) -> Vec<PathBuf> {
        let paths = self.lock();
        let contains_source = |shared: &&PathBuf| {
            host_sources(spec).any(|(source, _)| source != shared.as_path() && source.starts_with(shared))
        };
        paths.iter().filter(contains_source).cloned().collect()
    }

    /// Records the directories that this container can write to. Call this before the container starts.
    pub fn record_writable(&self, spec: &ContainerSpec) -> io::Result<()> {
        let mut paths = self.lock();
        let before = paths.len();
        paths.extend(
            host_sources(spec).filter(|(_, readonly)| !readonly).map(|(source, _)| source.to_owned()),
        );
        paths.extend(spec.shared.iter().cloned());
        if paths.len() == before {
            return Ok(());
        }
        atomic_files::replace(&self.file, &serde_json::to_vec(&*paths)?, Durability::Host)
    }

    /// Forgets `directory` and the paths below it, unless it still exists.
    pub fn forget_removed(&self, directory: &Path) -> io::Result<()> {
        let mut paths = self.lock();
        if directory.try_exists()? || !paths.iter().any(|path| path.starts_with(directory)) {
            return Ok(());
        }
        paths.retain(|path| !path.starts_with(directory));
        atomic_files::replace(&self.file, &serde_json::to_vec(&*paths)?, Durability::Host)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<PathBuf>> {
        self.paths.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns host paths and their read-only flags. Private directories are omitted: no other container can access them.
fn host_sources(spec: &ContainerSpec) -> impl Iterator<Item = (&Path, bool)> {
    spec.mounts.iter().filter_map(|mount| match mount {
        Mount::Bind { source, readonly, .. } if source.is_absolute() => Some((source.as_path(), *readonly)),
        Mount::Bind { .. } | Mount::Nfs { .. } | Mount::Tmpfs { .. } | Mount::Layers { .. } => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_survives_a_restart_and_a_corrupt_list_is_ignored() {
        let root = tempfile::tempdir().unwrap();
        let bind = |source: &str| {
            let mut spec = ContainerSpec::new("a", ["true"]);
            spec.mounts = vec![Mount::Bind {
                source: source.into(),
                target: "/data".to_owned(),
                readonly: false,
                from_image: false,
                flags: crate::BindFlags::default(),
            }];
            spec
        };
        SharedDirectories::open(root.path()).unwrap().record_writable(&bind("/srv/data")).unwrap();
        let shared = SharedDirectories::open(root.path()).unwrap();
        assert_eq!(shared.dirs_containing_sources(&bind("/srv/data/app")), [PathBuf::from("/srv/data")]);
        assert!(shared.dirs_containing_sources(&bind("/srv/data")).is_empty());
        assert!(shared.dirs_containing_sources(&bind("/srv/database")).is_empty());
        for (directory, remaining) in [(root.path().to_owned(), 2), (root.path().join("removed"), 2)] {
            shared.record_writable(&bind(directory.to_str().unwrap())).unwrap();
            shared.forget_removed(&directory).unwrap();
            assert_eq!(SharedDirectories::open(root.path()).unwrap().lock().len(), remaining);
        }
        std::fs::write(root.path().join(LIST_FILE_NAME), "[torn").unwrap();
        let reopened = SharedDirectories::open(root.path()).unwrap();
        assert!(reopened.dirs_containing_sources(&bind("/srv/data/app")).is_empty());
    }
}
