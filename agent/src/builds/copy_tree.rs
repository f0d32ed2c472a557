//! Copies files from one directory tree into another as `COPY` does. Both trees are untrusted; see `access`.

mod access;
mod chmod;
mod digest;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, XattrFlags, chmodat, chownat,
    fchmod, fchown, fsetxattr, fstat, futimens, linkat, mkdirat, mknodat, openat, readlinkat, statat,
    symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;
use swarm_build::Ignore;

use access::{READ_FLAGS, check_depth, child_path, is_excluded, open_directory, read_xattrs};
pub(super) use access::{file_type, open_host_directory, open_in_root, real_path, sorted_entries};
use chmod::apply_chmod;
pub(super) use digest::Digester;

/// The maximum number of symlinks in one path, as in the kernel.
const MAX_SYMLINKS: u32 = 40;
/// The number of bytes copied between two cancellation checks.
const COPY_CHUNK_BYTES: u64 = 4 << 20;

/// The `--chown` and `--chmod` values for copied files.
#[derive(Debug, Clone, Default)]
pub(super) struct CopyOverrides {
    /// The UID and GID. `None` keeps the original owner.
    pub owner: Option<(u32, u32)>,
    /// The `--chmod` expression. `None` keeps the original mode.
    pub mode: Option<String>,
}

impl CopyOverrides {
    fn owner(&self, found: &Stat) -> (Option<Uid>, Option<Gid>) {
        let (uid, gid) = self.owner.unwrap_or((found.st_uid, found.st_gid));
        (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))
    }

    fn mode(&self, mode: u32, is_directory: bool) -> Mode {
        let mode = mode & 0o7777;
        Mode::from_raw_mode(
            self.mode.as_deref().map_or(mode, |change| apply_chmod(change, mode, is_directory)),
        )
    }
}

/// Creates a directory and its missing parents. Symlinks in the path, even dangling ones, are followed within `root`.
pub(super) fn make_directories(
    root: impl AsFd,
    path: &Path,
    overrides: &CopyOverrides,
) -> io::Result<OwnedFd> {
    make_dirs_following_links(root.as_fd(), path, overrides, &mut (0..MAX_SYMLINKS))
}

/// Like [`make_directories`]. Each followed symlink consumes one item of `links`.
fn make_dirs_following_links(
    root: BorrowedFd<'_>,
    path: &Path,
    overrides: &CopyOverrides,
    links: &mut Range<u32>,
) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY;
    let mut directory = open_in_root(root, Path::new(""), flags)?;
    let mut made = PathBuf::new();
    for part in path.iter().filter(|part| *part != "/") {
        made.push(part);
        let at = |error: Errno| io::Error::other(format!("/{}: {}", made.display(), io::Error::from(error)));
        directory = match open_in_root(root, &made, flags) {
            Err(Errno::NOENT) if let Ok(link) = readlinkat(&directory, part, Vec::new()) => {
                links.next().ok_or_else(|| at(Errno::LOOP))?;
                let target = real_path(root, &directory)?.join(OsStr::from_bytes(link.as_bytes()));
                make_dirs_following_links(root, &target, overrides, links)?
            }
            Err(Errno::NOENT) => {
                mkdirat(&directory, part, Mode::RWXU).map_err(at)?;
                let made =
                    openat(&directory, part, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
                let made = made.map_err(at)?;
                let (uid, gid) = overrides.owner.unwrap_or((0, 0));
                fchown(&made, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
                fchmod(&made, overrides.mode(0o755, true))?;
                made
            }
            other => other.map_err(at)?,
        };
    }
    Ok(directory)
}

pub(super) struct Copier<'a, P> {
    pub target: BorrowedFd<'a>,
    pub overrides: CopyOverrides,
    pub exclude: Ignore,
    /// While an archive is unpacked, the inodes of the directories that it lists explicitly. These replace existing
    /// files, and files replace existing directories. Implicit parent directories leave existing entries unchanged.
    pub archive_directories: Option<BTreeSet<u64>>,
    check_cancelled: P,
    /// The first target path of each hard-linked file, by the device and inode number of its source.
    hard_links: BTreeMap<(u64, u64), PathBuf>,
}

impl<'a, P: Fn() -> io::Result<()>> Copier<'a, P> {
    pub fn new(target: BorrowedFd<'a>, check_cancelled: P) -> Self {
        let (overrides, exclude, hard_links) = Default::default();
        Self { target, overrides, exclude, archive_directories: None, check_cancelled, hard_links }
    }

    /// Copies the contents of a directory into an existing directory.
    pub fn copy_content(&mut self, from: &OwnedFd, to: &OwnedFd) -> io::Result<()> {
        self.copy_entries(from, to, "", 0)
    }

    /// Opens the directory `path` in the target. A missing directory is created with the mode, owner and attributes of `from`.
    pub fn copy_parent(&self, from: &OwnedFd, path: &Path) -> io::Result<OwnedFd> {
        if let Ok(existing) = open_in_root(self.target, path, OFlags::RDONLY | OFlags::DIRECTORY) {
            return Ok(existing);
        }
        let created = make_directories(self.target, path, &self.overrides)?;
        self.copy_metadata(&created, &fstat(from)?, from)?;
        Ok(created)
    }

    fn copy_entries(&mut self, from: &OwnedFd, to: &OwnedFd, relative: &str, depth: u32) -> io::Result<()> {
        for name in sorted_entries(from)? {
            self.copy(from.as_fd(), &name, to.as_fd(), &name, &child_path(relative, &name), depth)?;
        }
        Ok(())
    }

    /// Copies one file or directory to `new_name`. The exclude patterns are matched against `relative`.
    pub fn copy(
        &mut self,
        from: BorrowedFd<'_>,
        name: &CStr,
        to: BorrowedFd<'_>,
        new_name: &CStr,
        relative: &str,
        depth: u32,
    ) -> io::Result<()> {
        (self.check_cancelled)()?;
        let at = |error: io::Error| match error.get_ref().is_some_and(|it| it.is::<PathError>()) {
            true => error,
            false => io::Error::new(error.kind(), PathError(relative.to_owned(), error)),
        };
        let found = statat(from, name, AtFlags::SYMLINK_NOFOLLOW).map_err(|error| at(error.into()))?;
        let is_directory = file_type(&found) == FileType::Directory;
        if is_excluded(&self.exclude, relative, is_directory) {
            return Ok(());
        }
        let copied = match is_directory {
            true => self.copy_directory(from, name, to, new_name, relative, depth, &found),
            false => self.copy_file(from, name, to, new_name, &found),
        };
        copied.map_err(at)
    }

    #[expect(
        clippy::too_many_arguments,
        reason = "the source and the target each need a directory and a name"
    )]
    fn copy_directory(
        &mut self,
        from: BorrowedFd<'_>,
        name: &CStr,
        to: BorrowedFd<'_>,
        new_name: &CStr,
        relative: &str,
        depth: u32,
        found: &Stat,
    ) -> io::Result<()> {
        check_depth(depth)?;
        let is_new = match mkdirat(to, new_name, Mode::RWXU) {
            Ok(()) => true,
            Err(Errno::EXIST) => false,
            Err(error) => return Err(error.into()),
        };
        let source = open_directory(from, name)?;
        if !is_new && self.archive_directories.as_ref().is_some_and(|named| !named.contains(&found.st_ino)) {
            let path = real_path(self.target, to)?.join(OsStr::from_bytes(new_name.to_bytes()));
            let existing = make_directories(self.target, &path, &self.overrides)?;
            return self.copy_entries(&source, &existing, relative, depth + 1);
        }
        let mut copied = open_directory(to, new_name);
        if self.archive_directories.is_some() && matches!(copied, Err(Errno::NOTDIR | Errno::LOOP)) {
            unlinkat(to, new_name, AtFlags::empty())?;
            mkdirat(to, new_name, Mode::RWXU)?;
            copied = open_directory(to, new_name);
        }
        let copied = copied.map_err(|error| match error {
            Errno::NOTDIR | Errno::LOOP => io::Error::other("cannot copy to non-directory"),
            error => error.into(),
        })?;
        self.copy_entries(&source, &copied, relative, depth + 1)?;
        // This excluded directory was only entered to find re-included files, and it has none.
        if self.exclude.excludes(relative) && is_new && sorted_entries(&copied)?.is_empty() {
            return Ok(unlinkat(to, new_name, AtFlags::REMOVEDIR)?);
        }
        self.copy_metadata(&copied, found, &source)
    }

    fn copy_file(
        &mut self,
        from: BorrowedFd<'_>,
        name: &CStr,
        to: BorrowedFd<'_>,
        new_name: &CStr,
        found: &Stat,
    ) -> io::Result<()> {
        match unlinkat(to, new_name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::ISDIR | Errno::PERM) if self.archive_directories.is_some() => {
                remove_directory(to, new_name, 0)?
            }
            Err(Errno::ISDIR | Errno::PERM) => {
                return Err(io::Error::other(
                    "a directory with the same name already exists at the destination",
                ));
            }
            Err(error) => return Err(error.into()),
        }
        if found.st_nlink > 1 {
            let number = (found.st_dev, found.st_ino);
            // A parent of the first hard link may have become a symlink since, so resolve it within the root.
            if let Some(first) = self.hard_links.get(&number)
                && let (Some(parent), Some(name)) = (first.parent(), first.file_name())
                && let Ok(parent) = open_in_root(self.target, parent, OFlags::PATH | OFlags::DIRECTORY)
                && linkat(parent, name, to, new_name, AtFlags::empty()).is_ok()
            {
                return Ok(());
            }
            let path = real_path(self.target, to)?.join(OsStr::from_bytes(new_name.to_bytes()));
            self.hard_links.insert(number, path);
        }
        let (user, group) = self.overrides.owner(found);
        match file_type(found) {
            FileType::RegularFile => {
                let source = File::from(openat(from, name, READ_FLAGS, Mode::empty())?);
                let flags =
                    OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let mut copied = File::from(openat(to, new_name, flags, Mode::RUSR | Mode::WUSR)?);
                while io::copy(&mut (&source).take(COPY_CHUNK_BYTES), &mut copied)? == COPY_CHUNK_BYTES {
                    (self.check_cancelled)()?;
                }
                return self.copy_metadata(&copied, found, &source);
            }
            FileType::Symlink => symlinkat(readlinkat(from, name, Vec::new())?, to, new_name)?,
            // A socket is useless without the process that created it.
            FileType::Socket => return Ok(()),
            other => {
                mknodat(to, new_name, other, Mode::RUSR | Mode::WUSR, found.st_rdev)?;
                chmodat(to, new_name, self.overrides.mode(found.st_mode, false), AtFlags::empty())?;
            }
        }
        chownat(to, new_name, user, group, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(utimensat(to, new_name, &to_timestamps(found), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// Sets the owner, attributes, mode and times. The owner is first: `chown` clears setuid bits and capabilities.
    fn copy_metadata(&self, copied: impl AsFd, found: &Stat, source: impl AsFd) -> io::Result<()> {
        let (user, group) = self.overrides.owner(found);
        fchown(&copied, user, group)?;
        copy_attributes(&source, &copied)?;
        fchmod(&copied, self.overrides.mode(found.st_mode, file_type(found) == FileType::Directory))?;
        Ok(futimens(&copied, &to_timestamps(found))?)
    }
}

fn remove_directory(parent: BorrowedFd<'_>, name: &CStr, depth: u32) -> io::Result<()> {
    check_depth(depth)?;
    let directory = open_directory(parent, name)?;
    for name in sorted_entries(&directory)? {
        match unlinkat(&directory, &name, AtFlags::empty()) {
            Err(Errno::ISDIR | Errno::PERM) => remove_directory(directory.as_fd(), &name, depth + 1)?,
            removed => removed?,
        }
    }
    Ok(unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}

fn to_timestamps(found: &Stat) -> Timestamps {
    let time = |seconds, nanoseconds| Timespec { tv_sec: seconds, tv_nsec: nanoseconds as _ };
    Timestamps {
        last_access: time(found.st_atime as _, found.st_atime_nsec),
        last_modification: time(found.st_mtime as _, found.st_mtime_nsec),
    }
}

fn copy_attributes(source: impl AsFd, copied: impl AsFd) -> io::Result<()> {
    for (name, value) in read_xattrs(source)? {
        match fsetxattr(&copied, &name[..], &value, XattrFlags::empty()) {
            Ok(()) | Err(Errno::OPNOTSUPP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// An error that already names its file, so the parent directories do not add their paths.
#[derive(Debug, thiserror::Error)]
#[error("/{0}: {1}")]
struct PathError(String, io::Error);

#[cfg(test)]
mod tests {
    use swarm_image::MAX_LAYER_BYTES;

    use super::*;

    fn digest(directory: &Path, check_cancelled: impl Fn() -> io::Result<()>) -> io::Result<String> {
        let mut digester = Digester::new(check_cancelled);
        digester.add(open_host_directory(directory)?, Path::new(""), &Ignore::default())?;
        Ok(digester.finish())
    }

    #[test]
    fn an_attribute_that_is_copied_changes_the_digest() {
        let directory = tempfile::tempdir().unwrap();
        let file = File::create(directory.path().join("program")).unwrap();
        let before = digest(directory.path(), || Ok(())).unwrap();
        fsetxattr(&file, "user.note", b"text", XattrFlags::empty()).unwrap();
        assert_ne!(digest(directory.path(), || Ok(())).unwrap(), before);
    }

    #[test]
    fn an_oversized_file_is_rejected_unread_and_a_large_copy_can_be_cancelled() {
        let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let file = File::create(from.path().join("sparse")).unwrap();
        file.set_len(MAX_LAYER_BYTES + 1).unwrap();
        assert!(
            digest(from.path(), || Ok(())).unwrap_err().to_string().contains("exceed the limit of 64 GiB")
        );
        file.set_len(8 * COPY_CHUNK_BYTES).unwrap();
        let checks = std::cell::Cell::new(0);
        let check_cancelled =
            || if checks.replace(checks.get() + 1) < 2 { Ok(()) } else { Err(io::Error::other("no")) };
        assert!(digest(from.path(), check_cancelled).is_err());
        checks.set(0);
        let target = open_host_directory(to.path()).unwrap();
        let mut copier = Copier::new(target.as_fd(), check_cancelled);
        assert!(copier.copy_content(&open_host_directory(from.path()).unwrap(), &target).is_err());
        assert_eq!(to.path().join("sparse").metadata().unwrap().len(), 2 * COPY_CHUNK_BYTES);
    }

    #[test]
    fn a_hard_link_never_points_to_a_file_outside_the_target() {
        let [from, to, outside] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let write = |path: PathBuf, text| {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write(outside.path().join("key"), "the node's");
        write(to.path().join("real/other"), "");
        std::os::unix::fs::symlink("real", to.path().join("a")).unwrap();
        write(from.path().join("a/key"), "own");
        std::os::unix::fs::symlink(outside.path(), from.path().join("real")).unwrap();
        std::fs::hard_link(from.path().join("a/key"), from.path().join("z")).unwrap();
        let target = open_host_directory(to.path()).unwrap();
        let mut copier = Copier::new(target.as_fd(), || Ok(()));
        copier.archive_directories = Some(BTreeSet::new());
        copier.copy_content(&open_host_directory(from.path()).unwrap(), &target).unwrap();
        assert_eq!(std::fs::read_to_string(to.path().join("z")).unwrap(), "own");
    }
}
