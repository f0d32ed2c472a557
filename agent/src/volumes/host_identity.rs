//! Records which directory a writable host path is. A service that crashes when its directory is replaced restarts on the
//! new one, and would otherwise look healthy while backups of that directory push out the good ones.
//!
//! Users replace directories on purpose too, so every start but an automatic restart or a wake accepts the present one.
//! While nothing runs, a manual backup or a wake accepts a replacement that the user has filled.
//! These calls block on the host path.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use swarm_model::{Assignment, Mount, MountKind, ServiceId, TaskId};
use swarm_runtime::{Container, DetachedMount};

use super::VolumeStore;
use super::disk_identity::creation_time;

const MAX_RECORDED_STARTS: usize = 64;
/// The number of directories in which to search for a file. A larger tree without files counts as empty.
const MAX_SEARCHED_DIRECTORIES: usize = 1024;
/// Entries that a new checkout or file system has without holding data.
const PLACEHOLDERS: [&str; 4] = [".gitkeep", ".keep", ".gitignore", "lost+found"];

/// Identifies this run of the daemon. A slot's first start after a reboot is automatic, although it has a new task.
static DAEMON: LazyLock<u64> = LazyLock::new(rand::random);

#[derive(Serialize, Deserialize)]
struct HostIdentity {
    path: PathBuf,
    created_nanos: u128,
    /// The creation time of the directory at the last start. It differs after an automatic restart on a replacement.
    #[serde(default)]
    last_used_nanos: Option<u128>,
    /// The last start in each slot, newest first.
    starts: Vec<Start>,
}

#[derive(Serialize, Deserialize)]
struct Start {
    slot: (ServiceId, u32),
    task: TaskId,
    daemon: u64,
}

impl VolumeStore {
    /// Call this before the container starts, because it may fill an empty directory at once.
    pub(crate) fn accept_filled_paths(&self, task: &Assignment) {
        for (name, source) in task.volume_sources.iter().filter(|_| task.is_wake) {
            if self.find_replaced(name, source.path.as_ref()).is_some()
                && self.is_filled_by_user(name, source.path.as_ref())
            {
                self.accept_host_path(name);
            }
        }
    }

    /// Call this after a container of the task has started. It ignores errors, so that a full disk stops no task.
    pub(crate) fn record_host_identities(&self, task: &Assignment) {
        for (name, source) in task.volume_sources.iter().filter(|(_, source)| !source.is_file) {
            let path = PathBuf::from(&source.path);
            let Ok(Some(created_nanos)) = creation_time(&path) else { continue };
            let start = Start { slot: (task.service, task.slot), task: task.task, daemon: *DAEMON };
            let is_repeated = |last: &Start| {
                last.slot == start.slot && (last.task == start.task || last.daemon != start.daemon)
            };
            let writes = |it: &Mount| {
                !it.read_only && matches!(&it.kind, MountKind::Volume { name: own, .. } if own == name)
            };
            let mut record = match self.host_identity(name).filter(|it| it.path == path) {
                Some(known)
                    if task.earlier_restarts > 0 || task.is_wake || known.starts.iter().any(is_repeated) =>
                {
                    known
                }
                Some(known) => HostIdentity { created_nanos, ..known },
                None if task.spec.container.mounts.iter().any(writes) => {
                    HostIdentity { path, created_nanos, last_used_nanos: None, starts: Vec::new() }
                }
                None => continue,
            };
            record.last_used_nanos = Some(created_nanos);
            record.starts.retain(|it| it.slot != start.slot);
            record.starts.insert(0, start);
            record.starts.truncate(MAX_RECORDED_STARTS);
            let _ = fs::write(self.host_record_path(name), serde_json::to_vec(&record).unwrap_or_default());
        }
    }

    /// Returns the directories of a running task that were deleted or replaced, also before an automatic restart.
    /// `status`, backups and deployments all rely on this answer.
    pub(crate) fn detached_directories(
        &self,
        task: &Assignment,
        container: &Container,
    ) -> Vec<DetachedMount> {
        // An error means that the container has exited.
        let Ok(mut found) = container.detached_mounts() else { return Vec::new() };
        found.reverse();
        found.extend(
            task.volume_sources.iter().filter_map(|(name, it)| self.find_replaced(name, it.path.as_ref())),
        );
        found
    }

    pub(crate) fn find_replaced(&self, volume: &str, path: &Path) -> Option<DetachedMount> {
        let known = self.host_identity(volume).filter(|it| it.path == path)?;
        (creation_time(path).ok()?? != known.created_nanos)
            .then_some(DetachedMount { source: known.path, is_replaced: true })
    }

    /// Whether the directory has files although no container has started on it. A service that restarts on an empty
    /// replacement may fill it with an empty database.
    pub(crate) fn is_filled_by_user(&self, volume: &str, path: &Path) -> bool {
        let last_used = self.host_identity(volume).and_then(|it| it.last_used_nanos);
        creation_time(path).is_ok_and(|created| created != last_used) && has_files(path)
    }

    pub(crate) fn accept_host_path(&self, volume: &str) {
        // Most volumes have no such record.
        let _ = fs::remove_file(self.host_record_path(volume));
    }

    fn host_identity(&self, volume: &str) -> Option<HostIdentity> {
        serde_json::from_slice(&fs::read(self.host_record_path(volume)).ok()?).ok()
    }

    fn host_record_path(&self, volume: &str) -> PathBuf {
        self.record_path(&format!("{volume}@host"))
    }
}

pub(crate) fn has_files(root: &Path) -> bool {
    let mut pending = vec![root.to_owned()];
    for _ in 0..MAX_SEARCHED_DIRECTORIES {
        let Some(directory) = pending.pop() else { break };
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        for entry in entries.filter(|it| PLACEHOLDERS.iter().all(|name| it.file_name() != *name)) {
            if entry.file_type().is_ok_and(|it| !it.is_dir()) {
                return true;
            }
            if pending.len() < MAX_SEARCHED_DIRECTORIES {
                pending.push(entry.path());
            }
        }
    }
    false
}
