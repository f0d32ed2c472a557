//! The client side of the shim's control socket (`shim/control_protocol.rs`): exec, attach and copy.
//!
//! The client reads and writes the command's pipes or terminal directly. The shim only forwards copies of the
//! container's output. The command is a child of the shim, so it is reaped even if the client dies, and it never
//! outlives the container.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::net::sockopt::{Timeout, set_socket_timeout};

use crate::container::Container;
use crate::container_directory::LaunchRecord;
use crate::error::SessionError;
use crate::fd_passing::{JsonMessage, receive_json, send_json};
use crate::process::has_exited;
use crate::shim::control_protocol::{self, AttachRequest, ControlResponse, Request, StdioStream};
use crate::signal::Signal;
use crate::spec::{CopySpec, ExecSpec, InvalidSpec, WindowSize};

/// The time limit for a command to start. A start takes milliseconds unless it waits for a file system or memory.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);

/// How often to check whether a container is frozen yet. The first check usually succeeds.
const FREEZE_POLL_INTERVAL: Duration = Duration::from_micros(500);
/// How long the processes may take to freeze for an operator's pause.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);

/// The client's non-blocking stdio ends. With a terminal, `stdin` and `stdout` are one file and there is no `stderr`.
#[derive(Debug, Default)]
pub struct StdioStreams {
    pub stdin: Option<OwnedFd>,
    pub stdout: Option<OwnedFd>,
    pub stderr: Option<OwnedFd>,
}

/// A control connection for one command. Dropping it sends `SIGHUP` to an exec command, but not to the main command.
#[derive(Debug)]
pub struct Session {
    socket: OwnedFd,
    pid: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionEvent {
    /// Container output was dropped because the client read too slowly. The container's log is complete.
    OutputSkipped,
    /// The command has exited. Its output is already in the streams, which its descendants may still hold open.
    Exited {
        /// The exit code, or 128 plus the signal number if a signal killed the command.
        code: i32,
        signal: Option<i32>,
    },
    /// The shim has exited, and the container with it.
    ShimLost,
}

impl Container {
    /// Runs a command in the container, with the same isolation as the main command, and waits until it has started.
    /// Fails if the command is rejected, the container has exited, or its shim is too old.
    pub fn exec(&self, command: &ExecSpec) -> Result<(Session, StdioStreams), SessionError> {
        self.start_exec(command)?.finish()
    }

    /// Like [`Self::exec`], but returns at once, because a hung file system of the container can delay the start.
    pub fn start_exec(&self, command: &ExecSpec) -> Result<PendingSession, SessionError> {
        command.validate().map_err(|invalid| SessionError::Invalid { id: self.id().to_owned(), invalid })?;
        self.send_request(&Request::Exec(command.clone()))
    }

    /// Kills a command and its descendants, except daemons that left its session. `leader` is the command's host PID.
    pub fn kill_session(&self, leader: i32) {
        self.cgroup.kill_session(leader);
    }

    /// Copies files out of or into the container. The session exits with 0 on success and writes errors to `stderr`.
    pub fn copy(&self, files: &CopySpec) -> Result<(Session, StdioStreams), SessionError> {
        self.send_request(&Request::Copy(files.clone()))?.finish()
    }

    /// Streams the main command's output from now on. `stdin` also connects its input, if its stdin is open.
    pub fn attach(&self, stdin: bool) -> Result<(Session, StdioStreams), SessionError> {
        self.send_request(&Request::Attach(AttachRequest { stdin, lossless: false }))?.finish()
    }

    /// Like [`Self::attach`], but a slow client slows the container down instead of losing output.
    pub fn attach_lossless(&self, stdin: bool) -> Result<(Session, StdioStreams), SessionError> {
        self.send_request(&Request::Attach(AttachRequest { stdin, lossless: true }))?.finish()
    }

    /// Lets the container run until `until` ([`crate::since_boot`] clock), when the shim freezes it unless this lease
    /// is renewed again. Fails if the container has exited or was started without a lease.
    pub fn renew_lease(&self, until: Duration) -> Result<(), SessionError> {
        self.call_shim(&Request::Lease(until))
    }

    /// Freezes the container until `until` ([`crate::since_boot`] clock) at most, and waits until it is frozen. Fails
    /// if the container has exited, its shim is too old, or a process does not freeze.
    pub fn pause(&self, until: Duration) -> Result<(), SessionError> {
        self.call_shim(&Request::Pause(until))?;
        self.wait_until_frozen(until)
    }

    /// Starts or ends an operator's pause. It outlives the daemon, and is independent of [`Self::pause`].
    pub fn set_held(&self, is_held: bool) -> Result<(), SessionError> {
        self.call_shim(&Request::Hold(is_held))?;
        if is_held && let Err(error) = self.wait_until_frozen(crate::since_boot() + HOLD_TIMEOUT) {
            return self.call_shim(&Request::Hold(false)).and(Err(error));
        }
        Ok(())
    }

    pub fn is_held(&self) -> bool {
        self.cgroup.is_frozen() && self.call_shim(&Request::CheckHeld).is_ok()
    }

    fn wait_until_frozen(&self, until: Duration) -> Result<(), SessionError> {
        let failed = |error| session_error(self.id().to_owned(), error);
        let cgroup = LaunchRecord::read(&self.directory).map_err(failed)?.cgroup;
        while !cgroup.is_fully_frozen().map_err(failed)? {
            if crate::since_boot() >= until {
                return Err(failed(io::ErrorKind::TimedOut.into()));
            }
            std::thread::sleep(FREEZE_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Thaws the container after [`Self::pause`]. Fails if the container has exited or is already thawed.
    pub fn resume(&self) -> Result<(), SessionError> {
        self.call_shim(&Request::Resume)
    }

    /// Relays connections from the container's port `from` to its loopback port `to`, with a PROXY protocol v2 header,
    /// until the container exits. The call is idempotent. Fails if the container has exited, its shim is too old, or
    /// port `from` is in use.
    pub fn relay_port(&self, from: u16, to: u16) -> Result<(), SessionError> {
        self.call_shim(&Request::Relay(control_protocol::RelayPorts { from, to }))
    }

    fn call_shim(&self, request: &Request) -> Result<(), SessionError> {
        let pending = self.send_request(request)?;
        match receive_response(&pending.socket) {
            Ok((ControlResponse::State { .. }, _)) => Ok(()),
            Ok((ControlResponse::Rejected { reason, .. }, _)) => {
                Err(session_error(pending.container_id, io::Error::other(reason)))
            }
            Ok(_) => Err(session_error(pending.container_id, io::ErrorKind::InvalidData.into())),
            Err(error) => Err(session_error(pending.container_id, error)),
        }
    }

    fn send_request(&self, request: &Request) -> Result<PendingSession, SessionError> {
        let id = self.id().to_owned();
        let connect_and_send = || {
            let socket = control_protocol::connect(&self.directory, OPEN_TIMEOUT)?;
            send_json(&socket, request, &[])?;
            Ok(socket)
        };
        match has_exited(self.shim_pidfd())
            .and_then(|ended| if ended { Ok(None) } else { connect_and_send().map(Some) })
        {
            Ok(Some(socket)) => Ok(PendingSession { container_id: id, socket }),
            Ok(None) => Err(SessionError::NotRunning { id }),
            Err(error) => Err(session_error(id, error)),
        }
    }
}

/// A session whose request awaits the shim's response, which makes it poll readable. Dropping it disconnects.
#[derive(Debug)]
pub struct PendingSession {
    container_id: String,
    socket: OwnedFd,
}

impl PendingSession {
    /// Waits for the shim's response. The errors are those of [`Container::exec`].
    pub fn finish(self) -> Result<(Session, StdioStreams), SessionError> {
        let Self { container_id: id, socket } = self;
        let (response, files) = match receive_response(&socket) {
            Ok(received) => received,
            Err(error) => return Err(session_error(id, error)),
        };
        match response {
            ControlResponse::Open { pid, files: names } => {
                let opened = Session::open(socket, pid, names.into_iter().zip(files));
                opened.map_err(|error| session_error(id, error))
            }
            ControlResponse::Rejected { code, reason } => Err(SessionError::Rejected { id, code, reason }),
            ControlResponse::State { .. }
            | ControlResponse::OutputSkipped
            | ControlResponse::Exited { .. } => Err(session_error(
                id,
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!(
                        "internal error: unexpected response {response:?} from the container's \
                         supervisor process"
                    ),
                ),
            )),
        }
    }
}

impl AsFd for PendingSession {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn receive_response(socket: &OwnedFd) -> io::Result<(ControlResponse, Vec<OwnedFd>)> {
    let received = receive_json(socket).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::new(
            io::ErrorKind::TimedOut,
            format!(
                "timed out after {} s; one of the container's file systems may be hung",
                OPEN_TIMEOUT.as_secs()
            ),
        ),
        _ => error,
    })?;
    let JsonMessage { content, files, .. } = received.ok_or(io::ErrorKind::UnexpectedEof)?;
    let response = content.map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))?;
    Ok((response, files))
}

fn session_error(id: String, source: io::Error) -> SessionError {
    match source.kind() {
        // The container has just exited or is about to exit.
        io::ErrorKind::ConnectionRefused
        | io::ErrorKind::ConnectionReset
        | io::ErrorKind::BrokenPipe
        | io::ErrorKind::UnexpectedEof => SessionError::NotRunning { id },
        io::ErrorKind::InvalidInput => {
            let invalid = InvalidSpec { field: "args and env", reason: source.to_string() };
            SessionError::Invalid { id, invalid }
        }
        io::ErrorKind::NotFound => SessionError::OldShim { id },
        _ => SessionError::Shim { id, source },
    }
}

impl Session {
    /// Makes the socket and the streams non-blocking, so that a caller can poll many sessions.
    fn open(
        socket: OwnedFd,
        pid: i32,
        files: impl Iterator<Item = (StdioStream, OwnedFd)>,
    ) -> io::Result<(Self, StdioStreams)> {
        set_socket_timeout(&socket, Timeout::Recv, None)?;
        set_nonblocking(&socket)?;
        let mut streams = StdioStreams::default();
        for (name, file) in files {
            set_nonblocking(&file)?;
            match name {
                StdioStream::Stdin => streams.stdin = Some(file),
                StdioStream::Stdout => streams.stdout = Some(file),
                StdioStream::Stderr => streams.stderr = Some(file),
            }
        }
        Ok((Self { socket, pid }, streams))
    }

    /// The host PID of the command.
    #[must_use]
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Sends a signal to the command's process group, or to PID 1 of an attached container. A shim that has exited is
    /// not an error here: the next event reports the exit.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        self.send_request(&Request::Signal(signal.number()))
    }

    /// Resizes the command's terminal, if it has a terminal.
    pub fn resize(&self, size: WindowSize) -> io::Result<()> {
        self.send_request(&Request::Resize(size))
    }

    /// Disconnects and leaves the command and its terminal running. After an error, the command gets `SIGHUP`.
    pub fn detach(self) -> io::Result<()> {
        self.send_request(&Request::Detach)
    }

    fn send_request(&self, request: &Request) -> io::Result<()> {
        match send_json(&self.socket, request, &[]) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            other => other,
        }
    }

    /// Returns the next event, or `WouldBlock` if none is pending. The session polls readable when an event arrives.
    pub fn next_event(&self) -> io::Result<SessionEvent> {
        let Some(JsonMessage { content, .. }) = receive_json(&self.socket)? else {
            return Ok(SessionEvent::ShimLost);
        };
        match content {
            Ok(ControlResponse::OutputSkipped) => Ok(SessionEvent::OutputSkipped),
            Ok(ControlResponse::Exited { code, signal }) => Ok(SessionEvent::Exited { code, signal }),
            other => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "internal error: unexpected message from the container's supervisor process: \
                     {other:?}"
                ),
            )),
        }
    }
}

impl AsFd for Session {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn set_nonblocking(file: &OwnedFd) -> io::Result<()> {
    Ok(fcntl_getfl(file).and_then(|flags| fcntl_setfl(file, flags | OFlags::NONBLOCK))?)
}
