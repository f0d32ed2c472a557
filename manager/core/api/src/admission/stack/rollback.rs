//! Rolls a stack back to an earlier revision, on request or because a service of a deployment failed.

use std::sync::Arc;

use swarm_model::{
    DesiredState, SecondTry, ServiceSpec, Stack, StackRevision, StackState, StackStatus, Task,
};

use super::rollback_target::{self, RollbackTarget};
use super::trial::has_failed_permanently;
use super::trial::{DeploymentBuilder, FinishOptions};
use crate::admission::{Admission, AdmissionDecision, Command, CommandSubject};
use crate::orchestrator::{TaskRun, has_completed, rollback_repeats_work};
use crate::store::Action;
use crate::views::{ApiError, DeploymentView, lookup};

const MAX_WARNINGS_IN_STATUS: usize = 4;

/// Deploys an earlier revision again as a new revision, with the secret and config versions that it had.
#[derive(Debug, Clone)]
pub struct RollbackStack {
    pub name: String,
    /// The revision to restore. `None` selects the newest earlier revision that succeeded.
    pub to_revision: Option<u64>,
    /// This field and the next two have the same meaning as in [`super::DeployStack`].
    pub version: Option<u64>,
    pub dry_run: bool,
    pub keep_failed: bool,
}

impl Command for RollbackStack {
    type Response = DeploymentView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { name, to_revision, version, dry_run, keep_failed } = self;
        let stack = Arc::clone(lookup::stack(admission.store, &name)?);
        admission.check_stack_version(&name, version)?;
        let RollbackTarget { number, revision, warnings } =
            rollback_target::choose_target(&stack, to_revision)?;
        let mut trial = DeploymentBuilder::new(admission, name);
        trial.warnings = warnings;
        let revision = trial.restore_stack_revision(number, revision, Trigger::Request)?;
        trial.finish(FinishOptions { dry_run, keep_failed, ..FinishOptions::for_deployment(revision) })
    }
}

impl Admission<'_> {
    /// Rolls a stack back after a service of its deployment failed. If that is impossible, marks the stack as failed.
    pub fn roll_back_stack(&mut self, stack: &Stack, reason: String) -> AdmissionDecision {
        self.try_stack_rollback(stack, reason.clone()).unwrap_or_else(|error| {
            let message = format!("{reason}; cannot roll back: {}", swarm_errors::chain(&error));
            record_failure(
                stack,
                &error,
                StackStatus { state: StackState::Failed, message, ..stack.status.clone() },
            )
        })
    }

    /// Deploys the revision that the stack's automatic rollback has undone. If that is impossible, the status says why.
    pub fn retry_stack(&mut self, stack: &Stack) -> AdmissionDecision {
        self.try_stack_retry(stack).unwrap_or_else(|error| {
            let message = format!(
                "{}; cannot try that revision again: {}",
                stack.status.message,
                swarm_errors::chain(&error)
            );
            record_failure(stack, &error, StackStatus { message, second_try: None, ..stack.status.clone() })
        })
    }

    fn try_stack_retry(&mut self, stack: &Stack) -> Result<AdmissionDecision, ApiError> {
        let RollbackTarget { number, revision, .. } =
            rollback_target::choose_target(stack, Some(stack.revision - 1))?;
        let mut trial = DeploymentBuilder::new(self, stack.name.clone());
        let revision = StackRevision {
            rollback_to: None,
            ..trial.restore_stack_revision(number, revision, Trigger::Failure)?
        };
        trial.finish(FinishOptions {
            second_try: Some(SecondTry::Started),
            ..FinishOptions::for_deployment(revision)
        })
    }

    fn try_stack_rollback(
        &mut self,
        stack: &Stack,
        mut reason: String,
    ) -> Result<AdmissionDecision, ApiError> {
        let RollbackTarget { number, revision, .. } = rollback_target::choose_target(
            stack,
            rollback_target::automatic_target_revision(stack, self.storage_in_use()),
        )?;
        let updates = self.store.services_of_stack(stack).filter_map(|it| it.update.as_ref());
        let mut marks =
            updates.filter(|it| it.started_at >= stack.status.since).filter_map(|it| it.second_try);
        let second_try = marks.find(|it| *it == SecondTry::Allowed);
        let mut trial = DeploymentBuilder::new(self, stack.name.clone());
        // An automatic rollback runs with the deployer's privileges, but is recorded without an author.
        let revision =
            StackRevision { by: None, ..trial.restore_stack_revision(number, revision, Trigger::Failure)? };
        // No client receives the warnings of an automatic rollback, so the stack's status shows them.
        for warning in trial.warnings.iter().take(MAX_WARNINGS_IN_STATUS) {
            if !reason.contains(warning) {
                reason.extend(["; ", warning]);
            }
        }
        trial.finish(FinishOptions {
            failure: Some(reason),
            second_try,
            ..FinishOptions::for_deployment(revision)
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    Request,
    Failure,
}

impl DeploymentBuilder<'_, '_> {
    fn restore_stack_revision(
        &mut self,
        to: u64,
        old: &StackRevision,
        trigger: Trigger,
    ) -> Result<StackRevision, ApiError> {
        self.admission.check_scope(|check| check.check_revision(&self.stack, old))?;
        self.is_rollback = true;
        let mut services: Vec<ServiceSpec> =
            old.services.values().map(|spec| restored_spec(spec, old, self.admission)).collect();
        if trigger == Trigger::Failure {
            self.keep_access_rules(to, &mut services);
        }
        let storage = self.storage_in_use();
        self.warnings.extend(storage.restore_stack(&self.stack, &mut services)?);
        let current = self.store.stack(&self.stack).and_then(|stack| stack.current_revision());
        let volumes = storage.stack_volumes(&old.volumes, &current.map_or(old, |it| it).volumes, &services);
        self.remove_services(&services, |_| false)?;
        let networks = self.deploy_networks(old.networks.values().cloned().collect())?;
        let mut volumes = self.deploy_volumes(volumes)?;
        self.protect_volumes(&mut volumes, &mut services)?;
        let files = self.restore_files(&old.files, &services);
        self.restore_backups(&old.backups);
        let deliveries = self.restore_deliveries(to, &mut services);
        // The restored specs already name their file versions, so no versions are passed.
        let services = self.deploy_services(services, &[])?;
        // A kept access rule may need a secret that the restored revision did not have.
        let files = self.with_kept_files(files);
        Ok(StackRevision {
            services,
            networks,
            volumes,
            files,
            project: swarm_model::ProjectRecord { deliveries, ..old.project.clone() },
            rollback_to: Some(to),
            ..self.new_revision()
        })
    }
}

/// Returns the spec that a rollback deploys for a service.
///
/// A one-shot service keeps its current spec: migrations of an older version may reject the newer database. A rollback
/// starts no service, and stops only a one-shot service that would keep retrying the abandoned version.
fn restored_spec(old: &ServiceSpec, revision: &StackRevision, admission: &Admission<'_>) -> ServiceSpec {
    let store = admission.store;
    let Some(service) = store.service_by_name(&old.name) else {
        // The service was removed after that revision. A one-shot service has already run, so it is restored stopped.
        let stopped = old.schedule.is_none() && old.is_declared_one_shot(revision.services.values());
        return ServiceSpec { stopped, ..old.clone() };
    };
    let tasks = || store.tasks_of_service(service.id).map(|task| &**task);
    if has_completed(service, tasks()) {
        return (*service.spec).clone();
    }
    if !rollback_repeats_work(service, tasks().map(TaskRun::from_task)) {
        return ServiceSpec { stopped: service.spec.stopped, ..old.clone() };
    }
    let is_first_try = |task: &Task| {
        let was_started = task.is_live() && task.desired == DesiredState::Running && task.node.is_some();
        let in_place = (admission.task_status)(task).and_then(|it| it.restarts).map_or(0, |it| it.count);
        was_started && task.revision == service.revision && task.restarts == 0 && in_place == 0
    };
    let stops = old.task != service.spec.task
        && !tasks().any(is_first_try)
        && !has_failed_permanently(service, store);
    ServiceSpec { stopped: service.spec.stopped || stops, ..(*service.spec).clone() }
}

/// Stores `status`, unless the next attempt may succeed.
fn record_failure(stack: &Stack, error: &ApiError, status: StackStatus) -> AdmissionDecision {
    if is_transient(error) {
        return AdmissionDecision::AlreadyDone(CommandSubject::Nothing);
    }
    let (stack, version) = (stack.name.clone(), stack.version);
    AdmissionDecision::propose_one(Action::SetStackStatus { stack, version, status }, CommandSubject::Nothing)
}

/// Whether the error comes from a concurrent change, so that the next attempt may succeed.
fn is_transient(error: &ApiError) -> bool {
    match error {
        ApiError::Unavailable(_) => true,
        ApiError::ForObject { source, .. } => is_transient(source),
        _ => false,
    }
}
