//! The start of a canary update, and its promotion by an operator.

use swarm_model::{Service, ServiceSpec, UpdateStatus};

use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::orchestrator::canary;
use crate::store::Action;
use crate::views::{ApiError, ServiceView, lookup};

/// Turns a new update into a canary update, unless the containers are the same as in the previous revision.
pub(super) fn with_first_step(update: UpdateStatus, service: &Service, spec: &ServiceSpec) -> UpdateStatus {
    let differs = |old: &ServiceSpec| {
        (&old.task.container, old.task.limits) != (&spec.task.container, spec.task.limits)
    };
    let is_new_version = service.revisions.get(&update.from_revision).is_some_and(|old| differs(old));
    let is_gradual = is_new_version && !update.at_once && !service.spec.stopped;
    match spec.canary.as_ref().and_then(|policy| policy.steps.first()).filter(|_| is_gradual) {
        Some(percent) => canary::status_at_step(&update, *percent, update.started_at),
        None => update,
    }
}

/// Removes an update's canary steps. A stack rollback restores working versions, so it need not wait for them.
pub(super) fn skip_canary_steps(action: &mut Action) {
    if let Action::UpdateService(change) = action
        && let Some(update) = &mut change.update
        && update.state == swarm_model::UpdateState::Updating
        && update.canary.take().is_some()
    {
        "update in progress".clone_into(&mut update.message);
    }
}

#[derive(Debug, Clone)]
pub struct PromoteService(pub String);

impl Command for PromoteService {
    type Response = ServiceView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let service = lookup::service(admission.store, &self.0)?;
        let Some(update) = service.update.as_ref().filter(|_| service.canary_step().is_some()) else {
            return Err(ApiError::FailedPrecondition(format!(
                "service {0} has no canary update to promote; to see its last update: swarmctl explain {0}",
                service.spec.name
            )));
        };
        let update = canary::promoted_status(update, "by an operator");
        let action = Action::SetUpdateStatus { service: service.id, revision: service.revision, update };
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: vec![action],
            claims: Claims { services: vec![service.id], ..Claims::default() },
            subject: CommandSubject::Service(service.id),
        }))
    }
}
