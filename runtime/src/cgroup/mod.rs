//! Control groups of versions 1 and 2 and the mixture of both: limits, figures, out-of-memory
//! kills, killing and removing.
//!
//! A container has one directory named by its id in every hierarchy that limits or measures
//! something. Only the caller of the runtime and the shim touch them: the OCI library is kept
//! away from cgroups, because its way of joining costs 6 to 11 ms on version 1 (see
//! [`Cgroup::join_legacy`]).

mod devices;
mod kill;
mod layout;
mod limits;
mod shims;
mod usage;

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub use devices::{DeviceProgram, DeviceRule};
pub use layout::Layout;
pub use limits::{Setting, weight};
pub use shims::{ShimCgroup, join};
pub use usage::Usage;

use crate::atomic_files::read_bounded;
use crate::spec::Resources;

/// Most that is read of a file of a cgroup.
const FILE_LIMIT_BYTES: u64 = 1 << 20;

/// A controller that containers need. Of others (perf_event, net_cls, …) a container stays where its shim is.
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

/// Which CPUs a container may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cpusets {
    /// Those of its shim: with version 1 a set of its own costs each start a directory more.
    AsAll,
    Own,
}

/// Stops all processes of a cgroup, or lets them go on.
#[derive(Debug)]
pub struct Freezer {
    pub file: File,
    /// The words for going on and for standing still.
    pub states: [&'static str; 2],
}

impl Freezer {
    pub fn freeze(&self, frozen: bool) -> io::Result<()> {
        (&self.file).write_all(self.states[usize::from(frozen)].as_bytes())
    }
}

/// A container's directories in the cgroup hierarchies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cgroup {
    /// Version 1: one directory per hierarchy.
    legacy: Vec<LegacyDirectory>,
    /// Version 2. On a mixed host it has no controllers, but kills a whole group in one write.
    unified: Option<PathBuf>,
}

/// Directories of the host that a container sees in `/sys/fs/cgroup`.
#[derive(Debug, PartialEq, Eq)]
pub enum View<'a> {
    /// This directory as `/sys/fs/cgroup`.
    Whole(&'a Path),
    /// These directories below it, with their names there.
    PerController(Vec<(String, &'a Path)>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct LegacyDirectory {
    controllers: Vec<Controller>,
    path: PathBuf,
}

/// What was tried on which file of a cgroup.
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
    /// Makes the directories and sets the limits, but for [`Cgroup::limit_cpu`].
    pub fn create(&self, resources: &Resources) -> Result<(), CgroupError> {
        for path in self.directories() {
            fs::create_dir(path).map_err(|e| CgroupError::new("create cgroup", path, e))?;
        }
        self.begin_cpusets()?;
        limits::apply(self, resources)
    }

    /// Makes the directories as far as they are missing, and writes these values in them.
    pub fn create_with(&self, settings: &[Setting]) -> Result<(), CgroupError> {
        for path in self.directories() {
            fs::create_dir_all(path).map_err(|e| CgroupError::new("create cgroup", path, e))?;
        }
        self.begin_cpusets()?;
        settings.iter().try_for_each(|setting| setting.write(self))
    }

    /// Writes files of the version 2 directory, by their names.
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

    fn begin_cpusets(&self) -> Result<(), CgroupError> {
        self.legacy_directory(Controller::Cpuset).map_or(Ok(()), inherit_sets)
    }

    /// Stops all of its processes where they are, or lets them go on.
    pub fn freeze(&self, frozen: bool) -> Result<(), CgroupError> {
        let (path, states) = self.freezer()?;
        write_file(&path, states[usize::from(frozen)])
    }

    /// For who has to stop them whatever becomes of the disks.
    pub fn open_freezer(&self) -> Result<Freezer, CgroupError> {
        let (path, states) = self.freezer()?;
        let file = File::options().write(true).open(&path).map_err(|e| CgroupError::new("open", &path, e))?;
        Ok(Freezer { file, states })
    }

    pub fn is_frozen(&self) -> bool {
        self.freezer()
            .is_ok_and(|(file, states)| read_text(&file).is_ok_and(|state| state.trim() == states[1]))
    }

    /// Whether all that was to stop has done so, a moment after [`Self::freeze`].
    pub fn stands_still(&self) -> io::Result<bool> {
        let events = self.unified.as_ref().map(|path| path.join("cgroup.events"));
        match events.filter(|file| file.with_file_name("cgroup.freeze").exists()) {
            Some(file) => Ok(read_text(&file)?.lines().any(|line| line == "frozen 1")),
            None => Ok(self.is_frozen()),
        }
    }

    /// The file that says it, with the words for going on and for standing still. Version 2 comes first: what stands still
    /// there can be killed.
    fn freezer(&self) -> Result<(PathBuf, [&'static str; 2]), CgroupError> {
        let unified = self.unified.as_ref().map(|path| path.join("cgroup.freeze"));
        let unified = unified.filter(|file| file.exists()).map(|file| (file, ["0", "1"]));
        let legacy = || self.legacy_directory(Controller::Freezer);
        unified.or_else(|| Some((legacy()?.join("freezer.state"), ["THAWED", "FROZEN"]))).ok_or_else(|| {
            CgroupError::new("freeze", Path::new("/sys/fs/cgroup"), io::ErrorKind::Unsupported.into())
        })
    }

    /// Limits CPU time. After the start, which takes milliseconds of it: a container with a tenth
    /// of a CPU would else wait for its next period before it runs.
    pub fn limit_cpu(&self, resources: &Resources) -> Result<(), CgroupError> {
        limits::apply_cpu_quota(self, resources)
    }

    /// Moves the calling thread, which must be the only one of its process, into the version 1
    /// directories.
    ///
    /// It writes 0 to `tasks`, not its number to `cgroup.procs`: for the calling thread alone the
    /// kernel skips the lock of all thread groups and with it the wait for an RCU grace period
    /// (0.4 ms instead of 7 ms for seven controllers, Linux 6.18).
    pub fn join_legacy(&self) -> Result<(), CgroupError> {
        for directory in &self.legacy {
            write_file(&directory.path.join("tasks"), "0")?;
        }
        Ok(())
    }

    /// The version 2 directory, for `CLONE_INTO_CGROUP`.
    pub fn open_unified(&self) -> Result<Option<OwnedFd>, CgroupError> {
        let open = |path: &PathBuf| {
            File::open(path).map(OwnedFd::from).map_err(|e| CgroupError::new("open", path, e))
        };
        self.unified.as_ref().map(open).transpose()
    }

    /// What a container sees of its cgroup.
    pub fn view(&self) -> View<'_> {
        match &self.unified {
            Some(path) if self.legacy.is_empty() => View::Whole(path),
            _ => View::PerController(self.legacy.iter().filter_map(LegacyDirectory::view).collect()),
        }
    }

    /// Number of processes that the kernel killed because the memory limit was reached.
    pub fn oom_kills(&self) -> io::Result<u64> {
        let memory = Controller::Memory;
        let file = match (self.legacy_directory(memory), self.unified_with(memory)) {
            (Some(path), _) => path.join("memory.oom_control"),
            (None, Some(path)) => path.join("memory.events"),
            (None, None) => return Ok(0),
        };
        Ok(read_field(&file, "oom_kill")?.unwrap_or(0))
    }

    /// What the container uses now; 0 where this host does not measure it. Page cache that the
    /// kernel would drop first is not counted as memory.
    pub fn usage(&self) -> io::Result<Usage> {
        // Also tells that the cgroup is gone, where nothing else would.
        self.directories().try_for_each(|path| path.metadata().map(drop))?;
        let pids = match self.directory_with(Controller::Pids) {
            Some(path) => read_number(&path.join("pids.current"))?,
            None => 0,
        };
        let (read_bytes, written_bytes) = self.disk_bytes()?;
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
        /// Version 1 writes a number near the greatest there is where there is no limit.
        const NONE: u64 = 1 << 60;
        let memory = Controller::Memory;
        let limit = match (self.legacy_directory(memory), self.unified_with(memory)) {
            (Some(path), _) => read_text(&path.join("memory.limit_in_bytes"))?,
            (None, Some(path)) => read_text(&path.join("memory.max"))?,
            (None, None) => return Ok(None),
        };
        Ok(limit.trim().parse().ok().filter(|limit| *limit < NONE))
    }

    /// Read from disks, and written to them.
    fn disk_bytes(&self) -> io::Result<(u64, u64)> {
        let text = match (self.legacy_directory(Controller::Blkio), self.unified_with(Controller::Blkio)) {
            (Some(path), _) => read_text(&path.join("blkio.throttle.io_service_bytes"))?,
            (None, Some(path)) => read_text(&path.join("io.stat"))?,
            (None, None) => return Ok((0, 0)),
        };
        Ok((sum(&text, "Read", "rbytes"), sum(&text, "Write", "wbytes")))
    }

    fn memory_bytes(&self) -> io::Result<u64> {
        let memory = Controller::Memory;
        let (path, used, cache) = match (self.legacy_directory(memory), self.unified_with(memory)) {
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
            // There without any controller.
            (None, Some(path)) => Ok(read_field(&path.join("cpu.stat"), "usage_usec")?.unwrap_or(0) * 1000),
            (None, None) => Ok(0),
        }
    }

    /// The version 2 directory, if it has this controller.
    fn unified_with(&self, controller: Controller) -> Option<&Path> {
        let limit = match controller {
            Controller::Memory => "memory.max",
            Controller::Cpu => "cpu.max",
            Controller::Pids => "pids.max",
            Controller::Blkio => "io.max",
            Controller::Cpuset => "cpuset.cpus",
            // No files in version 2.
            Controller::Cpuacct | Controller::Devices | Controller::Freezer => return None,
        };
        self.unified.as_deref().filter(|path| path.join(limit).exists())
    }

    fn directory_with(&self, controller: Controller) -> Option<&Path> {
        self.legacy_directory(controller).or_else(|| self.unified_with(controller))
    }

    fn legacy_directory(&self, controller: Controller) -> Option<&Path> {
        self.legacy
            .iter()
            .find(|directory| directory.controllers.contains(&controller))
            .map(|directory| directory.path.as_path())
    }

    /// `false`: it is yet to be made, was removed, or went with an earlier boot of the host. Nothing runs in it.
    pub fn exists(&self) -> bool {
        self.directories().any(Path::exists)
    }

    fn directories(&self) -> impl Iterator<Item = &Path> {
        let legacy = self.legacy.iter().map(|directory| directory.path.as_path());
        legacy.chain(self.unified.as_deref())
    }
}

impl LegacyDirectory {
    /// Hierarchies with several controllers are known under their names joined by commas.
    fn view(&self) -> Option<(String, &Path)> {
        let told = self.controllers.iter().any(|c| Controller::TOLD.contains(c));
        let names: Vec<&str> = self.controllers.iter().map(|c| c.name()).collect();
        told.then(|| (names.join(","), self.path.as_path()))
    }
}

impl Controller {
    /// Those from which programs learn their limits.
    const TOLD: [Self; 4] = [Self::Memory, Self::Cpu, Self::Cpuacct, Self::Pids];

    const ALL: [Self; 7] =
        [Self::Memory, Self::Cpu, Self::Cpuacct, Self::Pids, Self::Devices, Self::Freezer, Self::Blkio];

    /// Its name in the options of a version 1 mount.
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

/// Version 1 gives a new cgroup no CPU and no memory: it gets what the one above it has.
fn inherit_sets(path: &Path) -> Result<(), CgroupError> {
    for name in ["cpuset.cpus", "cpuset.mems"] {
        let read = |path: &Path| read_text(path).map_err(|e| CgroupError::new("read", path, e));
        let own = path.join(name);
        if !read(&own)?.trim().is_empty() {
            continue;
        }
        let Some(above) = path.parent() else { continue };
        inherit_sets(above)?;
        write_file(&own, read(&above.join(name))?.trim())?;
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
    let bytes = read_bounded(path, FILE_LIMIT_BYTES)?;
    String::from_utf8(bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

fn read_number(path: &Path) -> io::Result<u64> {
    let text = read_text(path)?;
    let number = text.trim().parse();
    number.map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

/// The number behind `name` in a file of lines `name number`.
fn read_field(path: &Path, name: &str) -> io::Result<Option<u64>> {
    Ok(find_field(&read_text(path)?, name))
}

fn find_field(text: &str, name: &str) -> Option<u64> {
    text.lines()
        .filter_map(|line| line.split_once(' '))
        .find(|(key, _)| *key == name)
        .and_then(|(_, value)| value.trim().parse().ok())
}

/// Of all devices: `8:0 Read 17` in version 1, `8:0 rbytes=17 wbytes=4` in version 2.
fn sum(text: &str, legacy: &str, unified: &str) -> u64 {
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
    fn what_devices_read_and_wrote_is_counted_in_both_versions() {
        let legacy = "8:0 Read 10\n8:0 Write 3\n8:0 Total 13\n8:16 Read 5\nTotal 18\n";
        let unified = "8:0 rbytes=10 wbytes=3 rios=1\n8:16 rbytes=5 wbytes=0 rios=1\n";
        for text in [legacy, unified] {
            assert_eq!((sum(text, "Read", "rbytes"), sum(text, "Write", "wbytes")), (15, 3));
        }
    }

    #[test]
    fn a_field_is_found_by_its_whole_name() {
        let events = "low 0\noom 3\noom_kill 2\noom_group_kill 0\n";
        assert_eq!(find_field(events, "oom_kill"), Some(2));
        assert_eq!(find_field(events, "oom_k"), None);
    }
}
