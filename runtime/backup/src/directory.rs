//! Stores backups in a directory, e.g. on a NAS. Others may also write there, so no symlink below it is followed.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{
    AtFlags, CWD, Dir, Mode, OFlags, ResolveFlags, fstat, fstatvfs, mkdirat, openat, openat2, renameat, stat,
    statat, unlinkat,
};
use rustix::io::Errno;

use crate::{KEEP_FREE_BYTES, Store, Upload};

/// The interval for syncs, so that other writers to the disk do not wait behind a whole backup.
const SYNC_EVERY_BYTES: u64 = 32 << 20;
/// The suffix of a file that is still being written. Its name also starts with a dot.
const PART_SUFFIX: &str = ".part";
/// A partial file that has not been modified for this long is from an interrupted backup.
const MAX_PART_FILE_AGE: Duration = Duration::from_secs(24 * 3600);

/// The error for a destination that exists, but has no directory for the name.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoBackups(String);

pub(crate) struct DirectoryStore {
    /// The directory that holds the backups of one name.
    directory: OwnedFd,
    path: PathBuf,
    /// Whether the directory is on the same disk as the volumes, where free space must be preserved.
    shares_volume_disk: bool,
}

impl DirectoryStore {
    pub fn open(
        path: &Path,
        shared: &[PathBuf],
        protected_path: &Path,
        name: &str,
        create: bool,
    ) -> io::Result<Self> {
        let backup_dir = path.join(name);
        let found = open_destination(path, shared).map_err(|error| describe_error(error, path))?;
        if create {
            match mkdirat(&found, name, Mode::RWXU) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(describe_error(error, &backup_dir)),
            }
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let directory = openat(&found, name, flags, Mode::empty()).map_err(|error| match error {
            Errno::NOENT => {
                io::Error::other(NoBackups(format!("{} contains no backups of {name}", path.display())))
            }
            _ => describe_error(error, &backup_dir),
        })?;
        let disk = fstat(&directory)?.st_dev;
        let shares_volume_disk = stat(protected_path).is_ok_and(|beside| beside.st_dev == disk);
        Ok(Self { directory, path: backup_dir, shares_volume_disk })
    }

    fn list_files(&self) -> io::Result<Vec<(String, rustix::fs::Stat)>> {
        let mut files = Vec::new();
        for entry in Dir::read_from(&self.directory)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().to_str() else { continue };
            match statat(&self.directory, name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(found) if rustix::fs::FileType::from_raw_mode(found.st_mode).is_file() => {
                    files.push((name.to_owned(), found));
                }
                // The file may have been deleted meanwhile.
                Ok(_) | Err(Errno::NOENT) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(files)
    }

    /// `now` is the time of a new file, because a NAS stamps files with its own clock.
    fn remove_stale_uploads(&self, now: i64) -> io::Result<()> {
        for (name, found) in self.list_files()? {
            let age = Duration::from_secs(u64::try_from(now.saturating_sub(found.st_mtime)).unwrap_or(0));
            if name.starts_with('.') && name.ends_with(PART_SUFFIX) && age > MAX_PART_FILE_AGE {
                self.remove(&name)?;
            }
        }
        Ok(())
    }

    fn check_free_space(&self) -> io::Result<()> {
        let stats = fstatvfs(&self.directory)?;
        if self.shares_volume_disk && stats.f_bavail.saturating_mul(stats.f_frsize) < KEEP_FREE_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!(
                    "{} is on the same disk as the volumes, and less than {} MiB is free; free up \
                     space or back up to another disk",
                    self.path.display(),
                    KEEP_FREE_BYTES >> 20
                ),
            ));
        }
        Ok(())
    }
}

/// Follows symlinks, except those that lead out of a `shared` directory, where users other than root can create them.
fn open_destination(path: &Path, shared: &[PathBuf]) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    // Use the outermost shared directory, because a process that writes to it may have replaced the inner ones.
    let outermost = shared.iter().filter(|shared| path.starts_with(shared)).min();
    let Some((outermost, below)) = outermost.and_then(|it| Some((it, path.strip_prefix(it).ok()?))) else {
        return openat(CWD, path, flags, Mode::empty());
    };
    let directory = openat(CWD, outermost, flags, Mode::empty())?;
    match below.as_os_str().is_empty() {
        true => Ok(directory),
        false => openat2(directory, below, flags, Mode::empty(), ResolveFlags::BENEATH),
    }
}

fn describe_error(error: Errno, path: &Path) -> io::Error {
    let error = io::Error::from(error);
    let reason = match error.kind() {
        io::ErrorKind::NotFound => "does not exist on this node; is it mounted?".to_owned(),
        io::ErrorKind::NotADirectory => "is not a directory".to_owned(),
        _ => format!("cannot be used: {error}"),
    };
    io::Error::new(error.kind(), format!("{} {reason}", path.display()))
}

impl Store for DirectoryStore {
    fn files(&self) -> io::Result<Vec<(String, u64)>> {
        let files = self.list_files()?.into_iter();
        Ok(files.map(|(name, found)| (name, u64::try_from(found.st_size).unwrap_or(0))).collect())
    }

    fn shares_volume_disk(&self) -> bool {
        self.shares_volume_disk
    }

    fn read(&self, file: &str) -> io::Result<Box<dyn Read + '_>> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(Box::new(File::from(openat(&self.directory, file, flags, Mode::empty())?)))
    }

    fn write(&self, final_name: &str) -> io::Result<Box<dyn Upload + '_>> {
        // The time makes the name unique, because an interrupted upload of the same layer may have left its file.
        let part_name =
            format!(".{final_name}.{}{PART_SUFFIX}", UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let output = openat(&self.directory, &part_name, flags, Mode::RUSR | Mode::WUSR);
        let output = File::from(output.map_err(|error| describe_error(error, &self.path))?);
        let final_name = final_name.to_owned();
        let upload = FileUpload {
            store: self,
            output,
            part_name,
            final_name,
            bytes: 0,
            unsynced_bytes: 0,
            is_done: false,
        };
        self.remove_stale_uploads(fstat(&upload.output)?.st_mtime)?;
        self.check_free_space()?;
        Ok(Box::new(upload))
    }

    fn remove(&self, file: &str) -> io::Result<()> {
        match unlinkat(&self.directory, file, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

struct FileUpload<'a> {
    store: &'a DirectoryStore,
    output: File,
    part_name: String,
    final_name: String,
    bytes: u64,
    unsynced_bytes: u64,
    is_done: bool,
}

impl Write for FileUpload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.output.write(bytes)?;
        self.bytes += length as u64;
        self.unsynced_bytes += length as u64;
        if self.unsynced_bytes >= SYNC_EVERY_BYTES {
            self.unsynced_bytes = 0;
            self.output.sync_data()?;
            self.store.check_free_space()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for FileUpload<'_> {
    fn finish(&mut self) -> io::Result<u64> {
        self.output.sync_all()?;
        // Best effort: verification should read from the destination, not from the page cache.
        let _ = rustix::fs::fadvise(&self.output, 0, None, rustix::fs::Advice::DontNeed);
        let directory = self.store.directory.as_fd();
        renameat(directory, &self.part_name, directory, &self.final_name)?;
        self.is_done = true;
        // Some network file systems do not support `fsync` on a directory, and apply the rename immediately.
        match rustix::fs::fsync(directory) {
            Ok(()) | Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(self.bytes),
            Err(error) => Err(error.into()),
        }
    }
}

impl Drop for FileUpload<'_> {
    fn drop(&mut self) {
        if !self.is_done {
            // If this fails, a later backup removes the file.
            let _ = self.store.remove(&self.part_name);
        }
    }
}
