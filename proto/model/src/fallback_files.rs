//! The copy of a read-only project path that tasks on other nodes get while the path's node is drained or lost.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::host_access::is_normalized_path;
use crate::{ContainerSpec, FileContent, FileKey, FileKind, FileTarget, FileUse, Mount, MountKind, Volume};

/// The files of a volume's host path at the last deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FallbackFiles {
    /// The index of the log entry that stored the files.
    pub version: u64,
    /// The files by their path inside the volume.
    pub files: BTreeMap<String, FallbackFile>,
    /// The host path has changed since these files were read, and that change was deployed as an upload. A rollback must
    /// not bring it back, so tasks get these files on the path's node too.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub is_pinned: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FallbackFile {
    pub content: FileContent,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

impl FallbackFile {
    /// A file that only its owner can read is handled like a secret on the nodes.
    fn kind(&self) -> FileKind {
        if self.mode & 0o077 == 0 { FileKind::Secret } else { FileKind::Config }
    }
}

impl FallbackFiles {
    /// Each file becomes a separate mount.
    pub const MAX_FILES: usize = 200;
    pub const MAX_BYTES: u64 = 2 << 20;
    const MAX_PATH_BYTES: usize = 1024;

    pub fn size_bytes(files: &BTreeMap<String, FallbackFile>) -> u64 {
        files.values().map(|file| file.content.0.len() as u64).sum()
    }

    /// Returns the reason why `files` cannot be stored, if any.
    pub fn defect(files: &BTreeMap<String, FallbackFile>) -> Option<String> {
        if files.len() > Self::MAX_FILES || Self::size_bytes(files) > Self::MAX_BYTES {
            let (count, mebibytes) = (Self::MAX_FILES, Self::MAX_BYTES >> 20);
            return Some(format!("they exceed the limit of {count} files and {mebibytes} MiB"));
        }
        let is_valid = |path: &str, file: &FallbackFile| {
            path.len() <= Self::MAX_PATH_BYTES
                && !path.contains('\0')
                && path.split('/').all(|name| !matches!(name, "" | "."))
                && is_normalized_path(Path::new(&format!("/{path}")))
                && file.mode <= 0o777
        };
        let (path, _) = files.iter().find(|(path, file)| !is_valid(path, file))?;
        Some(format!("file {path:?} has an invalid path or mode"))
    }

    /// Splits the name of a [`FileKey`] into a volume and a path. Secrets and configs have no slash in their names.
    pub fn parse_key(key: &FileKey) -> Option<(&str, &str)> {
        key.name.split_once('/')
    }

    /// Replaces the container's mounts of `volume` with these files.
    pub fn replace_mounts(&self, volume: &str, container: &mut ContainerSpec) {
        let mut taken: Vec<String> = container.mounts.iter().map(|mount| mount.target.clone()).collect();
        taken.extend(container.files.iter().filter_map(|usage| match &usage.target {
            FileTarget::Path { path, .. } => Some(path.clone()),
            FileTarget::Env { .. } => None,
        }));
        for mount in std::mem::take(&mut container.mounts) {
            let subpath = match &mount.kind {
                MountKind::Volume { name, subpath, .. } if name == volume => subpath,
                _ => {
                    container.mounts.push(mount);
                    continue;
                }
            };
            let root = Path::new(&mount.target);
            let deeper = || taken.iter().map(Path::new).filter(|it| *it != root && it.starts_with(root));
            for (path, file) in &self.files {
                let Ok(below) = Path::new(path).strip_prefix(subpath) else { continue };
                let target = if below.as_os_str().is_empty() { root.to_owned() } else { root.join(below) };
                if !deeper().any(|other| target.starts_with(other)) {
                    let FallbackFile { uid, gid, mode, .. } = *file;
                    let name = format!("{volume}/{path}");
                    let path = target.to_string_lossy().into_owned();
                    container.files.push(FileUse {
                        file: FileKey { kind: file.kind(), name, version: self.version },
                        target: FileTarget::Path { path, uid, gid, mode, writable: false },
                    });
                }
            }
            if !self.files.contains_key(subpath) {
                // A tmpfs hides the image's files in the directory, as the volume does.
                container.mounts.push(Mount { kind: MountKind::tmpfs(None, Some(0o755)), ..mount });
            }
        }
    }
}

impl Volume {
    /// Returns the fallback files while the host path that they were read from is the volume's data.
    pub fn current_fallback_files(&self) -> Option<&FallbackFiles> {
        self.fallback_files
            .as_ref()
            .filter(|_| self.owner.node.is_some() && self.current_host_path().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(paths: &[&str]) -> BTreeMap<String, FallbackFile> {
        let file = FallbackFile { content: FileContent::default(), uid: 1, gid: 2, mode: 0o644 };
        paths.iter().map(|path| ((*path).to_owned(), file.clone())).collect()
    }

    #[test]
    fn each_mount_gets_its_files_except_those_below_another_mount() {
        let mount = |name: &str, subpath: &str, target: &str| Mount {
            kind: MountKind::Volume { name: name.to_owned(), no_copy: false, subpath: subpath.to_owned() },
            target: target.to_owned(),
            read_only: true,
        };
        let mut container = ContainerSpec {
            mounts: vec![
                mount("conf", "", "/etc/app/"),
                mount("conf", "a.conf", "/a"),
                mount("conf", "sub", "/sub"),
                mount("other", "", "/etc/app/sub"),
            ],
            ..ContainerSpec::default()
        };
        let fallback =
            FallbackFiles { version: 7, is_pinned: false, files: files(&["a.conf", "sub/b", "subway"]) };
        fallback.replace_mounts("conf", &mut container);
        let describe = |usage: &FileUse| match &usage.target {
            FileTarget::Path { path, .. } => format!("{} {path}", usage.file.name),
            FileTarget::Env { .. } => panic!("{usage:?}"),
        };
        assert_eq!(
            container.files.iter().map(describe).collect::<Vec<_>>(),
            [
                "conf/a.conf /etc/app/a.conf",
                "conf/subway /etc/app/subway",
                "conf/a.conf /a",
                "conf/sub/b /sub/b"
            ]
        );
        let targets: Vec<&str> = container.mounts.iter().map(|it| it.target.as_str()).collect();
        assert_eq!(targets, ["/etc/app/", "/sub", "/etc/app/sub"]);
        assert_eq!(container.volumes().collect::<Vec<_>>(), ["other"]);
    }

    #[test]
    fn a_path_that_leaves_the_volume_is_a_defect() {
        assert_eq!(FallbackFiles::defect(&files(&["a", "b/..c"])), None);
        for path in ["", "/a", "../a", "a/../..", "a/", "a//b", ".", "a\0"] {
            assert!(FallbackFiles::defect(&files(&[path])).is_some(), "{path:?}");
        }
    }
}
