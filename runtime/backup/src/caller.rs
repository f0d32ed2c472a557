//! The caller's side of a backup job: starts a worker process, and abandons it if it stops responding.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use crate::names::Backup;
use crate::protocol::{FrameKind, HEADER_BYTES};
use crate::{Job, PutResult, worker};

/// The time limit for the destination's first response. The worker retries a failing store for half a minute.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time without progress. It allows for syncing the last chunks at the destination.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// A running worker process. Dropping it kills the process, and an unfinished backup never becomes visible.
pub struct Worker {
    _process: Child,
    stdin: ChildStdin,
    stdout: ChildStdout,
    /// See [`crate::progress`].
    progress: ChildStderr,
    /// The payload of the worker's first response.
    start_response: Bytes,
}

impl Worker {
    /// Starts a worker, which runs this same program (see [`worker::main`]), and waits until the destination responds.
    /// Fails if the destination is missing, unresponsive or not allowed. All error messages are meant for operators.
    pub async fn start(job: &Job) -> io::Result<Self> {
        let mut process = Command::new("/proc/self/exe")
            .arg(worker::SUBCOMMAND)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .current_dir("/")
            .kill_on_drop(true)
            .spawn()?;
        let piped = || io::Error::other("internal error: cannot open the pipes to the backup process");
        let stdin = process.stdin.take().ok_or_else(piped)?;
        let stdout = process.stdout.take().ok_or_else(piped)?;
        let progress = process.stderr.take().ok_or_else(piped)?;
        let mut worker = Self { _process: process, progress, stdin, stdout, start_response: Bytes::new() };
        worker.send_frame(FrameKind::Start, &serde_json::to_vec(job)?).await?;
        let uploads_layers =
            matches!(&job.task, crate::BackupOperation::PutCluster { layers, .. } if !layers.is_empty());
        worker.start_response =
            worker.receive_frame(if uploads_layers { IDLE_TIMEOUT } else { START_TIMEOUT }).await?.1;
        Ok(worker)
    }

    /// Returns the backup that a `Get` job is about to send. Fails for other jobs.
    pub fn selected_backup(&self) -> io::Result<Backup> {
        Ok(serde_json::from_slice(&self.start_response)?)
    }

    /// Whether a `Put` job writes to the disk that holds the volumes.
    pub fn shares_volume_disk(&self) -> bool {
        serde_json::from_slice(&self.start_response).unwrap_or(false)
    }

    pub async fn send_chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.send_frame(FrameKind::Chunk, chunk).await
    }

    /// Finishes the archive, and waits until the backup is durable and has been listed and read back. With a
    /// reason in `inconsistency`, the backup is marked as not consistent.
    pub async fn finish(mut self, inconsistency: Option<&str>) -> io::Result<PutResult> {
        self.send_frame(FrameKind::End, inconsistency.unwrap_or_default().as_bytes()).await?;
        Ok(serde_json::from_slice(&self.receive_frame(IDLE_TIMEOUT).await?.1)?)
    }

    /// Returns the next chunk of the result, or `None` once the result is complete and intact.
    pub async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let (kind, bytes) = self.receive_frame(IDLE_TIMEOUT).await?;
        Ok((kind != FrameKind::End).then_some(bytes))
    }

    /// Returns all backups, oldest first.
    pub async fn list(mut self) -> io::Result<Vec<Backup>> {
        let mut all = Vec::new();
        while let Some(backup) = self.next_chunk().await? {
            all.push(serde_json::from_slice(&backup)?);
        }
        Ok(all)
    }

    async fn send_frame(&mut self, kind: FrameKind, bytes: &[u8]) -> io::Result<()> {
        let head = kind.encode_header(bytes.len())?;
        let write = async {
            self.stdin.write_all(&head).await?;
            self.stdin.write_all(bytes).await
        };
        match while_progressing(&mut self.progress, IDLE_TIMEOUT, write).await? {
            Ok(()) => Ok(()),
            // The worker has exited, so read the error that it reported.
            Err(error) => self.receive_frame(START_TIMEOUT).await.and(Err(error)),
        }
    }

    async fn receive_frame(&mut self, limit: Duration) -> io::Result<(FrameKind, Bytes)> {
        while_progressing(&mut self.progress, limit, Self::read_frame(&mut self.stdout)).await?
    }

    async fn read_frame(stdout: &mut ChildStdout) -> io::Result<(FrameKind, Bytes)> {
        let mut head = [0; HEADER_BYTES];
        let explain_eof = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other("the backup process was killed"),
            _ => error,
        };
        stdout.read_exact(&mut head).await.map_err(explain_eof)?;
        let (kind, length) = FrameKind::decode_header(head)?;
        let mut bytes = vec![0; length];
        stdout.read_exact(&mut bytes).await.map_err(explain_eof)?;
        match kind {
            FrameKind::Failure => Err(io::Error::other(String::from_utf8_lossy(&bytes).into_owned())),
            FrameKind::Start | FrameKind::Chunk | FrameKind::End => Ok((kind, bytes.into())),
        }
    }
}

/// Waits for `work`, unless the worker reports no progress for `limit`.
async fn while_progressing<T>(
    progress: &mut (impl AsyncReadExt + Unpin),
    limit: Duration,
    work: impl Future<Output = T>,
) -> io::Result<T> {
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            done = timeout(limit, &mut work) => return done.map_err(|_| timeout_error(limit)),
            Ok(_) = progress.read_u8() => {}
        }
    }
}

fn timeout_error(limit: Duration) -> io::Error {
    io::Error::new(
        io::ErrorKind::TimedOut,
        format!(
            "the backup destination did not respond for {} s; check that its server is reachable",
            limit.as_secs()
        ),
    )
}
