//! The secrets and auth services that routes name must exist and be usable.

use swarm_model::{FileContent, FileKind, FileObject, ForwardAuth, Service, ServiceSpec, parse_htpasswd};

use super::file::file_not_found;
use super::routes::{ServiceChanges, ServiceError};
use super::{Admission, PendingClaims, concurrent_change_error};
use crate::store::Store;
use crate::views::ApiError;

pub(super) fn check_secrets_exist(
    store: &Store,
    claims: &PendingClaims,
    spec: &ServiceSpec,
    current: Option<&Service>,
) -> Result<(), ApiError> {
    let kind = FileKind::Secret;
    for name in spec.route_secrets() {
        store.file_by_name(kind, name).ok_or_else(|| file_not_found(store, kind, name))?;
    }
    // A pending write was admitted without checking the content for a use that is new.
    let is_new = |name: &String| current.is_none_or(|own| own.spec.password_secrets().all(|it| it != name));
    match spec.password_secrets().find(|name| claims.changes_file(kind, name) && is_new(name)) {
        Some(name) => Err(concurrent_change_error(&format!("secret {name}"))),
        None => Ok(()),
    }
}

/// Checks a stored version of a secret for basic authentication. Version 0 is the current one.
pub(super) fn check_stored_passwords(store: &Store, name: &str, version: u64) -> Result<(), ApiError> {
    let file = store.file_by_name(FileKind::Secret, name).and_then(|file| file.resolve_version(version));
    let (_, version) = file.ok_or_else(|| file_not_found(store, FileKind::Secret, name))?;
    check_passwords(name, &version.content)
}

/// Checks the new content of a file that a route uses for basic authentication, now or after an automatic rollback.
pub(super) fn check_new_content(
    store: &Store,
    file: &FileObject,
    content: &FileContent,
) -> Result<(), ApiError> {
    let specs = store.services_with_file(file.kind, &file.name).flat_map(|service| service.active_specs());
    let is_used = specs.flat_map(|spec| spec.password_secrets()).any(|name| *name == file.name);
    if file.kind == FileKind::Secret && is_used { check_passwords(&file.name, content) } else { Ok(()) }
}

fn check_passwords(name: &str, content: &FileContent) -> Result<(), ApiError> {
    parse_htpasswd(&content.0).map(drop).map_err(|error| {
        ApiError::FailedPrecondition(format!(
            "a route cannot use secret {name} for basic authentication: {error}; create each line with: \
             htpasswd -nB USER"
        ))
    })
}

/// Returns the auth services that a write adds to a service's routes, with that service's name. The others are not
/// checked, so that a service can still be scaled and updated after its auth service was removed.
fn new_targets<'a>(changes: &ServiceChanges<'a>) -> Vec<(&'a str, &'a ForwardAuth)> {
    let mut targets = Vec::new();
    for &spec in changes.specs.values().flatten() {
        let known = || changes.before(&spec.name).into_iter().flat_map(ServiceSpec::forward_auths);
        let is_new =
            |auth: &&ForwardAuth| known().all(|it| (&it.service, it.port) != (&auth.service, auth.port));
        targets.extend(spec.forward_auths().filter(is_new).map(|auth| (spec.name.as_str(), auth)));
    }
    targets
}

pub(super) fn check_auth_services<'a>(changes: &ServiceChanges<'a>) -> Result<(), ServiceError<'a>> {
    for (user, ForwardAuth { service, .. }) in new_targets(changes) {
        let cause = match changes.after(service).map(ServiceSpec::auth_service_defect) {
            Some(None) => continue,
            Some(Some(defect)) => format!("it {defect}; name another service"),
            None => "it does not exist; deploy it first, or use the name that `swarmctl service ls` shows"
                .to_owned(),
        };
        let message = format!("a route cannot use service {service:?} for forward authentication: {cause}");
        return Err((user, ApiError::FailedPrecondition(message)));
    }
    Ok(())
}

impl Admission<'_> {
    /// Forward authentication gives network access to a container. Opening another port of a privileged service
    /// therefore needs the role that a route to the port would need.
    pub(super) fn check_auth_access<'a>(&self, changes: &ServiceChanges<'a>) -> Result<(), ServiceError<'a>> {
        for (user, auth) in new_targets(changes) {
            let Some(target) = changes.store.service_by_name(&auth.service) else { continue };
            let is_reachable =
                target.spec.routes.iter().any(|it| it.port == auth.port && !it.rules.restricts_access())
                    || changes.store.auth_ports(&auth.service).contains(&auth.port);
            if !is_reachable {
                self.check_input_access(target).map_err(|error| (user, error))?;
            }
        }
        Ok(())
    }
}
