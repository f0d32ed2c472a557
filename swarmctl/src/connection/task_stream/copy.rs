//! Transfers tar archives to and from tasks and volumes.

use std::io::{self, Read};

use bytes::Bytes;
use swarm_proto::task_stream::{ChunkWriter, Window};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::{InputEnd, Message as TaskRequest};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::Streaming;

use super::{TaskSender, disconnected_error, new_request_stream, send_to_task, undo};
use crate::connection::client::Client;
use crate::failure::{Failure, Result};

const MAX_QUEUED_CHUNKS: usize = 4;

/// Receives an archive and passes it to `consume` on a blocking thread.
pub async fn receive_archive(
    mut stream: CopyStream,
    consume: impl FnOnce(ChunkReader) -> io::Result<()> + Send + 'static,
) -> Result<()> {
    let (chunks, archive) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let unpacking = tokio::task::spawn_blocking(move || consume(ChunkReader::new(archive)));
    while let Some(chunk) = stream.next_chunk().await? {
        if chunks.send(chunk).await.is_err() {
            // The unpacking thread has stopped early. Joining it below returns its error.
            break;
        }
        stream.acknowledge().await;
    }
    drop(chunks);
    join_worker(unpacking).await
}

/// Imports the archive that `pack` writes.
pub async fn import(
    client: &Client,
    request: v1::ImportVolume,
    pack: impl FnOnce(ChunkWriter) -> io::Result<()> + Send + 'static,
) -> Result<()> {
    send_archive(open_stream(client, "", What::ImportVolume(request)).await?, pack).await
}

/// An import that its node has accepted. The volume is unchanged unless the whole archive arrives.
pub struct VolumeImport(CopyStream);

impl VolumeImport {
    pub async fn open(client: &Client, request: v1::ImportVolume) -> Result<Self> {
        let mut stream = open_stream(client, "", What::ImportVolume(request)).await?;
        match stream.inbound.message().await?.and_then(|message| message.message) {
            Some(TaskReply::Begun(_)) => Ok(Self(stream)),
            Some(TaskReply::Refused(refused)) => Err(Failure::failed(refused.reason)),
            _ => Err(disconnected_error()),
        }
    }

    /// Relays the archive of another volume.
    pub async fn fill_from(self, client: &Client, request: v1::ExportVolume) -> Result<()> {
        let (Self(mut import), mut export) =
            (self, open_stream(client, "", What::ExportVolume(request)).await?);
        let window = import.flow_window.clone();
        while let Some(chunk) = export.next_chunk().await? {
            tokio::select! {
                () = window.acquire() => send_to_task(&import.outbound, TaskRequest::Input(chunk)).await,
                ended = import.next_chunk() => return ended.and(Err(disconnected_error())),
            }
            export.acknowledge().await;
        }
        send_to_task(&import.outbound, TaskRequest::InputEnd(InputEnd {})).await;
        while import.next_chunk().await?.is_some() {}
        Ok(())
    }
}

/// Runs a request that transfers no archive. Returns the trash entries that the node lists.
pub async fn request(client: &Client, what: What) -> Result<Vec<v1::TrashEntry>> {
    let mut stream = open_stream(client, "", what).await?;
    stream.next_chunk().await.map(|_| stream.trash)
}

/// Has the node update its copy of a transient mount. Without a `hold`, the copy is optional.
pub async fn store_copy(client: &Client, name: String, hold: Option<String>) -> Result<v1::StoredCopyResult> {
    let stored_copy = Some(v1::import_volume::StoredCopy { is_optional: hold.is_none() });
    let request =
        v1::ImportVolume { name, stored_copy, hold: hold.unwrap_or_default(), ..Default::default() };
    let mut stream = open_stream(client, "", What::ImportVolume(request)).await?;
    stream.next_chunk().await?;
    stream.stored_copy.ok_or_else(disconnected_error)
}

/// Passes the volume's archive to `read`.
pub async fn read_volume(
    client: &Client,
    name: String,
    read: impl FnOnce(&mut dyn Read) -> io::Result<()> + Send + 'static,
) -> Result<()> {
    let stream =
        open_stream(client, "", What::ExportVolume(v1::ExportVolume { name, ..Default::default() })).await?;
    receive_archive(stream, |mut archive| read(&mut archive)).await
}

/// Reads up to `limit` bytes of a file in a task.
pub async fn read_file(client: &Client, task: &str, path: &str, limit: usize) -> Result<Vec<u8>> {
    let copy = v1::CopyFromTask {
        path: path.to_owned(),
        name: "file".to_owned(),
        follow: true,
        ..Default::default()
    };
    let (sender, content) = std::sync::mpsc::channel();
    receive_archive(open_stream(client, task, What::CopyOut(copy)).await?, move |mut archive| {
        let mut bytes = Vec::new();
        if let Some(entry) = tar::Archive::new(&mut archive).entries()?.next() {
            entry?.take(limit as u64).read_to_end(&mut bytes)?;
        }
        let _ = sender.send(bytes);
        io::copy(&mut archive.take(limit as u64), &mut io::sink()).map(drop)
    })
    .await?;
    Ok(content.try_recv().unwrap_or_default())
}

/// Unpacks an archive, with its owners, into an existing directory of a task.
pub async fn unpack_in_task(client: &Client, task: &str, path: String, archive: Vec<u8>) -> Result<()> {
    let mut stream = open_stream(client, task, What::CopyIn(v1::CopyToTask { path, owners: true })).await?;
    stream.next_chunk().await?;
    stream.acknowledge().await;
    send_archive(stream, move |mut chunks| io::copy(&mut archive.as_slice(), &mut chunks).map(drop)).await
}

/// Sends the archive that `produce` writes, and waits until the node has processed it.
pub async fn send_archive(
    mut stream: CopyStream,
    produce: impl FnOnce(ChunkWriter) -> io::Result<()> + Send + 'static,
) -> Result<()> {
    let (chunks, mut archive) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let packing = tokio::task::spawn_blocking(move || produce(ChunkWriter(chunks)));
    let (window, mut ended) = (stream.flow_window.clone(), false);
    // The node may report an unpacking error while the archive is still being sent.
    while !ended && let Some(chunk) = archive.recv().await {
        tokio::select! {
            () = window.acquire() => send_to_task(&stream.outbound, TaskRequest::Input(chunk)).await,
            output = stream.next_chunk() => ended = output?.is_none(),
        }
    }
    drop(archive);
    match join_worker(packing).await {
        // A broken pipe only means that the node finished before the end of the archive.
        Err(failure) if !failure.is_broken_pipe() => return Err(failure),
        Ok(()) | Err(_) => {}
    }
    send_to_task(&stream.outbound, TaskRequest::InputEnd(InputEnd {})).await;
    while !ended {
        ended = stream.next_chunk().await?.is_none();
    }
    Ok(())
}

pub async fn open_stream(client: &Client, task: &str, what: What) -> Result<CopyStream> {
    let begin = v1::BeginTaskStream { task: task.to_owned(), what: Some(what) };
    let (outbound, queue) = new_request_stream(begin).await;
    let inbound = client.task_streams().copy(queue).await?.into_inner();
    Ok(CopyStream {
        outbound,
        inbound,
        flow_window: Window::for_archive(),
        stderr: String::new(),
        trash: Vec::new(),
        stored_copy: None,
    })
}

async fn join_worker(work: JoinHandle<io::Result<()>>) -> Result<()> {
    match work.await {
        Ok(done) => Ok(done?),
        Err(error) => Err(Failure::failed(error.to_string())),
    }
}

pub struct CopyStream {
    outbound: TaskSender,
    inbound: Streaming<v1::FromTask>,
    flow_window: Window,
    stderr: String,
    trash: Vec<v1::TrashEntry>,
    stored_copy: Option<v1::StoredCopyResult>,
}

impl CopyStream {
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        loop {
            match self.inbound.message().await?.and_then(|message| message.message) {
                Some(TaskReply::Stdout(chunk)) => return Ok(Some(chunk)),
                Some(TaskReply::Stderr(text)) => {
                    self.stderr.push_str(&String::from_utf8_lossy(&text));
                    self.acknowledge().await;
                }
                Some(TaskReply::Taken(chunks)) => self.flow_window.release(chunks),
                Some(TaskReply::Ended(ended)) if ended.exit_code == 0 => return Ok(None),
                Some(TaskReply::Ended(_)) => return Err(Failure::failed(self.stderr.trim_end())),
                Some(TaskReply::Refused(refused)) => return Err(Failure::failed(refused.reason)),
                Some(TaskReply::Begun(_) | TaskReply::Notice(_)) => {}
                Some(TaskReply::TrashEntry(entry)) => self.trash.push(entry),
                Some(TaskReply::StoredCopy(result)) => self.stored_copy = Some(result),
                Some(TaskReply::TrashReceipt(receipt)) => undo::print_receipt(&receipt),
                Some(
                    TaskReply::StreamId(_)
                    | TaskReply::Figures(_)
                    | TaskReply::Processes(_)
                    | TaskReply::Build(_)
                    | TaskReply::BackupProgress(_)
                    | TaskReply::Backup(_)
                    | TaskReply::Networks(_)
                    | TaskReply::ReplacedMount(_),
                )
                | None => return Err(disconnected_error()),
            }
        }
    }

    /// Acknowledges a chunk, so that the node may send another.
    pub async fn acknowledge(&self) {
        send_to_task(&self.outbound, TaskRequest::Taken(1)).await;
    }
}

/// A blocking reader over the chunks of an archive.
pub struct ChunkReader {
    chunks: mpsc::Receiver<Bytes>,
    chunk: Bytes,
}

impl ChunkReader {
    fn new(chunks: mpsc::Receiver<Bytes>) -> Self {
        Self { chunks, chunk: Bytes::new() }
    }
}

impl Read for ChunkReader {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() {
            self.chunk = self.chunks.blocking_recv().unwrap_or_default();
        }
        let length = bytes.len().min(self.chunk.len());
        bytes[..length].copy_from_slice(&self.chunk.split_to(length));
        Ok(length)
    }
}
