//! Opens the sources of mounts: operator-chosen paths on the host or on an NFS server.
//!
//! A path may be on a network file system whose server is down, and a process that accesses it may hang unkillably in
//! the kernel. The paths are therefore opened by a separate opener process, which holds no file, mount or cgroup of a
//! container. The opener is abandoned after a few seconds.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, StatxFlags, mkdirat, statx};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::process::{Pid, Signal, kill_process};

use super::bind_history::{BindHistory, PathFact};
use super::nfs;
use crate::atomic_files::open_inside;
use crate::container_directory::{ContainerDir, LaunchRecord};
use crate::failure::Failure;
use crate::fd_passing::{self, Packet};
use crate::launch::BindSource;
use crate::process::ProcessId;
use crate::spec::{IfMissing, Mount};
use crate::sys::{self, Fork, exit_now};

/// The time limit for opening one path. A local path takes microseconds, a path on a healthy server milliseconds.
const OPEN_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };
/// The maximum size of a response from the child that opens the paths. The longest is an error message.
const MAX_RESPONSE_BYTES: usize = 256;

const RESPONSE_DIRECTORY: &[u8] = b"d";
const RESPONSE_FILE: &[u8] = b"f";
/// The response for a directory that is a mount point on the host.
const RESPONSE_MOUNT_POINT: &[u8] = b"m";
/// The response for another directory that is not on the root file system.
const RESPONSE_OFF_ROOT: &[u8] = b"o";
/// The response if the source or one of its parents existed before and is now missing.
const RESPONSE_VANISHED: &[u8] = b"v";
/// The response if the source was on a disk that is not mounted now.
const RESPONSE_UNMOUNTED: &[u8] = b"u";

#[derive(Debug, Clone, Copy)]
pub struct Bind<'a> {
    pub source: &'a Path,
    pub target: &'a str,
    pub recursive: bool,
    /// If set, the source is `SERVER:/PATH` and is mounted over NFS with these options.
    pub nfs_options: Option<&'a str>,
}

impl<'a> Bind<'a> {
    /// Returns the bind and NFS mounts among `mounts`.
    pub fn from_mounts(mounts: &'a [Mount]) -> Vec<Self> {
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

struct PathRules<'a> {
    /// Directories that containers can write to. Symlinks must not lead out of them.
    shared_dirs: &'a [PathBuf],
    /// `None` for containers that have no operator-chosen paths.
    host_paths: Option<(&'a BTreeMap<PathBuf, IfMissing>, &'a BindHistory)>,
}

impl PathRules<'_> {
    fn policy_for(&self, source: &Path) -> Option<(IfMissing, &BindHistory)> {
        let (paths, history) = self.host_paths?;
        Some((*paths.get(source)?, history))
    }
}

/// Opens the sources of bind mounts. Symlinks must not lead out of a `shared` directory.
pub fn open(binds: &[Bind<'_>], shared_dirs: &[PathBuf]) -> Result<Vec<BindSource>, Failure> {
    open_all(binds, &PathRules { shared_dirs, host_paths: None })
}

/// Like [`open`], and creates and records the host paths of the container's spec.
pub fn open_or_create(
    binds: &[Bind<'_>],
    launch: &LaunchRecord,
    directory: &ContainerDir,
) -> Result<Vec<BindSource>, Failure> {
    let history = BindHistory::for_container(directory);
    open_all(
        binds,
        &PathRules { shared_dirs: &launch.shared, host_paths: Some((&launch.spec.host_paths, &history)) },
    )
}

fn open_all(binds: &[Bind<'_>], rules: &PathRules<'_>) -> Result<Vec<BindSource>, Failure> {
    if binds.is_empty() {
        return Ok(Vec::new());
    }
    let failed = |error: io::Error| Failure::setup("open the container's volumes and bind mounts", &error);
    let flags = SocketFlags::CLOEXEC;
    let (socket, opener_socket) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
        .map_err(|error| failed(error.into()))?;
    let opener = match sys::fork_into(None, 0).map_err(failed)? {
        Fork::Child => {
            let socket = sys::keep_only_fd(opener_socket);
            for bind in binds {
                if !open_and_respond(&socket, bind, rules).unwrap_or(false) {
                    break;
                }
            }
            exit_now(0)
        }
        Fork::Parent { child } => child,
    };
    drop(opener_socket);
    binds.iter().map(|bind| receive_source(&socket, opener, bind, rules)).collect()
}

/// Opens one source in the opener process and sends the result to the shim. Returns whether the path can be mounted.
fn open_and_respond(socket: &OwnedFd, bind: &Bind<'_>, rules: &PathRules<'_>) -> io::Result<bool> {
    let reason = match open_source(bind, rules) {
        Ok((Some(mount), kind)) => return fd_passing::send(socket, kind, &[mount.as_fd()]).map(|()| true),
        Ok((None, loss)) => loss.to_vec(),
        Err(error) => match error.kind() {
            io::ErrorKind::NotFound => "does not exist on this node".to_owned(),
            io::ErrorKind::CrossesDevices => {
                "follows a symbolic link out of a directory that other containers can write to, \
                 which is not allowed"
                    .to_owned()
            }
            _ => format!("cannot be used: {}", crate::failure::os_error_text(error)),
        }
        .into_bytes(),
    };
    fd_passing::send(socket, &reason, &[]).map(|()| false)
}

/// Returns the mount and its kind, or no mount and the response that explains why the source is gone.
fn open_source(bind: &Bind<'_>, rules: &PathRules<'_>) -> io::Result<(Option<OwnedFd>, &'static [u8])> {
    let (mount, fact) = if let Some(options) = bind.nfs_options {
        (nfs::mount(&bind.source.to_string_lossy(), options)?, PathFact::Existed)
    } else {
        let history = rules.policy_for(bind.source).filter(|(missing, _)| *missing == IfMissing::Create);
        let history = history.map(|(_, history)| history);
        let found = match (open_path(bind.source, rules.shared_dirs), history) {
            (Err(Errno::NOENT), Some(history)) => create_source(bind.source, rules.shared_dirs, history)?,
            (found, _) => Some(found?),
        };
        let Some(found) = found else { return Ok((None, RESPONSE_VANISHED)) };
        let fact = PathFact::of(&found)?;
        if let Some(history) = history
            && history.is_unmounted(bind.source, &found)?
        {
            return Ok((None, RESPONSE_UNMOUNTED));
        }
        let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        flags.set(OpenTreeFlags::AT_RECURSIVE, bind.recursive);
        (open_tree(found, "", flags | OpenTreeFlags::AT_EMPTY_PATH)?, fact)
    };
    // The root of a mount opens even if its server is down, so force a request to the server.
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    let found = statx(&mount, "", flags, StatxFlags::TYPE | StatxFlags::MODE | StatxFlags::SIZE)?;
    let kind = match FileType::from_raw_mode(found.stx_mode.into()) {
        FileType::Directory => match fact {
            PathFact::Existed => RESPONSE_DIRECTORY,
            PathFact::WasMountPoint => RESPONSE_MOUNT_POINT,
            PathFact::WasOffRoot => RESPONSE_OFF_ROOT,
        },
        _ => RESPONSE_FILE,
    };
    Ok((Some(mount), kind))
}

/// Resolves a path once and returns a descriptor for it.
fn open_path(path: &Path, shared: &[PathBuf]) -> Result<OwnedFd, Errno> {
    // Unlike `O_PATH`, this triggers an automount at the end of the path.
    let open = |path| open_tree(CWD, path, OpenTreeFlags::OPEN_TREE_CLOEXEC);
    // Use the outermost shared directory, because a container that writes to it may have replaced the inner ones.
    let outermost = shared.iter().filter(|shared| path.starts_with(shared) && path != *shared).min();
    match outermost.and_then(|shared| Some((shared, path.strip_prefix(shared).ok()?))) {
        Some((directory, below)) => {
            open_inside(open(directory.as_path())?, below, OFlags::PATH, ResolveFlags::BENEATH)
        }
        None => open(path),
    }
}

/// Creates a directory and its missing parents, with Docker's owner and mode. Returns `None` if one of them existed before.
fn create_source(source: &Path, shared: &[PathBuf], history: &BindHistory) -> io::Result<Option<OwnedFd>> {
    let mut path = PathBuf::from("/");
    let mut parent = open_path(&path, shared)?;
    for name in source.components().skip(1) {
        path.push(name);
        // The record is read first, because another shim may create and record the directory at any time.
        let existed = history.has_record(&path, PathFact::Existed)?;
        parent = match open_path(&path, shared) {
            Err(Errno::NOENT) if existed => return Ok(None),
            Err(Errno::NOENT) => match mkdirat(&parent, name.as_os_str(), Mode::from_raw_mode(0o755)) {
                Ok(()) | Err(Errno::EXIST) => open_path(&path, shared)?,
                Err(error) => return Err(error.into()),
            },
            found => found?,
        };
    }
    Ok(Some(parent))
}

/// Waits for the `opener` child process to send the opened source of `bind`.
fn receive_source(
    socket: &OwnedFd,
    opener: i32,
    bind: &Bind<'_>,
    rules: &PathRules<'_>,
) -> Result<BindSource, Failure> {
    let Bind { source, target, .. } = *bind;
    let failed = |error: io::Error| Failure::setup("open the container's volumes and bind mounts", &error);
    let mut poll_fds = [PollFd::new(socket, PollFlags::IN)];
    if poll(&mut poll_fds, Some(&OPEN_TIMEOUT)).map_err(|error| failed(error.into()))? == 0 {
        let waiting = ProcessId::from_pid(opener).map_err(failed)?;
        // The kill is best effort: only some file systems let a blocked process die.
        let _ = kill_process(Pid::from_raw(opener).expect("a process number"), Signal::KILL);
        return Err(Failure::SourceHung { path: source.to_owned(), target: target.to_owned(), waiting });
    }
    let mut response = [0; MAX_RESPONSE_BYTES];
    let Packet { length, files, .. } = fd_passing::receive(socket, &mut response).map_err(failed)?;
    let (kind, fact) = match &response[..length] {
        RESPONSE_DIRECTORY => (FileType::Directory, PathFact::Existed),
        RESPONSE_MOUNT_POINT => (FileType::Directory, PathFact::WasMountPoint),
        RESPONSE_OFF_ROOT => (FileType::Directory, PathFact::WasOffRoot),
        RESPONSE_FILE => (FileType::RegularFile, PathFact::Existed),
        rejection => {
            let reason = explain_rejection(rejection, source);
            return Err(Failure::Source { path: source.to_owned(), target: target.to_owned(), reason });
        }
    };
    if let Some((_, history)) = rules.policy_for(source) {
        let recorded = history.record(source, fact);
        recorded
            .map_err(|error| Failure::setup("save this node's list of bind-mounted host paths", &error))?;
    }
    let missing = || failed(io::Error::other("internal error: opening a mount source returned no file"));
    Ok(BindSource { mount: files.into_iter().next().ok_or_else(missing)?, kind })
}

fn explain_rejection(rejection: &[u8], source: &Path) -> String {
    let quoted = swarm_text::shell_quote(&source.to_string_lossy());
    match rejection {
        RESPONSE_VANISHED => format!(
            "is missing, but it (or a parent directory that is also missing) existed on this node \
             before. Mount its disk or restore it. To start with an empty directory, run on this \
             node: mkdir -p {quoted}"
        ),
        RESPONSE_UNMOUNTED => format!(
            "has no data, but a file system was mounted there before. Mount it again. To start without it, run on this node: \
             touch {quoted}/.keep"
        ),
        reason => String::from_utf8_lossy(reason).into_owned(),
    }
}
