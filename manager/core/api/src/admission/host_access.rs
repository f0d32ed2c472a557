//! Requires the admin role to create, change or enter a container that has root access to its node.

use swarm_model::{
    ContainerSpec, HostAccess, OperatorRole, Service, ServiceSpec, SystemFields, TaskId, TaskSpec,
};

use super::Admission;
use crate::views::ApiError;

impl Admission<'_> {
    /// Requires the admin role for a spec with host access, unless the change leaves its containers as they are.
    pub(super) fn check_host_access(
        &self,
        spec: &ServiceSpec,
        current: Option<&Service>,
    ) -> Result<(), ApiError> {
        if current.is_some_and(|current| keeps_containers(&current.spec, spec)) {
            return Ok(());
        }
        self.check_admin_options(&spec.task.container, "anyone who configures such a container")?;
        current.map_or(Ok(()), |service| self.check_standalone_access(service, spec))
    }

    /// All revisions of a standalone container share its files and live settings, so access to `spec` reaches them all.
    fn check_standalone_access(&self, service: &Service, spec: &ServiceSpec) -> Result<(), ApiError> {
        let has_label = |spec: &ServiceSpec| spec.labels.docker_container().is_some();
        if has_label(spec) || service.revisions.values().any(|it| has_label(it)) {
            self.check_input_access(service)?;
        }
        Ok(())
    }

    pub(super) fn check_task_access(&self, task: TaskId) -> Result<(), ApiError> {
        let Some(task) = self.store.task(task) else { return Ok(()) };
        // `service_record` also finds a removed service, whose tasks may still be stopping.
        let record = self.store.service_record(task.service);
        match record.and_then(|record| Some((&record.service, record.service.task_spec(task.revision)?))) {
            Some((service, spec)) => {
                self.check_admin_options(&spec.container, "anyone with access to such a container")?;
                self.check_standalone_access(service, &service.spec)
            }
            None => Err(ApiError::FailedPrecondition(
                "cannot check permissions for the task: the service definition that it was started from \
                 is no longer stored; use a newer task of the service"
                    .to_owned(),
            )),
        }
    }

    /// Checks that the caller may change the inputs of the service's tasks: their image, secrets, configs or network.
    pub(super) fn check_input_access(&self, service: &Service) -> Result<(), ApiError> {
        self.check_scope(|check| check.check_control(service))?;
        let beneficiary = format!(
            "anyone who controls the image, secrets, configs or network of service {}",
            service.spec.name
        );
        let mut containers = service.revisions.values().map(|spec| &spec.task.container);
        containers.try_for_each(|container| self.check_admin_options(container, &beneficiary))
    }

    fn check_admin_options(&self, container: &ContainerSpec, beneficiary: &str) -> Result<(), ApiError> {
        let Some(by) = self.caller.actor_lacking_role(OperatorRole::Admin) else { return Ok(()) };
        let mut volumes = container.volumes().filter_map(|name| self.store.volume(name));
        // Check every host path, even an abandoned one: after `service relocate`, a task can still return to it.
        volumes.try_for_each(|volume| self.check_host_path_access(volume.host_path.as_ref()))?;
        let allowed = self.store.cluster().map(|cluster| cluster.bind_paths.as_slice()).unwrap_or_default();
        let what = match container.host_access(allowed) {
            None => return Ok(()),
            Some(HostAccess::Option(option)) => {
                format!("{option} requires the admin role: {beneficiary} gains privileges on the host")
            }
            Some(HostAccess::Bind(source)) if !source.starts_with('/') => format!(
                "mounting NFS export {source} requires the admin role, because the NFS server may \
                 trust any request from a node. An admin can allow the export for deployers: \
                 swarmctl cluster update --bind-path-add SERVER:/PATH"
            ),
            Some(HostAccess::Bind(source)) => format!(
                "a bind mount of {source} requires the admin role: {beneficiary} may gain root access to \
                 the node. An admin can allow the path for deployers: swarmctl cluster update \
                 --bind-path-add PATH"
            ),
        };
        Err(ApiError::Denied(format!("you are {by}; {what}")))
    }
}

/// Whether `new` runs the same containers as `current`, with the same inputs. The patterns are exhaustive, so that a new
/// field does not compile until it is classified. Kept fields are compared whole.
pub(super) fn keeps_containers(current: &ServiceSpec, new: &ServiceSpec) -> bool {
    let ServiceSpec {
        task,
        // Labels matter, because templates can copy them into the container's environment and mounts.
        labels,
        // Ports and routes matter, because they give network access to the container.
        ports,
        routes,
        // With `follow_tag`, any user who can push to the tag chooses the image.
        follow_tag,
        // The name matters, because templates can copy it, and clients find the container by it.
        name,
        // These fields choose how many tasks run, and when tasks start or are replaced.
        mode: _,
        stopped: _,
        update: _,
        rollback: _,
        on_node_loss: _,
        depends_on: _,
        schedule: _,
        autoscale: _,
        canary: _,
        sleep: _,
        readiness: _,
        replace_outliers: _,
        // These fields choose which task gets a connection, not who can connect.
        endpoint_mode: _,
        session_affinity: _,
        // Tools with the admin role recreate a standalone container from its record of spellings.
        docker_as_sent,
        // Only Docker clients read this field.
        exposed_ports: _,
    } = new;
    let TaskSpec {
        container,
        // These fields choose the node and the share of its resources.
        placement: _,
        limits: _,
        reservations: _,
        // These fields only start the same container again.
        restart: _,
        force_update: _,
    } = task;
    (container, labels, ports) == (&current.task.container, &current.labels, &current.ports)
        && (name, routes) == (&current.name, &current.routes)
        && (current.follow_tag || !follow_tag)
        && (labels.docker_container().is_none()
            || docker_as_sent.is_empty()
            || *docker_as_sent == current.docker_as_sent)
}
