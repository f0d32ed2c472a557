//! Reads a container's file system without its mounts: as a whole, as a layer, or as a list of changes.
//!
//! The container may be running, so its files are read only by threads that are confined to them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use swarm_errors::if_found;
use swarm_image::pack_plain_layer;
use swarm_model::Assignment;
use swarm_proto::v1::copy_from_task::Content;
use swarm_remove::remove_tree;
use swarm_runtime::{MergedLayers, read_layer, stored_bytes};

use super::LocalNode;
use crate::volumes::MAX_COUNTED_FILES;

/// The directory for the empty upper layers that overlayfs needs.
const SCRATCH_DIRECTORY: &str = "containers/.scratch";
/// The limit for the memory that a list of changes takes. Each path counts with a fixed overhead.
const MAX_CHANGES_BYTES: usize = 64 << 20;
const CHANGE_OVERHEAD_BYTES: usize = 64;
/// The runtime creates these paths if the image lacks them. As in Docker, they are not changes.
const MOUNT_POINTS: [&str; 6] = ["/dev", "/proc", "/sys", "/etc/hosts", "/etc/hostname", "/etc/resolv.conf"];

pub async fn read(
    node: Arc<LocalNode>,
    assignment: Arc<Assignment>,
    content: Content,
    mut out: Box<dyn Write + Send>,
) -> Result<(), String> {
    let container = &assignment.spec.container;
    if container.private_users && matches!(content, Content::FileSystem | Content::Layer) {
        return Err("exporting the files of a container with a user namespace is not supported".to_owned());
    }
    let image = match content {
        Content::FileSystem | Content::Changes => Some(
            node.images.ensure_ready(&container.image, |_| {}).await.map_err(|error| error.to_string())?,
        ),
        Content::Path | Content::Layer | Content::Size => None,
    };
    let work = move || {
        // A standalone container that an older agent started has its own layer instead of a link to a kept layer.
        let own = node.runtime.writable_layer(&assignment.task.to_string()).filter(|it| !it.is_symlink());
        let layer = match own {
            Some(layer) => layer,
            None if assignment.keeps_container_files() => {
                node.runtime.kept_layer(&assignment.service.to_string())?
            }
            None => return Err(io::Error::other("they were deleted when its task ended")),
        };
        let (root, mut layers) =
            (Path::new("/"), image.as_ref().map(|it| it.layers.clone()).unwrap_or_default());
        match content {
            Content::Path => return Err(io::ErrorKind::Unsupported.into()),
            Content::Size => write!(out, "{}", stored_bytes(&layer, MAX_COUNTED_FILES)?.0)?,
            Content::Layer => read_layer(&layer, || pack_plain_layer(root, &mut out))?,
            Content::FileSystem => {
                layers.push(layer);
                read_merged(&node, &layers, || pack_plain_layer(root, &mut out))?;
            }
            Content::Changes => {
                let entries = read_layer(&layer, || list_layer(root))?;
                for (path, change) in read_merged(&node, &layers, || compare(entries, root))? {
                    out.write_all(&[&[change as u8][..], path.as_os_str().as_bytes(), &[0][..]].concat())?;
                }
            }
        }
        out.flush()
    };
    let done = tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?;
    done.map_err(|error| format!("cannot read the container's files: {error}"))
}

/// Removes the directories that an earlier agent left. They are almost empty, so an error is ignored.
pub(super) fn remove_scratch_directories(node: &LocalNode) {
    let _ = remove_tree(node.config.directory.join(SCRATCH_DIRECTORY));
}

fn read_merged<T: Send>(
    node: &LocalNode,
    layers: &[PathBuf],
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let scratch = node.config.directory.join(SCRATCH_DIRECTORY).join(rand::random::<u64>().to_string());
    let result = MergedLayers::mount(layers, &scratch).and_then(|merged| merged.read(work));
    let _ = remove_tree(scratch);
    result
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LayerEntry {
    Present,
    Whiteout,
    /// A directory that hides the contents of the image's directory.
    Opaque,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Change {
    Added = b'A',
    Changed = b'C',
    Deleted = b'D',
}

/// Lists a writable layer by the paths in the container. Files that are deleted during the walk are skipped.
fn list_layer(root: &Path) -> io::Result<BTreeMap<PathBuf, LayerEntry>> {
    let (mut entries, mut bytes) = (BTreeMap::new(), 0);
    let mut pending = vec![(root.to_owned(), PathBuf::from("/"), false)];
    while let Some((directory, name, is_in_opaque)) = pending.pop() {
        for child in read_directory(&directory)? {
            let child = child?;
            let path = name.join(child.file_name());
            let Some(found) = if_found(child.metadata())? else { continue };
            if MOUNT_POINTS.iter().any(|it| path == Path::new(it)) {
                continue;
            }
            bytes += path.as_os_str().len() + CHANGE_OVERHEAD_BYTES;
            if bytes > MAX_CHANGES_BYTES {
                return Err(io::Error::other("too many files have changed to list them"));
            }
            let mut entry = LayerEntry::Present;
            if found.is_dir() {
                let mut value = [0];
                let read = rustix::fs::lgetxattr(child.path(), "trusted.overlay.opaque", &mut value[..]);
                if is_in_opaque || read.is_ok() && value == *b"y" {
                    entry = LayerEntry::Opaque;
                }
                pending.push((child.path(), path.clone(), entry == LayerEntry::Opaque));
            } else if found.file_type().is_char_device() && found.rdev() == 0 {
                entry = LayerEntry::Whiteout;
            }
            entries.insert(path, entry);
        }
    }
    let etc = Path::new("/etc");
    if entries.get(etc) == Some(&LayerEntry::Present) && !entries.keys().any(|it| it.parent() == Some(etc)) {
        entries.remove(etc);
    }
    Ok(entries)
}

/// Compares the entries of a writable layer with the image's files in `image`.
fn compare(entries: BTreeMap<PathBuf, LayerEntry>, image: &Path) -> io::Result<BTreeMap<PathBuf, Change>> {
    let mut changes = BTreeMap::new();
    // Only real directories are searched, because a directory of the layer may replace a symlink of the image.
    let mut directories = BTreeSet::from([PathBuf::from("/")]);
    // A directory sorts before its contents, whose entries then replace the deletions that it implies.
    for (path, entry) in entries {
        let in_image = image.join(path.strip_prefix("/").unwrap_or(&path));
        let has_parent = path.parent().is_some_and(|parent| directories.contains(parent));
        let original = has_parent.then(|| fs::symlink_metadata(&in_image).ok()).flatten();
        if original.as_ref().is_some_and(fs::Metadata::is_dir) {
            directories.insert(path.clone());
            if entry == LayerEntry::Opaque {
                for child in read_directory(&in_image)? {
                    changes.insert(path.join(child?.file_name()), Change::Deleted);
                }
            }
        }
        let change = match (entry, original) {
            (LayerEntry::Whiteout, _) => Change::Deleted,
            (LayerEntry::Present | LayerEntry::Opaque, Some(_)) => Change::Changed,
            (LayerEntry::Present | LayerEntry::Opaque, None) => Change::Added,
        };
        changes.insert(path, change);
    }
    Ok(changes)
}

/// Reads a directory. A directory that was deleted meanwhile is empty.
fn read_directory(path: &Path) -> io::Result<impl Iterator<Item = io::Result<fs::DirEntry>> + use<>> {
    let entries = if_found(fs::read_dir(path))?;
    Ok(entries.into_iter().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(files: &[&str]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for file in files.iter().map(|it| root.path().join(it)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        root
    }

    #[test]
    fn changes_are_relative_to_the_image() {
        let image = tree(&["bin/sh", "bin/ls", "etc/passwd", "var/old", "var/again"]);
        std::os::unix::fs::symlink("bin", image.path().join("link")).unwrap();
        let layer = tree(&["bin/sh", "etc/hosts", "link/sh", "new/file", "proc/x", "var/again"]);
        let mut entries = list_layer(layer.path()).unwrap();
        entries.extend([("/bin/ls".into(), LayerEntry::Whiteout), ("/var".into(), LayerEntry::Opaque)]);
        let changes = compare(entries, image.path()).unwrap();
        let line =
            |(path, change): (PathBuf, Change)| format!("{}{}", char::from(change as u8), path.display());
        assert_eq!(
            changes.into_iter().map(line).collect::<Vec<_>>().join(" "),
            "C/bin D/bin/ls C/bin/sh C/link A/link/sh A/new A/new/file C/var C/var/again D/var/old"
        );
    }
}
