//! The files of standalone containers: the services with one replica that `docker run` creates through the Docker API.

use crate::{Assignment, SINGLE_REPLICA_SLOT, ServiceSpec, SystemFields};

impl ServiceSpec {
    /// Whether new tasks are placed and prepared, but not started.
    pub fn is_held(&self) -> bool {
        self.labels.is_held()
    }
}

impl Assignment {
    /// Whether the writable layer belongs to the service instead of the task. Every task of the service on this node
    /// then continues with the same layer, whatever its spec is and however the previous task ended.
    pub fn keeps_container_files(&self) -> bool {
        self.service_labels.docker_container().is_some()
            && self.slot == SINGLE_REPLICA_SLOT
            && self.spec.restart.in_place
    }
}
