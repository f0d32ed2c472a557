//! Limits a scoped caller's commands to the objects of their own stacks.
//!
//! [`AnyCommand::admit`] runs a command's rule first, also for a dry run and for each part of a deployment. An object
//! outside the scope is *foreign*. It is reported as not found, and no message names it.

pub(super) mod commands;
mod containers;
mod names;
mod references;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use swarm_model::{Scope, Service, ServiceId, Volume, VolumeScope};

use super::{
    Admission, AdmissionDecision, AdmittedCommand, AnyCommand, Command, CommandSubject,
    concurrent_change_error,
};
use crate::store::{Action, Store};
use crate::views::{ApiError, ResourceKind, lookup};

type Labels = BTreeMap<String, String>;
type Verdict = Result<(), ApiError>;

/// Runs only the scope rule of a command, so that the shell can reject a caller before it does any work for them.
#[derive(Debug, Clone)]
pub struct CheckScope(pub Box<AnyCommand>);

impl Command for CheckScope {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, _: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing))
    }
}

/// A scoped caller, and the state against which their command is checked.
pub(super) struct ScopeCheck<'a, 'b> {
    admission: &'a Admission<'b>,
    store: &'a Store,
    scope: &'a Scope,
}

impl<'b> Admission<'b> {
    /// Returns `None` if the caller has no scope.
    pub(super) fn scope_check(&self) -> Option<ScopeCheck<'_, 'b>> {
        Some(ScopeCheck { admission: self, store: self.store, scope: self.caller.scope()? })
    }

    /// Runs `rule` if the caller has a scope.
    pub(super) fn check_scope(&self, rule: impl FnOnce(&ScopeCheck<'_, 'b>) -> Verdict) -> Verdict {
        self.scope_check().map_or(Ok(()), |check| rule(&check))
    }

    pub(super) fn is_foreign(&self, labels: &Labels) -> bool {
        self.caller.scope().is_some_and(|scope| !scope.owns(labels))
    }

    /// Returns e.g. `service web`, or a description without the name if the service is foreign.
    pub(super) fn describe_service(&self, service: &Service) -> String {
        match self.is_foreign(&service.spec.labels) {
            true => "a service outside your scope".to_owned(),
            false => format!("service {}", service.spec.name),
        }
    }
}

impl ScopeCheck<'_, '_> {
    /// Applies the limits that all commands share to the result of a command's admission.
    pub(super) fn finish(
        &self,
        result: Result<AdmissionDecision, ApiError>,
    ) -> Result<AdmissionDecision, ApiError> {
        let mut decision = result.map_err(|error| self.with_own_suggestions(error))?;
        if let AdmissionDecision::Propose(admitted) = &mut decision {
            let only_reads = matches!(admitted.actions[..], [Action::AccessVolume { .. }]);
            if !only_reads && !admitted.claims.services.iter().all(|id| self.owns_service(*id)) {
                return Err(self.denied("the command would change a service outside your scope"));
            }
            // The parts of a deployment have already passed this step.
            if !matches!(admitted.subject, CommandSubject::Deployment { .. }) {
                self.label_new_volumes(admitted)?;
            }
        }
        Ok(decision)
    }

    /// Creates the volumes that mounts would create without labels, so that no other stack can adopt them.
    fn label_new_volumes(&self, admitted: &mut AdmittedCommand) -> Verdict {
        let AdmittedCommand { actions, claims, .. } = admitted;
        for (name, scope) in &claims.new_volumes {
            let is_pending = |scope| self.admission.claims.creates_volume(name, scope);
            if is_pending(VolumeScope::Single) || is_pending(VolumeScope::PerNode) {
                return Err(concurrent_change_error(&format!("volume {name}")));
            }
            if !actions.iter().any(|it| matches!(it, Action::CreateVolume(new) if new.name == *name)) {
                actions.insert(0, Action::CreateVolume(Box::new(Volume::new(name.clone(), *scope))));
            }
        }
        for action in actions {
            if let Action::CreateVolume(volume) = action
                && Scope::owner(&volume.labels).is_none()
            {
                let owner = self.stack_for_name(&volume.name).map(str::to_owned);
                names::add_owner(&mut volume.labels, owner);
            }
        }
        Ok(())
    }

    fn with_own_suggestions(&self, error: ApiError) -> ApiError {
        match error {
            ApiError::NotFound { kind, query, .. } if kind != ResourceKind::Node => {
                let candidates = lookup::similar_names(&query, self.own_names(kind).into_iter());
                ApiError::NotFound { kind, query, candidates }
            }
            ApiError::ForObject { kind, name, source } => {
                self.with_own_suggestions(*source).for_object(kind, &name)
            }
            other => other,
        }
    }

    /// Also finds a removed service, whose tasks may still be stopping.
    fn owns_service(&self, id: ServiceId) -> bool {
        self.store.service_record(id).is_some_and(|record| self.scope.owns(&record.service.spec.labels))
    }

    fn is_foreign(&self, service: &Service) -> bool {
        !self.scope.owns(&service.spec.labels)
    }

    fn denied(&self, reason: &str) -> ApiError {
        let by = self.admission.caller.actor().map_or_else(String::new, |by| format!("you are {by}; "));
        ApiError::Denied(format!("{by}{reason}. Your scope: {}", self.scope))
    }

    /// Rejects a change to an own object that an unscoped operator has given to something foreign.
    fn check_not_shared(&self, kind: ResourceKind, name: &str, is_shared: bool) -> Verdict {
        match is_shared {
            true => Err(self.denied(&format!(
                "{kind} {name} is also used outside your scope, so this change requires an operator without a scope"
            ))),
            false => Ok(()),
        }
    }
}

/// The suggestions are added by [`ScopeCheck::finish`].
fn not_found(kind: ResourceKind, query: &str) -> ApiError {
    ApiError::NotFound { kind, query: lookup::truncate_query(query), candidates: Vec::new() }
}
