//! The scope rule of each command, as listed in `admission/any.rs`. A rule may replace a query with the ID of an own
//! object, and add the owner label to a new object.

use std::sync::Arc;

use swarm_model::{BackupSchedule, FileKind, FileObject, Service, ServiceSpec, StackRevision, Verb};

use super::names::add_owner;
use super::{CheckScope, ScopeCheck, Verdict, not_found};
use crate::admission::access_volume::{AccessVolume, RecordFailedVolumeAccess, VolumeAccessKind};
use crate::admission::autoscale::WakeService;
use crate::admission::backup::{RecordBackup, SetBackups};
use crate::admission::canary::PromoteService;
use crate::admission::certificates::RenewCertificate;
use crate::admission::file::{CreateFile, RemoveFile, UpdateFile};
use crate::admission::hold::{AcceptMixedData, HoldVolumes, UpdateHold};
use crate::admission::move_volume::MoveVolume;
use crate::admission::network::{CreateNetwork, RemoveNetwork};
use crate::admission::relocate::RelocateService;
use crate::admission::remove_volume::{RemoveCopy, RemoveVolume};
use crate::admission::rollback::{RollbackService, overwritten_job_spec, rollback_target};
use crate::admission::service::{CreateService, RemoveService, UpdateService};
use crate::admission::stack::{DeployStack, RemoveStack, RollbackStack, StackSpec};
use crate::admission::task_access::RecordTaskAccess;
use crate::admission::volume::{CreateVolume, UpdateVolume};
use crate::views::{ApiError, ResourceKind, lookup};

/// The rule for a command that changes the cluster itself.
pub fn deny<C>(check: &ScopeCheck<'_, '_>, _: &mut C) -> Verdict {
    Err(check.denied("this command changes the whole cluster, so it requires an operator without a scope"))
}

/// The rule for a command whose own `admit` applies the scope, or that affects only the caller's account.
pub fn checked_by_command<C>(_: &ScopeCheck<'_, '_>, _: &mut C) -> Verdict {
    Ok(())
}

pub fn check_scope(check: &ScopeCheck<'_, '_>, command: &mut CheckScope) -> Verdict {
    command.0.apply_scope_rule(check)
}

pub fn create_service(check: &ScopeCheck<'_, '_>, command: &mut CreateService) -> Verdict {
    let CreateService { spec, request_id } = command;
    check.check_service(spec, None)?;
    let id = request_id.map(swarm_model::ServiceId);
    match id.filter(|id| check.store.service_record(*id).is_some() && !check.owns_service(*id)) {
        Some(id) => Err(ApiError::FailedPrecondition(format!(
            "cannot create the service: request ID {id} was already used; use a new ID"
        ))),
        None => Ok(()),
    }
}

pub fn update_service(check: &ScopeCheck<'_, '_>, command: &mut UpdateService) -> Verdict {
    let UpdateService { service, spec, version: _, all_at_once: _ } = command;
    check.check_service(spec, Some(check.service(service)?))
}

/// An earlier revision is checked like a new spec, because an unscoped operator may have taken its access away since.
pub fn rollback_service(check: &ScopeCheck<'_, '_>, command: &mut RollbackService) -> Verdict {
    let RollbackService { service, to_revision, version: _ } = command;
    let service = check.service(service)?;
    // The command itself reports a missing revision.
    let old = match overwritten_job_spec(service).filter(|_| to_revision.is_none()) {
        None => service.revisions.get(&rollback_target(service, *to_revision)?).cloned(),
        overwritten => overwritten,
    };
    let Some(old) = &old else { return Ok(()) };
    if !check.scope.owns(&old.labels) {
        return Err(check.denied("that revision is from a time when the service was outside your scope"));
    }
    check.check_service(&mut check.admission.storage_in_use().rollback_spec(service, old), Some(service))
}

pub fn promote_service(check: &ScopeCheck<'_, '_>, command: &mut PromoteService) -> Verdict {
    check.resolve(ResourceKind::Service, &mut command.0)
}

pub fn wake_service(check: &ScopeCheck<'_, '_>, command: &mut WakeService) -> Verdict {
    check.resolve(ResourceKind::Service, &mut command.0)
}

pub fn relocate_service(check: &ScopeCheck<'_, '_>, command: &mut RelocateService) -> Verdict {
    let RelocateService { service, slots: _ } = command;
    let service = check.service(service)?;
    check.check_control(service)?;
    let is_shared =
        check.store.linked_volumes(&service.spec).iter().any(|it| check.check_volume(it).is_err());
    check.check_not_shared(ResourceKind::Service, &service.spec.name, is_shared)
}

pub fn remove_service(check: &ScopeCheck<'_, '_>, command: &mut RemoveService) -> Verdict {
    check.check_no_foreign_sidecar(&check.service(&mut command.0)?.spec.name)
}

pub fn access_task(check: &ScopeCheck<'_, '_>, command: &mut RecordTaskAccess) -> Verdict {
    let RecordTaskAccess { task: id, verb, command: _ } = command;
    let task = check.store.task(*id).filter(|task| check.owns_service(task.service));
    let found = task.and_then(|task| Some((task, &check.store.service_record(task.service)?.service)));
    let (task, service) = found.ok_or_else(|| not_found(ResourceKind::Task, &id.to_string()))?;
    // Killing a task gives no access to it.
    let is_allowed =
        *verb == Verb::Kill || check.store.spec_of(task).is_some_and(|spec| check.check_access(spec).is_ok());
    if is_allowed { Ok(()) } else { Err(check.control_error(service)) }
}

/// Renewing a host's certificate also renews the wildcard certificate that covers the host.
pub fn renew_certificate(check: &ScopeCheck<'_, '_>, command: &mut RenewCertificate) -> Verdict {
    let host = command.0.to_ascii_lowercase();
    let is_own = |host: &str| {
        let mut services = check.store.services_of_host(host).peekable();
        services.peek().is_some() && services.all(|it| !check.is_foreign(it))
    };
    match is_own(&host) && check.store.covering_wildcard(&host).is_none_or(|it| is_own(&it)) {
        true => Ok(()),
        false => Err(check.denied(&format!(
            "you can renew the certificate of {:?} only if your routes use it, and no others do",
            lookup::truncate_query(&host)
        ))),
    }
}

pub fn create_file(check: &ScopeCheck<'_, '_>, command: &mut CreateFile) -> Verdict {
    let CreateFile { kind, name, labels, content: _, is_template: _ } = command;
    let owner = check.check_identity(check.file_kind(*kind)?, (name, labels), None)?;
    add_owner(labels, owner);
    Ok(())
}

/// New content passes [`ScopeCheck::check_file_users`] later, as that of a deployment does.
pub fn update_file(check: &ScopeCheck<'_, '_>, command: &mut UpdateFile) -> Verdict {
    let UpdateFile { kind, file, labels, version: _, content: _, signal: _ } = command;
    let file = check.file(*kind, file)?;
    let owner =
        check.check_identity((*kind).into(), (&file.name, labels), Some((&file.name, &file.labels)))?;
    add_owner(labels, owner);
    Ok(())
}

pub fn remove_file(check: &ScopeCheck<'_, '_>, command: &mut RemoveFile) -> Verdict {
    let RemoveFile { kind, file } = command;
    check.check_file_users(check.file(*kind, file)?)
}

pub fn create_network(check: &ScopeCheck<'_, '_>, command: &mut CreateNetwork) -> Verdict {
    let spec = &mut command.0;
    let owner = check.check_identity(ResourceKind::Network, (&spec.name, &spec.labels), None)?;
    add_owner(&mut spec.labels, owner);
    Ok(())
}

pub fn remove_network(check: &ScopeCheck<'_, '_>, command: &mut RemoveNetwork) -> Verdict {
    check.resolve(ResourceKind::Network, &mut command.0)?;
    let network = lookup::network(check.store, &command.0)?;
    let name = &network.spec.name;
    let is_shared = check.store.services_on_network(name).any(|it| check.is_foreign(it))
        || check.store.tasks_on_network(network.id).any(|(_, task)| !check.owns_service(task.service));
    check.check_not_shared(ResourceKind::Network, name, is_shared)
}

pub fn create_volume(check: &ScopeCheck<'_, '_>, command: &mut CreateVolume) -> Verdict {
    // Driver options require the admin role, which no scoped caller has.
    let CreateVolume { name, labels, scope: _, warm_copies: _, driver_options: _ } = command;
    let owner = check.check_identity(ResourceKind::Volume, (name, labels), None)?;
    // Repeating the request for an existing volume must yield the same labels.
    if check.store.volume(name).is_none_or(|it| it.labels != *labels) {
        add_owner(labels, owner);
    }
    Ok(())
}

pub fn update_volume(check: &ScopeCheck<'_, '_>, command: &mut UpdateVolume) -> Verdict {
    check.check_linked_volumes(&command.name)
}

pub fn move_volume(check: &ScopeCheck<'_, '_>, command: &mut MoveVolume) -> Verdict {
    check.check_linked_volumes(&command.volume)
}

pub fn remove_volume(check: &ScopeCheck<'_, '_>, command: &mut RemoveVolume) -> Verdict {
    check.check_volume(&command.name)
}

pub fn remove_copy(check: &ScopeCheck<'_, '_>, command: &mut RemoveCopy) -> Verdict {
    check.check_volume(&command.volume)
}

pub fn access_volume(check: &ScopeCheck<'_, '_>, command: &mut AccessVolume) -> Verdict {
    let AccessVolume { volume, access, node: _, target: _, hold: _ } = command;
    match access {
        VolumeAccessKind::Export | VolumeAccessKind::BackUp => {
            check.check_own(ResourceKind::Volume, volume)?
        }
        VolumeAccessKind::Import | VolumeAccessKind::Restore => check.check_volume(volume)?,
    }
    check.check_no_host_path(volume)
}

pub fn record_failed_volume_access(
    check: &ScopeCheck<'_, '_>,
    command: &mut RecordFailedVolumeAccess,
) -> Verdict {
    check.check_own(ResourceKind::Volume, &command.volume)
}

/// A new schedule passes [`ScopeCheck::check_schedule`] later, as that of a deployment does.
pub fn set_backups(check: &ScopeCheck<'_, '_>, command: &mut SetBackups) -> Verdict {
    check.check_own(ResourceKind::Volume, &command.volume)
}

pub fn record_backup(check: &ScopeCheck<'_, '_>, command: &mut RecordBackup) -> Verdict {
    check.check_own(ResourceKind::Volume, &command.volume)
}

/// Checks the objects that the deployment would create or take over. Each part passes its own rule later.
pub fn deploy_stack(check: &ScopeCheck<'_, '_>, command: &mut DeployStack) -> Verdict {
    let DeployStack {
        spec: StackSpec { name, services, networks, volumes, files },
        // These select among the stack's own services and volumes, and ignore other names.
        keep_removed: _,
        keep_services: _,
        backups: _,
        client: _,
        // A preview has no access to the stack that it previews.
        preview: _,
        version: _,
        dry_run: _,
        keep_failed: _,
    } = &*command;
    check.check_stack_name(name)?;
    let services = services.iter().map(|it| Ok((ResourceKind::Service, &it.name)));
    let networks = networks.iter().map(|it| Ok((ResourceKind::Network, &it.name)));
    let volumes = volumes.iter().map(|it| Ok((ResourceKind::Volume, &it.name)));
    let files = files.iter().map(|it| check.file_kind(it.kind).map(|kind| (kind, &it.name)));
    let mut objects = services.chain(networks).chain(volumes).chain(files);
    objects.try_for_each(|it| it.and_then(|(kind, object)| check.check_name(kind, object, Some(name))))
}

/// The restored revision passes [`ScopeCheck::check_revision`] later, as that of an automatic rollback does.
pub fn rollback_stack(check: &ScopeCheck<'_, '_>, command: &mut RollbackStack) -> Verdict {
    check.check_own_stack(&command.name)
}

/// The copy's deployment passes [`deploy_stack`] later.
pub fn verify_stack(
    check: &ScopeCheck<'_, '_>,
    command: &mut crate::admission::stack::VerifyStack,
) -> Verdict {
    check.check_own_stack(&command.name)
}

pub fn remove_stack(check: &ScopeCheck<'_, '_>, command: &mut RemoveStack) -> Verdict {
    check.check_own_stack(&command.name)
}

impl<'a> ScopeCheck<'a, '_> {
    /// An undo holds volumes that it has yet to create.
    pub(in crate::admission) fn check_holdable(&self, name: &str) -> Verdict {
        self.check_name(ResourceKind::Volume, name, None)?;
        if self.ownership(ResourceKind::Volume, name).is_some() { self.check_volume(name) } else { Ok(()) }
    }

    fn service(&self, query: &mut String) -> Result<&'a Service, ApiError> {
        self.resolve(ResourceKind::Service, query)?;
        Ok(lookup::service(self.store, query)?)
    }

    fn check_service(&self, spec: &mut Arc<ServiceSpec>, current: Option<&Service>) -> Verdict {
        let before = current.map(|it| (it.spec.name.as_str(), &it.spec.labels));
        let owner = self.check_identity(ResourceKind::Service, (&spec.name, &spec.labels), before)?;
        if owner.is_some() {
            add_owner(&mut Arc::make_mut(spec).labels, owner);
        }
        if let Some((name, _)) = before.filter(|(name, _)| *name != spec.name) {
            self.check_no_foreign_sidecar(name)?;
        }
        self.check_spec(spec, current)
    }

    fn file_kind(&self, kind: FileKind) -> Result<ResourceKind, ApiError> {
        match kind {
            FileKind::Secret | FileKind::Config => Ok(kind.into()),
            FileKind::Registry => {
                Err(self.denied("all stacks share the registry logins, so you cannot change them"))
            }
        }
    }

    fn file(&self, kind: FileKind, query: &mut String) -> Result<&'a FileObject, ApiError> {
        self.resolve(self.file_kind(kind)?, query)?;
        Ok(lookup::file(self.store, kind, query)?)
    }

    /// Checks that no foreign service or backup schedule reads the secret or config.
    pub(in crate::admission) fn check_file_users(&self, file: &FileObject) -> Verdict {
        let mut services = self.store.services_with_file(file.kind, &file.name);
        let volumes = self.store.volumes().filter(|it| it.backups.is_some() && !self.owns_volume(&it.name));
        let of_cluster = self.store.cluster().and_then(|it| it.backups.as_deref());
        let mut schedules = volumes.filter_map(|it| it.backups.as_ref()).chain(of_cluster);
        let is_shared = services.any(|it| self.is_foreign(it))
            || file.kind == FileKind::Secret && schedules.any(|it| it.location.secret() == Some(&file.name));
        self.check_not_shared(file.kind.into(), &file.name, is_shared)
    }

    /// A schedule runs without a scope, so it may do only what its author could do with `volume backup` and `exec`.
    pub(in crate::admission) fn check_schedule(&self, volume: &str, schedule: &BackupSchedule) -> Verdict {
        crate::admission::backup::scope::check_access(self.store, self.scope, volume, &schedule.location)?;
        self.check_no_host_path(volume)?;
        let Some(command) = &schedule.pre_command else { return Ok(()) };
        let may_run_it = |it: &Service| command.service.as_ref().is_none_or(|name| *name == it.spec.name);
        for service in self.store.services_mounting(volume) {
            self.check_not_shared(ResourceKind::Volume, volume, self.is_foreign(service))?;
            if may_run_it(service) {
                self.check_control(service)?;
            }
        }
        Ok(())
    }

    /// Checks that the volume is an own one, and that no foreign service uses it.
    pub(in crate::admission) fn check_volume(&self, name: &str) -> Verdict {
        self.check_own(ResourceKind::Volume, name)?;
        let is_foreign = |user: &&str| self.ownership(ResourceKind::Service, user) == Some(false);
        self.check_not_shared(
            ResourceKind::Volume,
            name,
            self.store.volume_users(name).iter().any(is_foreign),
        )
    }

    /// Also checks the volumes that must be on the same node.
    fn check_linked_volumes(&self, name: &str) -> Verdict {
        self.check_own(ResourceKind::Volume, name)?;
        let linked = self.store.with_linked_volumes(vec![name.to_owned()]);
        let is_shared = linked.iter().any(|it| self.check_volume(it).is_err());
        self.check_not_shared(ResourceKind::Volume, name, is_shared)?;
        linked.iter().try_for_each(|it| self.check_no_host_path(it))
    }

    fn check_own_stack(&self, name: &str) -> Verdict {
        if self.scope.allows_stack(name) { Ok(()) } else { Err(not_found(ResourceKind::Stack, name)) }
    }

    /// Checks the objects of a revision that is restored. Their names may have gone to another stack since.
    pub(in crate::admission) fn check_revision(&self, stack: &str, revision: &StackRevision) -> Verdict {
        let services = revision.services.keys().map(|name| (ResourceKind::Service, name));
        let networks = revision.networks.keys().map(|name| (ResourceKind::Network, name));
        let volumes = revision.volumes.keys().map(|name| (ResourceKind::Volume, name));
        let files = revision.files.iter().map(|key| (key.kind.into(), &key.name));
        let mut objects = services.chain(networks).chain(volumes).chain(files);
        objects.try_for_each(|(kind, name)| self.check_name(kind, name, Some(stack)))
    }
}

pub fn hold_volumes(check: &ScopeCheck<'_, '_>, command: &mut HoldVolumes) -> Verdict {
    command.volumes.iter().try_for_each(|name| check.check_holdable(name))
}

pub fn update_hold(check: &ScopeCheck<'_, '_>, command: &mut UpdateHold) -> Verdict {
    let hold = check.store.hold(&command.id);
    hold.filter(|it| it.volumes.keys().all(|name| check.check_holdable(name).is_ok()))
        .map(drop)
        .ok_or_else(|| check.denied("the hold has ended, or is outside your scope"))
}

pub fn accept_mixed_data(check: &ScopeCheck<'_, '_>, command: &mut AcceptMixedData) -> Verdict {
    check.resolve(ResourceKind::Service, &mut command.0)
}
