//! Decides which services keep their tasks, and which stay stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::sync::Arc;

use swarm_model::{FileKey, Lifecycle, Service, ServiceSpec, SystemFields};

use super::DeploymentBuilder;
use crate::admission::stack::TaskIntent;
use crate::admission::stack::service_diff::affected_task_count;
use crate::orchestrator::produces_same_tasks;
use crate::views::ApiError;

impl DeploymentBuilder<'_, '_> {
    /// Call this first.
    pub fn set_intent(
        &mut self,
        mut intent: TaskIntent,
        is_dry_run: bool,
        services: &mut [ServiceSpec],
    ) -> Result<(), ApiError> {
        intent.renew_anonymous_volumes.retain(|name| services.iter().any(|it| it.name == *name));
        if intent.no_recreate && !intent.renew_anonymous_volumes.is_empty() {
            return Err(ApiError::FailedPrecondition(
                "cannot renew anonymous volumes without recreating their services".to_owned(),
            ));
        }
        for spec in services.iter_mut().filter(|_| intent.no_recreate) {
            let current = self.own_service(&spec.name).map(|it| it.spec.mode);
            spec.mode =
                current.filter(|it| discriminant(it) != discriminant(&spec.mode)).unwrap_or(spec.mode);
        }
        (self.intent, self.is_dry_run) = (intent, is_dry_run);
        Ok(())
    }

    pub(super) fn own_service(&self, name: &str) -> Option<Arc<Service>> {
        self.store.service_by_name(name).filter(|it| self.belongs_to_stack(&it.spec.labels)).cloned()
    }

    /// Returns the spec to store for `wanted`. It differs where that lets the service keep its tasks.
    pub(super) fn choose_spec(
        &mut self,
        mut wanted: ServiceSpec,
        files: &[FileKey],
    ) -> Result<Arc<ServiceSpec>, ApiError> {
        // `status` needs to know of the permission for as long as the mounts stay the same.
        let was_allowed = |it: Arc<Service>| {
            it.spec.labels.allows_second_writer()
                && it.spec.task.container.mounts == wanted.task.container.mounts
        };
        if !wanted.labels.allows_second_writer() && wanted.keeps_data() {
            let is_allowed =
                self.intent.allows_second_writer || self.own_service(&wanted.name).is_some_and(was_allowed);
            wanted.labels.set_allows_second_writer(is_allowed);
        }
        let Some(current) = self.own_service(&wanted.name) else { return self.prepare_spec(wanted, files) };
        // Scripts may rely on the container names of a service that an earlier release has created.
        wanted.labels.set_has_containers(current.spec.labels.has_containers());
        wanted.labels.set_live_changes(None);
        if !wanted.labels.has_containers() {
            wanted.labels.set_config_hash(None);
            wanted.labels.set_unless_stopped(false);
        }
        let scaled = self.with_deployed_defaults(&wanted, &current);
        let mut spec = self.prepare_spec(wanted, files)?;
        if let Some(scaled) = scaled.filter(|_| spec != current.spec) {
            let warning_count = self.warnings.len();
            let scaled = self.prepare_spec(scaled, files)?;
            self.warnings.truncate(warning_count);
            if self.intent.no_recreate || !self.needs_new_tasks(&current, &scaled) {
                spec = scaled;
            }
        }
        let spec = with_live_changes(&spec, &current.spec).map_or(spec, Arc::new);
        if self.intent.no_recreate { self.keep_definition(&current, &spec) } else { Ok(spec) }
    }

    /// Keeps the deployed restart and health settings if they are the defaults of the other replica count.
    fn with_deployed_defaults(&self, wanted: &ServiceSpec, current: &Service) -> Option<ServiceSpec> {
        let (other, deployed) = (self.intent.other_count_defaults.get(&wanted.name)?, &current.spec.task);
        // A running task cannot take over the replacement of unhealthy tasks.
        let starts_replacing_unhealthy = !self.intent.no_recreate
            && other.keep_unhealthy
            && !wanted.task.container.keep_unhealthy
            && self.store.tasks_of_service(current.id).any(|it| {
                it.is_live() && (self.admission.task_status)(it).is_some_and(|it| it.health.is_some())
            });
        if deployed.restart != other.restart
            || deployed.container.keep_unhealthy != other.keep_unhealthy
            || starts_replacing_unhealthy
        {
            return None;
        }
        let mut spec = wanted.clone();
        (spec.task.restart, spec.task.container.keep_unhealthy) =
            (other.restart.clone(), other.keep_unhealthy);
        Some(spec)
    }

    /// Whether the update would start or replace tasks even without its new replica count.
    fn needs_new_tasks(&self, current: &Service, spec: &ServiceSpec) -> bool {
        affected_task_count(current, &ServiceSpec { mode: current.spec.mode, ..spec.clone() }, &self.store)
            > 0
    }

    /// In Compose, added replicas have the new definition, and scripts use that to deploy it. Outside exact mode, all replicas
    /// of a service have the same one, so such a request fails.
    fn keep_definition(&self, current: &Service, wanted: &ServiceSpec) -> Result<Arc<ServiceSpec>, ApiError> {
        let ServiceSpec { mode, stopped, .. } = *wanted;
        if !mode.is_job()
            && mode.slot_count() > current.spec.mode.slot_count()
            && self.needs_new_tasks(current, &ServiceSpec { stopped: current.spec.stopped, ..wanted.clone() })
        {
            if wanted.labels.has_containers() && self.is_up(current) {
                let mut mixed = wanted.clone();
                mixed.labels.set_kept_revision(Some(current.revision));
                return Ok(Arc::new(mixed));
            }
            return Err(ApiError::FailedPrecondition(format!(
                "cannot add replicas to {} with --no-recreate, because its definition has changed; without that option, the \
                 replicas are replaced one at a time",
                wanted.name
            )));
        }
        let mut kept =
            ServiceSpec { mode, stopped, depends_on: wanted.depends_on.clone(), ..(*current.spec).clone() };
        kept.labels.set_stopped_slots(BTreeSet::new());
        kept.labels.set_removed_slot(None);
        kept.labels.set_held(false);
        if super::exited::has_failed_permanently(current, &self.store) {
            kept.task.force_update = wanted.task.force_update;
        }
        Ok(Arc::new(kept))
    }

    /// Applies `no_start`.
    pub(super) fn leave_stopped(&self, services: &mut BTreeMap<String, Arc<ServiceSpec>>) {
        if !self.intent.no_start {
            return;
        }
        let is_recreated = |spec: &&Arc<ServiceSpec>| {
            self.own_service(&spec.name)
                .is_some_and(|it| it.lifecycle() != Lifecycle::Stopped && self.needs_new_tasks(&it, spec))
        };
        let recreated: BTreeSet<String> =
            services.values().filter(is_recreated).map(|it| it.name.clone()).collect();
        for (name, spec) in services {
            let dependencies = spec.labels.restarts_with().into_iter().flat_map(|names| names.split(','));
            let keeps_running = !dependencies.chain([name.as_str()]).any(|it| recreated.contains(it))
                && self.own_service(name).is_some_and(|it| self.is_up(&it));
            Arc::make_mut(spec).stopped = !keeps_running;
        }
    }

    fn is_up(&self, service: &Service) -> bool {
        let mut live = self.store.tasks_of_service(service.id).filter(|task| task.is_live());
        matches!(service.lifecycle(), Lifecycle::Asleep | Lifecycle::Scheduled)
            || service.lifecycle() != Lifecycle::Stopped
                && live.any(|task| task.restarts > 0 || (self.admission.has_started)(task))
    }
}

/// As in Compose, live changes last until the container is recreated, or lacks one of the file's networks.
fn with_live_changes(wanted: &ServiceSpec, current: &ServiceSpec) -> Option<ServiceSpec> {
    let (count, labels) = (current.labels.live_changes()?, &current.labels);
    let mut spec = wanted.with_live_settings_of(current);
    spec.labels.set_live_changes(Some(count));
    spec.labels.set_bridge(labels.bridge());
    spec.labels.set_unless_stopped(labels.is_unless_stopped());
    spec.labels.set_container_name(labels.container_name().filter(|_| wanted.mode.slot_count() <= Some(1)));
    let has_networks =
        wanted.task.container.networks.keys().all(|it| current.task.container.networks.contains_key(it));
    (has_networks
        && wanted.labels.config_hash()? == labels.config_hash()?
        && produces_same_tasks(&spec, current))
    .then_some(spec)
}
