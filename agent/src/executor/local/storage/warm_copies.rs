//! Receives warm copies of volumes, and puts them in their volumes' place.

use std::path::Path;
use std::sync::Arc;

use swarm_agent_core::{Event, MoveFailure};
use swarm_model::{ImageRef, MoveKey, MoveState, NodeId, SnapshotVersion, Timestamp};
use swarm_volume::{CopySnapshot, Destination, SnapshotId};

use super::moves::{pull_images, spawn_transfer, transient_failure};
use super::{LocalNode, Storage};
use crate::node_to_node::run_in_thread;
use crate::volumes::{RESERVED_FREE_BYTES, create_volumes_directory};

pub fn receive_copy(storage: Arc<Storage>, key: MoveKey, from: NodeId) {
    spawn_transfer(storage, key, move |storage, moves, transfer, key| async move {
        let (worker, known) = (Arc::clone(&storage), key.clone());
        let open = tokio::task::spawn_blocking(move || {
            create_volumes_directory(worker.volumes.directory())?;
            let snapshot =
                with_copy_destination(worker.volumes.directory(), &known, swarm_volume::warm_copy_snapshot)?;
            // The local volume may just have been converted into the standby copy, so delete its identity record.
            worker.volumes.forget_identity(&known.volume).map(|()| snapshot)
        });
        let snapshot = open.await.map_err(std::io::Error::other).flatten();
        // Report the copy now: after a volume loss no sender connects, and the leader's failover needs this report.
        storage.node.events.send(copy_state_event(&key, snapshot.as_ref().ok().copied().flatten())).await;
        snapshot.map_err(transient_failure)?;
        let call = moves.accept(&key, from, std::future::ready(()), transfer.cancel).await;
        let call = call.map_err(MoveFailure::Transient)?;
        let held = run_in_thread(move || {
            let reached = |CopySnapshot { volume, id, snapshot }| {
                if let Ok(id) = id.parse() {
                    storage
                        .node
                        .events
                        .post_or_drop(copy_state_event(&MoveKey { id, volume }, Some(snapshot)));
                }
            };
            with_copy_destination(storage.volumes.directory(), &key, |to| {
                swarm_volume::receive_warm_copy(call, to, reached)
            })
        });
        held.await.map_err(|error| MoveFailure::Permanent(error.to_string()))?.map_err(transient_failure)
    });
}

fn with_copy_destination<T>(directory: &Path, key: &MoveKey, act: impl FnOnce(Destination<'_>) -> T) -> T {
    let id = key.id.to_string();
    act(Destination {
        directory,
        name: &key.volume,
        id: &id,
        keep_free_bytes: RESERVED_FREE_BYTES,
        free_up_space: Some(swarm_image::eviction::free_up_space),
    })
}

fn copy_state_event(key: &MoveKey, snapshot: Option<SnapshotId>) -> Event {
    let snapshot =
        snapshot.map(|it| SnapshotVersion { epoch: it.epoch, at: Timestamp::from_micros(it.at_micros) });
    Event::WarmCopyProgressed { key: key.clone(), state: MoveState::HasCopy(snapshot) }
}

pub fn promote_copy(storage: Arc<Storage>, key: MoveKey) {
    modify_copy(storage, key, swarm_volume::promote_warm_copy);
}

pub fn drop_copy(storage: Arc<Storage>, key: MoveKey) {
    modify_copy(storage, key, |to| swarm_volume::delete_warm_copy(to.directory, to.name, to.id));
}

fn modify_copy(
    storage: Arc<Storage>,
    key: MoveKey,
    act: impl FnOnce(Destination<'_>) -> std::io::Result<()> + Send + 'static,
) {
    spawn_transfer(storage, key, move |storage, _, _, key| async move {
        let changed = tokio::task::spawn_blocking(move || {
            with_copy_destination(storage.volumes.directory(), &key, act)?;
            storage.volumes.forget_identity(&key.volume)
        });
        changed.await.map_err(transient_failure)?.map_err(transient_failure)
    });
}

pub fn pull_standby_images(node: Arc<LocalNode>, images: Vec<ImageRef>) {
    node.task_tracker
        .clone()
        .spawn(async move { node.stopping.run_until_cancelled(pull_images(&node, &images)).await });
}
