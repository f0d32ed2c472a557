//! Decides whether a change of a service gets a revision, and what becomes of its update.

use std::collections::BTreeSet;

use swarm_model::{
    PortMode, PortSpec, Service, ServiceSpec, SystemFields, Timestamp, UpdateState, UpdateStatus,
};

use crate::admission::{Admission, canary, route_access};
use crate::orchestrator::{self, changes_ports};

pub(super) fn next_revision(
    admission: &Admission<'_>,
    service: &Service,
    spec: &ServiceSpec,
    ports: &[PortSpec],
    at_once: bool,
) -> (u64, Option<UpdateStatus>) {
    let is_live_change = admission.store.changes_live(&service.spec, spec);
    let replaces = replaces_tasks(service, spec, ports, is_live_change);
    let ends_kept_tasks = service.spec.labels.kept_revision() > spec.labels.kept_revision();
    let reaches_nodes = replaces || ends_kept_tasks || changes_ports(&service.spec, spec);
    let changes_replicas_live = is_live_change && !spec.is_standalone();
    let is_metadata_only = !reaches_nodes && !changes_replicas_live && is_metadata_revision(service, spec);
    let is_access_only = !reaches_nodes && is_access_revision(service, spec);
    let revision = service.revision + u64::from(reaches_nodes || is_metadata_only || is_access_only);
    let failed_revision = service.update.as_ref().and_then(|it| it.failed_revision);
    let update = match service.update.as_ref().filter(|update| is_paused(update) && !replaces) {
        Some(paused) => {
            let update = UpdateStatus { to_revision: revision, ..paused.clone() };
            let resumes = resumes_update(&service.spec, spec);
            Some(if resumes { resume_update(update, admission.now) } else { update })
        }
        None if is_access_only => continued_update_status(service, admission.now)
            .map(|update| UpdateStatus { to_revision: revision, ..update }),
        None if revision == service.revision => continued_update_status(service, admission.now),
        None if is_metadata_only => Some(UpdateStatus {
            completed_at: Some(admission.now),
            ..UpdateStatus::new(
                UpdateState::Completed,
                dependency_cutoff(service, spec, admission.now),
                "update completed: no task had to be replaced".to_owned(),
                service.revision,
                revision,
            )
        }),
        // A scheduled service uses the new spec at its next run, unless the update is forced.
        None if spec.schedule.is_some() && spec.task.force_update == service.spec.task.force_update => {
            service.update.clone()
        }
        None => admission.new_update_status(service, revision).map(|update| {
            canary::with_first_step(UpdateStatus { at_once, failed_revision, ..update }, service, spec)
        }),
    };
    (revision, update)
}

/// Whether the change needs new tasks: it affects the task spec, host-mode ports, or the need for write leases.
fn replaces_tasks(service: &Service, spec: &ServiceSpec, ports: &[PortSpec], is_live_change: bool) -> bool {
    let host = |ports: &[PortSpec]| -> BTreeSet<PortSpec> {
        ports.iter().filter(|port| port.mode == PortMode::Host).cloned().collect()
    };
    spec.task != service.spec.task && !is_live_change
        || host(ports) != host(&service.ports)
        || spec.is_fenced() != service.spec.is_fenced()
}

pub fn is_paused(update: &UpdateStatus) -> bool {
    matches!(update.state, UpdateState::Paused | UpdateState::RollbackPaused)
}

/// Returns `started_at` for a revision that replaces no task. Updates of dependencies count from that time on.
///
/// Earlier updates of a newly added dependency must not count.
fn dependency_cutoff(service: &Service, spec: &ServiceSpec, now: Timestamp) -> Timestamp {
    let followed = |spec: &ServiceSpec| -> BTreeSet<String> {
        spec.depends_on.iter().filter(|(_, it)| it.restart).map(|(name, _)| name.clone()).collect()
    };
    let now_followed = followed(spec);
    match !now_followed.is_empty() && now_followed.is_subset(&followed(&service.spec)) {
        true => service.update.as_ref().map_or(service.created_at, |update| update.started_at),
        false => now,
    }
}

/// Whether a change that affects no task, e.g. of a label, still gets a revision.
///
/// Without a revision, `service rollback` would also undo the update before the change. The exceptions are a change
/// during an update, which joins that update, and a job, which would run again.
fn is_metadata_revision(service: &Service, spec: &ServiceSpec) -> bool {
    let mut labels = spec.labels.clone();
    labels.set_stopped_slots(service.spec.labels.stopped_slots());
    labels.set_removed_slot(service.spec.labels.removed_slot());
    if labels.has_containers() {
        labels.set_config_hash(service.spec.labels.config_hash());
        labels.set_held(service.spec.is_held());
    }
    orchestrator::has_no_pending_update(service)
        && !spec.mode.is_job()
        && ServiceSpec {
            labels,
            mode: service.spec.mode,
            stopped: service.spec.stopped,
            ..spelled_as(spec, &service.spec)
        } != *service.spec
}

/// Returns `spec` with the Docker spelling of `other`, for comparisons: another spelling is not a change.
fn spelled_as(spec: &ServiceSpec, other: &ServiceSpec) -> ServiceSpec {
    ServiceSpec { docker_as_sent: other.docker_as_sent.clone(), ..spec.clone() }
}

/// Whether a change adds access rules during an update. It joins that update, but with its own revision, so that an
/// automatic rollback can distinguish those rules from the update's own.
fn is_access_revision(service: &Service, spec: &ServiceSpec) -> bool {
    let may_roll_back = |update: &UpdateStatus| {
        update.to_revision == service.revision
            && matches!(update.state, UpdateState::Updating | UpdateState::Paused)
    };
    service.update.as_ref().is_some_and(may_roll_back)
        && !spec.mode.is_job()
        && route_access::adds_access_rules(&service.spec, spec)
}

/// Whether a spec with unchanged tasks resumes a paused update: an identical spec or a changed update or rollback
/// policy does, and so does ignoring its requests. A change of replicas, labels or ports does not.
fn resumes_update(before: &ServiceSpec, spec: &ServiceSpec) -> bool {
    *before == spelled_as(spec, before)
        || before.update != spec.update
        || before.rollback != spec.rollback
        || !before.readiness.ignores_requests && spec.readiness.ignores_requests
}

/// Returns the update status after a change without a new revision. A stopped service's deadline restarts.
fn continued_update_status(service: &Service, now: Timestamp) -> Option<UpdateStatus> {
    let update = service.update.clone()?;
    let is_active = matches!(update.state, UpdateState::Updating | UpdateState::RollbackStarted);
    Some(if is_active && service.spec.stopped { UpdateStatus { started_at: now, ..update } } else { update })
}

/// Resumes a paused update with a new start time, so that the failures that paused it are not counted again.
fn resume_update(update: UpdateStatus, now: Timestamp) -> UpdateStatus {
    let state = match update.state {
        UpdateState::Paused => UpdateState::Updating,
        UpdateState::RollbackPaused => UpdateState::RollbackStarted,
        UpdateState::Updating
        | UpdateState::Completed
        | UpdateState::RollbackStarted
        | UpdateState::RollbackCompleted => return update,
    };
    UpdateStatus { state, started_at: now, ..update }
}
