//! Opening what an operator chose on the host, or on a server of files: the sources of mounts.
//!
//! A path may lead to a network file system whose server is gone, and whoever touches it may then hang in the kernel, deaf to
//! every signal. So a process that has nothing else touches it: no file, no mount, no cgroup of a container. It is given a
//! few seconds, and abandoned.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, StatxFlags, openat, statx};
use rustix::mount::{OpenTreeFlags, open_tree};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::process::{Pid, Signal, kill_process};

use super::nfs;
use crate::atomic_files::open_inside;
use crate::failure::Failure;
use crate::fd_passing::{self, Packet};
use crate::launch::Source;
use crate::process::ProcessId;
use crate::spec::Mount;
use crate::sys::{self, Fork, exit_now};

/// How long a path may take to answer. A local one takes microseconds, one on a living server milliseconds.
const ANSWER_WAIT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };
/// Longest answer: the kernel's words for an error.
const ANSWER_LIMIT_BYTES: usize = 256;

const DIRECTORY: &[u8] = b"d";
const FILE: &[u8] = b"f";

/// A path of the host, and where a container wants it.
#[derive(Debug, Clone, Copy)]
pub struct Bind<'a> {
    pub source: &'a Path,
    pub target: &'a str,
    /// With all that is mounted below.
    pub recursive: bool,
    /// The source is `SERVER:/PATH`, to be mounted with these options.
    pub nfs_options: Option<&'a str>,
}

impl<'a> Bind<'a> {
    /// Those among the mounts of a specification.
    pub fn all(mounts: &'a [Mount]) -> Vec<Self> {
        let bind = |mount: &'a Mount| match mount {
            Mount::Bind { source, target, .. } => {
                Some(Self { source, target, recursive: true, nfs_options: None })
            }
            Mount::Nfs { source, target, options, .. } => {
                Some(Self { source: Path::new(source), target, recursive: false, nfs_options: Some(options) })
            }
            Mount::Tmpfs { .. } | Mount::Layers { .. } => None,
        };
        mounts.iter().filter_map(bind).collect()
    }
}

/// Opens the sources of bind mounts. No link leads out of a directory that is `shared`.
pub fn open(binds: &[Bind<'_>], shared: &[PathBuf]) -> Result<Vec<Source>, Failure> {
    if binds.is_empty() {
        return Ok(Vec::new());
    }
    let failed = |error: io::Error| Failure::setup("open the sources of mounts", &error);
    let flags = SocketFlags::CLOEXEC;
    let (socket, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
        .map_err(|error| failed(error.into()))?;
    let opener = match sys::fork_into(None, 0).map_err(failed)? {
        Fork::Child => {
            let socket = sys::keep_only(theirs);
            for bind in binds {
                if answer(&socket, bind, shared).is_err() {
                    break;
                }
            }
            exit_now(0)
        }
        Fork::Parent { child } => child,
    };
    drop(theirs);
    binds.iter().map(|Bind { source, target, .. }| receive(&socket, opener, source, target)).collect()
}

/// The opener: touches a path and passes on what is there.
fn answer(socket: &OwnedFd, bind: &Bind<'_>, shared: &[PathBuf]) -> io::Result<()> {
    match touch(bind, shared) {
        Ok((mount, kind)) => fd_passing::send(socket, kind, &[mount.as_fd()]),
        Err(error) => {
            let reason = match error.kind() {
                io::ErrorKind::NotFound => "does not exist on this node".to_owned(),
                io::ErrorKind::CrossesDevices => {
                    "leads out of a directory that other containers write to, by a link in there".to_owned()
                }
                _ => format!("cannot be used: {}", crate::failure::reason(error)),
            };
            fd_passing::send(socket, reason.as_bytes(), &[])
        }
    }
}

fn touch(bind: &Bind<'_>, shared: &[PathBuf]) -> io::Result<(OwnedFd, &'static [u8])> {
    let mount = match bind.nfs_options {
        Some(options) => nfs::mount(&bind.source.to_string_lossy(), options)?,
        None => copy(bind, shared)?,
    };
    // The root of a mount opens even if its server is gone: it must be asked.
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    let found = statx(&mount, "", flags, StatxFlags::TYPE | StatxFlags::MODE | StatxFlags::SIZE)?;
    let kind = match FileType::from_raw_mode(found.stx_mode.into()) {
        FileType::Directory => DIRECTORY,
        _ => FILE,
    };
    Ok((mount, kind))
}

/// Looks a path up, once, and copies the mount that is there.
fn copy(Bind { source, recursive, .. }: &Bind<'_>, shared: &[PathBuf]) -> io::Result<OwnedFd> {
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    flags.set(OpenTreeFlags::AT_RECURSIVE, *recursive);
    // Of several the outermost: whoever writes to it may have exchanged the others.
    let outermost = shared.iter().filter(|shared| source.starts_with(shared)).min();
    let Some((directory, below)) =
        outermost.and_then(|shared| Some((shared, source.strip_prefix(shared).ok()?)))
    else {
        return Ok(open_tree(CWD, *source, flags)?);
    };
    let directory = openat(CWD, directory, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let found = open_inside(directory, below, OFlags::PATH, ResolveFlags::BENEATH)?;
    Ok(open_tree(found, "", flags | OpenTreeFlags::AT_EMPTY_PATH)?)
}

/// The shim: waits for the next answer.
fn receive(socket: &OwnedFd, opener: i32, source: &Path, target: &str) -> Result<Source, Failure> {
    let failed = |error: io::Error| Failure::setup("open the sources of mounts", &error);
    let mut answered = [PollFd::new(socket, PollFlags::IN)];
    if poll(&mut answered, Some(&ANSWER_WAIT)).map_err(|error| failed(error.into()))? == 0 {
        let waiting = ProcessId::of(opener).map_err(failed)?;
        // Where it can be helped: some file systems let a killed process go.
        let _ = kill_process(Pid::from_raw(opener).expect("a process number"), Signal::KILL);
        return Err(Failure::Unanswered { path: source.to_owned(), target: target.to_owned(), waiting });
    }
    let mut answer = [0; ANSWER_LIMIT_BYTES];
    let Packet { length, files, .. } = fd_passing::receive(socket, &mut answer).map_err(failed)?;
    let kind = match &answer[..length] {
        DIRECTORY => FileType::Directory,
        FILE => FileType::RegularFile,
        reason => {
            let reason = String::from_utf8_lossy(reason).into_owned();
            return Err(Failure::Source { path: source.to_owned(), target: target.to_owned(), reason });
        }
    };
    let missing = || failed(io::Error::other("an answer came without its file"));
    Ok(Source { mount: files.into_iter().next().ok_or_else(missing)?, kind })
}
