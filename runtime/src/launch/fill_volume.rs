//! A volume that is empty gets what the image has in its place, with owners, modes and times, as with Docker.
//!
//! Other containers may write to the volume meanwhile, and the image is not to be trusted either: every name is resolved below
//! an open directory, and no link is followed.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, Dir, FileType, FlockOperation, Gid, Mode, OFlags, RenameFlags, Stat, Timespec, Timestamps, Uid,
    XattrFlags, chownat, fchmod, fchown, fgetxattr, flistxattr, flock, fsetxattr, fstat, futimens, mkdirat,
    openat, readlinkat, renameat, renameat_with, statat, symlinkat, syncfs, unlinkat, utimensat,
};
use rustix::io::Errno;

use super::rootfs::RootFs;

/// In a volume that is being filled: the copy, until all of it is there. Where it was left, the filling was interrupted, and begins anew.
const COPYING: &CStr = c".swarm-filling";
/// The same once it is whole and on the disk. What is in it gets its place.
const COPIED: &CStr = c".swarm-filled";
/// Levels of directories; each costs two open files.
const LEVELS: u32 = 128;
/// The kernel's own limits: of the names of a file's attributes, and of one value.
const ATTRIBUTES_BYTES: usize = 64 << 10;

/// Fills the volume that is to be mounted at `target`, if it is empty. Nothing that somebody else put there is ever touched.
pub fn fill(root: &RootFs, target: &str, volume: BorrowedFd<'_>) -> io::Result<()> {
    let volume = open_directory(volume, c".")?;
    let is_being_filled =
        |found: &[CString]| found.iter().any(|name| [COPYING, COPIED].contains(&name.as_c_str()));
    let found = entries(volume.as_fd())?;
    // Whoever uses it may hold a lock on it for as long as he likes.
    if !found.is_empty() && !is_being_filled(&found) {
        return Ok(());
    }
    // Two tasks may begin at the same time. The lock ends with this process, or when it becomes the command.
    flock(&volume, FlockOperation::LockExclusive)?;
    remove(volume.as_fd(), COPYING, 0)?;
    let found = entries(volume.as_fd())?;
    if found.is_empty() {
        let Some(image) = root.image_directory(Path::new(target))? else { return Ok(()) };
        if entries(image.as_fd())?.is_empty() {
            return dress(&volume, &fstat(&image)?, &image);
        }
        copy_image(&image, &volume)?;
    } else if !is_being_filled(&found) {
        return Ok(());
    }
    place(&volume)
}

fn copy_image(image: &OwnedFd, volume: &OwnedFd) -> io::Result<()> {
    mkdirat(volume, COPYING, Mode::RWXU)?;
    let copying = open_directory(volume.as_fd(), COPYING)?;
    for name in entries(image.as_fd())? {
        copy(image.as_fd(), copying.as_fd(), &name, 0)?;
    }
    dress(&copying, &fstat(image)?, image)?;
    syncfs(volume)?;
    Ok(renameat(volume, COPYING, volume, COPIED)?)
}

/// Gives what was copied its place, and the volume what the image's directory has beside its content.
fn place(volume: &OwnedFd) -> io::Result<()> {
    let copied = open_directory(volume.as_fd(), COPIED)?;
    let found = fstat(&copied)?;
    for name in entries(copied.as_fd())? {
        match renameat_with(&copied, &name, volume, &name, RenameFlags::NOREPLACE) {
            // Somebody used the volume before this was done.
            Err(Errno::EXIST) => {}
            placed => placed?,
        }
    }
    dress(volume, &found, &copied)?;
    remove(volume.as_fd(), COPIED, 0)?;
    Ok(futimens(volume, &times(&found))?)
}

fn open_directory(parent: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::empty())
}

fn create(parent: BorrowedFd<'_>, name: &CStr) -> Result<OwnedFd, Errno> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::RUSR | Mode::WUSR)
}

fn entries(directory: BorrowedFd<'_>) -> Result<Vec<CString>, Errno> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory)? {
        let name = entry?.file_name().to_owned();
        if name.as_c_str() != c"." && name.as_c_str() != c".." {
            names.push(name);
        }
    }
    Ok(names)
}

/// What is not there is fine.
fn remove(parent: BorrowedFd<'_>, name: &CStr, level: u32) -> io::Result<()> {
    match unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        // One more than an image may have.
        Err(Errno::ISDIR | Errno::PERM) if level <= LEVELS => {
            let directory = open_directory(parent, name)?;
            for inner in entries(directory.as_fd())? {
                remove(directory.as_fd(), &inner, level + 1)?;
            }
            Ok(unlinkat(parent, name, AtFlags::REMOVEDIR)?)
        }
        other => Ok(other?),
    }
}

/// Files, directories, links. Devices, sockets and named pipes of an image are left out.
fn copy(from: BorrowedFd<'_>, to: BorrowedFd<'_>, name: &CStr, level: u32) -> io::Result<()> {
    let found = statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?;
    match FileType::from_raw_mode(found.st_mode) {
        FileType::Directory => {
            if level == LEVELS {
                return Err(io::Error::other(format!(
                    "directories are nested more than {LEVELS} levels deep"
                )));
            }
            let source = open_directory(from, name)?;
            mkdirat(to, name, Mode::RWXU)?;
            let copied = open_directory(to, name)?;
            for inner in entries(source.as_fd())? {
                copy(source.as_fd(), copied.as_fd(), &inner, level + 1)?;
            }
            dress(&copied, &found, &source)
        }
        FileType::RegularFile => {
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let source = openat(from, name, flags, Mode::empty())?;
            let (mut source, mut copied) = (File::from(source), File::from(create(to, name)?));
            io::copy(&mut source, &mut copied)?;
            dress(&copied, &found, &source)
        }
        FileType::Symlink => {
            symlinkat(readlinkat(from, name, Vec::new())?, to, name)?;
            let (user, group) = owner(&found);
            chownat(to, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
            Ok(utimensat(to, name, &times(&found), AtFlags::SYMLINK_NOFOLLOW)?)
        }
        _ => Ok(()),
    }
}

/// Gives a file or directory what its original has beside its content. The owner first: that takes set-user-id bits away.
fn dress(copied: impl AsFd, found: &Stat, source: impl AsFd) -> io::Result<()> {
    let (user, group) = owner(found);
    fchown(&copied, Some(user), Some(group))?;
    copy_attributes(&source, &copied)?;
    fchmod(&copied, Mode::from_raw_mode(found.st_mode))?;
    Ok(futimens(&copied, &times(found))?)
}

fn owner(found: &Stat) -> (Uid, Gid) {
    (Uid::from_raw(found.st_uid), Gid::from_raw(found.st_gid))
}

fn times(found: &Stat) -> Timestamps {
    let time = |seconds, nanoseconds| Timespec { tv_sec: seconds, tv_nsec: nanoseconds as _ };
    Timestamps {
        last_access: time(found.st_atime as _, found.st_atime_nsec),
        last_modification: time(found.st_mtime as _, found.st_mtime_nsec),
    }
}

/// Extended attributes, access lists among them, as far as the volume's file system takes them.
fn copy_attributes(source: impl AsFd, copied: impl AsFd) -> io::Result<()> {
    let mut names = Vec::with_capacity(ATTRIBUTES_BYTES);
    match flistxattr(&source, rustix::buffer::spare_capacity(&mut names)) {
        Ok(_) => {}
        Err(Errno::OPNOTSUPP) => return Ok(()),
        Err(error) => return Err(error.into()),
    }
    for name in names.split_inclusive(|byte| *byte == 0) {
        let Ok(name) = CStr::from_bytes_with_nul(name) else { continue };
        let mut value = Vec::with_capacity(ATTRIBUTES_BYTES);
        fgetxattr(&source, name, rustix::buffer::spare_capacity(&mut value))?;
        match fsetxattr(&copied, name, &value, XattrFlags::empty()) {
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::PERM) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
