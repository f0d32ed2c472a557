//! Reads each mounted project path once, and answers the translation's questions from that reading.

use std::collections::BTreeMap;
use std::path::Path;

use swarm_compose::cluster::{ExistingVolume, LocalPathKind, MountSource, Translation, TranslationContext};
use swarm_model::{PathStorage, SystemFields};

use super::lost_data::is_placeholder;
use crate::deploy::local_files::{classify_encoded_text, classify_git_directory, classify_path, host_path};
use crate::deploy::seed_volumes::{self, Volumes};
use crate::failure::{Failure, Result};

/// By absolute path.
pub type LocalPaths = BTreeMap<String, LocalPath>;

pub struct LocalPath {
    kind: LocalPathKind,
    /// The upload for a writable path that is tracked by git, or is text in another encoding.
    upload: Option<LocalPathKind>,
    /// Why the directory's repository cannot be read. Such a directory is translated as a volume.
    git_failure: Option<Failure>,
    can_sync: bool,
    pub is_file: bool,
    pub is_placeholder: bool,
}

pub fn read(translation: &Translation<'_>, volumes: &Volumes) -> LocalPaths {
    let mut paths = LocalPaths::new();
    // Inner paths come first.
    for source in Vec::from_iter(translation.mount_sources()).into_iter().rev() {
        let is_stored = volumes.get(&source.dedicated_volume).is_some_and(|it| host_path(it).is_none());
        let mut inner = paths.iter().filter(|(path, _)| Path::new(path).starts_with(&source.path));
        let has_uploads = inner.any(|(_, it)| {
            matches!(it.upload.as_ref().unwrap_or(&it.kind), LocalPathKind::UploadedDirectory(_))
        });
        let can_sync = has_uploads && !is_stored && seed_volumes::can_sync(&source.path);
        paths.insert(source.path.clone(), LocalPath { can_sync, ..read_path(&source, is_stored) });
    }
    paths
}

fn read_path(MountSource { path, is_written, stated, .. }: &MountSource, is_stored: bool) -> LocalPath {
    let kind = match stated {
        Some(PathStorage::Volume) if Path::new(path).is_file() => {
            LocalPathKind::DataFile { reason: "listed in x-swarm.storage" }
        }
        Some(PathStorage::Volume) => classify_path(path, true),
        Some(PathStorage::Upload) => classify_path(path, false),
        Some(PathStorage::Direct) | None => classify_path(path, *is_written),
    };
    let upload = match kind {
        _ if is_stored || stated.is_some() => Ok(None),
        LocalPathKind::DataFile { .. } => Ok(classify_encoded_text(path)),
        LocalPathKind::DataDirectory { .. } => classify_git_directory(path).map(|it| it.ok()),
        _ => Ok(None),
    };
    let git_failure = upload.as_ref().err().map(|error| {
        let path = seed_volumes::display_path(path);
        Failure::failed(format!("cannot tell whether git tracks {path}, which decides where it is stored"))
            .cause(error.to_string())
            .hint(format!(
                "install git or repair the repository, or state volume or upload in the Compose file, \
                 e.g. `x-swarm: {{storage: {{{path}: volume}}}}`"
            ))
    });
    let is_file = std::fs::metadata(path).is_ok_and(|it| !it.is_dir());
    LocalPath {
        kind,
        upload: upload.ok().flatten(),
        git_failure,
        can_sync: false,
        is_file,
        is_placeholder: is_placeholder(path),
    }
}

/// Fails if the storage of a directory `depends` on a repository that cannot be read.
pub fn check_readable(paths: &LocalPaths, depends: impl Fn(&str) -> bool) -> Result<()> {
    paths.iter().find_map(|(path, it)| it.git_failure.clone().filter(|_| depends(path))).map_or(Ok(()), Err)
}

pub struct Storage<'a> {
    pub paths: &'a LocalPaths,
    pub volumes: &'a Volumes,
    /// The volumes that use a node's path, and so get no upload.
    pub host_paths: BTreeMap<String, LocalPathKind>,
}

impl TranslationContext for Storage<'_> {
    fn classify_path(&self, path: &str, _is_written: bool) -> LocalPathKind {
        self.paths[path].kind.clone()
    }

    fn tracked_files(&self, path: &str) -> Option<LocalPathKind> {
        self.paths[path].upload.clone()
    }

    fn classify_encoded_text(&self, path: &str) -> Option<LocalPathKind> {
        self.tracked_files(path)
    }

    fn can_sync(&self, path: &str) -> bool {
        self.paths.get(path).is_some_and(|it| it.can_sync)
    }

    fn host_path(&self, volume: &str) -> Option<LocalPathKind> {
        self.host_paths.get(volume).cloned()
    }

    fn volume(&self, name: &str) -> Option<ExistingVolume> {
        self.volumes.get(name).map(|volume| ExistingVolume {
            is_mounted: !volume.services.is_empty(),
            receives_edits: volume.labels.upload_hashes().is_some(),
        })
    }
}
