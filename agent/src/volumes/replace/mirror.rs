//! Updates a directory file by file while tasks read it. No task may write to it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::remove_entry;
use crate::volumes::directory::{Directory, rename};

/// The maximum directory depth. Each level holds several file descriptors open.
const MAX_DEPTH: usize = 128;
/// The name in the slot of the hard link that is about to replace a file.
const NEXT_LINK: &str = "link";

/// Fails if the volume has files that did not come with its last upload.
pub(super) fn check_unchanged(
    root: &Path,
    newest_micros: u64,
    uploaded_bytes: Option<u64>,
) -> io::Result<()> {
    let uploaded_at = UNIX_EPOCH + Duration::from_micros(newest_micros);
    let (mut pending, mut bytes) = (vec![root.to_owned()], 0);
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory)? {
            let (path, found) = entry.and_then(|it| Ok((it.path(), it.metadata()?)))?;
            if found.is_dir() {
                pending.push(path);
            } else if found.is_file() && found.len() > 0 {
                bytes += found.len();
                if found.modified()? > uploaded_at {
                    let name = path.strip_prefix(root).unwrap_or(&path).display();
                    return Err(io::Error::other(format!(
                        "{name} was written to the volume after its last upload"
                    )));
                }
            }
        }
    }
    match uploaded_bytes.is_none_or(|uploaded| uploaded == bytes) {
        true => Ok(()),
        false => Err(io::Error::other("the volume no longer has the files of its last upload")),
    }
}

/// Makes `to` equal to `from` with hard links, apart from the `kept` paths. A reader sees each file old or new.
pub(super) fn link_tree(
    from: &Directory,
    to: &Directory,
    kept: &[PathBuf],
    slot: &Directory,
) -> io::Result<()> {
    Linker { kept, slot }.link(Some(from), to, Path::new(""))?;
    slot.sync_file_system()
}

/// Fails for a tree that [`link_tree`] could not finish.
pub(super) fn check_depth(directory: &Directory, depth: usize) -> io::Result<()> {
    if depth == MAX_DEPTH {
        return Err(too_deep());
    }
    directory
        .data_names()?
        .try_for_each(|name| directory.child(name?).map_or(Ok(()), |it| check_depth(&it, depth + 1)))
}

fn too_deep() -> io::Error {
    io::Error::other(format!("directories are nested more than {MAX_DEPTH} levels deep"))
}

struct Linker<'a> {
    kept: &'a [PathBuf],
    slot: &'a Directory,
}

impl Linker<'_> {
    /// `from` is `None` for a directory that stays only because of a kept path in it.
    fn link(&self, from: Option<&Directory>, to: &Directory, path: &Path) -> io::Result<()> {
        if path.iter().count() == MAX_DEPTH {
            return Err(too_deep());
        }
        if let Some(from) = from {
            self.add_entries(from, to, path)?;
        }
        for name in to.data_names()? {
            let name = name?;
            let below = path.join(&name);
            if self.kept.contains(&below) || from.map_or(Ok(false), |from| from.has(&name))? {
                continue;
            }
            match to.child(&name).ok().filter(|_| self.kept.iter().any(|it| it.starts_with(&below))) {
                Some(child) => self.link(None, &child, &below)?,
                None => remove_entry(&to.join(&name))?,
            }
        }
        Ok(())
    }

    fn add_entries(&self, from: &Directory, to: &Directory, path: &Path) -> io::Result<()> {
        from.copy_attributes(to)?;
        for name in from.data_names()? {
            let name = name?;
            let is_directory = from.join(&name).symlink_metadata()?.is_dir();
            let is_kept = self.kept.contains(&path.join(&name));
            match to.join(&name).symlink_metadata() {
                Ok(found) if found.is_dir() && is_directory => {}
                Ok(_) if is_kept => continue,
                Ok(found) if found.is_dir() || is_directory => remove_entry(&to.join(&name))?,
                Ok(_) | Err(_) => {}
            }
            if is_directory {
                self.link(Some(&from.child(&name)?), &to.create_child(&name)?, &path.join(&name))?;
            } else {
                let link = self.slot.join(NEXT_LINK);
                remove_entry(&link)?;
                fs::hard_link(from.join(&name), &link)?;
                rename(&link, &to.join(&name))?;
            }
        }
        Ok(())
    }
}
