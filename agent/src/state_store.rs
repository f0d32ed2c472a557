//! The agent's state on disk: one small file per task and network, and one for the node.
//!
//! ```text
//! DIR/node.json            highest epoch seen, managers, position in the address plan
//! DIR/networks/<id>.json   the table of a network that local tasks are attached to
//! DIR/tasks/<id>.json      assignment, outcome, and the boot ID and boot time when written
//! DIR/tasks/<name>.volume  creation time of a volume's directory
//! DIR/routes.pb            the routes and the addresses of the nodes, for the next boot
//! DIR/moment.json          time of the latest warm copy snapshot of this node's volumes
//! ```
//!
//! Files are replaced by rename, so they are never half written. Task and network files are not synced: no container
//! survives a power loss, and a container without a record waits for a manager's decision. The other files are synced,
//! but a power loss during the write may leave them empty.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use swarm_agent_core::{Networks, NodeRecord, RecordChange, TaskRecord};
use swarm_errors::{chain, ignore_not_found};
use swarm_model::{NetworkId, NetworkTable, TaskId, Timestamp};
use swarm_runtime::atomic_files::{self, Durability};

use crate::clock::Clock;

/// The read limit for one file. A spec is at most about 1 MiB on the wire.
const MAX_FILE_BYTES: u64 = 8 << 20;

/// Volume records are in `tasks/` because older agents, which do not update them, delete unknown files there.
pub(crate) const VOLUME_RECORD_EXTENSION: &str = "volume";

#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("cannot {action} {path}", path = path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{path} is corrupt; move it elsewhere to start with an empty state", path = path.display())]
    Corrupt {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
}

#[derive(Debug)]
pub struct StateStore {
    directory: PathBuf,
    tasks: PathBuf,
    networks: PathBuf,
    boot_id: String,
    /// The boot time, according to the wall clock when this process opened the store.
    booted_at: Timestamp,
}

#[derive(Debug, Default)]
pub struct StoredState {
    pub node: NodeRecord,
    pub tasks: Vec<TaskRecord>,
    /// The tasks whose records were written in an earlier boot of this machine.
    pub pre_reboot_tasks: BTreeSet<TaskId>,
    pub networks: Networks,
}

#[derive(Serialize, Deserialize)]
struct StoredTask {
    boot: String,
    #[serde(default)]
    booted_at: Timestamp,
    record: TaskRecord,
}

impl StateStore {
    /// Opens the directory, and creates it with mode 0700 if necessary.
    pub fn open(directory: &Path) -> Result<Self, StateError> {
        let boot_path = Path::new("/proc/sys/kernel/random/boot_id");
        let boot = fs::read_to_string(boot_path).map_err(io_error("read", boot_path))?.trim().to_owned();
        Self::open_in_boot(directory, boot, Clock::start().booted_at())
    }

    fn open_in_boot(directory: &Path, boot_id: String, booted_at: Timestamp) -> Result<Self, StateError> {
        let [tasks, networks] = ["tasks", "networks"].map(|name| directory.join(name));
        for path in [&tasks, &networks] {
            DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_error("create", path))?;
        }
        Ok(Self { directory: directory.to_owned(), tasks, networks, boot_id, booted_at })
    }

    /// A corrupt task record is renamed to `*.damaged`, and its container, if any, then waits for a manager's decision.
    pub fn load(&self) -> Result<StoredState, StateError> {
        let mut stored = StoredState {
            node: self.load_node()?,
            networks: self.load_networks()?,
            ..StoredState::default()
        };
        for entry in fs::read_dir(&self.tasks).map_err(io_error("list", &self.tasks))? {
            let path = entry.map_err(io_error("list", &self.tasks))?.path();
            if path.extension().is_some_and(|extension| extension == VOLUME_RECORD_EXTENSION) {
                continue;
            }
            let is_record = path.extension().is_some_and(|extension| extension == "json");
            let Some(task) = is_record.then(|| task_id_from_path(&path)).flatten() else {
                // Remove the temporary file of a write that a crash interrupted.
                let _ = fs::remove_file(&path);
                continue;
            };
            match read::<StoredTask>(&path) {
                Ok(Some(StoredTask { boot, booted_at, mut record })) if record.assignment.task == task => {
                    if boot != self.boot_id {
                        stored.pre_reboot_tasks.insert(task);
                    }
                    // Shift the time by the change in the computed boot time, so that a clock change keeps the stop
                    // timeout.
                    let stopping_since = record.stopping_since;
                    record.stopping_since = stopping_since.map(|at| self.booted_at + at.since(booted_at));
                    stored.tasks.push(record);
                }
                Ok(None) => {}
                Ok(Some(_)) => self.quarantine(&path, "the task ID in the file does not match the file name"),
                Err(error) => self.quarantine(&path, &error.to_string()),
            }
        }
        stored.tasks.sort_by_key(|record| record.assignment.task);
        Ok(stored)
    }

    /// Loads the network tables. Unreadable files are deleted, because the managers send the tables again.
    fn load_networks(&self) -> Result<Networks, StateError> {
        let mut networks = Networks::new();
        for entry in fs::read_dir(&self.networks).map_err(io_error("list", &self.networks))? {
            let path = entry.map_err(io_error("list", &self.networks))?.path();
            let id = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
            match (id, read::<NetworkTable>(&path)) {
                (Some(id), Ok(Some(table))) => drop(networks.insert(id, table.into())),
                (None, _) | (_, Ok(None) | Err(_)) => drop(fs::remove_file(&path)),
            }
        }
        Ok(networks)
    }

    /// Returns the managers that the agent in `agent_directory` knew last. Changes nothing on disk.
    pub fn known_managers(agent_directory: &Path) -> Vec<String> {
        let record = read::<NodeRecord>(&agent_directory.join("state/node.json"));
        record.ok().flatten().map(|record| record.managers).unwrap_or_default()
    }

    fn load_node(&self) -> Result<NodeRecord, StateError> {
        let path = self.node_path();
        match read(&path) {
            Err(error @ StateError::Corrupt { .. }) => {
                self.quarantine(&path, &chain(&error));
                Ok(NodeRecord::default())
            }
            record => Ok(record?.unwrap_or_default()),
        }
    }

    fn quarantine(&self, path: &Path, error: &str) {
        tracing::warn!(path = %path.display(), error, "a saved state file is corrupt; ignoring it and renaming it to *.damaged");
        let _ = fs::rename(path, path.with_extension("damaged"));
    }

    /// Writes the changes in order. Attempts all of them, and returns the first error.
    pub fn write(&self, changes: Vec<RecordChange>) -> Result<(), StateError> {
        changes.into_iter().map(|change| self.write_change(change)).fold(Ok(()), Result::and)
    }

    fn write_change(&self, change: RecordChange) -> Result<(), StateError> {
        match change {
            RecordChange::Node(node) => replace_file(&self.node_path(), &node),
            RecordChange::Task(record) => {
                let path = self.task_path(record.assignment.task);
                replace_file(
                    &path,
                    &StoredTask { boot: self.boot_id.clone(), booted_at: self.booted_at, record },
                )
            }
            RecordChange::DeleteTask(task) => remove(&self.task_path(task)),
            RecordChange::Network(id, Some(table)) => replace_file(&self.network_path(id), &*table),
            RecordChange::Network(id, None) => remove(&self.network_path(id)),
        }
    }

    /// Returns a volume snapshot time later than all earlier ones, even after a clock change. Calls must not overlap.
    pub fn next_snapshot_time(&self, now: Timestamp) -> Result<Timestamp, StateError> {
        let path = self.directory.join("moment.json");
        // The file may be empty after a power loss. The next timestamp is still later, unless the clock was set back.
        let last = match read::<Timestamp>(&path) {
            Err(StateError::Corrupt { .. }) => None,
            other => other?,
        };
        let last = last.unwrap_or_default();
        let next = now.max(last + Duration::from_micros(1));
        replace_file(&path, &next)?;
        sync(&path)?;
        Ok(next)
    }

    pub(crate) fn routes_path(&self) -> PathBuf {
        self.directory.join("routes.pb")
    }

    pub(crate) fn boot_id(&self) -> &str {
        &self.boot_id
    }

    pub(crate) fn volume_records_directory(&self) -> &Path {
        &self.tasks
    }

    /// Syncs the node record to disk. Blocks until the disk has finished.
    pub fn sync_node(&self) -> Result<(), StateError> {
        sync(&self.node_path())
    }

    fn node_path(&self) -> PathBuf {
        self.directory.join("node.json")
    }

    fn task_path(&self, task: TaskId) -> PathBuf {
        self.tasks.join(format!("{task}.json"))
    }

    fn network_path(&self, id: NetworkId) -> PathBuf {
        self.networks.join(format!("{id}.json"))
    }
}

fn task_id_from_path(path: &Path) -> Option<TaskId> {
    path.file_stem()?.to_str()?.parse().ok()
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StateError {
    let path = path.to_owned();
    move |source| StateError::Io { action, path, source }
}

/// Reads a JSON file. Returns `None` if the file does not exist.
fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, StateError> {
    let mut bytes = Vec::new();
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file
            .and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes))
            .map_err(io_error("read", path))?,
    };
    let corrupt = |source| StateError::Corrupt { path: path.to_owned(), source };
    serde_json::from_slice(&bytes).map(Some).map_err(corrupt)
}

fn remove(path: &Path) -> Result<(), StateError> {
    ignore_not_found(fs::remove_file(path)).map_err(io_error("remove", path))
}

fn sync(path: &Path) -> Result<(), StateError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(io_error("write", path))
}

fn replace_file<T: Serialize>(path: &Path, value: &T) -> Result<(), StateError> {
    let bytes =
        serde_json::to_vec(value).map_err(|source| StateError::Corrupt { path: path.to_owned(), source })?;
    atomic_files::replace(path, &bytes, Durability::Process).map_err(io_error("write", path))
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod stored_tests;
