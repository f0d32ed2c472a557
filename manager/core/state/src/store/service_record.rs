//! The row type of the service table, and the maintenance of a service's revision history.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use swarm_model::Service;

/// A removed service is hidden from operators, and its record stays until its tasks are gone.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceRecord {
    pub service: Arc<Service>,
    pub removed: bool,
}

/// Drops revisions beyond the newest [`Service::MAX_REVISIONS`], unless a task still runs them.
pub(super) fn prune_revisions(service: &mut Service, in_use: &BTreeSet<u64>) {
    let excess = service.revisions.len().saturating_sub(Service::MAX_REVISIONS);
    let old: Vec<u64> = service.revisions.keys().copied().take(excess).collect();
    for revision in
        old.into_iter().filter(|revision| !in_use.contains(revision) && *revision != service.revision)
    {
        service.revisions.remove(&revision);
    }
}

/// Makes the current spec and its entry in `revisions` share one allocation again after decoding.
pub(super) fn share_spec(service: &mut Service) {
    if let Some(spec) = service.revisions.get(&service.revision)
        && *spec == service.spec
    {
        service.spec = spec.clone();
    }
}
