//! Removes an untrusted directory tree without leaving it and without using disk space, because the disk may be full.
//! `std::fs::remove_dir_all` uses stack for each level, and a container can create millions of levels.
//!
//! Names are resolved one at a time relative to open directories, and links are never followed. Directories beyond a
//! fixed depth are first moved to the top, so open files, stack use and the time per step do not grow with the depth.
#![forbid(unsafe_code)]

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, RenameFlags, openat, renameat_with, rmdir, unlinkat,
};
use rustix::io::Errno;

/// The directory levels that are emptied recursively, with two open files each. Deeper ones move to the tree's root.
const MAX_IN_PLACE_DEPTH: u32 = 64;

/// Removes a directory and its contents. A missing directory is not an error, and retrying after an error is safe.
pub fn remove_tree(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    let Some(top) = open_if_exists(CWD, path)? else { return Ok(()) };
    let mut removal = TreeRemover { root_dir: &top, moved_count: 0 };
    loop {
        let moved_before = removal.moved_count;
        removal.empty_directory(top.as_fd(), 0)?;
        match rmdir(path) {
            Ok(()) | Err(Errno::NOENT) => return Ok(()),
            Err(Errno::NOTEMPTY | Errno::EXIST) if removal.moved_count > moved_before => {}
            Err(error) => return Err(error.into()),
        }
    }
}

fn open_if_exists(parent: BorrowedFd<'_>, name: impl rustix::path::Arg) -> io::Result<Option<OwnedFd>> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::RDONLY | OFlags::CLOEXEC;
    match openat(parent, name, flags, Mode::empty()) {
        Ok(directory) => Ok(Some(directory)),
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

struct TreeRemover<'a> {
    root_dir: &'a OwnedFd,
    /// The number of directories moved to the tree's root, which is also the name to try for the next one.
    moved_count: u64,
}

impl TreeRemover<'_> {
    /// Removes the contents of a directory. Subdirectories that are too deep move to the tree's root for a later pass.
    fn empty_directory(&mut self, directory: BorrowedFd<'_>, level: u32) -> io::Result<()> {
        for entry in Dir::read_from(directory)? {
            let entry = match entry {
                Err(Errno::NOENT) => break,
                other => other?,
            };
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            if entry.file_type() == FileType::Directory {
                self.remove_directory(directory, name, level)?;
                continue;
            }
            match unlinkat(directory, name, AtFlags::empty()) {
                // Another caller may be removing the same tree concurrently.
                Ok(()) | Err(Errno::NOENT) => {}
                Err(Errno::ISDIR) => self.remove_directory(directory, name, level)?,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Removes a directory. If it is nested too deeply, moves it to the tree's root for a later pass instead.
    fn remove_directory(&mut self, parent: BorrowedFd<'_>, name: &CStr, level: u32) -> io::Result<()> {
        // Most directories are empty, so try to remove the directory directly.
        if remove_if_empty(parent, name)? {
            return Ok(());
        }
        if level < MAX_IN_PLACE_DEPTH
            && let Some(directory) = open_if_exists(parent, name)?
        {
            self.empty_directory(directory.as_fd(), level + 1)?;
            if remove_if_empty(parent, name)? {
                return Ok(());
            }
        }
        self.move_to_root(parent, name)
    }

    fn move_to_root(&mut self, parent: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
        loop {
            let new_name = self.moved_count.to_string();
            self.moved_count += 1;
            match renameat_with(parent, name, self.root_dir, new_name, RenameFlags::NOREPLACE) {
                Ok(()) | Err(Errno::NOENT) => return Ok(()),
                Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Removes a directory if it is empty. Returns whether the directory no longer exists.
fn remove_if_empty(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<bool> {
    match unlinkat(parent, name, AtFlags::REMOVEDIR) {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::fs::{mkdirat, symlinkat};

    use super::*;

    /// The tree is deeper than a path or this thread's stack allows, and uses the names that `move_to_root` generates.
    #[test]
    fn a_tree_of_any_depth_is_removed_without_following_links() {
        // Use tmpfs, because some disks take milliseconds to remove each directory.
        let home = tempfile::tempdir_in("/dev/shm").unwrap();
        let (outside, tree) = (home.path().join("outside"), home.path().join("tree"));
        fs::create_dir_all(&outside).unwrap();
        fs::create_dir_all(&tree).unwrap();
        fs::write(outside.join("precious"), "").unwrap();
        let mut inner = open_if_exists(CWD, &tree).unwrap().unwrap();
        for _ in 0..5_000 {
            for name in ["0", "1", "d"] {
                mkdirat(&inner, name, Mode::RWXU).unwrap();
            }
            symlinkat(&outside, &inner, "2").unwrap();
            inner = open_if_exists(inner.as_fd(), "d").unwrap().unwrap();
        }
        let removed = tree.clone();
        let small = std::thread::Builder::new().stack_size(128 << 10);
        small.spawn(move || remove_tree(removed)).unwrap().join().unwrap().unwrap();
        remove_tree(&tree).unwrap();
        assert!(!tree.exists() && outside.join("precious").exists());
    }
}
