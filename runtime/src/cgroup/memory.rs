//! The memory of a cgroup that the kernel cannot reclaim, the limits of its ancestors, and its protection from reclaim.

use std::path::Path;
use std::{fs, io};

use super::{Cgroup, CgroupError, Controller, find_field, read_number, read_text, write_file};

/// The use and the size of a host's memory, or of a cgroup's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemorySpace {
    pub total_bytes: u64,
    pub used_bytes: u64,
}

impl MemorySpace {
    fn free_bytes(self) -> u64 {
        self.total_bytes.saturating_sub(self.used_bytes)
    }
}

impl Cgroup {
    /// Returns the memory in use without the page cache. Shared memory and tmpfs count.
    pub fn unreclaimable_bytes(&self) -> io::Result<u64> {
        unreclaimable_bytes(self.directory_for(Controller::Memory).ok_or(io::ErrorKind::Unsupported)?)
    }

    pub fn may_swap(&self) -> bool {
        let is_off = |path: &Path| {
            ["memory.swap.max", "memory.swappiness"]
                .iter()
                .any(|name| read_number(&path.join(name)).is_ok_and(|it| it == 0))
        };
        !self.directory_for(Controller::Memory).is_some_and(is_off)
    }

    pub fn swapped_bytes(&self) -> u64 {
        let read = |path: &Path| {
            read_number(&path.join("memory.swap.current"))
                .ok()
                .or_else(|| find_field(&read_text(&path.join("memory.stat")).ok()?, "total_swap"))
        };
        self.directory_for(Controller::Memory).and_then(read).unwrap_or(0)
    }

    /// Narrows the host's memory to the limits of this cgroup and its ancestors. The cgroup need not exist.
    pub fn usable_memory(&self, host: MemorySpace) -> MemorySpace {
        let (path, limit_file) = match self.legacy_directory(Controller::Memory) {
            Some(path) => (Some(path), "memory.limit_in_bytes"),
            None => (self.unified.as_deref(), "memory.max"),
        };
        let limited = path.into_iter().flat_map(Path::ancestors).filter_map(|path| {
            let total_bytes =
                read_number(&path.join(limit_file)).ok().filter(|it| *it <= host.total_bytes)?;
            Some(MemorySpace { total_bytes, used_bytes: unreclaimable_bytes(path).ok()? })
        });
        limited.fold(host, |a, b| {
            let total_bytes = a.total_bytes.min(b.total_bytes);
            MemorySpace { total_bytes, used_bytes: total_bytes - a.free_bytes().min(b.free_bytes()) }
        })
    }

    /// Protects `bytes` from reclaim. Cgroup v1 has no such setting.
    pub fn protect_memory(&self, bytes: u64) -> Result<(), CgroupError> {
        self.unified_dir_for(Controller::Memory)
            .map_or(Ok(()), |path| write_file(&path.join("memory.low"), &bytes.to_string()))
    }

    /// Protects as much as the children do, because their protection is limited by that of each ancestor. The next
    /// `ancestors` may belong to the operator, so their protection is only raised.
    pub fn protect_children(&self, ancestors: usize) -> Result<(), CgroupError> {
        let paths = self.unified_dir_for(Controller::Memory).into_iter().flat_map(Path::ancestors);
        for (level, path) in paths.take(ancestors + 1).enumerate() {
            let children =
                fs::read_dir(path).map_err(|error| CgroupError::new("list", path, error))?.flatten();
            let sum = children
                .filter_map(|it| read_number(&it.path().join("memory.low")).ok())
                .fold(0, u64::saturating_add);
            let file = path.join("memory.low");
            if level == 0 || read_number(&file).is_ok_and(|current| current < sum) {
                write_file(&file, &sum.to_string())?;
            }
        }
        Ok(())
    }
}

fn unreclaimable_bytes(path: &Path) -> io::Result<u64> {
    let (used, caches) = match read_number(&path.join("memory.current")) {
        Ok(used) => (used, &["inactive_file", "active_file", "slab_reclaimable"][..]),
        Err(_) => (legacy_user_bytes(path)?, &["total_inactive_file", "total_active_file"][..]),
    };
    let stat = read_text(&path.join("memory.stat"))?;
    Ok(caches.iter().filter_map(|name| find_field(&stat, name)).fold(used, u64::saturating_sub))
}

/// Leaves out kernel memory, which is mostly reclaimable caches. Cgroup v1 does not list them separately.
fn legacy_user_bytes(path: &Path) -> io::Result<u64> {
    let kernel = read_number(&path.join("memory.kmem.usage_in_bytes")).unwrap_or(0);
    Ok(read_number(&path.join("memory.usage_in_bytes"))?.saturating_sub(kernel))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unified(path: &Path, limit: &str) -> Cgroup {
        fs::create_dir_all(path).unwrap();
        let stat = "inactive_file 100\nactive_file 50\nslab_reclaimable 10\n";
        for (name, text) in [("max", limit), ("current", "460"), ("low", "0"), ("stat", stat)] {
            fs::write(path.join(format!("memory.{name}")), text).unwrap();
        }
        Cgroup { legacy: Vec::new(), unified: Some(path.to_owned()) }
    }

    #[test]
    fn the_tightest_of_the_host_and_the_ancestors_limits_the_memory() {
        let root = tempfile::tempdir().unwrap();
        unified(root.path(), "500");
        let cgroup = unified(&root.path().join("swarm"), "max");
        for (host_used, used_bytes) in [(400, 300), (950, 450)] {
            let host = MemorySpace { total_bytes: 1_000, used_bytes: host_used };
            assert_eq!(cgroup.usable_memory(host), MemorySpace { total_bytes: 500, used_bytes });
        }
    }

    #[test]
    fn ancestors_protect_the_sum_of_their_children() {
        let root = tempfile::tempdir().unwrap();
        let [_, _, parent, one, two] =
            ["", "a", "a/b", "a/b/1", "a/b/2"].map(|it| unified(&root.path().join(it), "max"));
        one.protect_memory(100).and(two.protect_memory(20)).and(parent.protect_children(1)).unwrap();
        let low = ["", "a", "a/b"].map(|it| read_number(&root.path().join(it).join("memory.low")).unwrap());
        assert_eq!(low, [0, 120, 120]);
    }
}
