//! Runs services again whose tasks have exited. A job runs only when it changes, is due, or has failed.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{
    DesiredState, FieldChange, Lifecycle, RestartCondition, Service, ServiceSpec, StackState, TaskState,
    UpdateState,
};

use super::DeploymentBuilder;
use crate::admission::CommandSubject;
use crate::admission::service::UpdateService;
use crate::admission::stack::ExitedPolicy;
use crate::orchestrator::newest_per_slot;
use crate::store::{Action, Store};
use crate::views::{ApiError, ChangeAction, ResourceKind, StackChange};

impl DeploymentBuilder<'_, '_> {
    /// Applies [`ExitedPolicy::Start`].
    pub fn start_exited(&mut self, services: &[ServiceSpec]) -> Result<(), ApiError> {
        let services = services.iter().filter(|_| self.intent.exited == ExitedPolicy::Start);
        let exited =
            services.filter_map(|it| self.own_service(&it.name)).filter(|it| has_exited(it, &self.store));
        for service in exited.collect::<Vec<_>>() {
            self.add_action(Action::StartExited { service: service.id }, &CommandSubject::Nothing)?;
            self.claims.services.push(service.id);
            if self.intent.no_start {
                continue;
            }
            self.reruns.push(service.spec.name.clone());
            if !self.is_dry_run {
                let change =
                    StackChange::new(ChangeAction::Update, ResourceKind::Service, service.spec.name.clone());
                let fields = vec![FieldChange::new("state", "exited", "started")];
                self.changes.push(StackChange { fields, tasks: service.replicas(), ..change });
            }
        }
        Ok(())
    }

    /// Forces the requested updates, and those of services that failed permanently: the operator may have fixed the cause.
    pub fn force_updates(&mut self, services: &mut [ServiceSpec]) {
        for spec in services {
            let Some(current) = self.own_service(&spec.name) else { continue };
            if has_failed_permanently(&current, &self.store) {
                self.warnings.push(format!("service {} failed earlier and will be redeployed", spec.name));
                force_update(spec, &current);
            } else if self.intent.recreate.contains(&spec.name) {
                force_update(spec, &current);
            }
        }
    }

    /// Applies [`ExitedPolicy::Rerun`]. Reruns alone create no revision, because a rollback would return to it.
    pub(super) fn rerun_completed(
        &mut self,
        services: &mut BTreeMap<String, Arc<ServiceSpec>>,
    ) -> Result<(), ApiError> {
        if self.intent.exited != ExitedPolicy::Rerun {
            return Ok(());
        }
        // A service update beside a deployment in progress would turn off that deployment's rollback.
        let has_revision = !self.changes.is_empty()
            || self.store.stack(&self.stack).is_some_and(|it| it.status.state == StackState::Deploying)
            || services
                .values()
                .any(|spec| self.own_service(&spec.name).is_none_or(|it| self.needs_update(&it, spec)));
        // A rerun would wake the services that it uses, although nothing has changed. Only a server is worth that.
        let only_servers = !has_revision
            && self.store.services().any(|it| it.is_asleep() && self.belongs_to_stack(&it.spec.labels));
        for (name, spec) in services {
            let Some(current) = self.own_service(name).filter(|it| has_completed(it, &self.store)) else {
                continue;
            };
            if spec.stopped || only_servers && spec.routes.is_empty() && spec.ports.is_empty() {
                continue;
            }
            self.reruns.push(name.clone());
            if self.is_dry_run {
                continue;
            }
            force_update(Arc::make_mut(spec), &current);
            if !has_revision {
                let (service, before) = (current.id.to_string(), self.actions.len());
                self.admit(UpdateService {
                    service,
                    version: current.version,
                    spec: Arc::clone(spec),
                    all_at_once: false,
                })?;
                self.rerun_actions += self.actions.len() - before;
            }
        }
        Ok(())
    }
}

fn force_update(spec: &mut ServiceSpec, current: &Service) {
    spec.task.force_update = spec.task.force_update.max(current.spec.task.force_update + 1);
}

/// Whether all tasks have ended, and one of them by itself.
fn has_exited(service: &Service, store: &Store) -> bool {
    let tasks = || store.tasks_of_service(service.id);
    service.lifecycle() == Lifecycle::Running
        && !service.spec.mode.is_job()
        && tasks().all(|task| task.outcome.is_some())
        && tasks().any(|task| task.desired == DesiredState::Running)
}

fn has_completed(service: &Service, store: &Store) -> bool {
    let tasks = || store.tasks_of_service(service.id);
    let awaits_task = service.update.as_ref().is_some_and(|it| it.state == UpdateState::Updating)
        && tasks().all(|task| task.revision != service.revision);
    let last = tasks().max_by_key(|task| task.created_at).and_then(|task| task.outcome.as_ref());
    has_exited(service, store)
        && !awaits_task
        && service.spec.task.restart.condition != RestartCondition::Any
        && last.is_some_and(|it| it.state == TaskState::Complete)
}

/// Whether the newest task of some slot has failed and will not be restarted automatically.
pub fn has_failed_permanently(service: &Service, store: &Store) -> bool {
    let policy = &service.spec.task.restart;
    if service.spec.schedule.is_some()
        || service.is_asleep()
        || policy.condition != RestartCondition::None && policy.max_attempts == 0
    {
        return false;
    }
    let newest = newest_per_slot(store.tasks_of_service(service.id).map(|task| &**task));
    newest.values().any(|task| task.outcome.as_ref().is_some_and(|it| it.state != TaskState::Complete))
}
