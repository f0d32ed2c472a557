//! A client that sees what the container's own command writes, and may write to it.
//!
//! The container is never held up for one: what a client does not read in time is left out, and it is told so.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::io::{Errno, ioctl_fionbio};
use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};
use rustix::process::{PidfdFlags, pidfd_open};

use super::{Client, Subject, Wish};
use crate::launch::standard_files::resize;
use crate::logs::Stream;
use crate::shim::control_protocol::{Answer, AttachRequest, Request, StandardFile};
use crate::signal::Signal;
use crate::sys;

/// Output that may wait for a client: the most that the kernel lets a pipe have, unless told otherwise.
const WAITING_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub struct Attached {
    pub client: Client,
    copies: Copies,
}

/// The container's output on its way to one client.
#[derive(Debug)]
pub struct Copies {
    stdout: CopiedStream,
    /// `None`: the container has a terminal.
    stderr: Option<CopiedStream>,
    /// Some output was left out that the client does not know of.
    skipped: bool,
}

/// The way of one stream to the client.
#[derive(Debug)]
struct CopiedStream {
    pipe: OwnedFd,
    /// The client's end, until it has it.
    theirs: Option<OwnedFd>,
    /// The last output was not taken; the client knows.
    skipping: bool,
}

impl Attached {
    pub fn begin(subject: &mut Subject, client: Client, wanted: AttachRequest) -> io::Result<Self> {
        let mut copies = match subject.first.take() {
            Some(copies) => copies,
            None => Copies::open(subject.terminal)?,
        };
        let stdin = match (wanted.stdin, subject.terminal) {
            (false, _) => None,
            (true, true) => subject.stdin.as_ref().map(OwnedFd::try_clone).transpose()?,
            // It ends with this client.
            (true, false) => subject.stdin.take(),
        };
        let files = [
            (StandardFile::Stdout, copies.stdout.theirs.take()),
            (StandardFile::Stderr, copies.stderr.as_mut().and_then(|stderr| stderr.theirs.take())),
            (StandardFile::Stdin, stdin),
        ];
        let (names, files): (Vec<_>, Vec<_>) =
            files.into_iter().filter_map(|(name, file)| Some((name, file?))).unzip();
        let files: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        client.tell_with(&Answer::Open { pid: subject.init.as_raw_pid(), files: names }, &files);
        if std::mem::take(&mut copies.skipped) {
            client.tell(&Answer::Skipped);
        }
        Ok(Self { client, copies })
    }

    /// `None`: the client is gone.
    pub fn serve(self, subject: &Subject) -> Option<Self> {
        match self.client.wish() {
            Wish::Nothing => {}
            Wish::Gone | Wish::Request(Request::Detach) => return None,
            Wish::Request(Request::Signal(number)) => {
                if let (Ok(signal), Ok(init)) =
                    (Signal::from_number(number), pidfd_open(subject.init, PidfdFlags::empty()))
                {
                    let _ = sys::send_signal(init.as_fd(), signal);
                }
            }
            Wish::Request(Request::Resize(size)) => {
                if let Some(terminal) = subject.stdin.as_ref().filter(|_| subject.terminal) {
                    let _ = resize(terminal, size);
                }
            }
            Wish::Request(
                Request::State
                | Request::Exec(_)
                | Request::Copy(_)
                | Request::Attach(_)
                | Request::Lease(_)
                | Request::Pause(_)
                | Request::Resume
                | Request::Relay(_),
            ) => {
                self.client.refuse("internal error: the container's supervisor process received an invalid request in an attach session".to_owned());
            }
        }
        Some(self)
    }

    pub fn copy(&mut self, stream: Stream, bytes: &[u8]) {
        self.copies.copy(stream, bytes);
        if std::mem::take(&mut self.copies.skipped) {
            self.client.tell(&Answer::Skipped);
        }
    }
}

impl Copies {
    pub fn open(terminal: bool) -> io::Result<Self> {
        let stderr = if terminal { None } else { Some(CopiedStream::open()?) };
        Ok(Self { stdout: CopiedStream::open()?, stderr, skipped: false })
    }

    pub fn copy(&mut self, stream: Stream, bytes: &[u8]) {
        let copy = match stream {
            Stream::Stdout => Some(&mut self.stdout),
            Stream::Stderr => self.stderr.as_mut(),
        };
        self.skipped |= copy.is_some_and(|copy| copy.skips(bytes));
    }
}

impl CopiedStream {
    fn open() -> io::Result<Self> {
        let (theirs, pipe) = pipe_with(PipeFlags::CLOEXEC)?;
        ioctl_fionbio(&pipe, true)?;
        // With less it skips sooner.
        let _ = fcntl_setpipe_size(&pipe, WAITING_BYTES);
        Ok(Self { pipe, theirs: Some(theirs), skipping: false })
    }

    /// Writes what fits; whether this is the first output that does not.
    fn skips(&mut self, bytes: &[u8]) -> bool {
        let taken = match rustix::io::write(&self.pipe, bytes) {
            Ok(length) => length == bytes.len(),
            Err(Errno::AGAIN) => false,
            // A client that has closed it does not want to know.
            Err(_) => true,
        };
        let was_skipping = std::mem::replace(&mut self.skipping, !taken);
        !taken && !was_skipping
    }
}
