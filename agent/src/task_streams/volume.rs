//! Volume export, and the streaming of archives in both directions.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use swarm_model::{HostSource, check_volume_dir_name};
use swarm_proto::task_stream::{CHUNK_BYTES, ChunkWriter, QUEUE_CAPACITY, Window};
use swarm_proto::v1 as wire;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::Message as TaskRequest;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::{Rejection, StreamContext, StreamHalves, reject, send_last_reply, send_message, start_rejection};
use crate::volumes::archive;
use crate::volumes::host_path::ReadableVolume;
use crate::volumes::snapshot::Snapshot;

/// The maximum number of archive chunks queued between the packing thread and the stream.
const MAX_QUEUED_CHUNKS: usize = 4;

pub async fn export(
    node: &StreamContext,
    request: wire::ExportVolume,
    source: Option<HostSource>,
    (mut inbound, outbound): StreamHalves,
) -> Result<(), Status> {
    let wire::ExportVolume { name, group, node: _ } = request;
    let group = group.map(|group| node.backup_groups.join(Some(group), 0, &node.executor).0);
    let volume = match node.open_volume(&name, source).await {
        Ok(volume) => volume,
        Err(rejection) => return reject((inbound, outbound), rejection).await,
    };
    send_started(node, &name, &outbound).await;
    let (chunks, mut archive) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let packing = async move {
        let snapshot = match group {
            Some(group) => Some(group.snapshot(name, volume.clone(), 0).await),
            None => None,
        };
        let output = io::BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(chunks));
        tokio::task::spawn_blocking(move || match snapshot {
            Some(snapshot) => pack_consistent(snapshot, output),
            None => archive::pack(volume.path(), output),
        })
        .await
    };
    let window = Window::for_archive();
    let (send_window, sender) = (window.clone(), outbound.clone());
    let sending = tokio::spawn(async move {
        while let Some(chunk) = archive.recv().await {
            send_window.acquire().await;
            send_message(&sender, TaskReply::Stdout(chunk)).await;
        }
    });
    let sending = tokio_util::task::AbortOnDropHandle::new(sending);
    let mut sent = std::pin::pin!(futures_util::future::join(packing, sending));
    let packed = loop {
        tokio::select! {
            (packed, _) = &mut sent => break packed,
            message = inbound.message() => match message?.and_then(|message| message.message) {
                Some(TaskRequest::Taken(chunks)) => window.release(chunks),
                Some(_) => {}
                // The operator has disconnected, so stop packing.
                None => return Ok(()),
            },
        }
    };
    send_result(packed.unwrap_or_else(|error| Err(io::Error::other(error))), (inbound, outbound)).await
}

fn pack_consistent(snapshot: Result<Snapshot, String>, output: impl io::Write) -> io::Result<()> {
    match snapshot.as_ref().map(|snapshot| (&snapshot.path, &snapshot.inconsistency)) {
        Ok((path, None)) => archive::pack(path, output),
        Ok((_, Some(reason))) | Err(reason) => {
            Err(io::Error::other(format!("cannot make a consistent copy: {reason}")))
        }
    }
}

/// Feeds the incoming archive to `consume` on a blocking thread. Returns `None` if the operator disconnects.
pub async fn receive_archive<T: Send + 'static>(
    inbound: &mut Streaming<wire::ToTask>,
    outbound: &mpsc::Sender<wire::FromTask>,
    consume: impl FnOnce(ChunkReader) -> io::Result<T> + Send + 'static,
) -> Result<Option<io::Result<T>>, Status> {
    let (input, chunks) = mpsc::channel(QUEUE_CAPACITY);
    let mut input = Some(input);
    let chunks = ChunkReader::new(chunks, Some(outbound.clone()));
    let mut consumer = tokio::task::spawn_blocking(move || consume(chunks));
    loop {
        tokio::select! {
            done = &mut consumer => return Ok(Some(done.unwrap_or_else(|error| Err(io::Error::other(error))))),
            message = inbound.message() => match message?.and_then(|message| message.message) {
                Some(TaskRequest::Input(piece)) => {
                    if let Some(Err(mpsc::error::TrySendError::Full(_))) = input.as_ref().map(|input| input.try_send(Some(piece))) {
                        return Err(Status::resource_exhausted("protocol error: the client sent data faster than the node allows"));
                    }
                }
                Some(TaskRequest::InputEnd(_)) => if let Some(input) = input.take() {
                    // Only this explicit marker completes the archive. A closed channel means truncation.
                    let _ = input.send(None).await;
                },
                Some(_) => {}
                None => return Ok(None),
            },
        }
    }
}

impl StreamContext {
    pub(super) async fn open_volume(
        &self,
        name: &str,
        source: Option<HostSource>,
    ) -> Result<ReadableVolume, Rejection> {
        let not_found = io::Error::other(format!("volume {name} not found on {}", self.hostname));
        let (executor, name) = (Arc::clone(&self.executor), name.to_owned());
        let open = move || {
            let Some(store) = executor.volumes().filter(|_| check_volume_dir_name(&name).is_ok()) else {
                return Err(not_found);
            };
            if let Some(source) = source {
                store.trash().await_settled(&name)?;
                executor.check_disk_mounted(source.path.as_ref())?;
                return ReadableVolume::open(&source, store.directory());
            }
            store.check_identity(&name)?;
            Some(store.directory().join(name))
                .filter(|it| it.is_dir())
                .map(ReadableVolume::from_store)
                .ok_or(not_found)
        };
        let opened = tokio::task::spawn_blocking(open).await.map_err(io::Error::other).flatten();
        opened.map_err(|error| start_rejection(error.to_string()))
    }
}

pub async fn send_started(node: &StreamContext, name: &str, outbound: &mpsc::Sender<wire::FromTask>) {
    let (task_name, node_hostname) = (name.to_owned(), node.hostname.to_string());
    let begun = wire::TaskStreamBegun { task_name, node_hostname, terminal: false };
    send_message(outbound, TaskReply::Begun(begun)).await;
}

pub async fn send_result(done: io::Result<()>, (inbound, outbound): StreamHalves) -> Result<(), Status> {
    if let Err(error) = &done {
        send_message(&outbound, TaskReply::Stderr(Bytes::from(error.to_string()))).await;
    }
    let ended = wire::TaskCommandEnded { exit_code: done.is_err().into() };
    send_last_reply((inbound, outbound), TaskReply::Ended(ended)).await
}

/// Reads an archive from a channel of chunks. A `None` chunk marks the end of the archive.
pub struct ChunkReader {
    chunks: mpsc::Receiver<Option<Bytes>>,
    chunk: Bytes,
    is_complete: bool,
    /// The channel on which each received chunk is acknowledged.
    acks: Option<mpsc::Sender<wire::FromTask>>,
}

impl ChunkReader {
    pub fn new(chunks: mpsc::Receiver<Option<Bytes>>, acks: Option<mpsc::Sender<wire::FromTask>>) -> Self {
        Self { chunks, chunk: Bytes::new(), is_complete: false, acks }
    }
}

impl Read for ChunkReader {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() && !self.is_complete {
            match self.chunks.blocking_recv() {
                Some(Some(chunk)) => {
                    self.chunk = chunk;
                    // Errors are ignored, because the receiving half detects a disconnect.
                    if let Some(sender) = &self.acks {
                        let _ = sender.blocking_send(wire::FromTask { message: Some(TaskReply::Taken(1)) });
                    }
                }
                Some(None) => self.is_complete = true,
                None => {
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "unexpected end of the archive",
                    ));
                }
            }
        }
        let length = bytes.len().min(self.chunk.len());
        bytes[..length].copy_from_slice(&self.chunk.split_to(length));
        Ok(length)
    }
}
