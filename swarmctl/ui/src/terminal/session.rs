//! Relays one shell between a browser's WebSocket and a task stream. The task's output is untrusted.
//!
//! Binary messages are chunks of input or output. Text messages are:
//! - `taken N`, in both directions: N more chunks were consumed. The node and `assets/terminal.js` each send only a
//!   few chunks ahead, so a slow reader pauses the writer and nothing accumulates here.
//! - `resize COLUMNS ROWS`, from the browser.
//! - `started TEXT`, `notice TEXT` and `ended TEXT`, to the browser. The text is for the status line.

use std::num::NonZeroU16;
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use swarm_client::Api;
use swarm_proto::task_stream::QUEUE_CAPACITY;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::Message as TaskRequest;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tonic::Status;

use super::MAX_TERMINALS;
use crate::cluster_watch::ErrorFormatter;
use crate::text::sanitize;

/// Prefers bash, because Debian's `sh` has no line editing. Without a locale, bash garbles UTF-8 input.
const START_SHELL: &str =
    r#"export LANG="${LANG:-C.UTF-8}"; command -v bash >/dev/null && exec bash; exec sh"#;
const EXIT_COMMAND_NOT_FOUND: i32 = 127;
/// How long a manager may take to start the shell or to accept a message.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(60);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

type Socket = WebSocketStream<TokioIo<Upgraded>>;

pub enum SessionError {
    TooManyTerminals,
    /// The managers rejected the request, or the stream failed.
    Cluster(Status),
    /// The node could not start the shell.
    NotStarted(v1::TaskStreamRefused),
    TimedOut,
    NodeDisconnected,
    /// The browser closed the connection or sent an invalid message.
    BrowserDisconnected,
}

impl SessionError {
    pub fn describe(self, format_error: ErrorFormatter) -> String {
        match self {
            Self::TooManyTerminals => format!(
                "Cannot start a shell: the dashboard runs at most {MAX_TERMINALS} at a time. Close another terminal."
            ),
            Self::Cluster(status) => format!("Cannot run a shell: {}", format_error(status)),
            Self::NotStarted(error) if error.exit_code == EXIT_COMMAND_NOT_FOUND => {
                "The task's image has no shell: sh was not found. Use swarmctl exec to run one of the image's programs."
                    .to_owned()
            }
            Self::NotStarted(error) => format!("Cannot start a shell: {}", error.reason),
            Self::TimedOut => {
                format!("Timed out after {} s waiting for a manager.", MANAGER_TIMEOUT.as_secs())
            }
            Self::NodeDisconnected => {
                "The task stopped, or the connection to its node was lost. The exit code is unknown.".to_owned()
            }
            Self::BrowserDisconnected => "The shell was stopped: invalid message from the browser.".to_owned(),
        }
    }
}

/// Runs a shell and returns its exit code. Any other return drops the task stream, so the node hangs up the shell.
pub async fn run(
    api: &Api,
    socket: &mut Socket,
    task: String,
    size: v1::WindowSize,
) -> Result<i32, SessionError> {
    let (requests, queue) = mpsc::channel(QUEUE_CAPACITY);
    let command = v1::ExecCommand {
        args: ["sh", "-c", START_SHELL].map(str::to_owned).into(),
        env: vec!["TERM=xterm-256color".to_owned()],
        stdin: true,
        terminal: Some(size),
        ..Default::default()
    };
    let begin = v1::BeginTaskStream { task, what: Some(What::Exec(command)) };
    send_to_task(&requests, TaskRequest::Begin(begin)).await?;
    let mut client = api.task_streams();
    let response = timeout(MANAGER_TIMEOUT, client.exec(ReceiverStream::new(queue))).await;
    let mut replies =
        response.map_err(|_| SessionError::TimedOut)?.map_err(SessionError::Cluster)?.into_inner();
    loop {
        tokio::select! {
            message = socket.next() => match message {
                Some(Ok(Message::Binary(input))) => send_to_task(&requests, TaskRequest::Input(input)).await?,
                Some(Ok(Message::Text(text))) => {
                    let request = parse_control(&text).ok_or(SessionError::BrowserDisconnected)?;
                    send_to_task(&requests, request).await?;
                }
                Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => {}
                Some(Ok(Message::Close(_)) | Err(_)) | None => return Err(SessionError::BrowserDisconnected),
            },
            reply = replies.message() => {
                let message = match reply.map_err(SessionError::Cluster)?.and_then(|reply| reply.message) {
                    Some(TaskReply::Stdout(output) | TaskReply::Stderr(output)) => Message::Binary(output),
                    Some(TaskReply::Taken(chunks)) => control("taken", &chunks.to_string()),
                    Some(TaskReply::Begun(it)) => {
                        control("started", &format!("Connected to {} on {}.", it.task_name, it.node_hostname))
                    }
                    Some(TaskReply::Notice(notice)) => control("notice", &notice),
                    Some(TaskReply::Ended(ended)) => return Ok(ended.exit_code),
                    Some(TaskReply::Refused(error)) => return Err(SessionError::NotStarted(error)),
                    // The other replies belong to other kinds of task streams.
                    Some(_) | None => return Err(SessionError::NodeDisconnected),
                };
                // This waits as long as the browser suspends the tab, and fails when the tab is closed.
                socket.send(message).await.map_err(|_| SessionError::BrowserDisconnected)?;
            }
        }
    }
}

/// Sends the last message and closes the socket.
pub async fn close(mut socket: Socket, outcome: &str) {
    let handshake = async {
        let _ = socket.send(control("ended", outcome)).await;
        let _ = socket.close(None).await;
        // Closing with unread input would reset the connection, and the browser could lose the last output.
        while let Some(Ok(_)) = socket.next().await {}
    };
    let _ = timeout(CLOSE_TIMEOUT, handshake).await;
}

/// A closed stream is no error here, because the stream's replies have the cause.
async fn send_to_task(requests: &mpsc::Sender<v1::ToTask>, request: TaskRequest) -> Result<(), SessionError> {
    let sent = timeout(MANAGER_TIMEOUT, requests.send(v1::ToTask { message: Some(request) })).await;
    sent.map(drop).map_err(|_| SessionError::TimedOut)
}

fn control(kind: &str, text: &str) -> Message {
    Message::text(format!("{kind} {}", sanitize(text)))
}

fn parse_control(text: &str) -> Option<TaskRequest> {
    match text.split(' ').collect::<Vec<_>>()[..] {
        ["taken", chunks] => chunks.parse().ok().map(TaskRequest::Taken),
        ["resize", columns, rows] => parse_size(columns, rows).map(TaskRequest::Resize),
        _ => None,
    }
}

pub fn parse_size(columns: &str, rows: &str) -> Option<v1::WindowSize> {
    let parse = |text: &str| text.parse::<NonZeroU16>().ok().map(|cells| u32::from(cells.get()));
    Some(v1::WindowSize { columns: parse(columns)?, rows: parse(rows)? })
}
