//! Creates, updates and removes the services of a deployment.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::sync::Arc;

use swarm_model::{FileKey, PortSpec, Service, ServiceSpec};

use super::DeploymentBuilder;
use crate::admission::CommandSubject;
use crate::admission::service::{CreateService, UpdateService, is_paused};
use crate::admission::stack::service_diff;
use crate::orchestrator::{TaskRun, rollback_repeats_work};
use crate::store::Action;
use crate::views::{ApiError, ChangeAction, ResourceKind, StackChange};

/// The maximum number of passes to find an order in which the services can be changed.
const MAX_ORDERING_PASSES: u32 = 4;

impl DeploymentBuilder<'_, '_> {
    /// Removes the services that are missing from `wanted`, and those that must be recreated for a new mode.
    pub fn remove_services(
        &mut self,
        wanted: &[ServiceSpec],
        stays: impl Fn(&str) -> bool,
    ) -> Result<(), ApiError> {
        let wanted: BTreeMap<&str, &ServiceSpec> = wanted.iter().map(|it| (it.name.as_str(), it)).collect();
        let must_remove = |service: &&Arc<Service>| match wanted.get(service.spec.name.as_str()) {
            Some(spec) => discriminant(&spec.mode) != discriminant(&service.spec.mode),
            None => !stays(&service.spec.name),
        };
        let ours = self.store.services().filter(|service| self.belongs_to_stack(&service.spec.labels));
        let gone: Vec<Arc<Service>> = ours.filter(must_remove).cloned().collect();
        for service in gone {
            self.remove_service(&service)?;
            let (name, tasks) = (service.spec.name.clone(), service.replicas());
            if !wanted.contains_key(name.as_str()) {
                let change = StackChange::new(ChangeAction::Remove, ResourceKind::Service, name);
                self.changes.push(StackChange { tasks, ..change });
            }
        }
        Ok(())
    }

    pub(super) fn remove_service(&mut self, service: &Service) -> Result<(), ApiError> {
        self.claims.services.push(service.id);
        self.add_action(Action::RemoveService { service: service.id }, &CommandSubject::Nothing)
    }

    /// Deploys the services, and updates other services that use a changed secret or config of the stack. Returns the
    /// services that belong to the stack afterwards.
    pub fn deploy_services(
        &mut self,
        wanted: Vec<ServiceSpec>,
        files: &[FileKey],
    ) -> Result<BTreeMap<String, Arc<ServiceSpec>>, ApiError> {
        let mut services = BTreeMap::new();
        for spec in wanted {
            let name = spec.name.clone();
            let spec = self
                .choose_spec(spec, files)
                .map_err(|error| error.for_object(ResourceKind::Service, &name))?;
            services.insert(name, spec);
        }
        self.leave_stopped(&mut services);
        self.rerun_completed(&mut services)?;
        self.store.reserve_addresses(services.values());
        for (name, spec) in self.other_file_users(&services, files) {
            self.deploy_service(&spec).map_err(|error| error.for_object(ResourceKind::Service, &name))?;
        }
        self.release_ports(&services);
        self.deploy_in_passes(services.values().collect())?;
        let kept = self.store.services().filter(|service| self.belongs_to_stack(&service.spec.labels));
        let kept: Vec<_> = kept.map(|it| (it.spec.name.clone(), Arc::clone(&it.spec))).collect();
        services.extend(kept);
        Ok(services)
    }

    /// Returns the spec as it would be stored.
    pub(super) fn prepare_spec(
        &mut self,
        mut spec: ServiceSpec,
        files: &[FileKey],
    ) -> Result<Arc<ServiceSpec>, ApiError> {
        self.add_stack_label(&mut spec.labels);
        if let Some(current) = self.store.service_by_name(&spec.name) {
            self.check_owner(ResourceKind::Service, &spec.name, &current.spec.labels)?;
            // The counter of an earlier forced update is kept, because resetting it would replace the tasks.
            spec.task.force_update = spec.task.force_update.max(current.spec.task.force_update);
            // Keep the replica count that the autoscaler chose, instead of the count in the Compose file.
            spec.set_autoscaled_replicas(current.replicas());
        }
        for usage in spec.task.container.files.iter_mut().filter(|usage| usage.file.version == 0) {
            let existing = files.iter().find(|it| (it.kind, &it.name) == (usage.file.kind, &usage.file.name));
            usage.file.version = existing.map_or(0, |existing| self.file_version_for(&spec.name, existing));
        }
        self.with_admission(|admission| admission.check_scope(|check| check.check_template_inputs(&spec)))?;
        let mut spec = Arc::new(spec);
        self.with_admission(|admission| admission.pin_file_versions(&mut spec))?;
        self.with_admission(|admission| admission.choose_docker_api(&mut spec));
        if !self.is_rollback {
            self.warnings.extend(self.store.apply_platform(Arc::make_mut(&mut spec)));
        }
        self.warnings.extend(self.store.image_platform_warning(&spec));
        Ok(spec)
    }

    /// Releases dropped ports first, so that a port can move between services regardless of their order.
    fn release_ports(&mut self, services: &BTreeMap<String, Arc<ServiceSpec>>) {
        for spec in services.values() {
            if let Some(current) = self.store.service_by_name(&spec.name).cloned()
                && current.spec.ports != spec.ports
            {
                let automatic = |port: &&PortSpec| {
                    port.published_range.is_some()
                        || port
                            .published
                            .is_some_and(|published| PortSpec::AUTOMATIC_RANGE.contains(&published))
                };
                let kept = spec.ports.iter().chain(current.ports.iter().filter(automatic));
                self.store.release_ports(current.id, &kept.cloned().collect::<Vec<_>>());
            }
        }
    }

    /// Deploys the services in several passes, because a rejected service may be accepted after another has changed.
    fn deploy_in_passes(&mut self, mut remaining: Vec<&Arc<ServiceSpec>>) -> Result<(), ApiError> {
        for round in 1.. {
            let (mut rejected, mut first) = (Vec::new(), None);
            for spec in &remaining {
                if let Err(error) = self.deploy_service(spec) {
                    rejected.push(*spec);
                    first.get_or_insert(error.for_object(ResourceKind::Service, &spec.name));
                }
            }
            match first {
                None => break,
                Some(error) if rejected.len() == remaining.len() || round == MAX_ORDERING_PASSES => {
                    return Err(error);
                }
                Some(_) => remaining = rejected,
            }
        }
        Ok(())
    }

    /// Deploying the same spec again resumes a paused update.
    pub(super) fn needs_update(&self, current: &Service, spec: &ServiceSpec) -> bool {
        let runs = || self.store.tasks_of_service(current.id).map(|task| TaskRun::from_task(task));
        *current.spec != *spec
            || current.update.as_ref().is_some_and(is_paused)
                && !(self.is_rollback && rollback_repeats_work(current, runs()))
    }

    pub(super) fn deploy_service(&mut self, spec: &Arc<ServiceSpec>) -> Result<(), ApiError> {
        let Some(current) = self.store.service_by_name(&spec.name).cloned() else {
            self.admit(CreateService { spec: Arc::clone(spec), request_id: None })?;
            self.changes.push(service_diff::describe_creation(spec, &self.store));
            return Ok(());
        };
        if !self.needs_update(&current, spec) {
            return Ok(());
        }
        let (service, version) = (current.id.to_string(), current.version);
        self.admit(UpdateService { service, version, spec: Arc::clone(spec), all_at_once: false })?;
        self.changes.push(service_diff::describe_update(&current, spec, &self.store));
        Ok(())
    }
}
