//! Reports the host's memory and disk use to the leader, outside the session's stream of heartbeats.
//!
//! The totals need a few system calls, and are read for each report. The sizes of directories come from the last
//! finished scan, so a slow scan delays no report.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use swarm_proto::v1::file_system_usage::{Kind, Part};
use swarm_proto::v1::{FileSystemUsage, NodeUsage, TaskMemoryList, task_memory_list};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::LocalNode;
use super::directory_sizes::{DataDirectories, DirectorySizes, SizeTotals};
use crate::manager_connections::Managers;

const REPORT_INTERVAL: Duration = Duration::from_secs(15);
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A change of the used memory by this share is reported at once.
const NOTABLE_CHANGE_PERCENT: u64 = 3;
/// How long a report waits for a running scan.
const SCAN_WAIT: Duration = Duration::from_secs(2);

/// Holds no store of the node, so a scan that outlives the agent keeps no file lock.
pub(super) struct UsageMeter {
    directories: DataDirectories,
    managers: Managers,
    sizes: Mutex<DirectorySizes>,
    /// The result of the last finished scan.
    totals: Mutex<Option<SizeTotals>>,
    node: Weak<LocalNode>,
    memory_changed: Notify,
}

impl UsageMeter {
    pub fn new(node: &Arc<LocalNode>) -> Arc<Self> {
        let directories = DataDirectories {
            agent: node.config.directory.clone(),
            image_layers: node.images.layers_directory().to_owned(),
            volumes: node.config.volumes.clone(),
            manager: node.config.manager_disk.as_ref().map(|(directory, _)| directory.clone()),
        };
        let (sizes, totals) = Default::default();
        Arc::new(Self {
            directories,
            managers: node.managers.clone(),
            sizes,
            totals,
            node: Arc::downgrade(node),
            memory_changed: Notify::new(),
        })
    }

    pub async fn run(self: Arc<Self>, stopping: CancellationToken) {
        let report_forever = async {
            let mut scan = None;
            loop {
                let meter = Arc::clone(&self);
                let running = scan.get_or_insert_with(|| tokio::task::spawn_blocking(move || meter.scan()));
                if tokio::time::timeout(SCAN_WAIT, running).await.is_ok() {
                    scan = None;
                }
                self.report().await;
                let next_scan = Instant::now() + REPORT_INTERVAL;
                while Instant::now() < next_scan
                    && tokio::time::timeout_at(next_scan, self.memory_changed.notified()).await.is_ok()
                {
                    self.report().await;
                }
            }
        };
        tokio::select! {
            () = report_forever => {}
            () = stopping.cancelled() => {}
        }
    }

    /// Keeps the OOM scores current, and causes an early report if the memory use or the containers have changed.
    pub async fn watch_memory(self: Arc<Self>, node: Arc<LocalNode>) {
        let (mut reported_bytes, mut reported_tasks, mut previous_tasks) =
            (0, BTreeSet::new(), BTreeSet::new());
        while tokio::time::timeout(MEMORY_CHECK_INTERVAL, node.stopping.cancelled()).await.is_err() {
            let worker = Arc::clone(&node);
            let check = tokio::task::spawn_blocking(move || {
                worker.memory.refresh(&worker.tasks);
                worker.memory.host.measure()
            });
            let Ok(Some(memory)) = check.await else { continue };
            // New containers count from the next check, when they have had time to allocate their memory.
            let tasks = std::mem::replace(
                &mut previous_tasks,
                node.tasks.filter_map(|id, it| it.container.as_ref().map(|_| id)),
            );
            if tasks != reported_tasks
                || memory.used_bytes.abs_diff(reported_bytes)
                    >= memory.total_bytes / 100 * NOTABLE_CHANGE_PERCENT
            {
                (reported_bytes, reported_tasks) = (memory.used_bytes, tasks);
                self.memory_changed.notify_one();
            }
        }
    }

    fn read_memory(&self) -> Option<NodeUsage> {
        let node = self.node.upgrade()?;
        let containers: Vec<_> = node.tasks.filter_map(|id, it| Some((id, it.container.clone()?)));
        let host = node.memory.host.clone();
        drop(node);
        let tasks = containers.iter().filter_map(|(id, it)| {
            Some(task_memory_list::Task {
                id: id.to_string(),
                bytes: it.unreclaimable_bytes().ok()?,
                has_anonymous_volumes: it.has_private_mounts(),
                oom_kills: it.oom_kills().unwrap_or(0),
            })
        });
        let (task_memory, memory) = (Some(TaskMemoryList { tasks: tasks.collect() }), host.measure()?);
        Some(NodeUsage {
            memory_total_bytes: memory.total_bytes,
            memory_used_bytes: memory.used_bytes,
            task_memory,
            disks: Vec::new(),
        })
    }

    /// Measures the directories that a prune changes, and reports at once.
    pub async fn refresh_after_prune(self: &Arc<Self>) {
        let meter = Arc::clone(self);
        let scan = tokio::task::spawn_blocking(move || {
            meter.sizes.lock().forget(&[Kind::Images, Kind::ImageStore, Kind::BuildCache]);
            meter.scan();
        });
        // After a timeout, a later report has the new sizes.
        let _ = tokio::time::timeout(SCAN_WAIT, scan).await;
        self.report().await;
    }

    /// Returns the size of the build cache on the directory's disk, as of the last scan.
    pub fn build_cache_bytes(&self, directory: &Path) -> u64 {
        let Ok(device) = directory.metadata().map(|it| it.dev()) else { return 0 };
        self.totals
            .lock()
            .as_ref()
            .and_then(|it| it.get(&(device, Kind::BuildCache)))
            .map_or(0, |it| it.bytes)
    }

    fn scan(&self) {
        let mut sizes = self.sizes.lock();
        let totals = sizes.scan(&self.directories);
        *self.totals.lock() = Some(totals);
    }

    async fn report(self: &Arc<Self>) {
        let meter = Arc::clone(self);
        if let Ok(usage) = tokio::task::spawn_blocking(move || meter.read_usage()).await {
            self.managers.reports.node_usage.send(usage);
        }
    }

    fn read_usage(&self) -> NodeUsage {
        let DataDirectories { agent, volumes, manager, .. } = &self.directories;
        let (totals, mut devices) = (self.totals.lock().clone(), BTreeSet::new());
        let disks = [agent, volumes].into_iter().chain(manager).filter_map(|path| {
            let device = path.metadata().ok().map(|it| it.dev()).filter(|device| devices.insert(*device))?;
            let disk = read_file_system(path)?;
            let parts = totals.as_ref().map(|totals| parts_of(totals, device, disk.used_bytes));
            Some(FileSystemUsage { parts: parts.unwrap_or_default(), ..disk })
        });
        NodeUsage { disks: disks.collect(), ..self.read_memory().unwrap_or_default() }
    }
}

fn read_file_system(path: &Path) -> Option<FileSystemUsage> {
    let system = rustix::fs::statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
    Some(FileSystemUsage {
        path: path.display().to_string(),
        total_bytes: bytes(system.f_blocks),
        used_bytes: bytes(system.f_blocks.saturating_sub(system.f_bfree)),
        available_bytes: bytes(system.f_bavail),
        parts: Vec::new(),
    })
}

/// Returns one part per kind. The used space that no directory explains counts as [`Kind::Other`].
fn parts_of(totals: &SizeTotals, device: u64, used_bytes: u64) -> Vec<Part> {
    let mut rest = used_bytes;
    let part = |kind: Kind| {
        let measured = totals.get(&(device, kind)).copied().unwrap_or_default();
        let bytes = if kind == Kind::Other { rest } else { measured.bytes };
        rest = rest.saturating_sub(bytes);
        Part { kind: kind.into(), bytes, ..measured }
    };
    Kind::ALL.map(part).to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_file_system_add_up_to_its_used_space() {
        let size = |bytes| Part { bytes, ..Part::default() };
        let totals = SizeTotals::from([((1, Kind::Logs), size(30)), ((2, Kind::Volumes), size(500))]);
        let sizes = |used| parts_of(&totals, 1, used).iter().map(|part| part.bytes).collect::<Vec<_>>();
        assert_eq!(sizes(100), [0, 0, 0, 0, 0, 30, 0, 0, 0, 70]);
        assert_eq!(sizes(10).last(), Some(&0), "files were deleted since the scan");
    }
}
