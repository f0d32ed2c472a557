//! Serves the Docker Engine API: to root on a socket next to the daemon's own, and on managers to tasks.

use std::path::{Path, PathBuf};

use swarm_docker::{Cluster, Server};
use swarm_manager::{Manager, TaskConnection};
use swarm_model::{DockerApiAccess, OperatorRole};
use tokio::task::JoinHandle;
use tonic::body::Body;
use tower::util::MapRequest;

use crate::local_socket::{self, LocalRouter};

/// The Docker API socket for root. Dropping this value removes the socket file.
pub struct DockerSocket {
    path: PathBuf,
    accept_task: JoinHandle<()>,
}

impl DockerSocket {
    /// Binds the Docker API socket next to `daemon_socket` and starts serving it.
    pub fn open(daemon_socket: &Path, volumes: &Path, grpc: LocalRouter) -> anyhow::Result<Self> {
        // The name derives from the daemon's socket, because daemons may share a directory, e.g. in `swarmd dev`.
        let path = daemon_socket.with_extension("docker.sock");
        let listener = local_socket::bind(&path)?;
        let accept_task = tokio::spawn(Server::default().listen(
            listener,
            0,
            Cluster::new(grpc, OperatorRole::Admin).with_volumes_directory(volumes),
        ));
        Ok(Self { path, accept_task })
    }
}

impl Drop for DockerSocket {
    fn drop(&mut self) {
        self.accept_task.abort();
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Serves the Docker API to tasks, on a separate server so that they cannot use up root's connections.
pub fn serve_to_tasks(manager: &Manager) {
    let server = Server::default();
    manager.serve_docker_sockets(move |connection| {
        let TaskConnection { stream, node, access, has_node_scope, role, routes, identity } = connection;
        let grpc = MapRequest::new(routes, move |mut request: http::Request<Body>| {
            request.extensions_mut().extend(identity.clone());
            request
        });
        let cluster = Cluster::new(grpc, role).with_node_id(node.to_string());
        let cluster = if has_node_scope { cluster.with_node_scope() } else { cluster };
        server.spawn(
            stream,
            if access == DockerApiAccess::Restricted { cluster.restricted() } else { cluster },
        );
    });
}
