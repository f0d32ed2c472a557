//! Serves a container's files: copies of a path, and its file system as a whole.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use bytes::Bytes;
use swarm_model::TaskId;
use swarm_proto::task_stream::{CHUNK_BYTES, Window};
use swarm_proto::v1 as wire;
use swarm_proto::v1::copy_from_task::Content;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::Message as TaskRequest;
use swarm_runtime::{Container, CopySpec};
use tokio::sync::mpsc;
use tonic::Status;

use super::{
    ContainerSession, StreamContext, StreamHalves, TaskSummary, UNSUPPORTED_MESSAGE, reject, send_message,
    send_success, start_rejection,
};

pub(super) async fn copy_out(
    node: &StreamContext,
    task: TaskId,
    wire::CopyFromTask { path, name, follow, content, pause }: wire::CopyFromTask,
    halves: StreamHalves,
) -> Result<(), Status> {
    match Content::try_from(content) {
        Ok(Content::Path) => copy(node, task, CopySpec::Out { path, name, follow }, halves).await,
        Ok(content) => send_file_system(node, task, content, pause, halves).await,
        Err(_) => reject(halves, start_rejection(UNSUPPORTED_MESSAGE.to_owned())).await,
    }
}

/// Copies files in the task's container. An idle container stands in for one that is not running but has kept its files.
pub(super) async fn copy(
    node: &StreamContext,
    task: TaskId,
    files: CopySpec,
    halves: StreamHalves,
) -> Result<(), Status> {
    let open = move |container: &Container| {
        container.copy(&files).map(|(session, streams)| ContainerSession {
            has_terminal: false,
            purpose: super::Purpose::Copy,
            session,
            streams,
        })
    };
    let summary = node.queries.task_summary(task).await;
    let has_files = |it: &TaskSummary| {
        it.assignment.keeps_container_files() || it.assignment.keeps_files && it.state.is_final()
    };
    let is_stopped = node.executor.container(task).is_none();
    let Some(summary) = summary.filter(|it| is_stopped && has_files(it)) else {
        return node.relay_session(task, halves, open).await;
    };
    match node.executor.open_idle_container(Arc::clone(&summary.assignment)).await {
        Ok(idle) => node.relay_in(summary, Arc::clone(&idle.container), halves, open).await,
        // The container may have started meanwhile.
        Err(_) if node.executor.container(task).is_some() => node.relay_session(task, halves, open).await,
        Err(reason) => reject(halves, start_rejection(reason)).await,
    }
}

/// Pauses the task's container. Returns `false` if it is paused already or is not running.
async fn pause_if_running(node: &StreamContext, task: TaskId) -> Result<bool, String> {
    let Some(container) = node.executor.container(task) else { return Ok(false) };
    if tokio::task::spawn_blocking(move || container.is_held()).await.map_err(|error| error.to_string())? {
        return Ok(false);
    }
    match node.executor.set_paused(task, true).await {
        Ok(()) => Ok(true),
        Err(_) if node.executor.container(task).is_none() => Ok(false),
        Err(reason) => Err(format!("cannot pause the container: {reason}; restart it, or use --pause=false")),
    }
}

async fn send_file_system(
    node: &StreamContext,
    task: TaskId,
    content: Content,
    pause: bool,
    (mut inbound, outbound): StreamHalves,
) -> Result<(), Status> {
    let Some(summary) = node.queries.task_summary(task).await else {
        return reject(
            (inbound, outbound),
            start_rejection(format!("task not found on node {}", node.hostname)),
        )
        .await;
    };
    let paused = if pause { pause_if_running(node, task).await } else { Ok(false) };
    let has_paused = match paused {
        Ok(has_paused) => has_paused,
        Err(reason) => return reject((inbound, outbound), start_rejection(reason)).await,
    };
    let (window, (sender, mut chunks)) = (Window::for_archive(), mpsc::channel(1));
    let out = Box::new(BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(sender)));
    let read = node.executor.read_file_system(summary.assignment, content, out);
    let send = async {
        while let Some(chunk) = chunks.recv().await {
            window.acquire().await;
            send_message(&outbound, TaskReply::Stdout(chunk)).await;
        }
    };
    let receive_acknowledgements = async {
        while let Ok(Some(wire::ToTask { message })) = inbound.message().await {
            if let Some(TaskRequest::Taken(count)) = message {
                window.release(count);
            }
        }
    };
    let result = tokio::select! {
        (result, ()) = futures_util::future::join(read, send) => Some(result),
        () = receive_acknowledgements => None,
    };
    if has_paused && let Err(error) = node.executor.set_paused(task, false).await {
        tracing::warn!(task.id = %task, error, "cannot unpause the container after reading its files");
    }
    match result {
        Some(Ok(())) => send_success((inbound, outbound)).await,
        Some(Err(reason)) => reject((inbound, outbound), start_rejection(reason)).await,
        // The client has disconnected.
        None => Ok(()),
    }
}

/// Passes a blocking thread's output to the stream. Writes fail once the client has disconnected.
struct ChunkWriter(mpsc::Sender<Bytes>);

impl Write for ChunkWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let chunk = &data[..data.len().min(CHUNK_BYTES)];
        self.0.blocking_send(Bytes::copy_from_slice(chunk)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
