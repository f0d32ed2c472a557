//! The protocol of a shim's control socket, `ROOT/ID/control`.
//!
//! A shim outlives many versions of the daemon, and the daemon may be downgraded. Requests and fields are therefore
//! only added and never change their meaning. Both sides ignore unknown fields, so a feature that must not be ignored
//! needs a new request. A shim rejects an unknown request with an error message. [`VERSION`] counts the additions.
//!
//! Each message is one JSON document in one `SOCK_SEQPACKET` packet, optionally with file descriptors. A client sends
//! one initial request and gets one response:
//!
//! ```text
//! → "state"                                     ← {"state":{"version":1,"pid":4711,"sessions":2}}
//! → {"exec":{"args":["sh"],"terminal":{…},…}}   ← {"open":{"pid":4712,"files":["stdin","stdout"]}} with descriptors
//! → {"copy":{"out":{"path":"/etc",…}}}          ← {"open":{"pid":4713,"files":["stdout","stderr"]}} with descriptors
//! → {"attach":{"stdin":true}}                   ← {"open":{"pid":4711,"files":["stdin","stdout"]}} with descriptors
//! → {"lease":{"secs":81,"nanos":0}}             ← the state; since version 2
//! → {"pause":{"secs":81,"nanos":0}}             ← the state; freezes the container until then; since version 3
//! → "resume"                                    ← the state, or "refused" if already thawed; since version 3
//! → {"relay":{"from":61080,"to":80}}            ← the state, once the relay listens; since version 4
//! → {"hold":true}                               ← the state; freezes the container until `false`; since version 5
//! → "check_held"                                ← the state, or "refused" if not held; since version 5
//!                                               ← {"refused":{"code":127,"reason":"command not found: …"}}
//! ```
//!
//! After `open`, the connection controls the new command, or the main command of an attached container:
//!
//! ```text
//! → {"signal":2}                                signals the process group; for the main command, only the process
//! → {"resize":{"columns":80,"rows":24}}
//! → "detach"                                    leaves the command running without this client
//!                                               ← "skipped": output was dropped because the client was too slow
//!                                               ← {"ended":{"code":130,"signal":2}}
//! ```
//!
//! If a client disconnects without detaching, its command gets `SIGHUP`. The shim never blocks on a client: a client
//! that does not read its messages is disconnected.
//!
//! Only the host's root may connect. Root owns the socket and its directory, and a process from another PID namespace
//! is rejected, because a container may have the directory mounted.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::fs::{Mode, fchmod};
use rustix::net::SocketFlags;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use serde::{Deserialize, Serialize};

use crate::container_directory::ContainerDir;
use crate::fd_passing::{open_socket, with_socket_address};
use crate::spec::{CopySpec, ExecSpec, WindowSize};

/// The protocol version, which is incremented with each addition.
pub const VERSION: u32 = 6;

const SOCKET_NAME: &str = "control";
/// The listen backlog. The shim accepts a client within microseconds.
const BACKLOG: i32 = 64;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    State,
    Exec(ExecSpec),
    Copy(CopySpec),
    Attach(AttachRequest),
    /// Lets the container run until this time since boot, when the shim freezes it unless the lease is renewed.
    Lease(Duration),
    /// Freezes the container until this time since boot, or until `Resume`.
    Pause(Duration),
    Resume,
    Relay(RelayPorts),
    Signal(i32),
    Resize(WindowSize),
    Detach,
    /// Starts or ends an operator's pause, which has no deadline and is independent of `Pause` and `Resume`.
    Hold(bool),
    CheckHeld,
}

/// A relay from one container port to another, which adds a PROXY protocol header to each connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayPorts {
    pub from: u16,
    pub to: u16,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct AttachRequest {
    pub stdin: bool,
    /// Whether the container's writes wait for this client, so that no output is dropped. Since version 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lossless: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ControlResponse {
    State {
        version: u32,
        /// The host PID of the container's first process.
        pid: i32,
        /// The number of running commands and attached clients.
        sessions: usize,
    },
    /// The session is open. `files` describes the attached descriptors, in order.
    Open { pid: i32, files: Vec<StdioStream> },
    #[serde(rename = "refused")]
    Rejected {
        /// A shell-style exit code: 127 if the command was not found, 126 if it is not executable, otherwise 125.
        code: i32,
        reason: String,
    },
    #[serde(rename = "skipped")]
    OutputSkipped,
    #[serde(rename = "ended")]
    Exited {
        /// The exit code, or 128 plus the signal number if a signal killed the command.
        code: i32,
        signal: Option<i32>,
    },
}

/// The role of a descriptor for the client. With a terminal, stdin and stdout are one file and there is no stderr.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StdioStream {
    Stdin,
    Stdout,
    Stderr,
}

pub fn listen(directory: &ContainerDir) -> io::Result<OwnedFd> {
    let socket = open_socket(SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?;
    // The socket file that `bind` creates gets this mode.
    fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    with_socket_address(directory, SOCKET_NAME, |address| rustix::net::bind(&socket, address))?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket)
}

/// Connects to the container's shim. `limit` applies separately to the connection and to each response. Fails with
/// `NotFound` if the shim is too old to have a control socket, and with `ConnectionRefused` if it has exited.
pub fn connect(directory: &ContainerDir, limit: Duration) -> io::Result<OwnedFd> {
    let socket = open_socket(SocketFlags::CLOEXEC)?;
    set_socket_timeout(&socket, Timeout::Send, Some(limit))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(limit))?;
    with_socket_address(directory, SOCKET_NAME, |address| rustix::net::connect(&socket, address))?;
    Ok(socket)
}
