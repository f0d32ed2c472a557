//! File systems for test hosts: a small disk that can be filled, or tmpfs.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};
use rustix::fs::{FallocateFlags, fallocate};

/// The size is enough for a manager's log, two checkpoints, images, containers and the free-space reserve.
const DISK_BYTES: u64 = 768 << 20;
const FILLER_FILE: &str = "filler";
const CHUNK_BYTES: usize = 1 << 20;

/// A file system that is unmounted on drop. It must no longer be in use by then.
#[derive(Debug)]
pub struct SmallDisk {
    directory: PathBuf,
    is_frozen: AtomicBool,
}

impl SmallDisk {
    /// Mounts a new ext4 image on the empty `directory`. The image file is stored next to the directory.
    pub fn mount(directory: &Path) -> anyhow::Result<Self> {
        Self::with_size(directory, DISK_BYTES)
    }

    /// Like [`Self::mount`], with another size.
    pub fn with_size(directory: &Path, bytes: u64) -> anyhow::Result<Self> {
        let image = directory.with_extension("ext4");
        File::create(&image)?.set_len(bytes)?;
        run(Command::new("mkfs.ext4").args(["-q", "-m", "0", "-F"]).arg(&image))?;
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(directory))?;
        Ok(Self { directory: directory.to_owned(), is_frozen: false.into() })
    }

    /// Mounts a tmpfs as large as the machine's memory, so that hosts do not contend for one disk.
    pub fn in_memory(directory: &Path) -> anyhow::Result<Self> {
        Self::tmpfs(directory, "100%")
    }

    /// Mounts a tmpfs of `size`, in the syntax of `mount`.
    pub fn tmpfs(directory: &Path, size: &str) -> anyhow::Result<Self> {
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
            .arg(directory))?;
        Ok(Self { directory: directory.to_owned(), is_frozen: false.into() })
    }

    pub fn fill(&self) -> anyhow::Result<()> {
        let mut file = File::options().append(true).create(true).open(self.directory.join(FILLER_FILE))?;
        // Allocating is much faster than writing, but leaves the last blocks free.
        let step = 16 * CHUNK_BYTES as u64;
        while fallocate(&file, FallocateFlags::empty(), file.metadata()?.len(), step).is_ok() {}
        let chunk = vec![0; CHUNK_BYTES];
        let mut size = CHUNK_BYTES;
        while size > 0 {
            match file.write(&chunk[..size]) {
                Ok(_) => {}
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => size /= 2,
                Err(error) => return Err(error).context("filling a disk"),
            }
        }
        Ok(())
    }

    /// Makes every write hang, or continue.
    pub fn set_frozen(&self, is_frozen: bool) -> anyhow::Result<()> {
        self.is_frozen.store(is_frozen, Ordering::Relaxed);
        run(Command::new("fsfreeze")
            .arg(if is_frozen { "--freeze" } else { "--unfreeze" })
            .arg(&self.directory))
    }

    pub fn thaw(&self) {
        if self.is_frozen.load(Ordering::Relaxed)
            && let Err(error) = self.set_frozen(false)
        {
            eprintln!("{error:#}");
        }
    }

    /// Makes the file system read-only as after an I/O error. Its unwritten data is lost.
    pub fn abort(&self) -> anyhow::Result<()> {
        run(Command::new("mount").args(["-o", "remount,errors=remount-ro,abort"]).arg(&self.directory))
    }

    /// Mounts a copy of the image, because the mount namespaces of other hosts keep an aborted file system alive.
    pub fn recover(&self) -> anyhow::Result<()> {
        let (image, copy) = (self.directory.with_extension("ext4"), self.directory.with_extension("new"));
        run(Command::new("umount").arg("--lazy").arg(&self.directory))?;
        run(Command::new("cp").arg("--sparse=always").args([&image, &copy]))?;
        std::fs::rename(copy, &image)?;
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&self.directory))
    }

    pub fn free(&self) -> anyhow::Result<()> {
        std::fs::remove_file(self.directory.join(FILLER_FILE)).context("freeing a disk")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg(&self.directory)) {
            eprintln!("{error:#}");
        }
    }
}

pub fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let text = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}", text.trim());
    Ok(())
}
