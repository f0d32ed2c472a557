//! The leader's requests about the Docker Engine beside this node. See ADR 55.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use http_body_util::BodyExt;
use prost::Message;
use swarm_errors::{chain, ignore_not_found};
use swarm_proto::task_stream::CHUNK_BYTES;
use swarm_proto::v1 as wire;
use swarm_proto::v1::docker_request::Action;
use swarm_volume::{
    Destination, LocalCopy, NextCopyStep, Options, SendError, incoming_dir_name, next_step,
    remove_stale_copies,
};
use tokio::sync::{Mutex, mpsc};
use tonic::Status;

use super::volume::send_result;
use super::{StreamContext, StreamHalves, TaskReply, TaskRequest, send_message};
use crate::docker_engine::volumes::{COPY_NAME, COPY_TIME_NAME};
use crate::docker_engine::{DockerEngine, blocking};
use crate::executor::Executor;
use crate::volumes::{LockPurpose, RESERVED_FREE_BYTES, create_volumes_directory};

/// The pause between the rounds of a copy that waits for the writers to stop.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// The writers are stopped after this many rounds, however long those take.
const MAX_ROUNDS: usize = 10;

/// A former leader's stop of a project must end before the next leader's start begins.
fn control_lock(project: &str) -> Arc<Mutex<()>> {
    static LOCKS: parking_lot::Mutex<BTreeMap<String, Arc<Mutex<()>>>> =
        parking_lot::Mutex::new(BTreeMap::new());
    let mut locks = LOCKS.lock();
    locks.retain(|_, it| Arc::strong_count(it) > 1);
    Arc::clone(locks.entry(project.to_owned()).or_default())
}

pub async fn serve(
    node: &StreamContext,
    request: wire::DockerRequest,
    mut halves: StreamHalves,
) -> Result<(), Status> {
    let result = match (node.executor.docker_engine(), request.action) {
        (Some(engine), Some(action)) => perform(node, &engine, &request.project, action, &mut halves).await,
        (None, Some(Action::Survey(_) | Action::CheckHost(_))) => Ok(()),
        _ => Err(io::Error::other(super::UNSUPPORTED_MESSAGE)),
    };
    send_result(result, halves).await
}

async fn perform(
    node: &StreamContext,
    engine: &DockerEngine,
    project: &str,
    action: Action,
    halves: &mut StreamHalves,
) -> io::Result<()> {
    let is_control = matches!(action, Action::Stop(_) | Action::SwapVolumes(_) | Action::Start(_));
    let _lock = if is_control { Some(control_lock(project).lock_owned().await) } else { None };
    match action {
        Action::Survey(request) if request.scans_ports => {
            let survey = wire::HostSurvey {
                have_ports_changed: node.managers.reports.rescan_ports().await,
                ..Default::default()
            };
            send_output(&halves.1, &survey.encode_to_vec()).await
        }
        Action::Survey(request) => {
            let survey = engine.survey(project, request.paths).await?;
            if survey.error.is_empty() && (survey.has_project || !survey.volumes.is_empty()) {
                node.managers.reports.set_docker(engine.objects().await);
            }
            send_output(&halves.1, &survey.encode_to_vec()).await
        }
        Action::Inspect(request) => {
            let store = node.executor.volumes().ok_or(io::ErrorKind::Unsupported)?.directory().to_owned();
            send_output(&halves.1, &engine.inventory(request, store).await?.encode_to_vec()).await
        }
        Action::SaveImage(id) => {
            let mut archive = engine.save_image(&id).await?;
            while let Some(frame) = archive.frame().await {
                send_output(&halves.1, &frame.map_err(io::Error::other)?.into_data().unwrap_or_default())
                    .await?;
            }
            Ok(())
        }
        Action::Copy(request) => copy(node, engine, request, halves).await,
        Action::Check(plan) => engine.check(project, &plan).await,
        Action::CheckHost(plan) => engine.check_host(project, &plan).await,
        Action::HoldVolumes(plan) => engine.hold_volumes(&plan).await,
        Action::Stop(plan) => {
            engine.stop(project, &engine.without_removed(plan).await?).await?;
            node.managers.reports.set_docker(engine.objects().await);
            node.managers.reports.rescan_ports().await;
            Ok(())
        }
        Action::SwapVolumes(plan) => engine.swap_volumes(&plan).await,
        Action::Start(plan) => engine.start(&engine.without_removed(plan).await?).await,
        Action::CheckRunning(plan) => engine.check_running(&engine.without_removed(plan).await?).await,
        Action::CheckUnchanged(plan) => engine.check_unchanged(&plan).await,
    }
}

async fn send_output(outbound: &mpsc::Sender<wire::FromTask>, bytes: &[u8]) -> io::Result<()> {
    for chunk in bytes.chunks(CHUNK_BYTES) {
        send_message(outbound, TaskReply::Stdout(chunk.to_vec().into())).await;
    }
    if outbound.is_closed() { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
}

/// The link between a copy's thread and its stream.
struct CopyControl {
    outbound: mpsc::Sender<wire::FromTask>,
    writers_stopped: Receiver<()>,
    is_cancelled: Arc<AtomicBool>,
}

async fn copy(
    node: &StreamContext,
    engine: &DockerEngine,
    request: wire::CopyDockerVolume,
    halves: &mut StreamHalves,
) -> io::Result<()> {
    let (in_docker, executor) = (engine.volume_path(&request.docker_name).await?, Arc::clone(&node.executor));
    let ((stop, writers_stopped), is_cancelled) = (std::sync::mpsc::channel(), Arc::<AtomicBool>::default());
    let control =
        CopyControl { outbound: halves.1.clone(), writers_stopped, is_cancelled: Arc::clone(&is_cancelled) };
    let copying = blocking(move || {
        let copied = copy_directory(&*executor, &request, &in_docker, &control);
        copied.map_err(|error| io::Error::other(format!("cannot copy volume {}: {error}", request.name)))
    });
    let input = async {
        while let Ok(Some(wire::ToTask { message: Some(TaskRequest::InputEnd(_)) })) =
            halves.0.message().await
        {
            let _ = stop.send(());
        }
        is_cancelled.store(true, Ordering::Relaxed);
        Err(io::ErrorKind::Interrupted.into())
    };
    tokio::select! { result = copying => result, result = input => result }
}

fn copy_directory(
    executor: &dyn Executor,
    request: &wire::CopyDockerVolume,
    in_docker: &Path,
    control: &CopyControl,
) -> io::Result<()> {
    let (store, name) = (executor.volumes().ok_or(io::ErrorKind::Unsupported)?, request.name.as_str());
    swarm_model::check_volume_name(name).map_err(io::Error::other)?;
    let (_lock, own) =
        (executor.volume_locks().acquire(name, LockPurpose::Move)?, store.directory().join(name));
    let beside = in_docker.parent().ok_or(io::ErrorKind::InvalidInput)?;
    // The way back renames the directory, so it is checked in both directions.
    if in_docker.metadata()?.dev() != beside.metadata()?.dev() && !in_docker.is_symlink() {
        return Err(io::Error::other(format!(
            "{} is a mount point; mount that disk with a bind mount instead",
            in_docker.display()
        )));
    }
    let (source, directory, name) = if request.is_to_docker {
        store.check_identity(name)?;
        ignore_not_found(swarm_remove::remove_tree(beside.join(COPY_NAME)))?;
        (&*own, beside, COPY_NAME)
    } else if own.exists() {
        return Err(io::Error::other(format!("{} already exists", own.display())));
    } else {
        create_volumes_directory(store.directory())?;
        store.forget_identity(name)?;
        (in_docker, store.directory(), name)
    };
    // The way back may use the reserve, because a failed adoption depends on it.
    let keep_free_bytes = if request.is_to_docker { RESERVED_FREE_BYTES / 16 } else { RESERVED_FREE_BYTES };
    let options = Options {
        memory: executor.volume_writers().map(|it| it.copy_memory()).unwrap_or_default(),
        ..Options::default()
    };
    let destination = Destination {
        directory,
        name,
        id: "0",
        keep_free_bytes,
        free_up_space: Some(swarm_image::eviction::free_up_space),
    };
    let copy = LocalCopy::start_as(source, destination, &options, Arc::clone(&control.is_cancelled));
    let result =
        copy.and_then(|copy| run_rounds(copy, control)).map_err(|error| io::Error::other(chain(&error)));
    store.notify_changed();
    if result.is_ok() && !request.is_to_docker {
        std::fs::File::create(beside.join(COPY_TIME_NAME))?;
    }
    result.and(remove_stale_copies(directory, |it| it != incoming_dir_name(name, "0")).map(drop))
}

fn run_rounds(mut copy: LocalCopy, control: &CopyControl) -> Result<(), SendError> {
    let mut rounds = Vec::new();
    while rounds.len() < MAX_ROUNDS && next_step(&rounds) == NextCopyStep::CopyAgain {
        let started = Instant::now();
        copy.catch_up()?;
        rounds.push(started.elapsed());
    }
    let _ = control
        .outbound
        .blocking_send(wire::FromTask { message: Some(TaskReply::Begun(Default::default())) });
    loop {
        match control.writers_stopped.recv_timeout(ROUND_INTERVAL) {
            Ok(()) => return copy.run_last_round().and_then(|()| copy.finish()).map(drop),
            Err(RecvTimeoutError::Timeout) => drop(copy.catch_up()?),
            Err(RecvTimeoutError::Disconnected) => {
                return Err(SendError::Aborted { reason: "cancelled".to_owned() });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::control_lock;

    #[test]
    fn a_slow_start_blocks_only_its_own_project() {
        let _held = control_lock("blog").try_lock_owned().unwrap();
        assert_eq!(["blog", "shop"].map(|it| control_lock(it).try_lock_owned().is_ok()), [false, true]);
    }
}
