//! Infers and records the kind of each service. Every manager must record the same kind, so a change to these rules
//! needs a new state format.

use std::sync::Arc;

use swarm_model::{RestartCondition, Service, ServiceId, ServiceKind, ServiceSpec, TaskState};

use super::Store;
use super::stacks::stack_of;

impl Store {
    pub fn kind_of(&self, service: &Service) -> ServiceKind {
        service.kind.unwrap_or_else(|| self.infer_kind(service))
    }

    fn infer_kind(&self, service: &Service) -> ServiceKind {
        let spec = &service.spec;
        let may_complete = spec.mode.is_job() || spec.task.restart.condition != RestartCondition::Any;
        match ServiceKind::stated(&spec.labels) {
            Some(kind) => kind,
            None if self.is_one_off(spec) => ServiceKind::OneOff,
            None if may_complete && self.is_declared_one_shot(spec) => ServiceKind::OneShot,
            None if self.has_run_to_completion(service) => ServiceKind::OneShot,
            None => ServiceKind::Server,
        }
    }

    /// Whether the spec is that of a container of `run`, whose user may connect to any service on its networks.
    pub fn is_one_off(&self, spec: &ServiceSpec) -> bool {
        let is_deployed = stack_of(&spec.labels).is_some_and(|name| {
            let revision = self.stack(name).and_then(|stack| stack.current_revision());
            revision.is_none_or(|it| it.services.contains_key(&spec.name))
        });
        spec.task.restart.condition == RestartCondition::None && spec.sleep.is_none() && !is_deployed
    }

    fn is_declared_one_shot(&self, spec: &ServiceSpec) -> bool {
        spec.is_declared_one_shot(self.services().map(|it| &it.spec))
    }

    /// Whether clients expect the service to keep running, so that even exit code 0 is an outage.
    pub fn is_long_running(&self, spec: &ServiceSpec) -> bool {
        (!spec.ports.is_empty() || self.is_proxied(spec)) && !self.is_declared_one_shot(spec)
    }

    /// Whether other tasks may connect to ports that the service does not declare. Sidecars share their listeners with
    /// their primary task, so neither can wait for them.
    pub fn has_undeclared_ports(&self, service: &Service) -> bool {
        let spec = &service.spec;
        spec.checks_ports()
            && !spec.task.container.networks.is_empty()
            && spec.primary_service().is_none()
            && self.sidecars_of(&spec.name).next().is_none()
            && self.kind_of(service) == ServiceKind::Server
    }

    /// Whether a task has shown that the service is one-shot. The restart condition is not enough, because many servers
    /// in Compose files have none.
    pub fn has_run_to_completion(&self, service: &Service) -> bool {
        let mut outcomes = self.tasks_of_service(service.id).filter_map(|task| task.outcome.as_ref());
        service.spec.task.restart.condition != RestartCondition::Any
            && outcomes.any(|end| end.state == TaskState::Complete)
            && !self.is_long_running(&service.spec)
    }

    /// Records the kinds of the service and of its dependencies, which it may have declared one-shot.
    pub(super) fn record_kinds(&mut self, id: ServiceId) {
        let Some(service) = self.service(id).filter(|_| self.state_format() >= 15) else {
            return;
        };
        let dependencies = service.spec.depends_on.keys().filter_map(|name| self.service_by_name(name));
        let kinds = dependencies.chain([service]).map(|it| (it.id, it.kind, Some(self.infer_kind(it))));
        for (id, recorded, kind) in kinds.collect::<Vec<_>>() {
            if kind != recorded
                && let Some(record) = self.tables.services.get_mut(&id)
            {
                Arc::make_mut(&mut record.service).kind = kind;
            }
        }
    }

    pub(super) fn record_kinds_where(&mut self, is_selected: impl Fn(&Service) -> bool) {
        let ids: Vec<_> = self.services().filter(|it| is_selected(it)).map(|it| it.id).collect();
        ids.into_iter().for_each(|id| self.record_kinds(id));
    }
}
