//! The default Docker API access of a service that mounts the Docker socket.

use std::sync::Arc;

use swarm_model::{DockerApiAccess, ServiceSpec};

use super::Admission;

impl Admission<'_> {
    /// Sets the default if the spec mounts the socket, and clears the field if it does not. A service that an earlier
    /// release stored keeps the node's own socket.
    pub(super) fn choose_docker_api(&self, spec: &mut Arc<ServiceSpec>) {
        let current = self.store.service_by_name(&spec.name).map(|service| &service.spec.task.container);
        let keeps_host_socket =
            current.is_some_and(|current| current.mounts_docker_socket() && current.docker_api.is_none());
        let default = (!keeps_host_socket).then_some(DockerApiAccess::Restricted);
        let container = &spec.task.container;
        let access = container.docker_api.or(default).filter(|_| container.mounts_docker_socket());
        if access != container.docker_api {
            Arc::make_mut(spec).task.container.docker_api = access;
        }
    }
}
