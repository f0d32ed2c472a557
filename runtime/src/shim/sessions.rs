//! The clients of the control socket and the commands that run for them.
//!
//! Everything here runs in the shim's event loop and never blocks. A client that does not read its messages is
//! disconnected, and a separate process does a new command's path lookups in the container.

mod attached;
mod exec;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz_harness;

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use rustix::net::{SocketFlags, accept_with};
use rustix::process::{Pid, WaitStatus};

use super::control_protocol::{ControlResponse, Request, VERSION};
use super::lease::FreezeControl;
use super::relays::Relays;
use crate::container_directory::ContainerDir;
use crate::failure::Failure;
use crate::fd_passing::{JsonMessage, receive_json, send_json};
use crate::logs::Stream;
use crate::spec::ExecSpec;
use attached::AttachSession;
pub use attached::OutputPipes;
use exec::{ExecOperation, ExecSession, PendingExec};

/// The maximum number of concurrent sessions. Each session needs a few descriptors.
const MAX_SESSIONS: usize = 64;
/// The number of sessions that are reserved for health checks and hooks.
const RESERVED_SESSIONS: usize = 8;
/// Clients beyond [`MAX_SESSIONS`] are accepted only so that they can receive a rejection.
const MAX_CLIENTS: usize = MAX_SESSIONS + 16;
/// The shell-style exit code for a command whose execution was never attempted.
pub const EXIT_SETUP_FAILED: i32 = 125;

#[derive(Debug)]
pub struct SessionContext {
    pub directory: ContainerDir,
    pub init_pid: Pid,
    pub stdin: Option<OwnedFd>,
    pub has_terminal: bool,
    /// The memfd with the container's confidential environment variables.
    pub secrets_memfd: Option<OwnedFd>,
    /// The output so far, if the container is waiting for its first client to attach.
    pub early_output: Option<OutputPipes>,
    pub freeze_control: FreezeControl,
    pub relays: Relays,
}

#[derive(Debug)]
pub struct Sessions {
    /// `None` after the container has exited.
    listener: Option<OwnedFd>,
    context: SessionContext,
    sessions: Vec<Session>,
}

#[derive(Debug)]
enum Session {
    /// The client has not opened an exec or attach session yet.
    New(Client),
    Exec(ExecSession),
    Attached(AttachSession),
    Closed,
}

/// A client connection. Messages are lost if the client does not read them.
#[derive(Debug)]
pub struct Client(OwnedFd);

enum ClientEvent {
    Request(Request),
    NoRequest,
    Disconnected,
}

impl Sessions {
    pub fn new(listener: OwnedFd, context: SessionContext) -> Self {
        Self { listener: Some(listener), context, sessions: Vec::new() }
    }

    pub fn listener(&self) -> Option<BorrowedFd<'_>> {
        self.listener.as_ref().map(AsFd::as_fd)
    }

    pub fn alarms(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.context.freeze_control.alarms()
    }

    /// Freezes or thaws the container after a lease or pause timer has fired.
    pub fn handle_alarms(&mut self) -> io::Result<()> {
        self.context.freeze_control.update_freezer()
    }

    pub fn is_lease_expired(&self) -> bool {
        self.context.freeze_control.is_lease_expired()
    }

    /// Handles the container's exit: stops accepting clients and drops all sessions except attached clients.
    pub fn close(&mut self) {
        self.listener = None;
        self.context.freeze_control.stop_watchdog();
        self.context.relays.stop_all();
        self.sessions.retain(|session| matches!(session, Session::Attached(_)));
    }

    /// Returns the descriptors to poll, each with the index of its session.
    pub fn poll_fds(&self) -> impl Iterator<Item = (usize, BorrowedFd<'_>)> {
        self.sessions.iter().enumerate().flat_map(|(index, session)| {
            let files = match session {
                Session::New(client) => [Some(client.as_fd()), None, None],
                Session::Exec(exec) => exec.poll_fds(),
                Session::Attached(attached) => [Some(attached.client.as_fd()), None, None],
                Session::Closed => [None, None, None],
            };
            files.into_iter().flatten().map(move |file| (index, file))
        })
    }

    /// Accepts the next client, if it is root on the host.
    pub fn accept(&mut self) {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let Some(Ok(socket)) = self.listener.as_ref().map(|listener| accept_with(listener, flags)) else {
            return;
        };
        if !matches!(is_host_root(&socket), Ok(true)) {
            return;
        }
        if self.sessions.len() < MAX_CLIENTS {
            self.sessions.push(Session::New(Client(socket)));
        }
    }

    /// Handles the session at `index` after one of its descriptors has become ready.
    pub fn serve(&mut self, index: usize) {
        let sessions = self.sessions.len();
        let Some(session) = self.sessions.get_mut(index) else { return };
        *session = match std::mem::replace(session, Session::Closed) {
            Session::New(client) => match client.read_request() {
                ClientEvent::Request(request) => self.context.handle_request(client, request, sessions),
                ClientEvent::NoRequest => Session::New(client),
                ClientEvent::Disconnected => Session::Closed,
            },
            Session::Exec(exec) => exec.serve().map_or(Session::Closed, Session::Exec),
            Session::Attached(attached) => {
                attached.serve(&self.context).map_or(Session::Closed, Session::Attached)
            }
            Session::Closed => Session::Closed,
        };
    }

    /// Removes closed sessions, which invalidates the session indexes.
    pub fn remove_closed(&mut self) {
        self.sessions.retain(|session| !matches!(session, Session::Closed));
    }

    pub fn on_child_exit(&mut self, process: Pid, status: WaitStatus) {
        self.context.relays.on_child_exit(self.context.init_pid, process);
        for session in &mut self.sessions {
            *session = match std::mem::replace(session, Session::Closed) {
                Session::Exec(exec) => {
                    exec.on_child_exit(process, status).map_or(Session::Closed, Session::Exec)
                }
                other => other,
            };
        }
    }

    /// Whether the container's output must stay unread until a client has caught up.
    pub fn holds_output(&self) -> bool {
        let holds = |session: &Session| matches!(session, Session::Attached(it) if it.holds_output());
        self.context.early_output.as_ref().is_some_and(OutputPipes::awaits_first_client)
            || self.sessions.iter().any(holds)
    }

    pub fn copy_output(&mut self, stream: Stream, bytes: &[u8]) {
        if let Some(early_output) = &mut self.context.early_output {
            early_output.forward_output(stream, bytes);
        }
        for session in &mut self.sessions {
            if let Session::Attached(attached) = session {
                attached.forward_output(stream, bytes);
            }
        }
    }

    pub fn report_exit(self, code: i32, signal: Option<i32>) {
        for session in self.sessions {
            if let Session::Attached(attached) = session {
                attached.client.send(&ControlResponse::Exited { code, signal });
            }
        }
    }
}

impl SessionContext {
    fn handle_request(&mut self, client: Client, request: Request, sessions: usize) -> Session {
        match request {
            Request::State => {
                let pid = self.init_pid.as_raw_pid();
                client.send(&ControlResponse::State { version: VERSION, pid, sessions: sessions - 1 });
                Session::New(client)
            }
            Request::Lease(until) => {
                let renewed = self.freeze_control.renew_lease(until);
                self.respond(
                    client,
                    renewed,
                    "cannot renew the container's time-limited permission to write to storage",
                    sessions,
                )
            }
            Request::Pause(until) => {
                let paused = self.freeze_control.pause(until);
                self.respond(client, paused, "cannot pause the container", sessions)
            }
            Request::Resume => {
                let resumed = self.freeze_control.resume();
                self.respond(
                    client,
                    resumed,
                    "the container did not stay paused while its volume was being copied",
                    sessions,
                )
            }
            Request::Hold(is_held) => {
                let changed = self.freeze_control.set_held(is_held);
                self.respond(client, changed, "cannot freeze or thaw the container", sessions)
            }
            Request::CheckHeld => {
                let held = self.freeze_control.is_held().then_some(()).ok_or(io::ErrorKind::NotFound.into());
                self.respond(client, held, "the container is not paused", sessions)
            }
            Request::Relay(ports) => {
                let listens = self.relays.ensure_running(self.init_pid, ports);
                let failure = format!(
                    "the process that adds PROXY protocol headers cannot listen on port {}",
                    ports.from
                );
                self.respond(client, listens, &failure, sessions)
            }
            Request::Exec(_)
            | Request::Copy(_)
            | Request::Attach(_)
            | Request::Signal(_)
            | Request::Resize(_)
            | Request::Detach => self.open_session(client, request, sessions),
        }
    }

    fn open_session(&mut self, client: Client, request: Request, sessions: usize) -> Session {
        match request {
            Request::Exec(ExecSpec { is_probe: false, .. })
            | Request::Copy(crate::spec::CopySpec::In { .. })
                if self.freeze_control.is_held() =>
            {
                client.reject("the container is paused; unpause it first".to_owned());
                Session::Closed
            }
            Request::Exec(ExecSpec { is_probe: true, .. }) if sessions > MAX_SESSIONS => {
                reject_over_limit(&client)
            }
            Request::Exec(ExecSpec { is_probe: false, .. }) | Request::Copy(_) | Request::Attach(_)
                if sessions > MAX_SESSIONS - RESERVED_SESSIONS =>
            {
                reject_over_limit(&client)
            }
            Request::Exec(command) => {
                session_or_reject(client, ExecSession::start(self, &ExecOperation::Command(command)))
            }
            Request::Copy(files) => {
                session_or_reject(client, ExecSession::start(self, &ExecOperation::Copy(files)))
            }
            Request::Attach(attach) => match AttachSession::start(self, client, attach) {
                Ok(attached) => Session::Attached(attached),
                Err(error) => {
                    note!("cannot attach to the container: {error}");
                    Session::Closed
                }
            },
            _ => {
                client.reject("internal error: the container received a signal, resize or detach request outside an exec or attach session".to_owned());
                Session::Closed
            }
        }
    }

    /// Responds with the state if the operation succeeded, and otherwise with a rejection.
    fn respond(&mut self, client: Client, result: io::Result<()>, failure: &str, sessions: usize) -> Session {
        match result {
            Ok(()) => self.handle_request(client, Request::State, sessions),
            Err(error) => {
                client.reject(format!("{failure}: {error}"));
                Session::Closed
            }
        }
    }
}

fn reject_over_limit(client: &Client) -> Session {
    client.reject("the container has reached its limit of exec and attach sessions".to_owned());
    Session::Closed
}

fn session_or_reject(client: Client, pending: Result<PendingExec, Failure>) -> Session {
    match pending {
        Ok(pending) => Session::Exec(pending.for_client(client)),
        Err(failure) => {
            client.send(&ControlResponse::Rejected {
                code: failure.shell_exit_code(),
                reason: failure.to_string(),
            });
            Session::Closed
        }
    }
}

impl Client {
    pub fn send(&self, response: &ControlResponse) {
        self.send_with_files(response, &[]);
    }

    /// Sends a response with descriptors. If that fails, the client sees only the closed connection.
    pub fn send_with_files(&self, response: &ControlResponse, files: &[BorrowedFd<'_>]) {
        let _ = send_json(&self.0, response, files);
    }

    fn reject(&self, reason: String) {
        self.send(&ControlResponse::Rejected { code: EXIT_SETUP_FAILED, reason });
    }

    fn read_request(&self) -> ClientEvent {
        match receive_json(&self.0) {
            Ok(Some(JsonMessage { content: Ok(request), .. })) => ClientEvent::Request(request),
            Ok(Some(JsonMessage { content: Err(reason), .. })) => {
                self.reject(format!(
                    "the container's supervisor process does not support this request; it may have \
                     been started by an older version ({reason})"
                ));
                ClientEvent::NoRequest
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => ClientEvent::NoRequest,
            Ok(None) | Err(_) => ClientEvent::Disconnected,
        }
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Whether the peer is root in the shim's PID namespace. A container's root may reach the socket through a bind mount.
fn is_host_root(socket: &OwnedFd) -> io::Result<bool> {
    let peer = getsockopt(socket, PeerCredentials)?;
    let namespace =
        |process: &str| Ok::<_, io::Error>(fs::metadata(format!("/proc/{process}/ns/pid"))?.ino());
    Ok(peer.uid() == 0 && namespace(&peer.pid().to_string())? == namespace("self")?)
}
