//! Writes resource limits to the files of cgroup v1 or v2.

use std::io;
use std::path::Path;

use super::{Cgroup, CgroupError, Controller, read_text, write_file};
use crate::spec::{CgroupFile, DEFAULT_PIDS_LIMIT, Resources};

/// The default period of the CPU quota, as in Docker and Kubernetes.
const CPU_PERIOD_MICROS: u64 = 100_000;
/// The smallest quota that the kernel accepts.
const MIN_CPU_QUOTA_MICROS: u64 = 1_000;

/// The cgroup v1 (`Legacy`) or v2 (`Unified`) directory that contains a controller's files.
enum ControllerDir<'a> {
    Legacy(&'a Path),
    Unified(&'a Path),
}

/// A setting's file name and value for each cgroup version, or `None` for a version that lacks it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CgroupSetting {
    pub controller: Controller,
    pub legacy: Option<(&'static str, String)>,
    pub unified: Option<(&'static str, String)>,
}

impl CgroupSetting {
    pub fn write(&self, cgroup: &Cgroup) -> Result<(), CgroupError> {
        let (path, file) = match controller_dir(cgroup, self.controller)? {
            ControllerDir::Legacy(path) => (path, &self.legacy),
            ControllerDir::Unified(path) => (path, &self.unified),
        };
        match file {
            Some((name, value)) => write_file(&path.join(name), value),
            None => {
                let known = self.legacy.as_ref().or(self.unified.as_ref()).map_or("this", |(name, _)| name);
                let missing = format!("this host's cgroup version does not support {known}");
                Err(CgroupError::new("set limits in", path, io::Error::other(missing)))
            }
        }
    }
}

pub fn apply_limits(cgroup: &Cgroup, resources: &Resources) -> Result<(), CgroupError> {
    if let Some(bytes) = resources.memory_bytes {
        let with_swap = resources.memory_swap_bytes.unwrap_or(bytes);
        limit_memory(&controller_dir(cgroup, Controller::Memory)?, bytes, with_swap)?;
    }
    if let Some(swappiness) = resources.memory_swappiness
        && let Some(path) = cgroup.legacy_directory(Controller::Memory)
    {
        write_file(&path.join("memory.swappiness"), &swappiness.to_string())?;
    }
    for (name, set) in [("cpuset.cpus", &resources.cpuset_cpus), ("cpuset.mems", &resources.cpuset_mems)] {
        if let Some(set) = set {
            let (ControllerDir::Legacy(path) | ControllerDir::Unified(path)) =
                controller_dir(cgroup, Controller::Cpuset)?;
            write_file(&path.join(name), set)?;
        }
    }
    if let Some(weight) = resources.blkio_weight {
        set_io_weight(&controller_dir(cgroup, Controller::Blkio)?, weight)?;
    }
    if let Some(shares) = resources.cpu_shares {
        match controller_dir(cgroup, Controller::Cpu)? {
            ControllerDir::Legacy(path) => write_file(&path.join("cpu.shares"), &shares.to_string())?,
            ControllerDir::Unified(path) => {
                write_file(&path.join("cpu.weight"), &cpu_weight(shares).to_string())?;
            }
        }
    }
    resources.files.iter().try_for_each(|file| write_setting(cgroup, file))?;
    match (controller_dir(cgroup, Controller::Pids), resources.pids) {
        (Ok(ControllerDir::Legacy(path) | ControllerDir::Unified(path)), pids) => {
            let pids = pids.unwrap_or(DEFAULT_PIDS_LIMIT);
            write_file(&path.join("pids.max"), &pids.to_string())
        }
        (Err(error), Some(_)) => Err(error),
        (Err(_), None) => Ok(()),
    }
}

/// Writes to the hierarchy that has the file. A setting that this kernel lacks is an error.
fn write_setting(cgroup: &Cgroup, file: &CgroupFile) -> Result<(), CgroupError> {
    let mut legacy = cgroup.legacy.iter().map(|directory| directory.path.join(&file.legacy));
    match legacy.find(|path| !file.legacy.contains('/') && path.is_file()) {
        Some(path) => write_file(&path, &file.value),
        None => cgroup.write_unified(&[(file.unified.clone(), file.value.clone())].into()),
    }
}

/// Restores the kernel's default for each memory and CPU setting that `resources` lacks.
pub fn remove_unset_limits(cgroup: &Cgroup, resources: &Resources) -> Result<(), CgroupError> {
    let no_memory_limit = resources.memory_bytes.is_none();
    let defaults = [
        (
            no_memory_limit,
            Controller::Memory,
            ("memory.memsw.limit_in_bytes", "-1"),
            ("memory.swap.max", "max"),
        ),
        (no_memory_limit, Controller::Memory, ("memory.limit_in_bytes", "-1"), ("memory.max", "max")),
        (resources.cpu_nanos.is_none(), Controller::Cpu, ("cpu.cfs_quota_us", "-1"), ("cpu.max", "max")),
        (resources.cpu_shares.is_none(), Controller::Cpu, ("cpu.shares", "1024"), ("cpu.weight", "100")),
        (resources.cpuset_cpus.is_none(), Controller::Cpuset, ("cpuset.cpus", ""), ("cpuset.cpus", "\n")),
        (resources.cpuset_mems.is_none(), Controller::Cpuset, ("cpuset.mems", ""), ("cpuset.mems", "\n")),
    ];
    for (_, controller, legacy, unified) in defaults.into_iter().filter(|(is_unset, ..)| *is_unset) {
        let (path, (name, value)) = match controller_dir(cgroup, controller) {
            Ok(ControllerDir::Legacy(path)) => (path, legacy),
            Ok(ControllerDir::Unified(path)) => (path, unified),
            Err(_) => continue,
        };
        let file = path.join(name);
        if value.is_empty() {
            // A v1 cpuset cannot be empty, so it gets its parent's value.
            let parent = path.with_file_name(name);
            write_file(&file, &read_text(&parent).map_err(|e| CgroupError::new("read", &parent, e))?)?;
        } else if file.exists() {
            write_file(&file, value)?;
        }
    }
    Ok(())
}

pub fn apply_cpu_quota(cgroup: &Cgroup, resources: &Resources) -> Result<(), CgroupError> {
    let Some(nanos) = resources.cpu_nanos else { return Ok(()) };
    let period = resources.cpu_period_micros.unwrap_or(CPU_PERIOD_MICROS);
    let quota = quota_micros(nanos, period);
    match controller_dir(cgroup, Controller::Cpu)? {
        ControllerDir::Legacy(path) => {
            write_file(&path.join("cpu.cfs_period_us"), &period.to_string())?;
            write_file(&path.join("cpu.cfs_quota_us"), &quota.to_string())
        }
        ControllerDir::Unified(path) => write_file(&path.join("cpu.max"), &format!("{quota} {period}")),
    }
}

fn controller_dir(cgroup: &Cgroup, controller: Controller) -> Result<ControllerDir<'_>, CgroupError> {
    if let Some(path) = cgroup.legacy_directory(controller) {
        return Ok(ControllerDir::Legacy(path));
    }
    cgroup.unified_dir_for(controller).map(ControllerDir::Unified).ok_or_else(|| {
        let known = cgroup.directories().next().unwrap_or(Path::new("/sys/fs/cgroup"));
        let missing = format!("the {} cgroup controller is not enabled on this host", controller.name());
        CgroupError::new("set limits in", known, io::Error::other(missing))
    })
}

/// Sets the memory and swap limits. `with_swap` limits memory plus swap, and `u64::MAX` means no limit.
fn limit_memory(directory: &ControllerDir<'_>, bytes: u64, with_swap: u64) -> Result<(), CgroupError> {
    let (limit, swap_limit, swap_value) = match directory {
        ControllerDir::Legacy(path) => {
            let with_swap = if with_swap == u64::MAX { "-1".to_owned() } else { with_swap.to_string() };
            (path.join("memory.limit_in_bytes"), path.join("memory.memsw.limit_in_bytes"), with_swap)
        }
        ControllerDir::Unified(path) => {
            let swap = if with_swap == u64::MAX { "max".to_owned() } else { (with_swap - bytes).to_string() };
            (path.join("memory.max"), path.join("memory.swap.max"), swap)
        }
    };
    if let Err(error) = write_file(&limit, &bytes.to_string()) {
        // Cgroup v1 rejects a memory limit above the current limit for memory plus swap.
        write_file(&swap_limit, &swap_value)
            .and_then(|()| write_file(&limit, &bytes.to_string()))
            .map_err(|_| error)?;
    }
    // The file is missing if the kernel does not account swap.
    if swap_limit.exists() {
        write_file(&swap_limit, &swap_value)?;
    }
    Ok(())
}

/// Sets the block I/O weight. Only some I/O schedulers support weights, under different file names.
fn set_io_weight(directory: &ControllerDir<'_>, weight: u32) -> Result<(), CgroupError> {
    let (path, names) = match directory {
        ControllerDir::Legacy(path) => (path, ["blkio.bfq.weight", "blkio.weight"]),
        ControllerDir::Unified(path) => (path, ["io.bfq.weight", "io.weight"]),
    };
    match names.iter().map(|name| path.join(name)).find(|file| file.exists()) {
        // Convert the v1 weight (10 to 1,000) to the v2 range (1 to 10,000), as runc does.
        Some(file) if file.ends_with("io.weight") => {
            write_file(&file, &format!("default {}", 1 + (weight.max(10) - 10) * 9_999 / 990))
        }
        Some(file) => write_file(&file, &weight.to_string()),
        None => {
            let missing =
                "no I/O scheduler on this host supports weights; switch the disk to the BFQ scheduler";
            Err(CgroupError::new("set the block I/O weight of", path, io::Error::other(missing)))
        }
    }
}

/// Converts CPU nanoseconds per second to a quota in microseconds per period.
fn quota_micros(nanos: u64, period_micros: u64) -> u64 {
    nanos.saturating_mul(period_micros).div_ceil(1_000_000_000).max(MIN_CPU_QUOTA_MICROS)
}

/// Converts version 1 shares to a version 2 weight. The default of 1024 becomes the default of 100, and ratios are kept.
pub fn cpu_weight(shares: u64) -> u64 {
    (shares.saturating_mul(100).saturating_add(512) / 1024).clamp(1, 10_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_per_period_and_at_least_the_kernel_minimum() {
        assert_eq!(quota_micros(1_500_000_000, CPU_PERIOD_MICROS), 150_000);
        assert_eq!(quota_micros(333_333_333, 30_000), 10_000);
        assert_eq!(quota_micros(1, CPU_PERIOD_MICROS), 1_000);
    }

    #[test]
    fn shares_cover_the_whole_scale_of_weights() {
        assert_eq!([0, 2, 1024, 262_144, u64::MAX].map(cpu_weight), [1, 1, 100, 10_000, 10_000]);
    }

    #[test]
    fn weights_are_proportional_to_reserved_cpus() {
        assert_eq!([102, 512, 1024, 2048, 65_536].map(cpu_weight), [10, 50, 100, 200, 6_400]);
    }
}
