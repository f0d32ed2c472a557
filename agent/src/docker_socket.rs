//! The Unix socket that a task gets when it mounts the Docker socket.
//!
//! Every user may connect to the socket file, but on the host it is in a directory that only root can enter. The task's
//! shim keeps the listener open, so new connections wait in its backlog while swarmd restarts.

mod relay;

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;

use rustix::net::{AddressFamily, sockopt};
use swarm_errors::ignore_not_found;
use swarm_model::TaskId;
use swarm_runtime::Container;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::manager_connections::Managers;

pub(crate) struct DockerSockets {
    directory: PathBuf,
    managers: Managers,
    stopping: CancellationToken,
}

impl DockerSockets {
    pub fn new(directory: PathBuf, managers: Managers, stopping: CancellationToken) -> Self {
        Self { directory, managers, stopping }
    }

    pub fn path(&self, task: TaskId) -> PathBuf {
        self.directory.join(task.to_string())
    }

    /// Creates a task's socket and serves it until the guard is dropped. The shim keeps the returned listener open.
    pub fn create(&self, task: TaskId) -> io::Result<(OwnedFd, DropGuard)> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        self.remove(task)?;
        // Binds via `/proc/self/fd`, because the full path may exceed the 107 bytes of a socket address.
        let directory = File::open(&self.directory)?;
        let listener = UnixListener::bind(format!("/proc/self/fd/{}/{task}", directory.as_raw_fd()))?;
        fs::set_permissions(self.path(task), Permissions::from_mode(0o666))?;
        Ok((listener.try_clone()?.into(), self.serve(task, listener)?))
    }

    /// Serves the socket of a container that an earlier swarmd started, if the container has one.
    pub fn adopt(&self, task: TaskId, container: &Container) -> io::Result<Option<DropGuard>> {
        if !self.path(task).try_exists()? {
            return Ok(None);
        }
        let listener = container.retained_fds()?.into_iter().find(is_docker_socket);
        listener.map(|listener| self.serve(task, listener.into())).transpose()
    }

    pub fn remove(&self, task: TaskId) -> io::Result<()> {
        ignore_not_found(fs::remove_file(self.path(task)))
    }

    fn serve(&self, task: TaskId, listener: UnixListener) -> io::Result<DropGuard> {
        listener.set_nonblocking(true)?;
        let serving = relay::serve(listener.try_into()?, task, self.managers.clone());
        let cancel = self.stopping.child_token();
        tokio::spawn(cancel.clone().run_until_cancelled_owned(serving));
        Ok(cancel.drop_guard())
    }
}

/// Whether a file that a shim keeps is the Docker socket. The others are DNS sockets and namespaces.
pub(crate) fn is_docker_socket(file: &OwnedFd) -> bool {
    sockopt::socket_domain(file) == Ok(AddressFamily::UNIX)
}
