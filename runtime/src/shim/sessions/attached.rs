//! An attach session: a client that receives the main command's output and may write to its stdin.
//!
//! Output that a client reads too slowly is dropped, and the client is notified. Only a lossless client blocks the
//! container instead.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::io::{Errno, ioctl_fionbio, ioctl_fionread};
use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};
use rustix::process::{PidfdFlags, pidfd_open};

use super::{Client, ClientEvent, SessionContext};
use crate::launch::stdio::resize;
use crate::logs::Stream;
use crate::shim::control_protocol::{AttachRequest, ControlResponse, Request, StdioStream};
use crate::signal::Signal;
use crate::sys;

/// The amount of output that is buffered for a client. This is the kernel's default maximum pipe size.
const PIPE_SIZE_BYTES: usize = 1 << 20;
/// The backlog at which a container waits for a lossless client. The rest of the pipe takes the output that the container
/// has not passed on when it exits.
const MAX_BACKLOG_BYTES: u64 = 256 << 10;
/// How long after its start a container with a backlog waits for its first client, which may be lossless.
const FIRST_CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct AttachSession {
    pub client: Client,
    pipes: OutputPipes,
    is_lossless: bool,
}

#[derive(Debug)]
pub struct OutputPipes {
    stdout: OutputPipe,
    /// `None` if the container has a terminal.
    stderr: Option<OutputPipe>,
    /// Whether output was dropped since the client was last notified.
    output_skipped: bool,
    opened_at: Instant,
}

#[derive(Debug)]
struct OutputPipe {
    pipe: OwnedFd,
    /// The read end, until it is sent to the client.
    client_end: Option<OwnedFd>,
    /// Whether the last write was dropped. The client is notified once per run of dropped writes.
    skipping: bool,
}

impl AttachSession {
    pub fn start(context: &mut SessionContext, client: Client, request: AttachRequest) -> io::Result<Self> {
        let mut pipes = match context.early_output.take() {
            Some(pipes) => pipes,
            None => OutputPipes::open(context.has_terminal)?,
        };
        let stdin = match (request.stdin, context.has_terminal) {
            (false, _) => None,
            (true, true) => context.stdin.as_ref().map(OwnedFd::try_clone).transpose()?,
            // The pipe moves to the client, so the container's stdin closes when this client closes it.
            (true, false) => context.stdin.take(),
        };
        let files = [
            (StdioStream::Stdout, pipes.stdout.client_end.take()),
            (StdioStream::Stderr, pipes.stderr.as_mut().and_then(|stderr| stderr.client_end.take())),
            (StdioStream::Stdin, stdin),
        ];
        let (names, files): (Vec<_>, Vec<_>) =
            files.into_iter().filter_map(|(name, file)| Some((name, file?))).unzip();
        let files: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        client.send_with_files(
            &ControlResponse::Open { pid: context.init_pid.as_raw_pid(), files: names },
            &files,
        );
        if std::mem::take(&mut pipes.output_skipped) {
            client.send(&ControlResponse::OutputSkipped);
        }
        Ok(Self { client, pipes, is_lossless: request.lossless })
    }

    pub fn holds_output(&self) -> bool {
        self.is_lossless && self.pipes.has_backlog()
    }

    /// Handles one request. Returns `None` if the client has disconnected or detached.
    pub fn serve(self, context: &SessionContext) -> Option<Self> {
        match self.client.read_request() {
            ClientEvent::NoRequest => {}
            ClientEvent::Disconnected | ClientEvent::Request(Request::Detach) => return None,
            ClientEvent::Request(Request::Signal(number)) => {
                if let (Ok(signal), Ok(init)) =
                    (Signal::from_number(number), pidfd_open(context.init_pid, PidfdFlags::empty()))
                {
                    let _ = sys::send_signal(init.as_fd(), signal);
                }
            }
            ClientEvent::Request(Request::Resize(size)) => {
                if let Some(terminal) = context.stdin.as_ref().filter(|_| context.has_terminal) {
                    let _ = resize(terminal, size);
                }
            }
            ClientEvent::Request(
                Request::State
                | Request::Exec(_)
                | Request::Copy(_)
                | Request::Attach(_)
                | Request::Lease(_)
                | Request::Pause(_)
                | Request::Resume
                | Request::Hold(_)
                | Request::CheckHeld
                | Request::Relay(_),
            ) => {
                self.client.reject("internal error: the container's supervisor process received an invalid request in an attach session".to_owned());
            }
        }
        Some(self)
    }

    pub fn forward_output(&mut self, stream: Stream, bytes: &[u8]) {
        self.pipes.forward_output(stream, bytes);
        if std::mem::take(&mut self.pipes.output_skipped) {
            self.client.send(&ControlResponse::OutputSkipped);
        }
    }
}

impl OutputPipes {
    pub fn open(terminal: bool) -> io::Result<Self> {
        let stderr = if terminal { None } else { Some(OutputPipe::open()?) };
        Ok(Self { stdout: OutputPipe::open()?, stderr, output_skipped: false, opened_at: Instant::now() })
    }

    /// Whether a container without a terminal waits until its first client takes these pipes.
    pub fn awaits_first_client(&self) -> bool {
        self.stderr.is_some() && self.opened_at.elapsed() < FIRST_CLIENT_TIMEOUT && self.has_backlog()
    }

    fn has_backlog(&self) -> bool {
        let mut pipes = [&self.stdout].into_iter().chain(&self.stderr);
        pipes.any(|it| ioctl_fionread(&it.pipe).is_ok_and(|bytes| bytes >= MAX_BACKLOG_BYTES))
    }

    pub fn forward_output(&mut self, stream: Stream, bytes: &[u8]) {
        let copy = match stream {
            Stream::Stdout => Some(&mut self.stdout),
            Stream::Stderr => self.stderr.as_mut(),
        };
        self.output_skipped |= copy.is_some_and(|copy| copy.write_or_skip(bytes));
    }
}

impl OutputPipe {
    fn open() -> io::Result<Self> {
        let (client_end, pipe) = pipe_with(PipeFlags::CLOEXEC)?;
        ioctl_fionbio(&pipe, true)?;
        // The error can be ignored: a smaller pipe only drops output sooner.
        let _ = fcntl_setpipe_size(&pipe, PIPE_SIZE_BYTES);
        Ok(Self { pipe, client_end: Some(client_end), skipping: false })
    }

    /// Writes as much as fits. Returns `true` if this write starts a run of dropped output.
    fn write_or_skip(&mut self, bytes: &[u8]) -> bool {
        let is_written = match rustix::io::write(&self.pipe, bytes) {
            Ok(length) => length == bytes.len(),
            Err(Errno::AGAIN) => false,
            // A client that has closed the pipe needs no notification.
            Err(_) => true,
        };
        let was_skipping = std::mem::replace(&mut self.skipping, !is_written);
        !is_written && !was_skipping
    }
}
