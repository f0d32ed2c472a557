//! Relays input, output, signals and the exit status between an operator and one command.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram as StdSocket;
use std::time::Duration;

use rustix::io::fcntl_dupfd_cloexec;
use swarm_proto::task_stream::{CHUNK_BYTES, QUEUE_CAPACITY, Window};
use swarm_proto::v1 as wire;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::Message as TaskRequest;
use swarm_runtime::{Session, SessionEvent, Signal, StdioStreams};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixDatagram;
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::{StreamHalves, send_message, wait_for_close, window_size};

/// The most output that is read after the command has exited. Pipes and terminals buffer less, so any further output
/// comes from processes that the command left behind, which are not waited for.
const MAX_DRAIN_BYTES: usize = 2 << 20;
/// `compose exec` always connects the input, so an abandoned command may or may not be waiting for it.
const UNUSED_INPUT_TIMEOUT: Duration = Duration::from_hours(1);
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

type Outbound = mpsc::Sender<wire::FromTask>;
/// Wraps an output chunk in a stdout or stderr message.
type OutputWrapper = fn(bytes::Bytes) -> TaskReply;

/// Whose process a session is connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A command without a terminal that runs for this client.
    Command,
    Copy,
    /// A service's main process, or a terminal.
    Console,
}

enum Outcome {
    Exited(i32),
    Detached,
    Abandoned,
    Disconnected,
}

struct Relay {
    session: Session,
    events: SessionEvents,
    window: Window,
    exited: CancellationToken,
    outputs: JoinSet<()>,
    input: Option<mpsc::Sender<bytes::Bytes>>,
    has_received_input: bool,
    outbound: Outbound,
}

/// Relays messages until the command has exited and all its output is sent, or the operator disconnects.
pub async fn run(
    session: Session,
    streams: StdioStreams,
    purpose: Purpose,
    (mut inbound, outbound): StreamHalves,
) -> Result<(), Status> {
    let window = if purpose == Purpose::Copy { Window::for_archive() } else { Window::default() };
    let (events, exited, mut outputs) =
        (SessionEvents::new(&session)?, CancellationToken::new(), JoinSet::new());
    for (file, wrap) in [
        (streams.stdout, TaskReply::Stdout as OutputWrapper),
        (streams.stderr, TaskReply::Stderr as OutputWrapper),
    ] {
        if let Some(file) = file {
            let file = Receiver::from_owned_fd_unchecked(file)?;
            outputs.spawn(forward_output(file, wrap, window.clone(), exited.clone(), outbound.clone()));
        }
    }
    let input = streams.stdin.map(|file| forward_input(file, outbound.clone())).transpose()?;
    let mut relay =
        Relay { session, events, window, exited, outputs, input, has_received_input: false, outbound };
    match relay.forward(&mut inbound).await {
        Ok(Outcome::Exited(exit_code)) => {
            send_message(&relay.outbound, TaskReply::Ended(wire::TaskCommandEnded { exit_code })).await;
            drop(relay);
            wait_for_close(inbound).await;
            Ok(())
        }
        Ok(Outcome::Detached) => Ok(relay.session.detach()?),
        // Dropping the session hangs up the command.
        outcome => {
            if purpose == Purpose::Command && !relay.exited.is_cancelled() {
                relay.finish_alone(matches!(outcome, Ok(Outcome::Abandoned))).await;
            }
            outcome.map(drop)
        }
    }
}

impl Relay {
    async fn forward(&mut self, inbound: &mut Streaming<wire::ToTask>) -> Result<Outcome, Status> {
        let mut exit_code = None;
        loop {
            tokio::select! {
                message = inbound.message() => if let Some(outcome) = self.handle(message?.and_then(|it| it.message))? {
                    return Ok(outcome);
                },
                event = self.events.next(&self.session), if exit_code.is_none() => match event? {
                    SessionEvent::Exited { code, .. } => {
                        exit_code = Some(code);
                        self.exited.cancel();
                    }
                    SessionEvent::OutputSkipped => {
                        let notice = "some output was skipped because the client read it too slowly; the task's \
                             log has the full output";
                        send_message(&self.outbound, TaskReply::Notice(notice.to_owned())).await;
                    }
                    SessionEvent::ShimLost => {
                        let notice = "the task was stopped; its exit status is unknown";
                        send_message(&self.outbound, TaskReply::Notice(notice.to_owned())).await;
                        return Ok(Outcome::Disconnected);
                    }
                },
                _ = self.outputs.join_next(), if !self.outputs.is_empty() => {}
            }
            if let Some(code) = exit_code.filter(|_| self.outputs.is_empty()) {
                return Ok(Outcome::Exited(code));
            }
        }
    }

    fn handle(&mut self, message: Option<TaskRequest>) -> Result<Option<Outcome>, Status> {
        match message {
            Some(TaskRequest::Input(piece)) => {
                self.has_received_input = true;
                if let Some(Err(mpsc::error::TrySendError::Full(_))) =
                    self.input.as_ref().map(|input| input.try_send(piece))
                {
                    return Err(Status::resource_exhausted(
                        "protocol error: the client sent data faster than the node allows",
                    ));
                }
            }
            Some(TaskRequest::InputEnd(_)) => self.input = None,
            Some(TaskRequest::Taken(pieces)) => self.window.release(pieces),
            Some(TaskRequest::Resize(size)) => drop(self.session.resize(window_size(size))),
            Some(TaskRequest::Signal(number)) => {
                let signal = i32::try_from(number).ok().and_then(|number| Signal::from_number(number).ok());
                drop(signal.map(|signal| self.session.signal(signal)));
            }
            Some(TaskRequest::Begin(_)) => {
                return Err(Status::invalid_argument(
                    "protocol error: the client sent a second start request in one exec or attach session",
                ));
            }
            Some(TaskRequest::SshAnswer(_)) => {}
            Some(TaskRequest::Detach(_)) => return Ok(Some(Outcome::Detached)),
            Some(TaskRequest::Abandon(_)) => return Ok(Some(Outcome::Abandoned)),
            None => return Ok(Some(Outcome::Disconnected)),
        }
        Ok(None)
    }

    /// Lets an abandoned command run to its end, and keeps a command from taking truncated input for all of it.
    async fn finish_alone(&self, is_abandoned: bool) {
        self.window.close();
        let exit =
            || async { while let Ok(SessionEvent::OutputSkipped) = self.events.next(&self.session).await {} };
        let is_input_open = self.input.as_ref().is_some_and(|it| !it.is_closed());
        let limit = match (is_abandoned, is_input_open, self.has_received_input) {
            (true, false, _) => return exit().await,
            (true, true, false) => UNUSED_INPUT_TIMEOUT,
            (true, true, true) => Duration::ZERO,
            (false, true, is_truncated) => {
                let _ = "HUP".parse().map(|hang_up| self.session.signal(hang_up));
                if !is_truncated {
                    // A command that ignores the signal keeps running, as under `nohup`.
                    return timeout(UNUSED_INPUT_TIMEOUT, exit()).await.unwrap_or(());
                }
                EXIT_TIMEOUT
            }
            (false, false, _) => return,
        };
        if timeout(limit, exit()).await.is_err() && self.session.signal(Signal::KILL).is_ok() {
            let _ = timeout(EXIT_TIMEOUT, exit()).await;
        }
    }
}

/// Forwards one output stream until it closes, or until the command has exited and the stream is drained.
async fn forward_output(
    mut file: Receiver,
    wrap: OutputWrapper,
    window: Window,
    exited: CancellationToken,
    outbound: Outbound,
) {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let read = tokio::select! {
            read = file.read(&mut chunk) => read,
            () = exited.cancelled() => break,
        };
        match read {
            Ok(length @ 1..) => send_chunk(&chunk[..length], wrap, &window, &outbound).await,
            // Reading a terminal fails once no process has it open.
            Ok(0) | Err(_) => return,
        }
    }
    let mut left = MAX_DRAIN_BYTES;
    // Read directly from the kernel, because the runtime may not have seen the readiness of the last write yet.
    while let Ok(length @ 1..) = rustix::io::read(&file, &mut chunk) {
        send_chunk(&chunk[..length], wrap, &window, &outbound).await;
        left = left.saturating_sub(length);
        if left == 0 {
            return;
        }
    }
}

async fn send_chunk(chunk: &[u8], wrap: OutputWrapper, window: &Window, outbound: &Outbound) {
    window.acquire().await;
    if !window.is_closed() {
        send_message(outbound, wrap(bytes::Bytes::copy_from_slice(chunk))).await;
    }
}

/// Spawns a task that writes queued chunks to stdin and acknowledges each. Dropping the sender closes stdin.
fn forward_input(file: OwnedFd, outbound: Outbound) -> io::Result<mpsc::Sender<bytes::Bytes>> {
    let mut file = Sender::from_owned_fd_unchecked(file)?;
    let (input, mut chunks) = mpsc::channel::<bytes::Bytes>(QUEUE_CAPACITY);
    tokio::spawn(async move {
        while let Some(chunk) = chunks.recv().await {
            if file.write_all(&chunk).await.is_err() {
                // The command has closed its stdin.
                return;
            }
            send_message(&outbound, TaskReply::Taken(1)).await;
        }
    });
    Ok(input)
}

struct SessionEvents(UnixDatagram);

impl SessionEvents {
    /// The runtime needs a socket type to poll. A session's socket preserves message boundaries like a datagram socket.
    fn new(session: &Session) -> io::Result<Self> {
        let socket = StdSocket::from(fcntl_dupfd_cloexec(session.as_fd(), 0)?);
        UnixDatagram::from_std(socket).map(Self)
    }

    async fn next(&self, session: &Session) -> io::Result<SessionEvent> {
        self.0.async_io(Interest::READABLE, || session.next_event()).await
    }
}
