//! The spawner: a preloaded process of the shim executable that only forks shims.
//!
//! A forked shim starts at once and shares memory with all other shims. Shims run in a separate cgroup, because the
//! service manager would treat processes in the daemon's cgroup as left over, or kill them.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use backon::{BlockingRetryable, ConstantBuilder};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::{ReadOnlyProgram, SUBCOMMAND};
use crate::allocator::allow_huge_pages;
use crate::cgroup::{self, ShimCgroup};
use crate::fd_passing::{self, Packet};
use crate::process::ProcessId;
use crate::sys::{self, Fork, exit_now};

/// The maximum size of a request, which consists of a path and two numbers.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// A fork takes a millisecond. A spawner that takes this long is hung and blocks every container start on the node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The argument space that is reserved for a shim's process title, which contains its container's directory.
const PROCESS_TITLE_BYTES: usize = 512;

/// Retries after `ETXTBSY`: a child forked while the binary was copied keeps it open for writing until `execve`.
const MAX_BUSY_RETRIES: usize = 100;
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(2);

/// The daemon's handle to the spawner process, which is started when the first shim is needed.
#[derive(Debug)]
pub struct Spawner {
    program: ReadOnlyProgram,
    cgroup: ShimCgroup,
    process: Mutex<Option<SpawnerProcess>>,
}

#[derive(Debug)]
struct SpawnerProcess {
    socket: OwnedFd,
    child: Child,
}

impl Spawner {
    pub fn new(program: ReadOnlyProgram, cgroup: ShimCgroup) -> Self {
        Self { program, cgroup, process: Mutex::new(None) }
    }

    pub fn program(&self) -> &ReadOnlyProgram {
        &self.program
    }

    pub fn cgroup(&self) -> &ShimCgroup {
        &self.cgroup
    }

    /// Forks a shim with these arguments, with `input` as stdin and `errors` as stderr.
    pub fn fork(
        &self,
        arguments: &[OsString],
        input: impl AsFd,
        errors: impl AsFd,
    ) -> io::Result<(OwnedFd, ProcessId)> {
        let request = arguments.join(std::ffi::OsStr::new("\0"));
        let files = [input.as_fd(), errors.as_fd()];
        let mut process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(running) = &*process
            && let Ok(forked) = running.request_fork(request.as_bytes(), &files)
        {
            return Ok(forked);
        }
        // The spawner has not been started yet, or it was killed or stopped.
        *process = None;
        process
            .insert(SpawnerProcess::start(&self.program, &self.cgroup)?)
            .request_fork(request.as_bytes(), &files)
    }

    /// Kills the spawner, and removes the shims' cgroup if it is empty. The next fork starts a new spawner.
    pub fn stop(&self) {
        *self.process.lock().unwrap_or_else(PoisonError::into_inner) = None;
        self.cgroup.remove();
    }
}

impl Drop for Spawner {
    fn drop(&mut self) {
        self.stop();
    }
}

impl SpawnerProcess {
    fn start(program: &ReadOnlyProgram, cgroup: &ShimCgroup) -> io::Result<Self> {
        cgroup.create().map_err(io::Error::other)?;
        let (socket, spawner_socket) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let mut command = Command::new(program.path());
        command
            .arg0("swarm-shim")
            .arg(SUBCOMMAND)
            .args(cgroup.directories())
            .arg(" ".repeat(PROCESS_TITLE_BYTES))
            .env_clear()
            .stdin(spawner_socket)
            .stdout(Stdio::null());
        let delays = ConstantBuilder::new().with_delay(BUSY_RETRY_DELAY).with_max_times(MAX_BUSY_RETRIES);
        let child = (|| command.spawn())
            .retry(delays)
            .when(|it| it.kind() == io::ErrorKind::ExecutableFileBusy)
            .call();
        set_socket_timeout(&socket, Timeout::Send, Some(RESPONSE_TIMEOUT))?;
        set_socket_timeout(&socket, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
        Ok(Self { socket, child: child? })
    }

    fn request_fork(
        &self,
        request: &[u8],
        files: &[std::os::fd::BorrowedFd<'_>],
    ) -> io::Result<(OwnedFd, ProcessId)> {
        fd_passing::send(&self.socket, request, files)?;
        let mut pid = [0; size_of::<i32>()];
        let Packet { files, .. } = fd_passing::receive(&self.socket, &mut pid)?;
        let spawner_error =
            || io::Error::other("the swarmd helper process that starts containers exited or could not fork");
        let pidfd = files.into_iter().next().ok_or_else(spawner_error)?;
        Ok((pidfd, ProcessId::from_pid(i32::from_ne_bytes(pid))?))
    }
}

impl Drop for SpawnerProcess {
    fn drop(&mut self) {
        // The spawner exits when the daemon does, but killing it here lets the daemon reap it.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub type Arguments = Vec<OsString>;

/// Forks shims until the daemon exits, and returns only in a new shim. `arguments` are the cgroups to join, followed by
/// a placeholder for the process title.
pub fn serve(arguments: impl Iterator<Item = OsString>) -> io::Result<Arguments> {
    let mut cgroups: Vec<PathBuf> = arguments.map(PathBuf::from).collect();
    cgroups.pop();
    for directory in &cgroups {
        // Continue, because a shim in the wrong cgroup is better than no shim.
        if let Err(error) = cgroup::join(directory) {
            note!(
                "cannot move the container supervisor processes out of swarmd's cgroup, so their resource usage counts as swarmd's: {error}"
            );
        }
    }
    allow_huge_pages();
    rustix::process::setsid()?;
    rustix::process::chdir("/")?;
    sys::set_process_title(b"swarm-shim (starts the others)")?;
    sys::ignore_sigchld()?;
    let socket = std::io::stdin().as_fd().try_clone_to_owned()?;
    let mut request = vec![0; MAX_REQUEST_BYTES];
    loop {
        let Packet { length, files, .. } = fd_passing::receive(&socket, &mut request)?;
        if length == 0 {
            exit_now(0) // The daemon has exited.
        }
        let forked = match sys::fork_into(None, 0) {
            Ok(Fork::Child) => return init_shim(&request[..length], &files),
            Ok(Fork::Parent { child }) => child,
            Err(_) => 0,
        };
        let pidfd = Pid::from_raw(forked).and_then(|shim| pidfd_open(shim, PidfdFlags::empty()).ok());
        let files: Vec<_> = pidfd.iter().map(AsFd::as_fd).collect();
        // If the daemon has exited, the next receive detects that.
        let _ = fd_passing::send(&socket, &forked.to_ne_bytes(), &files);
    }
}

fn init_shim(request: &[u8], files: &[OwnedFd]) -> io::Result<Arguments> {
    let [input, errors] = files else { return Err(io::ErrorKind::InvalidInput.into()) };
    let null: OwnedFd = std::fs::File::options().write(true).open("/dev/null")?.into();
    sys::set_stdio([input.as_fd(), null.as_fd(), errors.as_fd()])?;
    sys::reset_signals()?;
    let arguments: Arguments =
        request.split(|byte| *byte == 0).map(|part| OsString::from_vec(part.to_vec())).collect();
    let directory = arguments.first().map(|directory| directory.as_bytes()).unwrap_or_default();
    sys::set_process_title(&[b"swarm-shim ", directory].concat())?;
    Ok(arguments)
}
