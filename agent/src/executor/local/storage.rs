//! The node's volumes: reports their sizes to the managers, and deletes, moves and replicates them.

pub(super) mod moves;
pub(super) mod replication;
pub(super) mod warm_copies;
mod writers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use swarm_agent_core::Event;
use swarm_errors::chain;
use swarm_model::{MoveKey, NodeVolumes, TrashMetadata};

use super::LocalNode;
use super::data_path::DataPath;
use super::usage_meter::UsageMeter;
use crate::node_to_node::run_in_thread;
use crate::volumes::replace::Disks;
use crate::volumes::{VolumeLocks, VolumeSizeCache, VolumeStore, free_bytes};

const SIZE_SCAN_INTERVAL: Duration = Duration::from_secs(2);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Storage {
    transfers: Mutex<BTreeMap<MoveKey, moves::TransferControl>>,
    volumes: VolumeStore,
    locks: VolumeLocks,
    /// The memory budget that all outgoing volume copies share.
    copy_memory: swarm_volume::MemoryBudget,
    /// Held while a copy pauses containers, so that one copy cannot resume the containers that another has paused.
    pause_lock: Mutex<()>,
    /// Keeps two groups from getting the same snapshot time.
    snapshot_time_lock: Mutex<()>,
    data_path: Arc<DataPath>,
    node: Arc<LocalNode>,
}

impl Storage {
    pub fn new(node: Arc<LocalNode>, data_path: Arc<DataPath>) -> Self {
        let records = node.state.volume_records_directory().to_owned();
        let volumes = VolumeStore::new(node.config.volumes.clone(), records);
        let (transfers, locks, copy_memory, pause_lock, snapshot_time_lock) = Default::default();
        Self { transfers, volumes, locks, copy_memory, pause_lock, snapshot_time_lock, data_path, node }
    }

    pub fn volumes(&self) -> &VolumeStore {
        &self.volumes
    }

    pub fn locks(&self) -> &VolumeLocks {
        &self.locks
    }
}

pub(super) async fn report_sizes(storage: Arc<Storage>, meter: Arc<UsageMeter>) {
    let mut sizes = VolumeSizeCache::default();
    let directory = storage.volumes.directory().to_owned();
    // Errors are ignored, because the directory does not exist until the first volume is created.
    let _ = tokio::task::spawn_blocking(move || crate::volumes::host_path::remove_temporary_dirs(&directory))
        .await;
    loop {
        let (known, meter) = (storage.volumes.clone(), Arc::clone(&meter));
        let scan = tokio::task::spawn_blocking(move || {
            known.record_identities();
            let volumes = known.directory();
            let found = sizes.scan(volumes);
            let epochs = found.keys().filter_map(|name| Some((name.clone(), known.mounted_epoch(name)?)));
            let successors = found.keys().filter_map(|name| Some((name.clone(), known.successor(name)?)));
            let (epochs, successors) = (epochs.collect(), successors.collect());
            let free_bytes = free_bytes(volumes, meter.build_cache_bytes(volumes));
            (NodeVolumes { sizes: found, epochs, successors, free_bytes }, sizes)
        });
        let Ok((known, next_sizes)) = scan.await else { return };
        sizes = next_sizes;
        storage.node.managers.reports.volumes.set(known);
        // Managers allow a move based on this report, so a newly arrived volume is reported at once.
        tokio::select! {
            () = storage.volumes.wait_for_change() => {}
            goes_on = storage.node.sleep_unless_stopped(SIZE_SCAN_INTERVAL) => if !goes_on { return },
        }
    }
}

pub(super) fn record_successors(
    storage: Arc<Storage>,
    successors: std::collections::BTreeMap<String, swarm_model::Successor>,
) {
    tokio::task::spawn_blocking(move || {
        for (volume, successor) in successors {
            if let Err(error) = storage.volumes.record_successor(&volume, successor) {
                tracing::warn!(volume, %error, "cannot record on disk that another node holds the volume's current data");
            }
        }
    });
}

pub(super) async fn sweep_trash(storage: Arc<Storage>) {
    // Separate threads cannot delay the shutdown, even if a file system hangs.
    let sweep = |disks| {
        let (volumes, stopping) = (storage.volumes.clone(), storage.node.stopping.clone());
        run_in_thread(move || {
            let mut logged = Vec::new();
            while !stopping.is_cancelled() {
                let errors = volumes.sweep(disks, SystemTime::now());
                for (volume, error) in errors.iter().filter(|it| !logged.contains(*it)) {
                    tracing::error!(volume, error, "cannot finish replacing or deleting a volume's data");
                }
                logged = errors;
                std::thread::sleep(SWEEP_INTERVAL);
            }
        })
    };
    let sweeps = futures_util::future::try_join(sweep(Disks::Store), sweep(Disks::Others));
    if let Some(Err(error)) = storage.node.stopping.run_until_cancelled(sweeps).await {
        tracing::error!(%error, "the trash is no longer emptied; restart swarmd");
    }
}

pub(super) fn delete_volume(storage: Arc<Storage>, volume: String, epoch: u64, trash: Option<TrashMetadata>) {
    // This is decided now: after a repeated order, a task may soon create a new volume with the same name.
    let (has_data, name) = (storage.volumes.has_data(&volume), volume.clone());
    let remove = move |Storage { volumes, node, .. }: &Storage| {
        // Fail if the volume's disk is not mounted. Otherwise the volume would reappear with the disk.
        volumes.check_identity(&name)?;
        if has_data {
            // Ignore errors: the volume must be deletable on a full disk.
            let _ = volumes.record_deleted(&name, epoch);
            volumes.remove(&name, trash.clone())?;
        }
        volumes.remove_copies(&name, trash.as_ref())?;
        // Ignore errors: a leftover record harms nothing.
        let _ = volumes.forget_use(&name);
        let _ = node.runtime.forget_removed_directory(&volumes.directory().join(&name));
        std::io::Result::Ok(())
    };
    let work = move |storage: &Storage| remove(storage).map_err(|error| chain(&error));
    storage.node.run_blocking(&storage, work, |result| Event::VolumeDeleted { volume, result });
}

/// Reports what Docker has on this host, until the agent stops.
pub async fn report_docker(node: Arc<LocalNode>) {
    const INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);
    let engine = crate::docker_engine::DockerEngine::new(node.config.docker_engine.clone());
    let reports = async {
        loop {
            node.managers.reports.set_docker(engine.objects().await);
            tokio::time::sleep(INTERVAL).await;
        }
    };
    node.stopping.run_until_cancelled(reports).await;
}
