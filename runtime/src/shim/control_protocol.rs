//! The control socket of a shim: what is said over `ROOT/ID/control`.
//!
//! A shim outlives many versions of the daemon, and the daemon may be set back to an earlier one. So requests are only ever
//! added and keep their meaning, and so are fields. Neither side minds fields that it does not know: what must not be ignored
//! is a request of its own. One that a shim does not know is refused in words. [`VERSION`] counts the additions.
//!
//! Each message is one JSON document in one packet (`SOCK_SEQPACKET`), with open files beside it where it says so. Who
//! connects says what it wants, and is answered once; the connection then is about that:
//!
//! ```text
//! → "state"                                           ← {"state":{"version":1,"pid":4711,"sessions":2}}
//! → {"exec":{"args":["sh"],"terminal":{…},…}}         ← {"open":{"pid":4712,"files":["stdin","stdout"]}} and those files
//! → {"copy":{"out":{"path":"/etc",…}}}                ← {"open":{"pid":4713,"files":["stdout","stderr"]}} and those files
//! → {"attach":{"stdin":true}}                         ← {"open":{"pid":4711,"files":["stdin","stdout"]}} and those files
//! → {"lease":{"secs":81,"nanos":0}}                    ← as to "state"; since version 2
//! → {"pause":{"secs":81,"nanos":0}}                    ← as to "state", and it stands still until then; since version 3
//! → "resume"                                          ← as to "state", or refused if it went on before; since version 3
//! → {"relay":{"from":61080,"to":80}}                  ← as to "state", and it listens; since version 4
//!                                                     ← {"refused":{"code":127,"reason":"command not found: …"}}
//! ```
//!
//! Then, about the command that runs, or the container's own where it is attached to:
//!
//! ```text
//! → {"signal":2}                                      to it and its process group; the container's own gets it alone
//! → {"resize":{"columns":80,"rows":24}}
//! → "detach"                                          goes on without this client
//!                                                     ← "skipped"       output was left out for who reads too slowly
//!                                                     ← {"ended":{"code":130,"signal":2}}
//! ```
//!
//! A client that hangs up without having detached hangs up on its command too: that gets `SIGHUP`. Nobody waits for a client:
//! one that does not take its messages is dropped.
//!
//! Only root of the host may connect: the socket is root's in a directory of root's, and a process of another PID namespace
//! is refused, since containers may see the directory in a mount of theirs.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::fs::{Mode, fchmod};
use rustix::net::SocketFlags;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use serde::{Deserialize, Serialize};

use crate::container_directory::Directory;
use crate::fd_passing::{open_socket, with_address};
use crate::spec::{CopySpec, ExecSpec, WindowSize};

/// Raised with each addition to the protocol.
pub const VERSION: u32 = 4;

const NAME: &str = "control";
/// Clients that wait to be accepted, which takes the shim microseconds.
const BACKLOG: i32 = 64;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    State,
    Exec(ExecSpec),
    Copy(CopySpec),
    Attach(AttachRequest),
    /// It may run until then, by the clock that counts from the machine's boot.
    Lease(Duration),
    /// It stands still until then, by the same clock, or until it is to go on.
    Pause(Duration),
    Resume,
    Relay(RelayPorts),
    Signal(i32),
    Resize(WindowSize),
    Detach,
}

/// Connections to one port of the container's network go on to another one, behind a header of the PROXY protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayPorts {
    pub from: u16,
    pub to: u16,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct AttachRequest {
    /// The container's standard input too, if it was started with one.
    pub stdin: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    State {
        version: u32,
        /// The container's first process, on the host.
        pid: i32,
        /// Commands that run and clients that are attached.
        sessions: usize,
    },
    /// It runs. `files` came with the message, in this order.
    Open {
        pid: i32,
        files: Vec<StandardFile>,
    },
    Refused {
        /// As a shell exits: 127 where the command was not found, 126 where it cannot be executed, else 125.
        code: i32,
        reason: String,
    },
    Skipped,
    Ended {
        /// As a shell shows it: 128 plus the signal's number where one ended it.
        code: i32,
        signal: Option<i32>,
    },
}

/// What an open file is to the client. Of a terminal, input and output are the same one, and there is no error output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandardFile {
    Stdin,
    Stdout,
    Stderr,
}

/// Makes the socket in a container's directory.
pub fn listen(directory: &Directory) -> io::Result<OwnedFd> {
    let socket = open_socket(SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?;
    // Its file gets this mode.
    fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    with_address(directory, NAME, |address| rustix::net::bind(&socket, address))?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket)
}

/// Connects to the shim of the container in this directory. `NotFound` where an older version started it,
/// `ConnectionRefused` where it has ended.
///
/// Waiting for a place and for an answer are each limited.
pub fn connect(directory: &Directory, limit: Duration) -> io::Result<OwnedFd> {
    let socket = open_socket(SocketFlags::CLOEXEC)?;
    set_socket_timeout(&socket, Timeout::Send, Some(limit))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(limit))?;
    with_address(directory, NAME, |address| rustix::net::connect(&socket, address))?;
    Ok(socket)
}
