//! Cgroups on v1, v2 and hybrid hosts: limits, statistics, OOM kills, killing and removal.
//!
//! A container has one directory, named by its ID, in every hierarchy that limits or measures something. Only the
//! runtime's caller and the shim access them. The OCI library is not used for cgroups, because its way of joining takes
//! 6 to 11 ms on v1 (see [`Cgroup::join_legacy`]).

mod devices;
mod kill;
mod layout;
mod limits;
mod memory;
mod shims;
mod usage;

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub use devices::{DeviceFilter, DeviceRule};
pub use layout::{CgroupLayout, Limit};
pub use limits::{CgroupSetting, cpu_weight};
pub use memory::MemorySpace;
pub use shims::{ShimCgroup, join};
pub use usage::Usage;

use crate::atomic_files::read_bounded;
use crate::spec::Resources;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// A controller that containers need. For other controllers, such as `net_cls`, a container stays in its shim's cgroup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Controller {
    Memory,
    Cpu,
    Cpuacct,
    Pids,
    Devices,
    Freezer,
    Blkio,
    Cpuset,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CpusetMode {
    /// The container shares its shim's cpuset cgroup, so on cgroup v1 each start creates one directory less.
    Inherited,
    Separate,
}

/// An open freezer file, which pauses and resumes all processes of a cgroup.
#[derive(Debug)]
pub struct Freezer {
    pub file: File,
    /// The strings to write to the file: the first thaws the cgroup, and the second freezes it.
    pub state_values: [&'static str; 2],
}

impl Freezer {
    pub fn set_frozen(&self, frozen: bool) -> io::Result<()> {
        (&self.file).write_all(self.state_values[usize::from(frozen)].as_bytes())
    }
}

/// A container's directories in the cgroup hierarchies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cgroup {
    legacy: Vec<LegacyDirectory>,
    /// The cgroup v2 directory. On a hybrid host it has no controllers, but can kill all processes with one write.
    unified: Option<PathBuf>,
}

/// The host directories that a container sees in `/sys/fs/cgroup`.
#[derive(Debug, PartialEq, Eq)]
pub enum CgroupView<'a> {
    /// One v2 directory, mounted as `/sys/fs/cgroup`.
    Unified(&'a Path),
    /// The v1 directories, each with its name below `/sys/fs/cgroup`.
    PerController(Vec<(String, &'a Path)>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct LegacyDirectory {
    controllers: Vec<Controller>,
    path: PathBuf,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}", path = path.display())]
pub struct CgroupError {
    action: &'static str,
    path: PathBuf,
    #[source]
    source: io::Error,
}

impl CgroupError {
    fn new(action: &'static str, path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        Self { action, path, source }
    }
}

impl Cgroup {
    /// A process that joins this value stays in its parent's cgroup.
    pub const INHERITED: Self = Self { legacy: Vec::new(), unified: None };

    /// Creates the directories and sets all limits except the CPU quota, which [`Cgroup::limit_cpu`] sets.
    pub fn create(&self, resources: &Resources) -> Result<(), CgroupError> {
        for path in self.directories() {
            fs::create_dir(path).map_err(|e| CgroupError::new("create cgroup", path, e))?;
        }
        self.init_cpuset()?;
        limits::apply_limits(self, resources)
    }

    /// Creates any missing directories and writes `settings` to them.
    pub fn create_with_settings(&self, settings: &[CgroupSetting]) -> Result<(), CgroupError> {
        for path in self.directories() {
            fs::create_dir_all(path).map_err(|e| CgroupError::new("create cgroup", path, e))?;
        }
        self.init_cpuset()?;
        settings.iter().try_for_each(|setting| setting.write(self))
    }

    /// Writes each value to the file of that name in the v2 directory.
    pub fn write_unified(&self, files: &BTreeMap<String, String>) -> Result<(), CgroupError> {
        for (name, value) in files {
            let missing =
                || io::Error::other(format!("the cgroup v2 setting {name} is not available on this host"));
            let path = self.unified.as_deref().filter(|path| !name.contains('/') && path.join(name).exists());
            let path = path
                .ok_or_else(|| CgroupError::new("set limits in", Path::new("/sys/fs/cgroup"), missing()))?;
            write_file(&path.join(name), value)?;
        }
        Ok(())
    }

    fn init_cpuset(&self) -> Result<(), CgroupError> {
        self.legacy_directory(Controller::Cpuset).map_or(Ok(()), inherit_cpuset)
    }

    pub fn set_frozen(&self, frozen: bool) -> Result<(), CgroupError> {
        let (path, states) = self.freezer_file()?;
        write_file(&path, states[usize::from(frozen)])
    }

    /// Opens the freezer file in advance, so that the caller can freeze the cgroup even if the disks hang.
    pub fn open_freezer(&self) -> Result<Freezer, CgroupError> {
        let (path, state_values) = self.freezer_file()?;
        let file = File::options().write(true).open(&path).map_err(|e| CgroupError::new("open", &path, e))?;
        Ok(Freezer { file, state_values })
    }

    pub fn is_frozen(&self) -> bool {
        self.freezer_file()
            .is_ok_and(|(file, states)| read_text(&file).is_ok_and(|state| state.trim() == states[1]))
    }

    /// Whether all processes have stopped, which happens shortly after [`Self::freeze`].
    pub fn is_fully_frozen(&self) -> io::Result<bool> {
        let events = self.unified.as_ref().map(|path| path.join("cgroup.events"));
        match events.filter(|file| file.with_file_name("cgroup.freeze").exists()) {
            Some(file) => Ok(read_text(&file)?.lines().any(|line| line == "frozen 1")),
            None => Ok(self.is_frozen()),
        }
    }

    /// Returns the freezer file and its thawed and frozen values. Prefers v2, where frozen processes can be killed.
    fn freezer_file(&self) -> Result<(PathBuf, [&'static str; 2]), CgroupError> {
        let unified = self.unified.as_ref().map(|path| path.join("cgroup.freeze"));
        let unified = unified.filter(|file| file.exists()).map(|file| (file, ["0", "1"]));
        let legacy = || self.legacy_directory(Controller::Freezer);
        unified.or_else(|| Some((legacy()?.join("freezer.state"), ["THAWED", "FROZEN"]))).ok_or_else(|| {
            CgroupError::new("freeze", Path::new("/sys/fs/cgroup"), io::ErrorKind::Unsupported.into())
        })
    }

    /// Sets the CPU quota. Call it once the container runs, or a small quota would throttle the container's setup.
    pub fn limit_cpu(&self, resources: &Resources) -> Result<(), CgroupError> {
        limits::apply_cpu_quota(self, resources)
    }

    /// Changes the limits of a running container, and removes those that `resources` lacks.
    pub fn replace_limits(&self, resources: &Resources) -> Result<(), CgroupError> {
        limits::remove_unset_limits(self, resources)?;
        limits::apply_limits(self, resources)?;
        limits::apply_cpu_quota(self, resources)
    }

    /// Moves the calling thread, which must be the only one of its process, into the v1 directories.
    ///
    /// It writes 0 to `tasks` rather than its PID to `cgroup.procs`. For the calling thread, the kernel skips the
    /// global thread group lock and its RCU grace period (0.4 ms instead of 7 ms for seven controllers, Linux 6.18).
    pub fn join_legacy(&self) -> Result<(), CgroupError> {
        for directory in &self.legacy {
            write_file(&directory.path.join("tasks"), "0")?;
        }
        Ok(())
    }

    /// Returns the cgroup below this one that the text of a `/proc/PID/cgroup` file names in the v2 hierarchy.
    pub fn descendant(&self, membership: &str) -> Option<Self> {
        let own = self.unified.as_ref()?;
        let mut parts = Path::new(membership.lines().find_map(|line| line.strip_prefix("0::"))?).iter();
        parts.find(|part| Some(*part) == own.file_name())?;
        Some(Self { unified: Some(own.join(parts.as_path())), ..self.clone() })
    }

    /// Opens the v2 directory for `CLONE_INTO_CGROUP`.
    pub fn open_unified(&self) -> Result<Option<OwnedFd>, CgroupError> {
        let open = |path: &PathBuf| {
            File::open(path).map(OwnedFd::from).map_err(|e| CgroupError::new("open", path, e))
        };
        self.unified.as_ref().map(open).transpose()
    }

    /// Returns the directories to mount at the container's `/sys/fs/cgroup`.
    pub fn container_view(&self) -> CgroupView<'_> {
        match &self.unified {
            Some(path) if self.legacy.is_empty() => CgroupView::Unified(path),
            _ => CgroupView::PerController(
                self.legacy.iter().filter_map(LegacyDirectory::container_view).collect(),
            ),
        }
    }

    /// Returns the number of processes that the kernel killed because the memory limit was reached.
    pub fn oom_kills(&self) -> io::Result<u64> {
        let memory = Controller::Memory;
        let file = match (self.legacy_directory(memory), self.unified_dir_for(memory)) {
            (Some(path), _) => path.join("memory.oom_control"),
            (None, Some(path)) => path.join("memory.events"),
            (None, None) => return Ok(0),
        };
        Ok(read_field(&file, "oom_kill")?.unwrap_or(0))
    }

    /// Values that this host does not measure are 0. Inactive page cache does not count as memory.
    pub fn usage(&self) -> io::Result<Usage> {
        // Fail if the cgroup was removed, which the reads below might not detect.
        self.directories().try_for_each(|path| path.metadata().map(drop))?;
        let pids = match self.directory_for(Controller::Pids) {
            Some(path) => read_number(&path.join("pids.current"))?,
            None => 0,
        };
        let (read_bytes, written_bytes) = self.disk_io_bytes()?;
        Ok(Usage {
            memory_bytes: self.memory_bytes()?,
            memory_limit_bytes: self.memory_limit_bytes()?,
            cpu_nanos: self.cpu_nanos()?,
            pids,
            read_bytes,
            written_bytes,
            ..Usage::default()
        })
    }

    fn memory_limit_bytes(&self) -> io::Result<Option<u64>> {
        /// Cgroup v1 reports the absence of a limit as a number near the maximum.
        const UNLIMITED_THRESHOLD: u64 = 1 << 60;
        let memory = Controller::Memory;
        let limit = match (self.legacy_directory(memory), self.unified_dir_for(memory)) {
            (Some(path), _) => read_text(&path.join("memory.limit_in_bytes"))?,
            (None, Some(path)) => read_text(&path.join("memory.max"))?,
            (None, None) => return Ok(None),
        };
        Ok(limit.trim().parse().ok().filter(|limit| *limit < UNLIMITED_THRESHOLD))
    }

    /// Returns the bytes read from and written to block devices.
    fn disk_io_bytes(&self) -> io::Result<(u64, u64)> {
        let text = match (self.legacy_directory(Controller::Blkio), self.unified_dir_for(Controller::Blkio)) {
            (Some(path), _) => read_text(&path.join("blkio.throttle.io_service_bytes"))?,
            (None, Some(path)) => read_text(&path.join("io.stat"))?,
            (None, None) => return Ok((0, 0)),
        };
        Ok((sum_io_counter(&text, "Read", "rbytes"), sum_io_counter(&text, "Write", "wbytes")))
    }

    fn memory_bytes(&self) -> io::Result<u64> {
        let memory = Controller::Memory;
        let (path, used, cache) = match (self.legacy_directory(memory), self.unified_dir_for(memory)) {
            (Some(path), _) => (path, "memory.usage_in_bytes", "total_inactive_file"),
            (None, Some(path)) => (path, "memory.current", "inactive_file"),
            (None, None) => return Ok(0),
        };
        let used = read_number(&path.join(used))?;
        let cache = read_field(&path.join("memory.stat"), cache)?;
        Ok(used.saturating_sub(cache.unwrap_or(0)))
    }

    fn cpu_nanos(&self) -> io::Result<u64> {
        match (self.legacy_directory(Controller::Cpuacct), &self.unified) {
            (Some(path), _) => read_number(&path.join("cpuacct.usage")),
            // `cpu.stat` exists even if no controller is enabled.
            (None, Some(path)) => Ok(read_field(&path.join("cpu.stat"), "usage_usec")?.unwrap_or(0) * 1000),
            (None, None) => Ok(0),
        }
    }

    /// Returns the v2 directory if this controller is enabled in it.
    fn unified_dir_for(&self, controller: Controller) -> Option<&Path> {
        let limit = match controller {
            Controller::Memory => "memory.max",
            Controller::Cpu => "cpu.max",
            Controller::Pids => "pids.max",
            Controller::Blkio => "io.max",
            Controller::Cpuset => "cpuset.cpus",
            // These controllers have no files in v2.
            Controller::Cpuacct | Controller::Devices | Controller::Freezer => return None,
        };
        self.unified.as_deref().filter(|path| path.join(limit).exists())
    }

    fn directory_for(&self, controller: Controller) -> Option<&Path> {
        self.legacy_directory(controller).or_else(|| self.unified_dir_for(controller))
    }

    fn legacy_directory(&self, controller: Controller) -> Option<&Path> {
        self.legacy
            .iter()
            .find(|directory| directory.controllers.contains(&controller))
            .map(|directory| directory.path.as_path())
    }

    /// Whether any directory exists. If not, the cgroup was never created, was removed or predates a reboot, and has no
    /// process.
    pub fn exists(&self) -> bool {
        self.directories().any(Path::exists)
    }

    fn directories(&self) -> impl Iterator<Item = &Path> {
        let legacy = self.legacy.iter().map(|directory| directory.path.as_path());
        legacy.chain(self.unified.as_deref())
    }
}

impl LegacyDirectory {
    /// Returns the directory's name in the container (e.g. `cpu,cpuacct`) and host path; `None` if it is not mounted.
    fn container_view(&self) -> Option<(String, &Path)> {
        let is_visible = self.controllers.iter().any(|c| Controller::MOUNTED_IN_CONTAINER.contains(c));
        let names: Vec<&str> = self.controllers.iter().map(|c| c.name()).collect();
        is_visible.then(|| (names.join(","), self.path.as_path()))
    }
}

impl Controller {
    /// The controllers that are mounted in containers, so that programs can read their limits.
    const MOUNTED_IN_CONTAINER: [Self; 4] = [Self::Memory, Self::Cpu, Self::Cpuacct, Self::Pids];

    const ALL: [Self; 7] =
        [Self::Memory, Self::Cpu, Self::Cpuacct, Self::Pids, Self::Devices, Self::Freezer, Self::Blkio];

    /// Returns the controller's name in the options of a v1 mount.
    fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Cpu => "cpu",
            Self::Cpuacct => "cpuacct",
            Self::Pids => "pids",
            Self::Devices => "devices",
            Self::Freezer => "freezer",
            Self::Blkio => "blkio",
            Self::Cpuset => "cpuset",
        }
    }
}

/// Copies the parent's CPUs and memory nodes, because a new v1 cpuset starts empty.
fn inherit_cpuset(path: &Path) -> Result<(), CgroupError> {
    for name in ["cpuset.cpus", "cpuset.mems"] {
        let read = |path: &Path| read_text(path).map_err(|e| CgroupError::new("read", path, e));
        let file = path.join(name);
        if !read(&file)?.trim().is_empty() {
            continue;
        }
        let Some(parent) = path.parent() else { continue };
        inherit_cpuset(parent)?;
        write_file(&file, read(&parent.join(name))?.trim())?;
    }
    Ok(())
}

fn write_file(path: &Path, value: &str) -> Result<(), CgroupError> {
    OpenOptions::new()
        .write(true)
        .open(path)
        .and_then(|mut file| file.write_all(value.as_bytes()))
        .map_err(|e| CgroupError::new("write", path, e))
}

fn read_text(path: &Path) -> io::Result<String> {
    let bytes = read_bounded(path, MAX_FILE_BYTES)?;
    String::from_utf8(bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

fn read_number(path: &Path) -> io::Result<u64> {
    let text = read_text(path)?;
    let number = text.trim().parse();
    number.map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

/// Reads the value of `name` from a file with lines of the form `name number`.
fn read_field(path: &Path, name: &str) -> io::Result<Option<u64>> {
    Ok(find_field(&read_text(path)?, name))
}

fn find_field(text: &str, name: &str) -> Option<u64> {
    text.lines()
        .filter_map(|line| line.split_once(' '))
        .find(|(key, _)| *key == name)
        .and_then(|(_, value)| value.trim().parse().ok())
}

/// Sums a counter over all devices. Lines look like `8:0 Read 17` in v1 and `8:0 rbytes=17 wbytes=4` in v2.
fn sum_io_counter(text: &str, legacy: &str, unified: &str) -> u64 {
    let value = |line: &str| -> Option<u64> {
        let mut words = line.split([' ', '=']).skip_while(|word| *word != legacy && *word != unified);
        words.nth(1)?.parse().ok()
    };
    text.lines().filter_map(value).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_io_is_summed_in_both_cgroup_versions() {
        let legacy = "8:0 Read 10\n8:0 Write 3\n8:0 Total 13\n8:16 Read 5\nTotal 18\n";
        let unified = "8:0 rbytes=10 wbytes=3 rios=1\n8:16 rbytes=5 wbytes=0 rios=1\n";
        for text in [legacy, unified] {
            assert_eq!(
                (sum_io_counter(text, "Read", "rbytes"), sum_io_counter(text, "Write", "wbytes")),
                (15, 3)
            );
        }
    }

    #[test]
    fn a_field_is_found_by_its_whole_name() {
        let events = "low 0\noom 3\noom_kill 2\noom_group_kill 0\n";
        assert_eq!(find_field(events, "oom_kill"), Some(2));
        assert_eq!(find_field(events, "oom_k"), None);
    }

    #[test]
    fn a_descendant_is_found_only_below_the_containers_cgroup() {
        let cgroup: Cgroup =
            serde_json::from_str(r#"{"unified": "/sys/fs/cgroup/swarm/task", "legacy": []}"#).unwrap();
        let find = |membership| cgroup.descendant(membership)?.unified;
        assert_eq!(
            find("1:cpu:/other\n0::/swarm/task/init.scope\n"),
            Some("/sys/fs/cgroup/swarm/task/init.scope".into())
        );
        assert_eq!(find("1:cpu:/swarm/task\n0::/swarm/other\n"), None);
    }
}
