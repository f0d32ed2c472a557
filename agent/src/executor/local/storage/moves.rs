//! Transfers volumes between this node and another. `AgentCore` decides when to start, finish or cancel a move.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_agent_core::{Event, MoveFailure};
use swarm_errors::chain;
use swarm_model::{CopyProgress, HostSource, ImageRef, MoveKey, NodeId};
use swarm_volume::{
    DetectionMethod, NextCopyStep, Options, Progress, RoundProgress, SendError, Sender, incoming_dir_name,
    next_step, remove_stale_copies,
};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{LocalNode, Storage};
use crate::node_to_node::{BlockingStream, ExpectedVolume, NODE_PORT, VolumeTransfers, run_in_thread};
use crate::volumes::host_path::ReadableVolume;
use crate::volumes::{LockPurpose, create_volumes_directory};

/// The delay between two copy rounds once the rounds are short.
const ROUND_DELAY: Duration = Duration::from_millis(500);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for an exited container to be removed. Its mounts count as in use while its files are deleted.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of round durations kept, which is more than [`next_step`] uses.
const MAX_ROUND_HISTORY: usize = 8;

pub(super) type Connection = BlockingStream<swarm_pki::PeerStream>;

#[derive(Debug, Clone)]
pub(super) struct TransferControl {
    pub cancel: CancellationToken,
    /// This token is cancelled once no task writes to the volume any more, which starts the last round.
    start_last_round: CancellationToken,
}

pub fn receive(storage: Arc<Storage>, key: MoveKey, from: NodeId, images: Vec<ImageRef>) {
    spawn_transfer(storage, key, move |storage, moves, control, key| async move {
        // Keep the partial data of all active transfers and of other volumes, whose moves may restart at any moment.
        let incoming = |key: &MoveKey| incoming_dir_name(&key.volume, &key.id.to_string());
        let active: BTreeSet<String> = storage.transfers.lock().keys().map(incoming).collect();
        let prefix = incoming_dir_name(&key.volume, "");
        let is_wanted = move |name: &str| active.contains(name) || !name.starts_with(&prefix);
        let (volumes, name) = (storage.volumes.clone(), key.volume.clone());
        let clean = tokio::task::spawn_blocking(move || {
            create_volumes_directory(volumes.directory())?;
            remove_stale_copies(volumes.directory(), is_wanted)?;
            // The incoming data replaces any earlier copy, so drop this node's record of the volume.
            volumes.forget_identity(&name)
        });
        clean.await.map_err(transient_failure)?.map_err(transient_failure)?;
        let expected = ExpectedVolume { key, from, directory: storage.volumes.directory().to_owned() };
        let received = moves.receive(expected, pull_images(&storage.node, &images), control.cancel).await;
        storage.volumes.notify_changed();
        received.map_err(MoveFailure::Transient)
    });
}

/// Pulls the service's images in advance, so that its start on this node does not wait for them.
pub(super) async fn pull_images(node: &LocalNode, images: &[ImageRef]) {
    for image in images {
        if let Err(error) = node.images.ensure_ready(image, |_| {}).await {
            // A warning is enough, because the task pulls the image again and reports any error itself.
            tracing::warn!(
                error = chain(&error),
                "cannot pre-pull an image for a task whose volume may move to this node"
            );
        }
    }
}

pub fn send(
    storage: Arc<Storage>,
    key: MoveKey,
    to: (NodeId, u16),
    first_round_bytes_per_second: Option<u64>,
    source: Option<HostSource>,
) {
    let memory = storage.copy_memory.clone();
    let options = Options { first_round_bytes_per_second, memory, ..Options::default() };
    spawn_transfer(storage, key, move |storage, moves, control, key| async move {
        let stream = connect(&storage, &moves, &key, to, &control).await?;
        let runtime = Handle::current();
        let copy = run_in_thread(move || {
            send_volume(&storage, (&key, source.as_ref()), (stream, &options), &control, &runtime)
        });
        copy.await.unwrap_or_else(|error| Err(MoveFailure::Permanent(error.to_string())))
    });
}

pub(super) async fn connect(
    storage: &Storage,
    moves: &VolumeTransfers,
    key: &MoveKey,
    (to, index): (NodeId, u16),
    control: &TransferControl,
) -> Result<Connection, MoveFailure> {
    let address =
        storage.data_path.ready_network().await.map_err(MoveFailure::Transient)?.service_address(index);
    moves
        .connect(key, to, (address, NODE_PORT).into(), control.cancel.clone())
        .await
        .map_err(transient_failure)
}

pub fn finish(storage: &Storage, key: &MoveKey) {
    if let Some(control) = storage.transfers.lock().get(key) {
        control.start_last_round.cancel();
    }
}

pub fn cancel(storage: &Storage, key: &MoveKey) {
    if let Some(control) = storage.transfers.lock().get(key) {
        control.cancel.cancel();
    }
}

pub(super) fn spawn_transfer<F>(
    storage: Arc<Storage>,
    key: MoveKey,
    work: impl FnOnce(Arc<Storage>, VolumeTransfers, TransferControl, MoveKey) -> F + Send + 'static,
) where
    F: Future<Output = Result<(), MoveFailure>> + Send,
{
    let control = TransferControl {
        cancel: storage.node.stopping.child_token(),
        start_last_round: CancellationToken::new(),
    };
    storage.transfers.lock().insert(key.clone(), control.clone());
    storage.node.task_tracker.clone().spawn(async move {
        let result = match storage.data_path.volume_transfers() {
            Some(moves) => work(Arc::clone(&storage), moves, control, key.clone()).await,
            None => Err(MoveFailure::Permanent("volume transfers are not enabled on this node".to_owned())),
        };
        storage.transfers.lock().remove(&key);
        storage.node.events.send(Event::MoveEnded { key, result }).await;
    });
}

/// Sends the volume, and blocks until the receiver has all of it.
fn send_volume(
    storage: &Storage,
    (key, source): (&MoveKey, Option<&HostSource>),
    (stream, options): (Connection, &Options),
    control: &TransferControl,
    runtime: &Handle,
) -> Result<(), MoveFailure> {
    // Lock out imports: data imported during the move would stay on this node and be deleted.
    let exclusive_use = storage.locks.acquire(&key.volume, LockPurpose::Move);
    let _exclusive_use = exclusive_use.map_err(|error| MoveFailure::Transient(error.to_string()))?;
    // The volume's directory may not exist yet if no task has mounted it.
    let unreadable = |error: io::Error| MoveFailure::Permanent(error.to_string());
    let volume = match source {
        Some(source) => storage
            .volumes
            .trash()
            .await_settled(&key.volume)
            .and_then(|()| storage.node.runtime.check_disk_mounted(source.path.as_ref()))
            .and_then(|()| ReadableVolume::open(source, storage.volumes.directory())),
        None => storage.volumes.open(&key.volume).map(ReadableVolume::from_store),
    };
    let volume = volume.map_err(unreadable)?;
    let mut sender = Sender::start(volume.path(), stream, options).map_err(classify_send_error)?;
    if let DetectionMethod::Hashing { reason } = sender.detection_method() {
        tracing::warn!(
            volume = key.volume,
            reason,
            "moving the volume will stop its tasks for longer: file changes cannot be tracked, so all of \
             its data must be read again"
        );
    }
    let (mut rounds, mut round) = (Vec::new(), 0);
    while !control.start_last_round.is_cancelled() {
        let known = CopyProgress {
            round,
            last_round_time: rounds.last().copied().filter(|_| round > 1),
            is_ready: next_step(&rounds) != NextCopyStep::CopyAgain,
            ..CopyProgress::default()
        };
        let reports = report_progress(Arc::clone(&storage.node), key.clone(), sender.progress(), known);
        let _reports = AbortOnDropHandle::new(runtime.spawn(reports));
        rounds.push(sender.run_round().map_err(classify_send_error)?.duration);
        round += 1;
        if rounds.len() > MAX_ROUND_HISTORY {
            rounds.remove(1);
        }
        let delay = if next_step(&rounds) == NextCopyStep::CopyAgain { Duration::ZERO } else { ROUND_DELAY };
        let _ = runtime.block_on(tokio::time::timeout(delay, control.start_last_round.cancelled()));
    }
    let stopped = Instant::now();
    while is_mounted(&storage.node, volume.path())? {
        if stopped.elapsed() >= REMOVAL_TIMEOUT {
            return Err(MoveFailure::Permanent(
                "cannot finish moving the volume: a container still has the volume mounted".to_owned(),
            ));
        }
        std::thread::sleep(REMOVAL_POLL_INTERVAL);
    }
    volume.refresh().map_err(unreadable)?;
    sender.run_last_round().map_err(classify_send_error)?;
    sender.commit().map_err(classify_send_error)
}

fn is_mounted(node: &LocalNode, volume: &Path) -> Result<bool, MoveFailure> {
    let mounted =
        node.runtime.bind_sources_in_use().map_err(|error| MoveFailure::Permanent(chain(&error)))?;
    Ok(mounted.iter().any(|source| source.starts_with(volume)))
}

/// Reports the previous round's result at once, and then the current round's progress periodically.
pub(super) async fn report_progress(
    node: Arc<LocalNode>,
    key: MoveKey,
    progress: Arc<Progress>,
    known: CopyProgress,
) {
    let mut ticks = tokio::time::interval(REPORT_INTERVAL);
    loop {
        ticks.tick().await;
        let RoundProgress { round, total_bytes, done_bytes } = progress.current();
        let progress = match round == known.round {
            true => CopyProgress { total_bytes, done_bytes, ..known },
            false => known,
        };
        node.events.post_or_drop(Event::CopyProgressed { key: key.clone(), progress });
    }
}

pub(super) fn transient_failure(error: impl std::error::Error) -> MoveFailure {
    MoveFailure::Transient(chain(&error))
}

pub(super) fn classify_send_error(error: SendError) -> MoveFailure {
    match error {
        SendError::Connection { .. } | SendError::VolumeReplaced => transient_failure(error),
        SendError::Read { .. } | SendError::StillBeingWritten { .. } | SendError::Aborted { .. } => {
            MoveFailure::Permanent(chain(&error))
        }
    }
}
