//! An admin's requests about host paths: whether a client sees the same files, and copying a volume to a host path.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use swarm_model::{Assignment, TrashCause, VolumeHostPath};
use swarm_proto::v1 as wire;
use tonic::Status;

use super::import::{DataAccess, IfNotEmpty, send_receipt};
use super::volume::send_result;
use super::{StreamContext, StreamHalves, reject, send_message};
use crate::executor::Executor;
use crate::volumes::replace::{Content, OldData, Replacement};

pub async fn compare_paths(
    node: &StreamContext,
    request: wire::ComparePaths,
    halves: StreamHalves,
) -> Result<(), Status> {
    let (mut tasks, executor) = (node.queries.running_tasks().await, node.executor.clone());
    let is_asked = |path: &String| request.list_replaced && request.files.iter().any(|it| it.path == *path);
    tasks.retain(|task| task.volume_sources.values().any(|it| is_asked(&it.path)));
    let compare = move || {
        let is_same = |file: &wire::compare_paths::File| {
            fs::metadata(&file.path)
                .is_ok_and(|found| (found.dev(), found.ino()) == (file.device, file.inode))
        };
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        match boot_id.trim() == request.boot_id && request.files.iter().all(is_same) {
            true => {
                Ok(Vec::from_iter(tasks.iter().filter_map(|it| replaced_mounts(&*executor, it)).flatten()))
            }
            false => Err(io::Error::other("the node does not have the client's files")),
        }
    };
    let found = tokio::task::spawn_blocking(compare).await.map_err(io::Error::other).flatten();
    for mount in found.iter().flatten() {
        send_message(&halves.1, wire::from_task::Message::ReplacedMount(mount.clone())).await;
    }
    send_result(found.map(drop), halves).await
}

fn replaced_mounts(executor: &dyn Executor, task: &Assignment) -> Option<Vec<wire::ReplacedMount>> {
    let found = executor.volumes()?.detached_directories(task, &*executor.container(task.task)?);
    let paths = found
        .iter()
        .filter(|it| it.is_replaced)
        .map(|it| it.source.components().as_path().display().to_string());
    Some(paths.map(|path| wire::ReplacedMount { service: task.service_name.clone(), path }).collect())
}

pub async fn copy_volume(
    node: &StreamContext,
    request: wire::CopyVolumeToHost,
    data: DataAccess,
    halves: StreamHalves,
) -> Result<(), Status> {
    let volume = match node.open_volume(&request.name, data.source.clone()).await {
        Ok(volume) => volume,
        Err(rejection) => return reject(halves, rejection).await,
    };
    let receipt = data.receipt(&request.name, request.undo.as_ref());
    let copied = tokio::task::spawn_blocking(move || copy_to_host(&data, volume.path(), request)).await;
    send_result(send_receipt(copied.map_err(io::Error::other).flatten(), receipt, &halves.1).await, halves)
        .await
}

fn copy_to_host(data: &DataAccess, volume: &Path, request: wire::CopyVolumeToHost) -> io::Result<OldData> {
    let wire::CopyVolumeToHost { name, directory, keep_as, undo: _ } = request;
    let directory = VolumeHostPath::try_from(directory.unwrap_or_default()).map_err(io::Error::other)?;
    if !directory.has_valid_path() {
        return Err(io::Error::other(format!("invalid host path {:?}", directory.path)));
    }
    let target = directory.to_host_source(&[]);
    let request = Replacement {
        source: Some(&target),
        keep_as: Some(Path::new(&keep_as)),
        ..data.replacement(&name, TrashCause::Convert)
    };
    data.replace(&request, Content::CopyOf(volume), IfNotEmpty::Replace)
}
