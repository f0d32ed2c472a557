//! `cp`: copies files between this machine and a task as a tar archive. Both ends use the same packing code.
//!
//! Volume archives use the same stream, but this module neither packs nor unpacks them.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;
use std::process::ExitCode;

use bytes::Bytes;
use swarm_archive::{CopyTarget, entry_name, pack, unpack};
use swarm_proto::task_stream::{CHUNK_BYTES, ChunkWriter, Window};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::{InputEnd, Message as TaskRequest};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::Streaming;

use super::{TaskSender, await_task, disconnected_error, new_request_stream, send_to_task};
use crate::cli::CopyArgs;
use crate::client::Client;
use crate::commands::volume::trash;
use crate::failure::{Failure, Result};

const MAX_QUEUED_CHUNKS: usize = 4;

pub async fn run(client: &Client, args: CopyArgs) -> Result<ExitCode> {
    match (split_task_path(&args.source), split_task_path(&args.target)) {
        (Some((task, path)), None) => copy_from_task(client, task, path, &args).await,
        (None, Some((task, path))) => copy_to_task(client, task, path, &args).await,
        (Some(_), Some(_)) => Err(Failure::usage("copying between tasks is not supported")
            .hint("use a pipe, e.g. swarmctl cp web.1:/data - | swarmctl cp - web.2:/")),
        (None, None) => Err(Failure::usage("either the source or the destination must be TASK:PATH")
            .hint("swarmctl cp web.1:/etc/hosts ./hosts")),
    }
}

/// Splits `TASK:PATH`, e.g. `web.1:/etc`. Returns `None` for a local path such as `./a:b`.
pub fn split_task_path(text: &str) -> Option<(&str, &str)> {
    text.split_once(':').filter(|(task, _)| !task.is_empty() && !task.contains('/'))
}

/// Copies from a task to this machine. The target `-` writes the archive to stdout.
async fn copy_from_task(client: &Client, task: &str, path: &str, args: &CopyArgs) -> Result<ExitCode> {
    let source_name = entry_name(Path::new(path));
    let (name, destination) = if args.target == "-" {
        (source_name, None)
    } else {
        let destination = CopyTarget::resolve(Path::new(&args.target))
            .map_err(|error| Failure::failed(error.to_string()))?;
        (destination.name.clone().unwrap_or(source_name), Some(destination))
    };
    await_task(client, task).await;
    let copy =
        v1::CopyFromTask { path: path.to_owned(), name, follow: args.follow_link, ..Default::default() };
    let stream = open_stream(client, task, What::CopyOut(copy)).await?;
    let owners = args.archive;
    receive_archive(stream, move |mut archive| match destination {
        Some(destination) => unpack(archive, &destination.directory, owners),
        None => io::copy(&mut archive, &mut io::stdout()).map(drop),
    })
    .await?;
    Ok(ExitCode::SUCCESS)
}

/// Receives an archive and passes it to `consume` on a blocking thread.
async fn receive_archive(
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

pub async fn export(client: &Client, name: String, node: String) -> Result<()> {
    if io::stdout().is_terminal() {
        return Err(Failure::usage("cannot write a tar archive to a terminal")
            .hint(format!("swarmctl volume export {name} > {name}.tar")));
    }
    let stream =
        open_stream(client, "", What::ExportVolume(v1::ExportVolume { name, node, group: None })).await?;
    receive_archive(stream, |mut archive| io::copy(&mut archive, &mut io::stdout()).map(drop)).await
}

/// Opens the archive to import into a volume. Reads stdin if `file` is `None` or `-`.
pub fn open_archive(name: &str, file: Option<&Path>) -> Result<Box<dyn Read + Send>> {
    match file.filter(|file| *file != Path::new("-")) {
        Some(file) => match File::open(file) {
            Ok(archive) => Ok(Box::new(archive)),
            Err(error) => {
                Err(Failure::failed(format!("cannot read {}", file.display())).cause(error.to_string()))
            }
        },
        None if io::stdin().is_terminal() => {
            Err(Failure::usage("no archive was given").hint(format!("swarmctl volume import {name} FILE")))
        }
        None => Ok(Box::new(io::stdin())),
    }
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

/// Copies from this machine to a task. The source `-` reads an archive from stdin.
async fn copy_to_task(client: &Client, task: &str, path: &str, args: &CopyArgs) -> Result<ExitCode> {
    let source = args.source.clone();
    if source != "-"
        && let Err(error) = std::fs::symlink_metadata(&source)
    {
        return Err(Failure::failed(format!("{source}: {error}")));
    }
    await_task(client, task).await;
    let copy = v1::CopyToTask { path: path.to_owned(), owners: args.archive };
    let mut stream = open_stream(client, task, What::CopyIn(copy)).await?;
    let line = stream.next_chunk().await?.unwrap_or_default();
    stream.acknowledge().await;
    let name = String::from_utf8_lossy(&line).trim_end().to_owned();
    if source == "-" && !name.is_empty() {
        return Err(Failure::usage(format!("cannot extract the archive: {path} is not a directory")));
    }
    let follow = args.follow_link;
    send_archive(stream, move |mut chunks| {
        if source == "-" {
            return io::copy(&mut io::stdin(), &mut chunks).map(drop);
        }
        let source = Path::new(&source);
        let name = if name.is_empty() { entry_name(source) } else { name };
        pack(source, &name, follow, io::BufWriter::with_capacity(CHUNK_BYTES, chunks))
    })
    .await?;
    Ok(ExitCode::SUCCESS)
}

/// Sends the archive that `produce` writes, and waits until the node has processed it.
async fn send_archive(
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

async fn open_stream(client: &Client, task: &str, what: What) -> Result<CopyStream> {
    let begin = v1::BeginTaskStream { task: task.to_owned(), what: Some(what) };
    let (outbound, queue) = new_request_stream(begin).await;
    let inbound = client.task_streams().copy(queue).await?.into_inner();
    Ok(CopyStream {
        outbound,
        inbound,
        flow_window: Window::default(),
        stderr: String::new(),
        trash: Vec::new(),
    })
}

async fn join_worker(work: JoinHandle<io::Result<()>>) -> Result<()> {
    match work.await {
        Ok(done) => Ok(done?),
        Err(error) => Err(Failure::failed(error.to_string())),
    }
}

struct CopyStream {
    outbound: TaskSender,
    inbound: Streaming<v1::FromTask>,
    flow_window: Window,
    stderr: String,
    trash: Vec<v1::TrashEntry>,
}

impl CopyStream {
    async fn next_chunk(&mut self) -> Result<Option<Bytes>> {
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
                Some(TaskReply::TrashReceipt(receipt)) => trash::print_receipt(&receipt),
                Some(
                    TaskReply::StreamId(_)
                    | TaskReply::Figures(_)
                    | TaskReply::Processes(_)
                    | TaskReply::Build(_)
                    | TaskReply::BackupProgress(_)
                    | TaskReply::Backup(_)
                    | TaskReply::Networks(_),
                )
                | None => return Err(disconnected_error()),
            }
        }
    }

    /// Acknowledges a chunk, so that the node may send another.
    async fn acknowledge(&self) {
        send_to_task(&self.outbound, TaskRequest::Taken(1)).await;
    }
}

/// A blocking reader over the chunks of an archive.
struct ChunkReader {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_named_before_a_colon_and_never_holds_a_slash() {
        assert_eq!(split_task_path("web.1:/etc/hosts"), Some(("web.1", "/etc/hosts")));
        assert_eq!(split_task_path("web:"), Some(("web", "")));
        for local in ["./a:b", "/a:b", "a", "-", ":x"] {
            assert_eq!(split_task_path(local), None, "{local}");
        }
    }
}
