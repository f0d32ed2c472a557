//! The data rule for project paths that overlap: a parent or child of a stored path, and a directory of two stacks.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use swarm_model::{
    Mount, MountKind, NodeId, ProjectRecord, Service, ServiceSpec, SystemFields, Volume, VolumeScope,
    VolumeSpec,
};

use super::{mounts_volume, volume_name};
use crate::store::{Store, stack_of};

/// Whether a service that mounts the `new` volume would miss the files that `stored` has for the same project paths.
pub(super) fn misses_stored_files(spec: &ServiceSpec, new: &VolumeSpec, stored: &Volume) -> bool {
    let (Some(own), Some(other)) = (new.labels.project_path(), stored.labels.project_path()) else {
        return false;
    };
    let contains = |outer: &str, inner: &str| {
        Path::new(inner)
            .strip_prefix(outer)
            .is_ok_and(|it| matches!(it.components().next(), Some(Component::Normal(_))))
    };
    let are_real_paths = new.host_path.is_some() && stored.current_host_path().is_some();
    let are_single = (new.scope, stored.scope) == (VolumeScope::Single, VolumeScope::Single);
    are_single
        && !are_real_paths
        && (contains(own, other) || contains(other, own))
        && !mounts_volume(spec, &stored.name)
}

/// Names the running stacks that write to a directory that `stack` writes to as well. `store` includes the deployment.
pub(in crate::admission) fn shared_directory_warnings(
    store: &Store,
    stack: &str,
    project: &ProjectRecord,
) -> BTreeSet<String> {
    let (own, others): (Vec<_>, Vec<_>) =
        store.services().partition(|it| stack_of(&it.spec.labels) == Some(stack));
    let own: Vec<_> = own.iter().flat_map(|service| written_paths(store, service, Some(project))).collect();
    let mut warnings = BTreeSet::new();
    for service in others.into_iter().filter(|it| !own.is_empty() && !it.spec.stopped) {
        let Some(other) = stack_of(&service.spec.labels) else { continue };
        let revision = store.stack(other).and_then(|it| it.current_revision());
        for (node, theirs) in written_paths(store, service, revision.map(|it| &it.project)) {
            let on_node = own.iter().filter(|(own, _)| own.zip(node).is_none_or(|(own, node)| own == node));
            let shared = on_node.filter(|(_, ours)| ours.starts_with(&theirs) || theirs.starts_with(ours));
            warnings.extend(shared.map(|(_, ours)| {
                format!(
                    "the running stack {other} also writes to {}, so the two stacks change each other's data. To keep \
                     them apart, deploy {stack} with a directory of its own",
                    ours.max(&theirs).display()
                )
            }));
        }
    }
    warnings
}

/// Returns the host paths that a service can write to, each with its node if that is decided.
fn written_paths(
    store: &Store,
    service: &Service,
    project: Option<&ProjectRecord>,
) -> Vec<(Option<NodeId>, PathBuf)> {
    let locate = |mount: &Mount| {
        if let MountKind::Bind { source, .. } = &mount.kind {
            return (source != "/").then_some((service.data_node(1), source.into()));
        }
        let volume = store.volume(volume_name(mount)?)?;
        let host = volume.current_host_path()?;
        let real_path = || project?.paths.get(volume.labels.project_path()?)?.real_path.as_ref();
        Some((Some(host.node), real_path().unwrap_or(&host.path).into()))
    };
    service.spec.task.container.mounts.iter().filter(|mount| mount.holds_data()).filter_map(locate).collect()
}
