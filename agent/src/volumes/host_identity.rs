//! Records which directory a writable host path is. A service that crashes when its directory is replaced restarts on the
//! new one, and would otherwise look healthy while backups of that directory push out the good ones.
//!
//! Users replace directories on purpose too, so every start that is not an automatic restart accepts the present one.
//! These calls block on the host path.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use swarm_model::{Assignment, Mount, MountKind, TaskId};
use swarm_runtime::DetachedMount;

use super::VolumeStore;
use super::disk_identity::creation_time;

const MAX_RECORDED_TASKS: usize = 64;

#[derive(Serialize, Deserialize)]
struct HostIdentity {
    path: PathBuf,
    created_nanos: u128,
    /// The tasks that have started with this directory, newest first.
    tasks: Vec<TaskId>,
}

impl VolumeStore {
    /// Call this after a container of the task has started. It ignores errors, so that a full disk stops no task.
    pub(crate) fn record_host_identities(&self, task: &Assignment) {
        for (name, source) in task.volume_sources.iter().filter(|(_, source)| !source.is_file) {
            let (path, known) = (PathBuf::from(&source.path), self.host_identity(name));
            let is_restart =
                task.earlier_restarts > 0 || known.as_ref().is_some_and(|it| it.tasks.contains(&task.task));
            if self.find_replaced(name, &path).is_some() {
                if is_restart {
                    continue;
                }
                self.accept_host_path(name);
            }
            let writes = |it: &Mount| {
                !it.read_only && matches!(&it.kind, MountKind::Volume { name: own, .. } if own == name)
            };
            if task.spec.container.mounts.iter().any(writes)
                && let Ok(Some(created_nanos)) = creation_time(&path)
            {
                let earlier = known.into_iter().flat_map(|it| it.tasks).filter(|it| *it != task.task);
                let tasks = [task.task].into_iter().chain(earlier).take(MAX_RECORDED_TASKS).collect();
                let record =
                    serde_json::to_vec(&HostIdentity { path, created_nanos, tasks }).unwrap_or_default();
                let _ = fs::write(self.host_record_path(name), record);
            }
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
