//! The cgroup of the shims, which is beside the containers' cgroups and outside the daemon's systemd service.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::{CgroupError, read_text, write_file};

/// Tasks that fill the memory cannot push out this much of the pages of the proxy and the DNS server.
const PROTECTED_MEMORY: &str = "64M";

/// The shims' cgroup: one directory without limits in every hierarchy.
#[derive(Debug)]
pub struct ShimCgroup(Vec<PathBuf>);

impl ShimCgroup {
    pub fn new(directories: Vec<PathBuf>) -> Self {
        Self(directories)
    }

    pub fn directories(&self) -> &[PathBuf] {
        &self.0
    }

    pub fn create(&self) -> Result<(), CgroupError> {
        self.0.iter().try_for_each(|path| {
            fs::create_dir_all(path).map_err(|error| CgroupError::new("create cgroup", path, error))?;
            // Only cgroup v2 has the file.
            let _ = write_file(&path.join("memory.min"), PROTECTED_MEMORY);
            Ok(())
        })
    }

    pub fn member_pids(&self) -> BTreeSet<i32> {
        // Skip hierarchies that shims could not join.
        let lists = self.0.iter().filter_map(|path| read_text(&path.join("cgroup.procs")).ok());
        lists.flat_map(|list| list.lines().filter_map(|line| line.parse().ok()).collect::<Vec<_>>()).collect()
    }

    /// Removes the cgroup from every hierarchy in which it is empty.
    pub fn remove(&self) {
        for path in &self.0 {
            // Ignore errors: the cgroup may still be in use or already removed.
            let _ = fs::remove_dir(path);
        }
    }
}

/// Moves the calling process, which must have one thread, into a cgroup.
pub fn join(directory: &Path) -> Result<(), CgroupError> {
    let tasks = directory.join("tasks");
    write_file(&if tasks.exists() { tasks } else { directory.join("cgroup.procs") }, "0")
}
