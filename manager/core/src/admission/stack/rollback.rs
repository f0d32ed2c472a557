//! The way back to an earlier revision: asked for, or because a service of a deployment failed.

use std::error::Error;
use std::sync::Arc;

use swarm_model::{DesiredState, Service, ServiceSpec, Stack, StackRevision, StackState, StackStatus, Task};

use super::trial::{Ending, Trial};
use crate::admission::{Admission, Command, Decision, Subject};
use crate::orchestrator::did_its_work;
use crate::store::Action;
use crate::views::{ApiError, DeploymentView, lookup};

/// Deploys an earlier revision again, as a new one. Its secrets and configs are as they were.
#[derive(Debug, Clone)]
pub struct RollbackStack {
    pub name: String,
    /// `None`: the one before.
    pub to_revision: Option<u64>,
    /// As those of [`super::DeployStack`].
    pub version: Option<u64>,
    pub dry_run: bool,
    pub keep_failed: bool,
}

impl Command for RollbackStack {
    type Answer = DeploymentView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<Decision, ApiError> {
        let Self { name, to_revision, version, dry_run, keep_failed } = self;
        let stack = Arc::clone(lookup::stack(admission.store, &name)?);
        admission.check_stack_version(&name, version)?;
        let (to, revision) = target(&stack, to_revision)?;
        let mut trial = Trial::new(admission, name);
        let revision = trial.return_to(to, revision)?;
        trial.end(Ending { dry_run, keep_failed, ..Ending::of(revision) })
    }
}

impl Admission<'_> {
    /// The way back to what worked, after a service of the deployment failed. Where there is none, it is noted as failed.
    pub(crate) fn go_back(&mut self, stack: &Stack, reason: String) -> Decision {
        self.way_back(stack, reason.clone()).unwrap_or_else(|error| {
            if is_over_soon(&error) {
                return Decision::AlreadyDone(Subject::Nothing);
            }
            let message = format!("{reason}; cannot roll back: {}", in_full(&error));
            let status = StackStatus { state: StackState::Failed, message, ..stack.status.clone() };
            let (stack, version) = (stack.name.clone(), stack.version);
            Decision::one(Action::SetStackStatus { stack, version, status }, Subject::Nothing)
        })
    }

    fn way_back(&mut self, stack: &Stack, reason: String) -> Result<Decision, ApiError> {
        let (to, revision) = target(stack, stack.proven)?;
        let mut trial = Trial::new(self, stack.name.clone());
        let revision = trial.return_to(to, revision)?;
        trial.end(Ending { failure: Some(reason), ..Ending::of(revision) })
    }
}

impl Trial<'_, '_> {
    fn return_to(&mut self, to: u64, old: &StackRevision) -> Result<StackRevision, ApiError> {
        // What did its work is not done again: migrations of an older version refuse the newer database. Nor is one broken off.
        let stays = |service: &&Arc<Service>| {
            let tasks = || self.store.tasks_of_service(service.id).map(|task| &**task);
            did_its_work(service, tasks()) || tasks().any(|task| is_at_work(service, task))
        };
        let present = |name: &String| self.store.service_called(name).filter(stays);
        let wanted =
            old.services.iter().map(|(name, spec)| present(name).map_or(spec, |service| &service.spec));
        // A rollback neither stops nor starts a service.
        let is_stopped = |name: &str| self.store.service_called(name).is_some_and(|it| it.spec.stopped);
        let services: Vec<ServiceSpec> =
            wanted.map(|spec| ServiceSpec { stopped: is_stopped(&spec.name), ..(**spec).clone() }).collect();
        self.remove_services(&services, |_| false)?;
        let networks = self.networks(old.networks.values().cloned().collect())?;
        let volumes = self.volumes(old.volumes.values().cloned().collect())?;
        // Services name the versions that they had.
        let services = self.services(services, &[])?;
        let files = old.files.clone();
        Ok(StackRevision { services, networks, volumes, files, back_to: Some(to), ..self.new_revision() })
    }
}

/// Whether it is the first try of a job that runs once, and was told to start.
fn is_at_work(service: &Service, task: &Task) -> bool {
    let runs_once = service.spec.mode.is_job() && service.spec.schedule.is_none();
    let was_started = task.is_live() && task.desired == DesiredState::Running && task.node.is_some();
    runs_once && was_started && task.revision == service.revision && task.restarts == 0
}

/// Somebody else changes something of it at this moment: the next look finds the way free.
fn is_over_soon(error: &ApiError) -> bool {
    match error {
        ApiError::Unavailable(_) => true,
        ApiError::Part { source, .. } => is_over_soon(source),
        _ => false,
    }
}

/// With its sources.
fn in_full(error: &dyn Error) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

fn target(stack: &Stack, asked: Option<u64>) -> Result<(u64, &StackRevision), ApiError> {
    let name = &stack.name;
    let kept = || {
        let known = stack.revisions.keys().filter(|known| **known != stack.revision).map(u64::to_string);
        let known: Vec<String> = known.collect();
        if known.is_empty() { "none".to_owned() } else { known.join(", ") }
    };
    if stack.status.state == StackState::Removing {
        return Err(ApiError::FailedPrecondition(format!("stack {name} is being removed; deploy it again")));
    }
    let went_back = stack.current().and_then(|current| current.back_to);
    if let (None, Some(before)) = (asked, went_back) {
        return Err(ApiError::FailedPrecondition(format!(
            "stack {name} was already rolled back to revision {before}; to roll back again, specify \
             a revision: swarmctl stack rollback --to REVISION {name} (available revisions: {})",
            kept()
        )));
    }
    let last = || stack.revisions.range(..stack.revision).next_back().map(|(before, _)| *before);
    let proven = stack.proven.filter(|proven| *proven < stack.revision);
    let Some(to) = asked.or(proven).or_else(last) else {
        return Err(ApiError::FailedPrecondition(format!(
            "stack {name} has no earlier revision to roll back to"
        )));
    };
    match stack.revisions.get(&to) {
        Some(revision) => Ok((to, revision)),
        None => Err(ApiError::FailedPrecondition(format!(
            "cannot roll back stack {name} to revision {to}; available revisions: {}",
            kept()
        ))),
    }
}
