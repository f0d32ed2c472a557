//! The rule for which backups a scoped operator may list, read, write and expire.
//!
//! In a bucket, the credentials decide, so they must be the scope's own. In a node directory, only the volume's name
//! tells whose backups they are, and they outlive the volume and its stack.

use std::path::Path;

use swarm_model::{BackupLocation, FileKind, Scope};

use crate::store::Store;
use crate::views::{ApiError, ResourceKind};

/// Checks access to the backups that `location` has under the name `volume`. The volume need not exist.
pub(in crate::admission) fn check_access(
    store: &Store,
    scope: &Scope,
    volume: &str,
    location: &BackupLocation,
) -> Result<(), ApiError> {
    let path = match location {
        BackupLocation::Directory { path } => path,
        BackupLocation::Bucket { secret, .. } => {
            if store.file_by_name(FileKind::Secret, secret).is_some_and(|it| scope.owns(&it.labels)) {
                return Ok(());
            }
            let (kind, query) = (ResourceKind::Secret, secret.clone());
            return Err(ApiError::NotFound { kind, query, candidates: Vec::new() });
        }
    };
    // Both stack `shop` and stack `shop_db` can have a volume `shop_db_data` or `shop_db.data`.
    let stacks: Vec<&str> = Store::stack_prefixes(volume).collect();
    let own_stack = stacks.iter().find(|stack| scope.allows_stack(stack));
    if !owns_volume(store, scope, volume).unwrap_or(own_stack.is_some()) {
        return Err(ApiError::Denied(format!(
            "the backups of volume {volume} are outside your scope ({scope})"
        )));
    }
    let is_unambiguous = own_stack.is_some() && stacks.iter().all(|stack| scope.allows_stack(stack));
    let directory = Path::new(path).file_name().and_then(|name| name.to_str());
    let schedule = store.volume(volume).and_then(|it| it.backups.as_ref());
    if is_unambiguous
        || directory.is_some_and(|name| scope.allows_stack(name))
        || schedule.is_some_and(|it| it.location == *location)
    {
        return Ok(());
    }
    Err(ApiError::Denied(format!(
        "backups named {volume} in {path} could belong to a stack outside your scope ({scope}); use a directory that \
         is named after your stack, e.g. {}",
        Path::new(path).join(own_stack.unwrap_or(&"STACK")).display()
    )))
}

/// Returns `None` if the cluster has no such volume.
pub(in crate::admission) fn owns_volume(store: &Store, scope: &Scope, name: &str) -> Option<bool> {
    let exists = store.volume(name).is_some() || store.slot_of_volume(name).is_some();
    exists.then(|| store.owns_volume(scope, name))
}

#[cfg(test)]
mod tests;
