//! Measures the memory of the host and its containers, and sets how the kernel treats them when memory runs out.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use procfs::process::Process;
use procfs::{Current, Meminfo};

use crate::cgroup::{Cgroup, CgroupError, CgroupLayout, CpusetMode, MemorySpace};
use crate::container::Container;

/// The memory that all containers below one parent cgroup share.
#[derive(Debug, Clone)]
pub struct HostMemory {
    parent: Option<Cgroup>,
    parent_ancestors: usize,
}

impl HostMemory {
    pub fn new(cgroup_parent: &str) -> Self {
        let parent = CgroupLayout::detect()
            .ok()
            .map(|it| it.cgroup(Path::new(""), cgroup_parent, CpusetMode::Inherited));
        Self { parent, parent_ancestors: cgroup_parent.matches('/').count() }
    }

    /// Returns the smaller of the host's memory and the cgroup's limit. Reclaimable caches count as free.
    pub fn measure(&self) -> Option<MemorySpace> {
        let host = host_memory(&Meminfo::current().ok()?)?;
        Some(self.parent.as_ref().map_or(host, |parent| parent.usable_memory(host)))
    }

    /// Returns the size against which the kernel scores processes: the usable memory plus swap.
    pub fn oom_total_bytes(&self) -> Option<u64> {
        let swap = Meminfo::current().ok()?.swap_total;
        let may_swap = self.parent.as_ref().is_none_or(Cgroup::may_swap);
        Some(self.measure()?.total_bytes + if may_swap { swap } else { 0 })
    }

    /// Makes the containers' [`Container::protect_memory`] settings effective.
    pub fn protect_containers(&self) -> Result<(), CgroupError> {
        self.parent.as_ref().map_or(Ok(()), |parent| parent.protect_children(self.parent_ancestors))
    }
}

fn host_memory(info: &Meminfo) -> Option<MemorySpace> {
    let total_bytes = Some(info.mem_total).filter(|it| *it > 0)?;
    Some(MemorySpace { total_bytes, used_bytes: total_bytes.saturating_sub(info.mem_available?) })
}

/// The OOM score adjustment that was last written to a container, and the processes that got it.
#[derive(Debug, Default)]
pub struct AppliedOomScore(i32, BTreeSet<i32>);

impl Container {
    pub fn oom_kills(&self) -> io::Result<u64> {
        self.cgroup.oom_kills()
    }

    /// Returns the memory in use without the page cache.
    pub fn unreclaimable_bytes(&self) -> io::Result<u64> {
        self.cgroup.unreclaimable_bytes()
    }

    /// Makes the kernel reclaim other memory first while the container uses less than `bytes`, on cgroup v2.
    pub fn protect_memory(&self, bytes: u64) -> Result<(), CgroupError> {
        self.cgroup.protect_memory(bytes)
    }

    pub fn swapped_bytes(&self) -> u64 {
        self.cgroup.swapped_bytes()
    }

    /// Returns the resident and swapped memory of the largest process.
    pub fn largest_process_bytes(&self) -> u64 {
        let statuses = self.host_pids().into_iter().flat_map(|pid| Process::new(pid)?.status());
        statuses.map(|it| (it.vmrss.unwrap_or(0) + it.vmswap.unwrap_or(0)) << 10).max().unwrap_or(0)
    }

    /// Sets the OOM score adjustment of the processes that do not have it yet.
    pub fn set_oom_score(&self, score: i32, applied: &mut AppliedOomScore) {
        let pids = self.host_pids();
        for pid in pids.iter().filter(|pid| applied.0 != score || !applied.1.contains(pid)) {
            // The process may have exited.
            let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), score.to_string());
        }
        *applied = AppliedOomScore(score, pids);
    }

    fn host_pids(&self) -> BTreeSet<i32> {
        self.cgroup.member_pids().unwrap_or_default().into_iter().map(|pid| pid.as_raw_pid()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_memory_is_the_total_minus_the_available() {
        let mut info = Meminfo::current().unwrap();
        (info.mem_total, info.mem_available) = (1_024_000, Some(768_000));
        assert_eq!(host_memory(&info), Some(MemorySpace { total_bytes: 1_024_000, used_bytes: 256_000 }));
        info.mem_available = None;
        assert_eq!(host_memory(&info), None);
    }
}
