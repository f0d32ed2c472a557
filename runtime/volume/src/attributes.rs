//! File metadata: owner, mode, modification time, and extended attributes, which include ACLs.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use rustix::buffer::spare_capacity;
use rustix::fs::{
    AtFlags, FileType, Gid, Mode, Stat, Timespec, Timestamps, UTIME_OMIT, Uid, XattrFlags, chmod, chownat,
    fstat, getxattr, listxattr, removexattr, setxattr, utimensat,
};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::tree::Time;

/// The kernel's size limit for the list of xattr names, and for one value.
const MAX_XATTR_BYTES: usize = 64 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileAttributes {
    /// The twelve permission bits of `chmod`.
    mode: u32,
    owner: u32,
    group: u32,
    modified: Time,
    extended: Vec<(ByteBuf, ByteBuf)>,
}

impl FileAttributes {
    /// Reads the attributes of any open file, including one opened with `O_PATH`.
    pub fn read(file: impl AsFd) -> io::Result<Self> {
        let stat = fstat(&file)?;
        let path = proc_path(&file);
        let mut extended = Vec::new();
        for name in xattr_names(&path)? {
            let mut value = Vec::with_capacity(MAX_XATTR_BYTES);
            match getxattr(&*path, &*name, spare_capacity(&mut value)) {
                // The attribute was removed after it was listed.
                Err(Errno::NODATA) => continue,
                length => length?,
            };
            value.shrink_to_fit();
            extended.push((ByteBuf::from(name), ByteBuf::from(value)));
        }
        Ok(Self {
            mode: mode(&stat),
            owner: stat.st_uid,
            group: stat.st_gid,
            modified: (stat.st_mtime, stat.st_mtime_nsec as u32),
            extended,
        })
    }

    /// Sets the owner, mode, xattrs and mtime, in that order: `chown` clears setuid bits, and an ACL changes the mode.
    pub fn apply(&self, file: impl AsFd) -> io::Result<()> {
        let stat = fstat(&file)?;
        let path = proc_path(&file);
        let (owner, group) = (Uid::from_raw(self.owner), Gid::from_raw(self.group));
        if (stat.st_uid, stat.st_gid) != (self.owner, self.group) {
            chownat(&file, "", Some(owner), Some(group), AtFlags::EMPTY_PATH)?;
        }
        for name in xattr_names(&path)? {
            // A host with an SELinux policy labels every file, and refuses to remove the label.
            if name != b"security.selinux" && !self.extended.iter().any(|(wanted, _)| **wanted == *name) {
                removexattr(&*path, &*name)?;
            }
        }
        if FileType::from_raw_mode(stat.st_mode) != FileType::Symlink {
            chmod(&*path, Mode::from_raw_mode(self.mode & 0o7777))?;
        }
        for (name, value) in &self.extended {
            setxattr(&*path, &***name, value, XattrFlags::empty())?;
        }
        let time = |(seconds, nanoseconds): Time| Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() };
        let last_access = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
        let times = Timestamps { last_access, last_modification: time(self.modified) };
        Ok(utimensat(&file, "", &times, AtFlags::EMPTY_PATH)?)
    }
}

fn mode(stat: &Stat) -> u32 {
    stat.st_mode & 0o7777
}

/// Returns the `/proc` path of an open file, because the xattr calls do not accept `O_PATH` descriptors.
fn proc_path(file: &impl AsFd) -> String {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd())
}

fn xattr_names(path: &str) -> io::Result<Vec<Vec<u8>>> {
    let mut list = Vec::with_capacity(MAX_XATTR_BYTES);
    match listxattr(path, spare_capacity(&mut list)) {
        Err(Errno::OPNOTSUPP) => return Ok(Vec::new()),
        length => length?,
    };
    Ok(list.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
}
