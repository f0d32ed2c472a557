//! Directories of the host that some container was given to write to, and may have put links into.
//!
//! Who binds a path below one of them is not led out of it: `/srv/data/app`, exchanged by a neighbour for a link to `/etc`,
//! is refused. Directories are known by the paths that operators wrote, for as long as the runtime's own directory exists.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::atomic_files::{self, Durability};
use crate::spec::{ContainerSpec, Mount};

/// No container has such a name.
const FILE: &str = ".shared.json";
/// Most that is read of the file.
const FILE_LIMIT_BYTES: u64 = 64 << 20;

#[derive(Debug)]
pub struct SharedDirectories {
    file: PathBuf,
    known: Mutex<BTreeSet<PathBuf>>,
}

impl SharedDirectories {
    /// Reads what is known in the runtime's directory.
    pub fn open(root: &Path) -> io::Result<Self> {
        let file = root.join(FILE);
        let known = match atomic_files::read_bounded(&file, FILE_LIMIT_BYTES) {
            Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or_else(|error| {
                // Nothing that runs may end because of it.
                tracing::warn!(%error, file = %file.display(), "ignoring the corrupt list of host directories that containers can write to; new bind mounts \
                    may follow symbolic links that earlier containers created there");
                BTreeSet::new()
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            Err(error) => return Err(error),
        };
        Ok(Self { file, known: Mutex::new(known) })
    }

    /// The shared directories in which sources of this container's mounts lie.
    pub fn above(&self, spec: &ContainerSpec) -> Vec<PathBuf> {
        let known = self.lock();
        let lies_in = |shared: &&PathBuf| {
            sources(spec).any(|(source, _)| source != shared.as_path() && source.starts_with(shared))
        };
        known.iter().filter(lies_in).cloned().collect()
    }

    /// Remembers what this container may write to. To be called before it starts.
    pub fn learn(&self, spec: &ContainerSpec) -> io::Result<()> {
        let mut known = self.lock();
        let before = known.len();
        known.extend(sources(spec).filter(|(_, readonly)| !readonly).map(|(source, _)| source.to_owned()));
        known.extend(spec.shared.iter().cloned());
        if known.len() == before {
            return Ok(());
        }
        atomic_files::replace(&self.file, &serde_json::to_vec(&*known)?, Durability::Host)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<PathBuf>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// On the host: nobody else sees a directory of the container's own.
fn sources(spec: &ContainerSpec) -> impl Iterator<Item = (&Path, bool)> {
    spec.mounts.iter().filter_map(|mount| match mount {
        Mount::Bind { source, readonly, .. } if source.is_absolute() => Some((source.as_path(), *readonly)),
        Mount::Bind { .. } | Mount::Nfs { .. } | Mount::Tmpfs { .. } | Mount::Layers { .. } => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_shared_is_known_after_a_restart_and_a_damaged_list_stops_nobody() {
        let root = tempfile::tempdir().unwrap();
        let bind = |source: &str| {
            let mut spec = ContainerSpec::new("a", ["true"]);
            spec.mounts = vec![Mount::Bind {
                source: source.into(),
                target: "/data".to_owned(),
                readonly: false,
                from_image: false,
            }];
            spec
        };
        SharedDirectories::open(root.path()).unwrap().learn(&bind("/srv/data")).unwrap();
        let shared = SharedDirectories::open(root.path()).unwrap();
        assert_eq!(shared.above(&bind("/srv/data/app")), [PathBuf::from("/srv/data")]);
        assert!(shared.above(&bind("/srv/data")).is_empty());
        assert!(shared.above(&bind("/srv/database")).is_empty());
        std::fs::write(root.path().join(FILE), "[torn").unwrap();
        assert!(SharedDirectories::open(root.path()).unwrap().above(&bind("/srv/data/app")).is_empty());
    }
}
