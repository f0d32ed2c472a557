//! What daemon and shim say to each other, once, over the shim's standard input.

use std::ffi::OsString;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use rustix::io::fcntl_dupfd_cloexec;
use serde::{Deserialize, Serialize};

use crate::container_directory::Directory;
use crate::failure::Failure;
use crate::fd_passing::{self, Packet};
use crate::logs::LogLimits;
use crate::process::ProcessId;

/// Longest answer: a failure's text.
const ANSWER_LIMIT_BYTES: u64 = 64 << 10;
/// Bits of the message that starts a container: which open files come with it, in this order.
const HAS_NETNS: u8 = 1;
const HAS_CGROUP: u8 = 2;
const HAS_CONFIDENTIAL: u8 = 4;
/// A message before that one, with files that the shim keeps.
const TO_KEEP: u8 = 0x80;
/// Place of the first of them among the shim's open files, far above all others; the rest follows. The next daemon, maybe of
/// another version, finds them there.
pub const FIRST_KEPT: i32 = 512;

/// The open files that a container needs.
#[derive(Debug, Default)]
pub struct Files {
    pub netns: Option<OwnedFd>,
    /// The version 2 cgroup.
    pub cgroup: Option<OwnedFd>,
    /// See [`crate::confidential`].
    pub confidential: Option<OwnedFd>,
    /// See [`crate::ContainerSpec::kept`].
    pub kept: Vec<OwnedFd>,
}

/// The shim's answer.
#[derive(Debug, Serialize, Deserialize)]
pub enum Answer {
    Started(ProcessId),
    Failed(Failure),
}

/// Arguments of a shim after the word `shim`, without the program.
pub fn arguments(directory: &Directory, limits: LogLimits) -> [OsString; 3] {
    [directory.path().into(), limits.file_bytes.to_string().into(), limits.files.to_string().into()]
}

pub fn parse_arguments(args: impl IntoIterator<Item = OsString>) -> Option<(Directory, LogLimits)> {
    let mut args = args.into_iter();
    let directory = PathBuf::from(args.next()?);
    let file_bytes = args.next()?.to_str()?.parse().ok()?;
    let files = args.next()?.to_str()?.parse().ok()?;
    let limits = LogLimits { file_bytes, files };
    let sound = directory.is_absolute() && args.next().is_none();
    sound.then(|| (Directory::new(directory), limits))
}

/// Daemon: tells the shim to start.
pub fn send_start(
    socket: &UnixStream,
    netns: Option<BorrowedFd<'_>>,
    cgroup: Option<BorrowedFd<'_>>,
    confidential: Option<BorrowedFd<'_>>,
    kept: &[OwnedFd],
) -> io::Result<()> {
    for some in kept.chunks(fd_passing::FILES_LIMIT) {
        fd_passing::send(socket, &[TO_KEEP], &some.iter().map(AsFd::as_fd).collect::<Vec<_>>())?;
    }
    let mut bits = 0;
    let mut files = Vec::new();
    for (bit, file) in [(HAS_NETNS, netns), (HAS_CGROUP, cgroup), (HAS_CONFIDENTIAL, confidential)] {
        if let Some(file) = file {
            bits |= bit;
            files.push(file);
        }
    }
    fd_passing::send(socket, &[bits], &files)
}

/// Shim: waits for the start; `None` where the daemon is gone.
pub fn receive_start(socket: &UnixStream) -> io::Result<Option<Files>> {
    let mut bits = [TO_KEEP];
    let mut kept = Vec::new();
    let mut files = Vec::new();
    while bits == [TO_KEEP] {
        for file in files.drain(..) {
            kept.push(fcntl_dupfd_cloexec(&file, FIRST_KEPT)?);
        }
        let Packet { length: 1.., files: next, .. } = fd_passing::receive(socket, &mut bits)? else {
            return Ok(None);
        };
        files = next;
    }
    let mut files = files.into_iter();
    let mut take = |bit| if bits[0] & bit == bit { files.next() } else { None };
    let (netns, cgroup) = (take(HAS_NETNS), take(HAS_CGROUP));
    Ok(Some(Files { netns, cgroup, confidential: take(HAS_CONFIDENTIAL), kept }))
}

/// Shim: answers. A daemon that is gone finds the container again by its files.
pub fn send_answer(mut socket: &UnixStream, answer: &Answer) {
    let bytes = serde_json::to_vec(answer).expect("an answer is plain data");
    let _ = io::Write::write_all(&mut socket, &bytes);
}

/// Daemon: the answer; `None` where the shim ended without one.
pub fn receive_answer(socket: &UnixStream) -> io::Result<Option<Answer>> {
    let mut bytes = Vec::new();
    socket.take(ANSWER_LIMIT_BYTES).read_to_end(&mut bytes)?;
    if bytes.is_empty() {
        return Ok(None);
    }
    Ok(Some(serde_json::from_slice(&bytes)?))
}
