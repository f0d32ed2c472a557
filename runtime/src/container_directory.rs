//! The names and formats of the files in a container's directory.
//!
//! ```text
//! ROOT/ID/container.json   the launch parameters (LaunchRecord)
//! ROOT/ID/config.json      the root path for hooks; only if the container has hooks
//! ROOT/ID/state.json       the shim and init processes (ProcessRecord)
//! ROOT/ID/exit.json        the exit status; absent while the container runs
//! ROOT/ID/stopping         empty; the stop signal was sent
//! ROOT/ID/shim.log         the shim's error output
//! ROOT/ID/control          the shim's socket, see `shim/control_protocol.rs`
//! ROOT/ID/logs/            the container's output, see `logs`
//! ROOT/ID/{upper,work}/    the writable layer
//! ROOT/ID/synced           empty; the container has exited and its writes are on disk
//! ROOT/ID/idle             empty; PID 1 runs no command, because the container only gives access to files
//! ROOT/ID/etc/             the files provided for the container's /etc
//! ROOT/ID/rootfs/          empty; the container's PID 1 mounts its root filesystem here
//! ROOT/.kept/NAME/         a writable layer that outlives its containers, see `runtime/kept_layers.rs`
//! ```

use std::ffi::CStr;
use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use swarm_errors::{if_found, ignore_not_found};

use crate::atomic_files::{self, Durability};
use crate::cgroup::Cgroup;
use crate::devices::DeviceNode;
use crate::exit::Exit;
use crate::process::ProcessId;
use crate::spec::ContainerSpec;

/// The subdirectories that a container writes to: overlayfs's `upper` and `work`, and its private volumes.
pub const WRITABLE_DIRS: [&CStr; 3] = [c"upper", c"work", c"own"];
/// The directory with the sources of writable mounts that are removed with the container.
pub const PRIVATE_MOUNTS_DIR: &str = "own";
/// The directory of the writable layer.
pub const UPPER_DIR: &str = "upper";
/// A marker file that exists while the writable layer is complete on disk.
pub const SYNCED_MARKER: &str = "synced";

/// A marker file that keeps PID 1 from executing the command.
pub const IDLE_MARKER: &str = "idle";

/// A marker file that exists once the stop signal was sent.
pub const STOP_MARKER: &str = "stopping";

/// The size limit for a record file. Its largest part, the arguments and environment, can take 2 MiB.
const MAX_RECORD_BYTES: u64 = 8 << 20;

/// The space reserved for the exit record, which is always smaller.
const EXIT_RECORD_BYTES: usize = 512;

#[derive(Debug, Clone)]
pub struct ContainerDir(PathBuf);

impl ContainerDir {
    pub fn new(path: PathBuf) -> Self {
        Self(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub fn log_dir(&self) -> PathBuf {
        self.join("logs")
    }

    /// Durably removes the synced marker. Must be called before any change to the writable layer.
    pub fn unmark_synced(&self) -> io::Result<()> {
        match std::fs::remove_file(self.join(SYNCED_MARKER)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| std::fs::File::open(&self.0)?.sync_all()),
        }
    }

    /// Removes the files of one run of the container. The writable layer and the log stay.
    pub fn remove_run_files(&self) -> io::Result<()> {
        self.unmark_synced()?;
        for name in [ProcessRecord::FILE, LaunchRecord::FILE, Exit::FILE, STOP_MARKER, "control"] {
            ignore_not_found(std::fs::remove_file(self.join(name)))?;
        }
        // Remove `work` too: the kernel refuses to reuse it after an overlay was mounted with `volatile`.
        ["work", "rootfs", "empty"].iter().try_for_each(|name| swarm_remove::remove_tree(self.join(name)))
    }
}

/// The parameters that the shim needs to start a container, except for open files.
#[derive(Debug, Serialize, Deserialize)]
pub struct LaunchRecord {
    pub spec: ContainerSpec,
    /// Whether the container has a private network namespace, which is passed as an open file.
    pub private_network: bool,
    pub cgroup: Cgroup,
    /// The devices in addition to the default devices.
    #[serde(default)]
    pub devices: Vec<DeviceNode>,
    /// Directories that other containers can write to and that contain sources of this container's mounts.
    #[serde(default)]
    pub shared: Vec<PathBuf>,
    /// The shim process that starts the container.
    pub shim: ProcessId,
}

/// The processes of a container that has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessRecord {
    pub shim: ProcessId,
    pub init: ProcessId,
}

#[derive(Serialize, Deserialize)]
struct ExitRecord {
    code: i32,
    signal: Option<i32>,
    oom: bool,
    finished_at: String,
}

impl LaunchRecord {
    const FILE: &str = "container.json";

    pub fn write(&self, directory: &ContainerDir) -> io::Result<()> {
        let bytes = serde_json::to_vec(self)?;
        atomic_files::replace(&directory.join(Self::FILE), &bytes, Durability::Process)
    }

    pub fn read(directory: &ContainerDir) -> io::Result<Self> {
        let bytes = atomic_files::read_bounded(&directory.join(Self::FILE), MAX_RECORD_BYTES)?;
        Ok(serde_json::from_slice(&bytes)?)
    }
}

impl ProcessRecord {
    const FILE: &str = "state.json";

    pub fn write(&self, directory: &ContainerDir) -> io::Result<()> {
        let bytes = serde_json::to_vec(self)?;
        atomic_files::replace(&directory.join(Self::FILE), &bytes, Durability::Process)
    }

    /// Reads the record. Returns `None` if the container never started.
    pub fn read(directory: &ContainerDir) -> io::Result<Option<Self>> {
        match atomic_files::read_bounded(&directory.join(Self::FILE), MAX_RECORD_BYTES) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Exit {
    const FILE: &str = "exit.json";

    /// Reserves the space for [`Exit::write`], because the container may fill the disk before it exits.
    pub(crate) fn reserve(directory: &ContainerDir) -> io::Result<()> {
        atomic_files::reserve(&directory.join(Self::FILE), EXIT_RECORD_BYTES)
    }

    pub(crate) fn write(&self, directory: &ContainerDir) -> io::Result<()> {
        let finished_at = self.finished_at.to_string();
        let record = ExitRecord { code: self.code, signal: self.signal, oom: self.oom, finished_at };
        let bytes = serde_json::to_vec(&record)?;
        atomic_files::replace(&directory.join(Self::FILE), &bytes, Durability::Host)
    }

    /// Reads the exit record. Returns `None` while the container runs, or if no shim recorded its exit.
    pub(crate) fn read(directory: &ContainerDir) -> io::Result<Option<Self>> {
        let Some(bytes) =
            if_found(atomic_files::read_bounded(&directory.join(Self::FILE), MAX_RECORD_BYTES))?
        else {
            return Ok(None);
        };
        let record: ExitRecord = serde_json::from_slice(&bytes)?;
        let finished_at: Timestamp =
            record.finished_at.parse().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(Some(Self { code: record.code, signal: record.signal, oom: record.oom, finished_at }))
    }
}

#[cfg(test)]
mod stored_tests;
