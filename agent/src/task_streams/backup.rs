//! Volume backups: streams an archive between a volume and the worker process that stores it (`swarm_backup`).
//!
//! The archive is made from a snapshot. If there is none, it is made from the volume itself, and the backup is marked as
//! not consistent unless no task mounted the volume meanwhile.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use swarm_backup::{Backup, BackupOperation, Credentials, Destination, Job, PutResult, Retention, Worker};
use swarm_model::stored_text::probe::ProbeFailure;
use swarm_model::{BackupCommand, BackupLocation, TaskId, TrashCause};
use swarm_proto::task_stream::{CHUNK_BYTES, ChunkWriter, QUEUE_CAPACITY};
use swarm_proto::v1 as wire;
use swarm_proto::v1::from_task::Message as TaskReply;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::backup_groups::{Membership, SetMember};
use super::import::{DataAccess, IfNotEmpty, send_receipt};
use super::volume::{ChunkReader, send_result, send_started};
use super::{StreamContext, StreamHalves, reject, send_message};
use crate::container::command_arguments;
use crate::executor::run_command;
use crate::node_health::data::describe;
use crate::volumes::host_identity::has_files;
use crate::volumes::host_path::ReadableVolume;
use crate::volumes::replace::Content;
use crate::volumes::{MAX_COUNTED_FILES, VolumeStore, archive};

/// The timeout of the pre-backup command. It is long, because a database dump takes time.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3600);
/// The maximum number of archive chunks that are queued between the packing thread and the worker process.
const MAX_QUEUED_CHUNKS: usize = 16;
/// The search for a file is limited, so a larger volume never counts as empty.
const MAX_EMPTY_BYTES: u64 = 1 << 20;
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

type Outbound = mpsc::Sender<wire::FromTask>;

/// Creates a backup. `task` is the task in which the pre-backup command runs.
pub async fn back_up(
    node: &StreamContext,
    task: Option<TaskId>,
    request: wire::BackUpVolume,
    source: Option<swarm_model::HostSource>,
    (inbound, outbound): StreamHalves,
) -> Result<(), Status> {
    let name = request.name.clone();
    let now = request.now;
    let (group, member) = node.backup_groups.join(request.group, now, &node.executor);
    let host_path = source.as_ref().map(|it| PathBuf::from(&it.path));
    let volume = match node.open_volume(&name, source).await {
        Ok(volume) => volume,
        Err(rejection) => return reject((inbound, outbound), rejection).await,
    };
    send_started(node, &name, &outbound).await;
    let work = async {
        if let Some(path) = host_path {
            check_attached(node, name.clone(), path, request.keep).await?;
        }
        if let (Some(task), Some(before)) = (task, request.before) {
            run_pre_backup_command(node, task, before).await?;
        }
        let wire::BackUpVolume { keep: last, keep_daily: daily, keep_weekly: weekly, recipients, .. } =
            request;
        let retention = (last > 0).then_some(Retention { last, daily, weekly });
        let (expected_bytes, is_empty) = measure(volume.clone()).await?;
        let (at_micros, is_incomplete) = (group.at_micros, member.is_incomplete());
        let task = BackupOperation::Put {
            at_micros,
            retention,
            recipients,
            expected_bytes,
            is_incomplete,
            is_empty,
        };
        let job = Job { destination: backup_destination(node, request.place)?, name, task };
        let progress = ProgressReporter::new(expected_bytes, &outbound);
        let (backup, mut undeleted) = upload_archive(node, volume, &job, (group, &member), progress).await?;
        let task = BackupOperation::Complete { backup: backup.name.clone(), retention };
        for completion in member.finish(Job { task, ..job }) {
            undeleted = undeleted.or(complete_backup(&completion).await.err());
        }
        send_message(&outbound, TaskReply::Backup(backup)).await;
        if let Some(reason) = undeleted {
            tracing::warn!(
                volume = request.name,
                reason,
                "backed up the volume, but cannot delete its old backups"
            );
            send_message(&outbound, TaskReply::Notice(reason)).await;
        }
        Ok(())
    };
    run_until_disconnect(work, inbound, &outbound).await
}

/// Restores a volume, so that it contains exactly the backup's content.
pub async fn restore(
    node: &StreamContext,
    request: wire::RestoreVolume,
    data: DataAccess,
    (inbound, outbound): StreamHalves,
) -> Result<(), Status> {
    let wire::RestoreVolume { name, place, of, backup, replace, identity, undo, .. } = request;
    send_started(node, &name, &outbound).await;
    let work = async {
        let backup = Some(backup).filter(|backup| !backup.is_empty());
        let job = Job {
            destination: backup_destination(node, place)?,
            name: validate_volume_name(of)?,
            task: BackupOperation::Get { backup, identity },
        };
        let mut worker = Worker::start(&job).await?;
        let found = worker.selected_backup()?;
        let (input, chunks) = mpsc::channel(QUEUE_CAPACITY);
        let receipt = data.receipt(&name, undo.as_ref());
        let filled = if replace { IfNotEmpty::Replace } else { IfNotEmpty::Fail };
        let import = move || {
            let content = Content::Archive(Box::new(ChunkReader::new(chunks, None)));
            data.replace(&data.replacement(&name, TrashCause::Restore), content, filled)
        };
        let importing = tokio::task::spawn_blocking(import);
        let downloaded = download_archive(&mut worker, input, &outbound).await;
        let imported = importing.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        // Prefer the download error, because it explains why the import's input was incomplete.
        send_receipt(downloaded.and(imported), receipt, &outbound).await?;
        send_message(&outbound, TaskReply::Backup(wire_backup(found))).await;
        Ok(())
    };
    run_until_disconnect(work, inbound, &outbound).await
}

pub async fn list_backups(
    node: &StreamContext,
    request: wire::ListBackups,
    data: DataAccess,
    (inbound, outbound): StreamHalves,
) -> Result<(), Status> {
    send_started(node, &request.name, &outbound).await;
    let work = async {
        let wire::ListBackups { name, place, may_be_empty, verify, identity, restore_into, .. } = request;
        let check = move || (!restore_into.is_empty()).then(|| data.check_restore(&restore_into)).transpose();
        let mut trash_space = tokio::task::spawn_blocking(check).await.map_err(io::Error::other)??.flatten();
        let task = match (verify.is_empty(), may_be_empty) {
            (false, _) => BackupOperation::Get { backup: Some(verify), identity },
            (true, false) => BackupOperation::List,
            (true, true) => BackupOperation::Find,
        };
        let job =
            Job { destination: backup_destination(node, place)?, name: validate_volume_name(name)?, task };
        let mut worker = Worker::start(&job).await?;
        let backups = if matches!(job.task, BackupOperation::Get { .. }) {
            let mut progress = ProgressReporter::new(0, &outbound);
            while let Some(chunk) = worker.next_chunk().await? {
                progress.add(chunk.len()).await;
            }
            trash_space.iter_mut().for_each(|it| it.incoming_bytes = progress.progress.done_bytes);
            vec![worker.selected_backup()?]
        } else {
            worker.list().await?
        };
        for backup in backups {
            send_message(&outbound, TaskReply::Backup(wire::Backup { trash_space, ..wire_backup(backup) }))
                .await;
        }
        Ok(())
    };
    run_until_disconnect(work, inbound, &outbound).await
}

async fn run_until_disconnect(
    work: impl Future<Output = io::Result<()>>,
    mut inbound: Streaming<wire::ToTask>,
    outbound: &Outbound,
) -> Result<(), Status> {
    let disconnected = async { while let Ok(Some(_)) = inbound.message().await {} };
    let done = tokio::select! {
        done = work => done,
        () = disconnected => return Ok(()),
    };
    send_result(done, (inbound, outbound.clone())).await
}

/// Fails if the directory at the host path is not the one that the volume's services were started with, unless
/// they are stopped and the user has put other data there. A backup with a number to `keep` has no such exception,
/// because it deletes older backups.
async fn check_attached(node: &StreamContext, volume: String, path: PathBuf, keep: u32) -> io::Result<()> {
    let (tasks, executor) = (node.queries.running_tasks().await, node.executor.clone());
    let find = move || {
        let users = tasks.iter().filter(|it| it.volume_sources.contains_key(&volume));
        if keep == 0
            && users.clone().next().is_none()
            && executor.volumes()?.is_filled_by_user(&volume, &path)
        {
            return None;
        }
        let mut detached = users
            .filter_map(|it| {
                Some(executor.volumes()?.detached_directories(it, &*executor.container(it.task)?))
            })
            .flatten();
        detached
            .find(|it| it.source.starts_with(&path))
            .or_else(|| executor.volumes()?.find_replaced(&volume, &path))
    };
    match tokio::task::spawn_blocking(find).await.map_err(io::Error::other)? {
        Some(mount) => Err(io::Error::other(format!("no backup was created: {}", describe(&mount)))),
        None => Ok(()),
    }
}

async fn run_pre_backup_command(
    node: &StreamContext,
    task: TaskId,
    before: wire::BackupCommand,
) -> io::Result<()> {
    let failed = |reason: String| Err(io::Error::other(format!("{reason}; no backup was created")));
    let Some(container) = node.executor.container(task) else {
        return failed(
            "the pre-backup command cannot run: the task is still starting or has exited".to_owned(),
        );
    };
    let summary = node.queries.task_summary(task).await;
    let _awake = summary.and_then(|it| node.managers.keep_awake(&it.assignment));
    let before = BackupCommand::try_from(before).map_err(io::Error::other)?;
    let arguments = command_arguments(&before.command, None);
    let never = CancellationToken::new();
    let run = run_command(container, move || arguments, &never);
    match tokio::time::timeout(COMMAND_TIMEOUT, run).await {
        Ok(result) if result.passed => Ok(()),
        Ok(result) => {
            let failure = ProbeFailure::PreBackup { exit_code: result.exit_code };
            failed(failure.encode(swarm_model::terminal_text::strip(&result.output).trim_end()))
        }
        Err(_) => failed(format!("the pre-backup command timed out after {} s", COMMAND_TIMEOUT.as_secs())),
    }
}

/// Returns the volume's size, and whether it has no files.
async fn measure(volume: ReadableVolume) -> io::Result<(u64, bool)> {
    let measure = move || {
        volume.refresh()?;
        let bytes = swarm_runtime::stored_bytes(volume.path(), MAX_COUNTED_FILES)?.0;
        Ok((bytes, bytes <= MAX_EMPTY_BYTES && !has_files(volume.path())))
    };
    tokio::task::spawn_blocking(measure).await.map_err(io::Error::other)?
}

/// Returns the new backup, and the reason why older ones could not be deleted.
async fn upload_archive(
    node: &StreamContext,
    volume: ReadableVolume,
    job: &Job,
    (group, member): (Membership, &SetMember),
    mut progress: ProgressReporter<'_>,
) -> io::Result<(wire::Backup, Option<String>)> {
    // The worker starts first, so that no task is paused for a destination that does not work.
    let mut worker = Worker::start(job).await?;
    let extra_bytes = if worker.shares_volume_disk() { progress.progress.total_bytes } else { 0 };
    let is_mounted = || node.executor.volume_writers().is_none_or(|writers| writers.is_mounted(&job.name));
    let mut was_mounted = is_mounted();
    let snapshot = group.snapshot(job.name.clone(), volume.clone(), extra_bytes).await;
    let (pause, inconsistency) = match &snapshot {
        Ok(snapshot) => (snapshot.pause, snapshot.inconsistency.clone()),
        Err(reason) => (Duration::ZERO, Some(reason.clone())),
    };
    let has_snapshot = snapshot.is_ok();
    member.wait_for_turn().await;
    let (chunks, mut archive) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let packing = tokio::task::spawn_blocking(move || {
        let output = io::BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(chunks));
        match snapshot {
            Ok(snapshot) => archive::pack(&snapshot.path, output),
            // A failed snapshot may have left the copy of a single file incomplete.
            Err(_) => volume.refresh().and_then(|()| archive::pack(volume.path(), output)),
        }
    });
    while let Some(chunk) = archive.recv().await {
        was_mounted = was_mounted || is_mounted();
        worker.send_chunk(&chunk).await?;
        progress.add(chunk.len()).await;
    }
    packing.await.map_err(io::Error::other)??;
    let inconsistency = inconsistency.filter(|_| has_snapshot || was_mounted);
    let PutResult { backup, undeleted } = worker.finish(inconsistency.as_deref()).await?;
    let (inconsistency, pause_ms) =
        (inconsistency.unwrap_or_default(), u64::try_from(pause.as_millis()).ok());
    Ok((wire::Backup { inconsistency, pause_ms, ..wire_backup(backup) }, undeleted))
}

/// A failure leaves the backup marked, so that older backups stay.
async fn complete_backup(job: &Job) -> Result<(), String> {
    let completed = async { Worker::start(job).await?.list().await }.await;
    completed.map(drop).map_err(|error| {
        format!("cannot mark the backup of {} as complete, or delete its old backups: {error}", job.name)
    })
}

/// Forwards the backup's chunks to the importer, until the backup ends or the importer stops reading.
async fn download_archive(
    worker: &mut Worker,
    input: mpsc::Sender<Option<bytes::Bytes>>,
    outbound: &Outbound,
) -> io::Result<()> {
    let mut progress = ProgressReporter::new(0, outbound);
    loop {
        let chunk = worker.next_chunk().await?;
        let (is_end, length) = (chunk.is_none(), chunk.as_ref().map_or(0, bytes::Bytes::len));
        if input.send(chunk).await.is_err() || is_end {
            return Ok(());
        }
        progress.add(length).await;
    }
}

struct ProgressReporter<'a> {
    progress: wire::BackupProgress,
    last_report: Instant,
    outbound: &'a Outbound,
}

impl<'a> ProgressReporter<'a> {
    fn new(total_bytes: u64, outbound: &'a Outbound) -> Self {
        let progress = wire::BackupProgress { done_bytes: 0, total_bytes };
        Self { progress, last_report: Instant::now(), outbound }
    }

    async fn add(&mut self, bytes: usize) {
        self.progress.done_bytes += bytes as u64;
        if self.last_report.elapsed() >= REPORT_INTERVAL {
            self.last_report = Instant::now();
            send_message(self.outbound, TaskReply::BackupProgress(self.progress)).await;
        }
    }
}

fn backup_destination(node: &StreamContext, place: Option<wire::BackupPlace>) -> io::Result<Destination> {
    let place =
        place.ok_or_else(|| io::Error::other("invalid backup request: no destination is specified"))?;
    match BackupLocation::try_from(&place).map_err(io::Error::other)? {
        BackupLocation::Directory { path } => Ok(Destination::Directory {
            path: path.into(),
            shared: place.bind_paths.into_iter().map(PathBuf::from).collect(),
            protected_path: node.executor.volumes().map_or(Path::new("/"), VolumeStore::directory).to_owned(),
        }),
        BackupLocation::Bucket { bucket, prefix, endpoint, region, secret } => {
            let credentials = Credentials::parse(&place.credentials).map_err(|reason| {
                io::Error::other(format!("secret {secret} does not contain S3 credentials: {reason}"))
            })?;
            Ok(Destination::Bucket { endpoint, region, bucket, prefix, credentials })
        }
    }
}

/// Validates a volume name, because the name becomes part of a path.
fn validate_volume_name(volume: String) -> io::Result<String> {
    swarm_model::check_volume_dir_name(&volume).map_err(io::Error::other)?;
    Ok(volume)
}

fn wire_backup(backup: Backup) -> wire::Backup {
    wire::Backup {
        name: backup.name,
        at: backup.at_micros,
        bytes: backup.bytes,
        scheduled: backup.is_scheduled,
        inconsistent: backup.is_inconsistent,
        unverified: backup.is_unverified,
        encrypted: backup.is_encrypted,
        incomplete: backup.is_incomplete,
        empty: backup.is_empty,
        ..wire::Backup::default()
    }
}
