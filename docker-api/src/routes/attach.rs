//! Connects a client to the input and output of a container's process.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use bytes::BytesMut;
use swarm_client::ContainerState;
use swarm_proto::task_stream::CHUNK_BYTES;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as Received;
use swarm_proto::v1::to_task::Message as Sent;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;

use super::detach_keys::DetachKeys;
use super::earlier_runs;
use super::logs::replay;
use crate::call::ApiCall;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::response::{Framing, Input, Output, Stream, empty, hijack};
use crate::task_stream::{TaskSender, TaskStream};
use crate::watch::Watch;

/// How long the node may take to close the stream after a detach request.
const DETACH_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Client<'a> {
    pub input: Option<Input>,
    /// `None` if the process has no terminal. Its input may then be binary data.
    pub detach_keys: Option<DetachKeys>,
    pub output: &'a Output,
    pub framing: Framing,
    pub window_size: watch::Receiver<Option<v1::WindowSize>>,
}

pub enum SessionOutcome {
    Exited(i32),
    Detached,
    Rejected(v1::TaskStreamRefused),
}

impl Client<'_> {
    pub async fn relay(self, mut stream: TaskStream) -> Result<SessionOutcome> {
        let Self { input, detach_keys, output, framing, mut window_size } = self;
        let sender = stream.sender.clone();
        let resize = async {
            while window_size.changed().await.is_ok() {
                let window_size = window_size.borrow().unwrap_or_default();
                sender.send(Sent::Resize(window_size)).await;
            }
            pending::<()>().await;
        };
        let receive = async {
            loop {
                match stream.next().await? {
                    Received::Stdout(data) => output.send_frame(framing, Stream::Stdout, &data).await,
                    Received::Stderr(data) => output.send_frame(framing, Stream::Stderr, &data).await,
                    Received::Notice(text) => output.send_notice(framing, &text).await,
                    Received::Ended(ended) => return Ok(SessionOutcome::Exited(ended.exit_code)),
                    Received::Refused(rejection) => return Ok(SessionOutcome::Rejected(rejection)),
                    _ => {}
                }
            }
        };
        tokio::select! {
            outcome = receive => return outcome,
            () = resize => unreachable!("resizing never ends"),
            () = send_input(input, detach_keys, &sender, framing) => {}
        }
        // Wait for the node to close the stream, because a disconnect before the request arrives hangs up the process.
        sender.send(Sent::Detach(v1::to_task::Detach {})).await;
        let closed = async { while let Ok(Some(_)) = stream.try_next().await {} };
        let _ = tokio::time::timeout(DETACH_TIMEOUT, closed).await;
        Ok(SessionOutcome::Detached)
    }
}

/// Forwards the client's input. Returns only if the client types the detach keys.
async fn send_input(
    input: Option<Input>,
    mut detach_keys: Option<DetachKeys>,
    sender: &TaskSender,
    framing: Framing,
) {
    let Some(mut input) = input else { return pending().await };
    let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
    while input.read_buf(&mut buffer).await.is_ok_and(|length| length > 0) {
        let data = buffer.split().freeze();
        let filtered = detach_keys.as_mut().map(|keys| keys.filter(&data));
        let (data, detaches) = filtered.map_or((data, false), |(data, detaches)| (data.into(), detaches));
        sender.send_input(data).await;
        if detaches {
            return;
        }
        buffer.reserve(CHUNK_BYTES);
    }
    // With a TTY, stdin stays open after the client's EOF, so that detaching does not end the process.
    if !framing.tty {
        sender.close_input().await;
    }
    pending().await
}

pub async fn attach(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    let framing = Framing {
        tty: container.container_spec().tty,
        stdout: call.query_flag("stdout"),
        stderr: call.query_flag("stderr"),
    };
    let detach_keys = framing.tty.then_some(DetachKeys::parse(call.query_text("detachKeys").unwrap_or(""))?);
    let console = call.sessions().console(container.id());
    let reading = Arc::clone(&console.output_reader_lock).read_owned().await;
    hijack(call, framing, move |call, input, output| async move {
        let input = (call.query_flag("stdin") && container.container_spec().open_stdin).then_some(input);
        let client = Client {
            input,
            detach_keys,
            output: &output,
            framing,
            window_size: console.window_size.subscribe(),
        };
        if let Err(error) = run(&call, container, client).await {
            output.send_frame(framing, Stream::Error, format!("{}\n", error.message).as_bytes()).await;
        }
        drop((reading, console));
    })
}

/// Streams the container's output. Prefers the log to a live attach, which would miss the earlier output.
async fn run(call: &ApiCall, mut container: Container, client: Client<'_>) -> Result<()> {
    let (cluster, framing, output) = (call.cluster(), client.framing, client.output);
    let (follow, mut from_start) = (call.query_flag("stream"), call.query_flag("logs"));
    if from_start {
        let current =
            v1::SubscribeLogsRequest { task_id: container.task_id().to_owned(), ..Default::default() };
        for request in earlier_runs::log_requests(cluster, &container, &current).await? {
            replay(cluster, request, framing, output).await?;
        }
    }
    if follow && !container.state().is_up() && !(from_start && container.state() == ContainerState::Exited) {
        let mut watch = Watch::open(cluster, &container.service.id).await?;
        let has_run = |it: &Container| it.has_started_since(&container) || it.has_exited_since(&container);
        let Some(started) = watch.wait_until(container.id(), has_run).await? else { return Ok(()) };
        (container, from_start) = (started, true);
    }
    if follow && (client.input.is_some() || !from_start) {
        let what = What::Attach(v1::AttachCommand {
            owns_task: false,
            stdin: client.input.is_some(),
            terminal: *client.window_size.borrow(),
        });
        match async { client.relay(TaskStream::open(cluster, container.task_id(), what).await?).await }.await
        {
            Ok(SessionOutcome::Exited(_) | SessionOutcome::Detached) => return Ok(()),
            // The attach failed because the container has already exited, so its log is replayed below.
            Ok(SessionOutcome::Rejected(_)) | Err(Error { status: StatusCode::CONFLICT, .. })
                if from_start => {}
            Ok(SessionOutcome::Rejected(rejection)) => return Err(Error::conflict(rejection.reason)),
            Err(error) => return Err(error),
        }
    }
    if !from_start || container.started_at().is_none() {
        return Ok(());
    }
    let request =
        v1::SubscribeLogsRequest { task_id: container.task_id().to_owned(), follow, ..Default::default() };
    replay(cluster, request, framing, output).await
}

pub fn window_size(call: &ApiCall) -> Result<Option<v1::WindowSize>> {
    let size = call.query_number::<u16>("w")?.zip(call.query_number::<u16>("h")?);
    let (columns, rows) = size.ok_or_else(|| Error::invalid("the query parameters w and h are required"))?;
    Ok(Some(v1::WindowSize { columns: columns.into(), rows: rows.into() }))
}

pub async fn resize(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    call.sessions().console(container.id()).window_size.send_replace(window_size(&call)?);
    empty(StatusCode::OK)
}
