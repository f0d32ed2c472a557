//! Manual and automatic service rollbacks: the revision to restore, and the resulting spec.

use std::sync::Arc;

use swarm_model::{
    FieldChange, PortSpec, Route, Service, ServiceSpec, Task, TaskState, UpdateState, UpdateStatus,
};

use super::data_rule::rollback::kept_storage_warnings;
use super::ports::assign_ports;
use super::proxy_ports::takes_proxy_node;
use super::service::{UpdateService, check_version, propose_update};
use super::{
    Admission, AdmissionDecision, AdmittedCommand, Command, CommandSubject, PendingClaims, StorageInUse,
    route_access, routes,
};
use crate::store::{ServiceUpdate, Store, changed_fields};
use crate::views::{ApiError, ServiceView, lookup};

/// Restores an earlier revision as a new revision.
#[derive(Debug, Clone)]
pub struct RollbackService {
    pub service: String,
    pub version: u64,
    /// `None` selects the revision that the last update started from.
    pub to_revision: Option<u64>,
}

impl Command for RollbackService {
    type Response = ServiceView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let service = lookup::service(admission.store, &self.service)?;
        check_version(service, self.version)?;
        if let Some(spec) = overwritten_job_spec(service).filter(|_| self.to_revision.is_none()) {
            let update =
                UpdateService { service: self.service, version: self.version, spec, all_at_once: false };
            return update.admit(admission);
        }
        let to = rollback_target(service, self.to_revision)?;
        if self.to_revision.is_none() {
            check_revision_worked(admission.store, service, to)?;
        }
        let old = service.revisions.get(&to).ok_or_else(|| unknown_revision_error(service, to))?;
        let spec = admission.storage_in_use().rollback_spec(service, old);
        admission.storage_in_use().check_privileges(old, &spec)?;
        let warnings = kept_storage_warnings(&restored_spec(service, old), &spec);
        if spec == service.spec {
            return Err(storage_only_error(service, to, &warnings));
        }
        admission.check_host_access(&spec, Some(service))?;
        let ports = admission.check_and_assign_ports(&spec, service)?;
        let replicas = match old.mode.slot_count().zip(service.spec.mode.slot_count()) {
            Some((then, now)) if then != now => {
                format!("; the number of replicas stays {now} (it was {then})")
            }
            Some(_) | None => String::new(),
        };
        let canary_update = service.update.as_ref().filter(|_| service.canary_weight().is_some());
        let status = UpdateStatus {
            canary: canary_update.and_then(|it| it.canary),
            failed_revision: service.update.as_ref().and_then(|it| it.failed_revision),
            ..UpdateStatus::new(
                UpdateState::RollbackStarted,
                admission.now,
                format!("manual rollback to revision {to}{replicas}"),
                service.revision,
                service.revision + 1,
            )
        };
        let mut update = rollback_update(service, spec, ports, status);
        if update.spec.schedule.is_some() {
            // A scheduled job starts no update: it uses the restored spec at its next run.
            update.update = service.update.clone();
        }
        admission.pin_file_versions(&mut update.spec)?;
        let mut decision = propose_update(admission, service, update);
        if let AdmissionDecision::Propose(AdmittedCommand {
            subject: CommandSubject::UpdatedService { warnings: all, .. },
            ..
        }) = &mut decision
        {
            all.extend(warnings);
        }
        Ok(decision)
    }
}

impl RollbackService {
    /// The spec that a rollback without a revision would restore.
    pub fn previous_spec(service: &Service) -> Option<Arc<ServiceSpec>> {
        overwritten_job_spec(service).or_else(|| {
            Some(restored_spec(service, service.revisions.get(&rollback_target(service, None).ok()?)?))
        })
    }

    /// The changes since the previous kept revision, limited to the settings that a rollback restores.
    pub fn revision_changes(service: &Service, revision: u64) -> Vec<FieldChange> {
        let mut specs =
            service.revisions.range(..=revision).rev().map(|(_, spec)| restored_spec(service, spec));
        match (specs.next(), specs.next()) {
            (Some(after), Some(before)) => changed_fields(&before, &after),
            _ => Vec::new(),
        }
    }
}

/// Returns the job's spec before its last change, if that change got no revision. A revision would have run the job.
pub(super) fn overwritten_job_spec(service: &Service) -> Option<Arc<ServiceSpec>> {
    // Formats before 16 have only the spec before the last update.
    let before = service.overwritten_job_spec.as_ref().or(service.replaced_spec.as_ref())?;
    (before.mode.is_job() && before.differs_for_rollback(&service.spec))
        .then(|| restored_spec(service, before))
}

/// Returns the requested revision, or else the revision that the last update started from, which is known to have
/// worked. After a rollback there is no default: the abandoned revision is restored only if it is named.
pub(super) fn rollback_target(service: &Service, requested: Option<u64>) -> Result<u64, ApiError> {
    let before = match (requested, &service.update) {
        (Some(_), _) => requested,
        (None, None) => service.revisions.range(..service.revision).next_back().map(|(before, _)| *before),
        (None, Some(update)) => match update.state {
            UpdateState::Updating | UpdateState::Paused | UpdateState::Completed => {
                Some(update.from_revision)
            }
            UpdateState::RollbackStarted | UpdateState::RollbackPaused | UpdateState::RollbackCompleted => {
                return Err(already_rolled_back_error(service, update.from_revision));
            }
        },
    };
    let before = before.filter(|before| *before != service.revision).ok_or_else(|| {
        let name = &service.spec.name;
        ApiError::FailedPrecondition(format!("service {name:?} has no earlier revision to roll back to"))
    })?;
    let Some(spec) = service.revisions.get(&before) else {
        return Err(unknown_revision_error(service, before));
    };
    if restored_spec(service, spec) == service.spec {
        let name = &service.spec.name;
        let reason = format!("service {name:?} already matches revision {before}; nothing was changed");
        return Err(ApiError::FailedPrecondition(reason));
    }
    Ok(before)
}

/// Rejects replacing a completed update with a revision in which no task worked. That can happen because no update
/// verifies a service's first revision, and an update with the failure action `continue` completes despite failures.
fn check_revision_worked(store: &Store, service: &Service, to: u64) -> Result<(), ApiError> {
    let is_completed = service.update.as_ref().is_some_and(|update| update.state == UpdateState::Completed);
    let Some(spec) = service.revisions.get(&to).filter(|_| is_completed) else { return Ok(()) };
    let tasks = || store.tasks_of_service(service.id).filter(|task| task.revision == to);
    let may_have_worked = |task: &Arc<Task>| {
        task.outcome.as_ref().is_none_or(|outcome| {
            outcome.state == TaskState::Complete
                || outcome.ran_since.is_some_and(|since| outcome.at.since(since) >= spec.update.monitor)
        })
    };
    let outcomes = tasks().filter_map(|task| task.outcome.as_ref());
    let failures =
        outcomes.filter(|outcome| matches!(outcome.state, TaskState::Failed | TaskState::Rejected));
    let Some(failure) = failures.max_by_key(|outcome| outcome.at).filter(|_| !tasks().any(may_have_worked))
    else {
        return Ok(());
    };
    let name = &service.spec.name;
    Err(ApiError::FailedPrecondition(format!(
        "the previous revision of service {name:?}, {to}, failed: {}; to roll back anyway, specify a revision: \
         swarmctl service rollback --to REVISION {name} (available revisions: {})",
        failure.reason,
        available_revisions(service)
    )))
}

fn already_rolled_back_error(service: &Service, from: u64) -> ApiError {
    let name = &service.spec.name;
    ApiError::FailedPrecondition(format!(
        "service {name:?} was already rolled back from revision {from}; to roll back again, specify \
         a revision: swarmctl service rollback --to REVISION {name} (available revisions: {})",
        available_revisions(service)
    ))
}

fn storage_only_error(service: &Service, to: u64, warnings: &[String]) -> ApiError {
    let keeps_ports: String = warnings.iter().flat_map(|warning| [warning, "; "]).collect();
    ApiError::FailedPrecondition(format!(
        "revision {to} of service {0} differs only in where data is stored, so nothing was changed: {keeps_ports}to mount \
         other storage, run: swarmctl service update --mount-add source=VOLUME,target=PATH {0}",
        service.spec.name
    ))
}

/// Builds the update that restores `spec`. It gets a new revision number, so that revision numbers only increase.
fn rollback_update(
    service: &Service,
    spec: Arc<ServiceSpec>,
    ports: Vec<PortSpec>,
    status: UpdateStatus,
) -> ServiceUpdate {
    ServiceUpdate {
        service: service.id,
        base: service.version,
        spec,
        revision: service.revision + 1,
        ports,
        update: Some(status),
    }
}

/// Returns an earlier spec with the current number of replicas. A rollback neither stops nor starts a service.
fn restored_spec(service: &Service, old: &Arc<ServiceSpec>) -> Arc<ServiceSpec> {
    let ServiceSpec { mode, stopped, .. } = *service.spec;
    if (old.mode, old.stopped) == (mode, stopped) {
        return Arc::clone(old);
    }
    Arc::new(ServiceSpec { mode, stopped, ..(**old).clone() })
}

/// Builds the rollback for an update's failure action. If another service has since taken a port or route of that
/// revision, the current ports or routes are kept, because restoring a working version matters more.
pub fn automatic_rollback(
    storage: StorageInUse<'_>,
    claims: &PendingClaims,
    service: &Service,
    to: u64,
    status: UpdateStatus,
) -> Option<ServiceUpdate> {
    let (store, spec) = (storage.store, storage.rollback_spec(service, service.revisions.get(&to)?));
    let ports = assign_ports(store, claims, &|_| None, &spec.ports, Some(service));
    let keeps_ports = ports.is_err();
    let mut update = rollback_update(service, spec, ports.unwrap_or_else(|_| service.ports.clone()), status);
    if keeps_ports {
        Arc::make_mut(&mut update.spec).ports = service.spec.ports.clone();
    }
    let routes = restored_routes(store, claims, service, to, &update.spec);
    Arc::make_mut(&mut update.spec).routes = routes;
    // The earlier ports or constraints must not take a node from the HTTP proxy.
    let stops_proxy = |it: &ServiceUpdate| takes_proxy_node(store, claims, &it.spec, &it.ports);
    if stops_proxy(&update) {
        update.ports.clone_from(&service.ports);
        Arc::make_mut(&mut update.spec).ports.clone_from(&service.spec.ports);
    }
    if stops_proxy(&update) {
        let constraints = &mut Arc::make_mut(&mut update.spec).task.placement.constraints;
        constraints.clone_from(&service.spec.task.placement.constraints);
    }
    Some(update)
}

/// Returns the routes for an automatic rollback to revision `to`, which `spec` restores. No address is less protected
/// than in that revision.
fn restored_routes(
    store: &Store,
    claims: &PendingClaims,
    service: &Service,
    to: u64,
    spec: &ServiceSpec,
) -> Vec<Route> {
    let others = store.services().filter(|it| it.id != service.id);
    let others: Vec<&Route> = others.flat_map(|it| &it.spec.routes).collect();
    // A missing auth service or password file is no obstacle, because the proxy closes such a route.
    let mut checked = spec.clone();
    for route in &mut checked.routes {
        (route.rules.basic_auth, route.rules.forward_auth) = (None, None);
    }
    let mut routes = spec.routes.clone();
    if routes::check(store, claims, &checked, Some(service)).is_err() {
        routes.clone_from(&service.spec.routes);
        route_access::protect(&mut routes, &spec.routes, &others);
    }
    let history: Vec<_> = service.revisions.range(to..).map(|(_, spec)| vec![&**spec]).collect();
    let added = route_access::separately_added_rules(&history, &[&service.spec]);
    route_access::protect(&mut routes, &added, &others);
    routes
}

fn unknown_revision_error(service: &Service, revision: u64) -> ApiError {
    ApiError::FailedPrecondition(format!(
        "cannot roll back service {:?} to revision {revision}; available revisions: {}",
        service.spec.name,
        available_revisions(service)
    ))
}

fn available_revisions(service: &Service) -> String {
    let known: Vec<String> =
        service.revisions.keys().filter(|known| **known != service.revision).map(u64::to_string).collect();
    if known.is_empty() { "none".to_owned() } else { known.join(", ") }
}
