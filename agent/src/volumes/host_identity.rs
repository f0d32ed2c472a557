//! Records which directory a writable host path is. A service that crashes when its directory is replaced restarts on the
//! new one, and would otherwise look healthy while backups of that directory push out the good ones.
//!
//! Users replace directories on purpose too, so every start that is not an automatic restart accepts the present one.
//! These calls block on the host path.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use swarm_model::{Assignment, Mount, MountKind, ServiceId, TaskId};
use swarm_runtime::DetachedMount;

use super::VolumeStore;
use super::disk_identity::creation_time;

const MAX_RECORDED_STARTS: usize = 64;

/// Identifies this run of the daemon. A slot's first start after a reboot is automatic, although it has a new task.
static DAEMON: LazyLock<u64> = LazyLock::new(rand::random);

#[derive(Serialize, Deserialize)]
struct HostIdentity {
    path: PathBuf,
    created_nanos: u128,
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
                Some(known) if task.earlier_restarts > 0 || known.starts.iter().any(is_repeated) => known,
                Some(known) => HostIdentity { created_nanos, ..known },
                None if task.spec.container.mounts.iter().any(writes) => {
                    HostIdentity { path, created_nanos, starts: Vec::new() }
                }
                None => continue,
            };
            record.starts.retain(|it| it.slot != start.slot);
            record.starts.insert(0, start);
            record.starts.truncate(MAX_RECORDED_STARTS);
            let _ = fs::write(self.host_record_path(name), serde_json::to_vec(&record).unwrap_or_default());
        }
    }

    pub(crate) fn find_replaced(&self, volume: &str, path: &Path) -> Option<DetachedMount> {
        let known = self.host_identity(volume).filter(|it| it.path == path)?;
        (creation_time(path).ok()?? != known.created_nanos)
            .then_some(DetachedMount { source: known.path, is_replaced: true })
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
