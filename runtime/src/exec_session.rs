//! A command run in a container that runs already, and being attached to the container's own: the client's side of the
//! shim's control socket (`shim/control_protocol.rs` has the protocol).
//!
//! What goes in and comes out is read and written by the client itself, by pipes or a terminal: the shim has no part in it,
//! but for copies of the container's own output. The command is the shim's child: whatever becomes of the client, its end is
//! seen and nothing of it is left when the container ends.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::net::sockopt::{Timeout, set_socket_timeout};

use crate::container::Container;
use crate::container_directory::Launch;
use crate::error::SessionError;
use crate::fd_passing::{Document, receive_document, send_document};
use crate::process::ended;
use crate::shim::control_protocol::{self, Answer, AttachRequest, Request, StandardFile};
use crate::signal::Signal;
use crate::spec::{CopySpec, ExecSpec, InvalidSpec, WindowSize};

/// For a command to begin. It takes milliseconds; what takes longer waits for a file system of the container, or for memory.
const OPEN_WAIT: Duration = Duration::from_secs(20);

/// Most processes stop in less.
const STOPS_WITHIN: Duration = Duration::from_micros(500);

/// The files by which a client talks with a command. Those of a terminal are one, and there is no `stderr`. None of them
/// waits: see [`Session::open`].
#[derive(Debug, Default)]
pub struct Streams {
    pub stdin: Option<OwnedFd>,
    pub stdout: Option<OwnedFd>,
    pub stderr: Option<OwnedFd>,
}

/// A connection that is about one command. Dropping it hangs up: the command gets `SIGHUP`, the container's own does not.
#[derive(Debug)]
pub struct Session {
    socket: OwnedFd,
    pid: i32,
}

/// What a session tells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionEvent {
    /// Output of the container was left out, because it was read too slowly. Its log has all.
    Skipped,
    /// The command has ended. What it wrote before is in the streams; processes that it left behind may hold them open.
    Ended {
        /// Exit code as a shell shows it: 128 plus the signal's number where one ended it.
        code: i32,
        signal: Option<i32>,
    },
    /// The shim is gone, and the container with it.
    Lost,
}

impl Container {
    /// Runs a command beside the container's own, with the same walls around it; returns when it runs.
    ///
    /// # Errors
    /// The command is refused, or the container has ended, or an older version started it.
    pub fn exec(&self, command: &ExecSpec) -> Result<(Session, Streams), SessionError> {
        self.begin_exec(command)?.finish()
    }

    /// As [`Self::exec`], but returns at once: a file system of the container may hold the command up for long.
    ///
    /// # Errors
    /// The command is invalid, or the container has ended, or an older version started it.
    pub fn begin_exec(&self, command: &ExecSpec) -> Result<Opening, SessionError> {
        command.validate().map_err(|invalid| SessionError::Invalid { id: self.id().to_owned(), invalid })?;
        self.ask(&Request::Exec(command.clone()))
    }

    /// Kills a command with all that it started, but for daemons that left its session on purpose. `leader` is the number of
    /// its process on the host.
    pub fn kill_session(&self, leader: i32) {
        self.cgroup.kill_session(leader);
    }

    /// Copies files out of the container or into it. It ends as a command does, with 0 if all went well, and else says on
    /// `stderr` why not.
    ///
    /// # Errors
    /// The container has ended, or an older version started it.
    pub fn copy(&self, files: &CopySpec) -> Result<(Session, Streams), SessionError> {
        self.ask(&Request::Copy(files.clone()))?.finish()
    }

    /// Shows what the container's own command writes from now on and, with `stdin`, lets the client write to it, if it was
    /// started with an open standard input.
    ///
    /// # Errors
    /// The container has ended, or an older version started it.
    pub fn attach(&self, stdin: bool) -> Result<(Session, Streams), SessionError> {
        self.ask(&Request::Attach(AttachRequest { stdin }))?.finish()
    }

    /// Lets it run until then, by [`crate::since_boot`], if it was started with a lease.
    ///
    /// # Errors
    /// The container has ended, or was started without one.
    pub fn renew_lease(&self, until: Duration) -> Result<(), SessionError> {
        self.tell(&Request::Lease(until))
    }

    /// Has all its processes stand still until then at the latest, by [`crate::since_boot`]; returns when they do.
    ///
    /// # Errors
    /// The container has ended, an older version started it, or a process does not stop.
    pub fn pause(&self, until: Duration) -> Result<(), SessionError> {
        self.tell(&Request::Pause(until))?;
        let failed = |error| not_opened(self.id().to_owned(), error);
        let cgroup = Launch::read(&self.directory).map_err(failed)?.cgroup;
        while !cgroup.stands_still().map_err(failed)? {
            if crate::since_boot() >= until {
                return Err(failed(io::ErrorKind::TimedOut.into()));
            }
            std::thread::sleep(STOPS_WITHIN);
        }
        Ok(())
    }

    /// Lets it go on after [`Self::pause`].
    ///
    /// # Errors
    /// The container has ended, or went on before.
    pub fn resume(&self) -> Result<(), SessionError> {
        self.tell(&Request::Resume)
    }

    /// Connections to port `from` of its network go on to port `to` on its loopback, behind a header of the PROXY protocol, version 2:
    /// from now on and until it ends. Asking again changes nothing.
    ///
    /// # Errors
    /// The container has ended, was started by an earlier version, or has `from` in use.
    pub fn relay(&self, from: u16, to: u16) -> Result<(), SessionError> {
        self.tell(&Request::Relay(control_protocol::RelayPorts { from, to }))
    }

    fn tell(&self, request: &Request) -> Result<(), SessionError> {
        let opening = self.ask(request)?;
        match hear(&opening.socket) {
            Ok((Answer::State { .. }, _)) => Ok(()),
            Ok((Answer::Refused { reason, .. }, _)) => Err(not_opened(opening.id, io::Error::other(reason))),
            Ok(_) => Err(not_opened(opening.id, io::ErrorKind::InvalidData.into())),
            Err(error) => Err(not_opened(opening.id, error)),
        }
    }

    fn ask(&self, request: &Request) -> Result<Opening, SessionError> {
        let id = self.id().to_owned();
        let asked = || {
            let socket = control_protocol::connect(&self.directory, OPEN_WAIT)?;
            send_document(&socket, request, &[])?;
            Ok(socket)
        };
        match ended(self.shim_pidfd()).and_then(|ended| if ended { Ok(None) } else { asked().map(Some) }) {
            Ok(Some(socket)) => Ok(Opening { id, socket }),
            Ok(None) => Err(SessionError::NotRunning { id }),
            Err(error) => Err(not_opened(id, error)),
        }
    }
}

/// A session that the shim was asked for. It polls readable when there is an answer. Dropping it hangs up.
#[derive(Debug)]
pub struct Opening {
    /// The container's.
    id: String,
    socket: OwnedFd,
}

impl Opening {
    /// Takes the answer, and waits for it.
    ///
    /// # Errors
    /// As [`Container::exec`].
    pub fn finish(self) -> Result<(Session, Streams), SessionError> {
        let Self { id, socket } = self;
        let (answer, files) = match hear(&socket) {
            Ok(heard) => heard,
            Err(error) => return Err(not_opened(id, error)),
        };
        match answer {
            Answer::Open { pid, files: names } => {
                let opened = Session::open(socket, pid, names.into_iter().zip(files));
                opened.map_err(|error| not_opened(id, error))
            }
            Answer::Refused { code, reason } => Err(SessionError::Refused { id, code, reason }),
            Answer::State { .. } | Answer::Skipped | Answer::Ended { .. } => Err(not_opened(
                id,
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!(
                        "internal error: unexpected response {answer:?} from the container's \
                         supervisor process"
                    ),
                ),
            )),
        }
    }
}

impl AsFd for Opening {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn hear(socket: &OwnedFd) -> io::Result<(Answer, Vec<OwnedFd>)> {
    let received = receive_document(socket).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::new(
            io::ErrorKind::TimedOut,
            format!(
                "timed out after {} s; one of the container's file systems may be hung",
                OPEN_WAIT.as_secs()
            ),
        ),
        _ => error,
    })?;
    let Document { content, files, .. } = received.ok_or(io::ErrorKind::UnexpectedEof)?;
    let answer = content.map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))?;
    Ok((answer, files))
}

fn not_opened(id: String, source: io::Error) -> SessionError {
    match source.kind() {
        // It ended a moment ago, or is about to.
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
    /// From here on nothing of it waits: whoever has many of them polls them.
    fn open(
        socket: OwnedFd,
        pid: i32,
        files: impl Iterator<Item = (StandardFile, OwnedFd)>,
    ) -> io::Result<(Self, Streams)> {
        set_socket_timeout(&socket, Timeout::Recv, None)?;
        do_not_wait(&socket)?;
        let mut streams = Streams::default();
        for (name, file) in files {
            do_not_wait(&file)?;
            match name {
                StandardFile::Stdin => streams.stdin = Some(file),
                StandardFile::Stdout => streams.stdout = Some(file),
                StandardFile::Stderr => streams.stderr = Some(file),
            }
        }
        Ok((Self { socket, pid }, streams))
    }

    /// Number of the command's process on the host.
    #[must_use]
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Sends a signal to the command and what is in its process group; of an attached container, to its first process.
    ///
    /// # Errors
    /// The shim does not take it. One that has ended is no error: the next event says so.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        self.tell(&Request::Signal(signal.number()))
    }

    /// Changes the size of the command's terminal. Without one, nothing happens.
    ///
    /// # Errors
    /// As [`Self::signal`].
    pub fn resize(&self, size: WindowSize) -> io::Result<()> {
        self.tell(&Request::Resize(size))
    }

    /// Leaves the command running: its terminal goes on, and nobody looks.
    ///
    /// # Errors
    /// As [`Self::signal`]; the command is hung up then.
    pub fn detach(self) -> io::Result<()> {
        self.tell(&Request::Detach)
    }

    fn tell(&self, request: &Request) -> io::Result<()> {
        match send_document(&self.socket, request, &[]) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            other => other,
        }
    }

    /// The next event; `WouldBlock` where there is none yet: the session's file polls readable when there is.
    ///
    /// # Errors
    /// The shim said what is no event.
    pub fn next_event(&self) -> io::Result<SessionEvent> {
        let Some(Document { content, .. }) = receive_document(&self.socket)? else {
            return Ok(SessionEvent::Lost);
        };
        match content {
            Ok(Answer::Skipped) => Ok(SessionEvent::Skipped),
            Ok(Answer::Ended { code, signal }) => Ok(SessionEvent::Ended { code, signal }),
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

fn do_not_wait(file: &OwnedFd) -> io::Result<()> {
    Ok(fcntl_getfl(file).and_then(|flags| fcntl_setfl(file, flags | OFlags::NONBLOCK))?)
}
