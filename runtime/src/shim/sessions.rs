//! Those who have connected to the control socket, and the commands that run for them.
//!
//! Everything here is served from the shim's one loop and waits for nobody: a client that does not take what it is sent is
//! dropped, and what a new command needs of the container's files is looked up by a process of its own.

mod attached;
#[cfg(any(test, feature = "fuzzing"))]
pub mod conversation;
mod exec;

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use rustix::net::{SocketFlags, accept_with};
use rustix::process::{Pid, WaitStatus};

use super::control_protocol::{Answer, Request, VERSION};
use super::lease::Standstill;
use super::relays::Relays;
use crate::container_directory::Directory;
use crate::failure::Failure;
use crate::fd_passing::{Document, receive_document, send_document};
use crate::logs::Stream;
use crate::spec::ExecSpec;
use attached::Attached;
pub use attached::Copies;
use exec::{Begun, Exec, Work};

/// Clients and their commands at the same time. Each costs a few open files.
const SESSIONS_LIMIT: usize = 64;
/// Of these, the ones that are kept for what looks after the container.
const KEPT: usize = 8;
/// More are let in only to hear why they are refused.
const CLIENTS_LIMIT: usize = SESSIONS_LIMIT + 16;
/// What a shell exits with for a command that could not be tried.
pub const NOT_TRIED: i32 = 125;

/// What the sessions need to know of the container.
#[derive(Debug)]
pub struct Subject {
    pub directory: Directory,
    pub init: Pid,
    /// Where clients write to it, if it reads anything.
    pub stdin: Option<OwnedFd>,
    /// Input and output are a terminal.
    pub terminal: bool,
    /// Variables of its environment that are in no file.
    pub confidential: Option<OwnedFd>,
    /// What it wrote so far, where it is there for a client that has not come yet.
    pub first: Option<Copies>,
    pub standstill: Standstill,
    pub relays: Relays,
}

#[derive(Debug)]
pub struct Sessions {
    /// `None` once the container has ended.
    listener: Option<OwnedFd>,
    subject: Subject,
    open: Vec<Session>,
}

#[derive(Debug)]
enum Session {
    /// It has not said yet what it wants.
    New(Client),
    Exec(Exec),
    Attached(Attached),
    Over,
}

/// A connection. Messages that it does not take are lost.
#[derive(Debug)]
pub struct Client(OwnedFd);

/// What a client wants, after it has said what it is about.
enum Wish {
    Request(Request),
    Nothing,
    Gone,
}

impl Sessions {
    pub fn new(listener: OwnedFd, subject: Subject) -> Self {
        Self { listener: Some(listener), subject, open: Vec::new() }
    }

    pub fn listener(&self) -> Option<BorrowedFd<'_>> {
        self.listener.as_ref().map(AsFd::as_fd)
    }

    pub fn alarms(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.subject.standstill.alarms()
    }

    /// # Errors
    /// The container cannot be stopped where it is.
    pub fn look_at_alarms(&mut self) -> io::Result<()> {
        self.subject.standstill.follow()
    }

    pub fn lacks_lease(&self) -> bool {
        self.subject.standstill.lacks_lease()
    }

    /// The container has ended: nobody is let in any more, and only those stay that are attached to it.
    pub fn close(&mut self) {
        self.listener = None;
        self.subject.standstill.end();
        self.subject.relays.end();
        self.open.retain(|session| matches!(session, Session::Attached(_)));
    }

    /// What to wait for, with the place of its session.
    pub fn files(&self) -> impl Iterator<Item = (usize, BorrowedFd<'_>)> {
        self.open.iter().enumerate().flat_map(|(place, session)| {
            let files = match session {
                Session::New(client) => [Some(client.as_fd()), None, None],
                Session::Exec(exec) => exec.files(),
                Session::Attached(attached) => [Some(attached.client.as_fd()), None, None],
                Session::Over => [None, None, None],
            };
            files.into_iter().flatten().map(move |file| (place, file))
        })
    }

    /// Lets the next client in, if it is one of the host's root.
    pub fn accept(&mut self) {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let Some(Ok(socket)) = self.listener.as_ref().map(|listener| accept_with(listener, flags)) else {
            return;
        };
        if !matches!(is_of_host(&socket), Ok(true)) {
            return;
        }
        if self.open.len() < CLIENTS_LIMIT {
            self.open.push(Session::New(Client(socket)));
        }
    }

    /// Does what there is to do for a session one of whose files is ready.
    pub fn serve(&mut self, place: usize) {
        let sessions = self.open.len();
        let Some(session) = self.open.get_mut(place) else { return };
        *session = match std::mem::replace(session, Session::Over) {
            Session::New(client) => match client.wish() {
                Wish::Request(request) => self.subject.begin(client, request, sessions),
                Wish::Nothing => Session::New(client),
                Wish::Gone => Session::Over,
            },
            Session::Exec(exec) => exec.serve().map_or(Session::Over, Session::Exec),
            Session::Attached(attached) => {
                attached.serve(&self.subject).map_or(Session::Over, Session::Attached)
            }
            Session::Over => Session::Over,
        };
    }

    /// Forgets those that are over. Places are other ones afterwards.
    pub fn tidy(&mut self) {
        self.open.retain(|session| !matches!(session, Session::Over));
    }

    /// A child of the shim has ended.
    pub fn reaped(&mut self, process: Pid, status: WaitStatus) {
        self.subject.relays.reaped(self.subject.init, process);
        for session in &mut self.open {
            *session = match std::mem::replace(session, Session::Over) {
                Session::Exec(exec) => exec.reaped(process, status).map_or(Session::Over, Session::Exec),
                other => other,
            };
        }
    }

    /// The container wrote this.
    pub fn copy_output(&mut self, stream: Stream, bytes: &[u8]) {
        if let Some(first) = &mut self.subject.first {
            first.copy(stream, bytes);
        }
        for session in &mut self.open {
            if let Session::Attached(attached) = session {
                attached.copy(stream, bytes);
            }
        }
    }

    /// The container has ended: whoever is attached is told how.
    pub fn end(self, code: i32, signal: Option<i32>) {
        for session in self.open {
            if let Session::Attached(attached) = session {
                attached.client.tell(&Answer::Ended { code, signal });
            }
        }
    }
}

impl Subject {
    fn begin(&mut self, client: Client, request: Request, sessions: usize) -> Session {
        match request {
            Request::State => {
                let pid = self.init.as_raw_pid();
                client.tell(&Answer::State { version: VERSION, pid, sessions: sessions - 1 });
                Session::New(client)
            }
            Request::Lease(until) => {
                let renewed = self.standstill.renew_lease(until);
                self.answer(
                    client,
                    renewed,
                    "cannot renew the container's time-limited permission to write to storage",
                    sessions,
                )
            }
            Request::Pause(until) => {
                let paused = self.standstill.pause(until);
                self.answer(client, paused, "cannot pause the container", sessions)
            }
            Request::Resume => {
                let resumed = self.standstill.resume();
                self.answer(
                    client,
                    resumed,
                    "the container did not stay paused while its volume was being copied",
                    sessions,
                )
            }
            Request::Relay(ports) => {
                let listens = self.relays.ensure(self.init, ports);
                let failure = format!(
                    "the process that adds PROXY protocol headers cannot listen on port {}",
                    ports.from
                );
                self.answer(client, listens, &failure, sessions)
            }
            Request::Exec(ExecSpec { cares: true, .. }) if sessions > SESSIONS_LIMIT => crowded(&client),
            Request::Exec(ExecSpec { cares: false, .. }) | Request::Copy(_) | Request::Attach(_)
                if sessions > SESSIONS_LIMIT - KEPT =>
            {
                crowded(&client)
            }
            Request::Exec(command) => begun(client, Exec::begin(self, &Work::Command(command))),
            Request::Copy(files) => begun(client, Exec::begin(self, &Work::Copy(files))),
            Request::Attach(wanted) => match Attached::begin(self, client, wanted) {
                Ok(attached) => Session::Attached(attached),
                Err(error) => {
                    note!("cannot attach to the container: {error}");
                    Session::Over
                }
            },
            Request::Signal(_) | Request::Resize(_) | Request::Detach => {
                client.refuse("internal error: the container received a signal, resize or detach request outside an exec or attach session".to_owned());
                Session::Over
            }
        }
    }

    /// As to `State`, if it was done.
    fn answer(&mut self, client: Client, done: io::Result<()>, failure: &str, sessions: usize) -> Session {
        match done {
            Ok(()) => self.begin(client, Request::State, sessions),
            Err(error) => {
                client.refuse(format!("{failure}: {error}"));
                Session::Over
            }
        }
    }
}

fn crowded(client: &Client) -> Session {
    client.refuse("the container has reached its limit of exec and attach sessions".to_owned());
    Session::Over
}

fn begun(client: Client, begun: Result<Begun, Failure>) -> Session {
    match begun {
        Ok(begun) => Session::Exec(begun.for_client(client)),
        Err(failure) => {
            client.tell(&Answer::Refused { code: failure.shell_code(), reason: failure.to_string() });
            Session::Over
        }
    }
}

impl Client {
    pub fn tell(&self, answer: &Answer) {
        self.tell_with(answer, &[]);
    }

    /// One that does not take it learns of the end by its connection's.
    pub fn tell_with(&self, answer: &Answer, files: &[BorrowedFd<'_>]) {
        let _ = send_document(&self.0, answer, files);
    }

    fn refuse(&self, reason: String) {
        self.tell(&Answer::Refused { code: NOT_TRIED, reason });
    }

    fn wish(&self) -> Wish {
        match receive_document(&self.0) {
            Ok(Some(Document { content: Ok(request), .. })) => Wish::Request(request),
            Ok(Some(Document { content: Err(reason), .. })) => {
                self.refuse(format!(
                    "the container's supervisor process does not support this request; it may have \
                     been started by an older version ({reason})"
                ));
                Wish::Nothing
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Wish::Nothing,
            Ok(None) | Err(_) => Wish::Gone,
        }
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Root that lives where the shim does. A container's root may see the socket in a mount of the host's files.
fn is_of_host(socket: &OwnedFd) -> io::Result<bool> {
    let peer = getsockopt(socket, PeerCredentials)?;
    let namespace =
        |process: &str| Ok::<_, io::Error>(fs::metadata(format!("/proc/{process}/ns/pid"))?.ino());
    Ok(peer.uid() == 0 && namespace(&peer.pid().to_string())? == namespace("self")?)
}
