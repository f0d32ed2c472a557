//! Makes a manager the only one of its cluster, either from a backup or from a surviving manager's own disk.
//!
//! `swarm_manager_core::recovery` computes the new state, and this module writes it like a received snapshot: first
//! both checkpoint copies, then the log. A power cut therefore leaves the old or the new state, and the manager can
//! start from either.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use swarm_manager_core::api::NewNode;
use swarm_manager_core::interface::RecoveredState;
use swarm_manager_core::recovery::{SalvageError, SalvagedState, SingleManagerState, SoleManager};
use swarm_model::{NodeId, Timestamp};

use crate::checkpoint::{CheckpointError, CheckpointStore};
use crate::keys::DataKey;
use crate::raft_log::{LogError, LogStore, SegmentLog};

#[derive(Debug, thiserror::Error)]
pub enum ForceNewClusterError {
    #[error("cannot access the manager's state in {path}", path = path.display())]
    Checkpoint {
        path: PathBuf,
        #[source]
        source: CheckpointError,
    },
    #[error("cannot access the Raft log in {path}", path = path.display())]
    Log {
        path: PathBuf,
        #[source]
        source: LogError,
    },
    #[error("cannot recover the cluster from this manager")]
    Salvage(#[from] SalvageError),
}

/// Makes the stopped manager in `directory` the only manager of its cluster. Fails on a disk error, or if `node` is not
/// a manager in the stored state. After a failure, the manager can be started as before.
pub fn recover(directory: &Path, key: &DataKey, node: NodeId) -> Result<(), ForceNewClusterError> {
    let mut disk = OfflineStore::open(directory, key)?;
    let recovered = std::mem::take(&mut disk.recovered);
    let new_state =
        SalvagedState::from_disk(&recovered)?.force_new_cluster(&SoleManager::Existing(node), now())?;
    disk.write(&new_state)
}

/// Puts the state of a backup into an empty directory, with `node` as the only manager.
pub(crate) fn restore(
    directory: &Path,
    key: &DataKey,
    backup: crate::backup::Backup,
    node: NewNode,
) -> Result<(), ForceNewClusterError> {
    let (node, backup_at) = (Box::new(node), backup.taken_at);
    let manager =
        if backup.is_rebuild { SoleManager::Rebuild { node, backup_at } } else { SoleManager::New(node) };
    let new_state = backup.salvaged_state.force_new_cluster(&manager, now())?;
    OfflineStore::open(directory, key)?.write(&new_state)
}

fn now() -> Timestamp {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp::ZERO + now
}

/// The log and checkpoints of a stopped manager.
struct OfflineStore {
    log: SegmentLog,
    log_path: PathBuf,
    checkpoints: CheckpointStore,
    state_path: PathBuf,
    recovered: RecoveredState,
}

impl OfflineStore {
    fn open(directory: &Path, key: &DataKey) -> Result<Self, ForceNewClusterError> {
        let (log_path, state_path) = (directory.join("log"), directory.join("state"));
        let (checkpoints, checkpoint) = CheckpointStore::open(&state_path, key)
            .map_err(|source| ForceNewClusterError::Checkpoint { path: state_path.clone(), source })?;
        let (log, stored) = SegmentLog::open(&log_path, key)
            .map_err(|source| ForceNewClusterError::Log { path: log_path.clone(), source })?;
        let recovered = RecoveredState { checkpoint, hard_state: stored.hard_state, entries: stored.entries };
        Ok(Self { log, log_path, checkpoints, state_path, recovered })
    }

    fn write(mut self, new_state: &SingleManagerState) -> Result<(), ForceNewClusterError> {
        self.checkpoints
            .replace(&new_state.state)
            .map_err(|source| ForceNewClusterError::Checkpoint { path: self.state_path.clone(), source })?;
        let log = &mut self.log;
        log.reset(new_state.state.index)
            .and_then(|()| log.append(Some(&new_state.hard_state), &[]))
            .and_then(|()| log.close())
            .map_err(|source| ForceNewClusterError::Log { path: self.log_path.clone(), source })
    }
}

#[cfg(test)]
mod tests;
