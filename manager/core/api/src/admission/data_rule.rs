//! The data rule: a container path that held data gets different or empty storage only at the user's request.
//!
//! Naming another volume or removing the mount counts as a request, except for a *derived* volume, whose name `swarmctl
//! up` computes from a project path, or from a service and a container path. [`deployment`] applies the rule to stack
//! deployments and [`rollback`] to all rollbacks. This module has the checks for single services.

pub(super) mod deployment;
mod errors;
pub(super) mod project_paths;
pub(super) mod rollback;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use swarm_model::{
    DataOwner, Mount, MountKind, NodeId, RemovedBinds, Service, ServiceSpec, SystemFields, Volume,
};

use super::CommandSubject;
use crate::store::{Store, VolumeLocation, stack_of};
use crate::views::ApiError;

type Labels = BTreeMap<String, String>;

/// Rejects a spec that another tool wrote for a service of `swarmctl up`, if it omits a derived volume. For example,
/// `docker stack deploy` does not generate these volumes. An edited copy of the current spec keeps the origin label.
pub(super) fn check_rewritten_spec(
    store: &Store,
    spec: &ServiceSpec,
    current: Option<&ServiceSpec>,
) -> Result<(), ApiError> {
    let is_from_up = |labels: &Labels| labels.origin().is_some();
    let Some(stack) = stack_of(&spec.labels).filter(|_| !is_from_up(&spec.labels)) else { return Ok(()) };
    let before = match current {
        Some(current) if is_from_up(&current.labels) => current.task.container.mounts.clone(),
        Some(_) => return Ok(()),
        None => mounts_of_removed_services(store, stack).remove(&spec.name).unwrap_or_default(),
    };
    for mount in before.iter().filter(|mount| !mount.read_only) {
        let Some(volume) = auto_created_volume(store, mount).filter(|it| is_from_up(&it.labels)) else {
            continue;
        };
        let is_named = mount_at(spec, &mount.target).and_then(volume_name).is_some();
        if !is_named && volume.host_path.is_none() && !mounts_volume(spec, &volume.name) {
            return Err(errors::rewritten_spec_error(&spec.name, mount, volume, current.is_some()));
        }
    }
    Ok(())
}

/// Returns the nodes where the slots of a removed service with this name left data in per-node volumes or bind mounts.
/// A node that the new constraints exclude does not count, because the user has requested another node.
pub(super) fn previous_data_nodes(store: &Store, spec: &ServiceSpec) -> BTreeMap<u32, DataOwner> {
    let volumes = spec.task.container.volumes().filter_map(|name| store.volume(name));
    let unmounts =
        volumes.filter(|_| spec.keeps_data() && !spec.mode.is_global()).flat_map(|it| &it.unmounts);
    let is_free = matches!(store.volume_location(spec), VolumeLocation::Anywhere | VolumeLocation::Undecided);
    let binds = find_removed_binds(store, spec).filter(|_| is_free);
    unmounts
        .filter(|unmount| unmount.is_service_removed && unmount.service == spec.name)
        .flat_map(|unmount| &unmount.slot_nodes)
        .chain(binds.into_iter().flat_map(|old| &old.slot_nodes))
        .filter(|(_, node)| store.node(**node).is_some() && allows_node(store, spec, **node))
        .map(|(slot, node)| (*slot, DataOwner { node: Some(*node), epoch: 0 }))
        .collect()
}

/// Returns where a removed service of the same name left bind mount data, if `spec` mounts that data again.
fn find_removed_binds<'a>(store: &'a Store, spec: &ServiceSpec) -> Option<&'a RemovedBinds> {
    let sources = RemovedBinds::sources_of(spec);
    let mut records = store.cluster()?.removed_binds.iter();
    records.find(|old| old.service == spec.name && !old.sources.is_disjoint(&sources))
}

/// Rejects a recreated service whose volumes would place it on another node than the data in its bind mounts.
pub(super) fn check_binds_reachable(store: &Store, spec: &ServiceSpec) -> Result<(), ApiError> {
    let (Some(old), VolumeLocation::Node(home)) =
        (find_removed_binds(store, spec), store.volume_location(spec))
    else {
        return Ok(());
    };
    let is_written = |mount: &Mount| {
        mount.holds_data() && storage_key(mount).is_some_and(|(it, _)| old.sources.contains(it))
    };
    let mut data_nodes =
        old.slot_nodes.values().filter(|node| **node != home && allows_node(store, spec, **node));
    match (
        data_nodes.find_map(|node| store.node(*node)),
        spec.task.container.mounts.iter().find(|it| is_written(it)),
    ) {
        (Some(node), Some(mount)) => Err(ApiError::FailedPrecondition(format!(
            "the data of service {0} in {2} is on node {1}, but its volumes are on another node. Move the volumes \
             with swarmctl volume move, or deploy new project paths with swarmctl up --project-files upload. To \
             start without that data, add the constraint node.hostname!={1}",
            spec.name, node.engine.hostname, mount.target
        ))),
        _ => Ok(()),
    }
}

/// Returns the result of a service update, with a warning for each volume that no service mounts afterwards.
pub(super) fn update_subject(store: &Store, service: &Service, spec: &ServiceSpec) -> CommandSubject {
    let is_mounted =
        |name: &str| mounts_volume(spec, name) || store.services_mounting(name).any(|it| it.id != service.id);
    let mut warnings = unmount_warnings(store, [&*service.spec], is_mounted);
    warnings.extend(replaced_bind_warnings(&service.spec.task.container.mounts, spec));
    CommandSubject::UpdatedService { service: service.id, warnings }
}

/// Returns a warning for each writable bind mount in `before` whose target has different storage in `spec`.
fn replaced_bind_warnings(before: &[Mount], spec: &ServiceSpec) -> Vec<String> {
    let warning = |old: &Mount| {
        let MountKind::Bind { source, .. } = &old.kind else { return None };
        let (new, _) =
            storage_key(mount_at(spec, &old.target)?).filter(|new| Some(*new) != storage_key(old))?;
        Some(format!(
            "service {} now mounts {new} at {} instead of {source}. The data in {source} is not copied",
            spec.name, old.target
        ))
    };
    before.iter().filter(|old| old.holds_data()).filter_map(warning).collect()
}

/// Returns a warning for each volume with data that the `before` specs mounted and that is now unmounted.
pub(super) fn unmount_warnings<'a>(
    store: &Store,
    before: impl IntoIterator<Item = &'a ServiceSpec>,
    is_mounted: impl Fn(&str) -> bool,
) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let mut warnings = Vec::new();
    for spec in before {
        for mount in &spec.task.container.mounts {
            let Some(volume @ Volume { name, .. }) = volume_with_data(store, mount) else { continue };
            let is_project_content = mount.read_only && volume.current_fallback_files().is_some();
            if !is_project_content && seen.insert(name) && !is_mounted(name) {
                warnings.push(format!(
                    "service {} no longer mounts volume {name} at {}, and no other service mounts it. The data stays \
                     in the volume; to read it: swarmctl volume export {name}",
                    spec.name, mount.target
                ));
            }
        }
    }
    warnings
}

/// The volume mounts that the removed services of a stack had, by service name.
fn mounts_of_removed_services(store: &Store, stack: &str) -> BTreeMap<String, Vec<Mount>> {
    let mut mounts: BTreeMap<String, Vec<Mount>> = BTreeMap::new();
    for unmount in store.volumes().filter(|volume| !volume.removed).flat_map(|volume| &volume.unmounts) {
        if unmount.is_service_removed && unmount.stack.as_deref() == Some(stack) {
            mounts.entry(unmount.service.clone()).or_default().push(unmount.mount.clone());
        }
    }
    mounts
}

fn mount_at<'a>(spec: &'a ServiceSpec, target: &str) -> Option<&'a Mount> {
    spec.task.container.mounts.iter().find(|mount| Path::new(&mount.target) == Path::new(target))
}

fn mounts_volume(spec: &ServiceSpec, name: &str) -> bool {
    spec.task.container.volumes().any(|other| other == name)
}

fn is_below(path: &str, directory: &str) -> bool {
    Path::new(path) != Path::new(directory) && Path::new(path).starts_with(directory)
}

fn volume_name(mount: &Mount) -> Option<&str> {
    storage_key(mount).filter(|_| matches!(mount.kind, MountKind::Volume { .. })).map(|(name, _)| name)
}

/// Identifies storage that outlives a task: a volume with a subpath, a host path or an NFS export.
fn storage_key(mount: &Mount) -> Option<(&str, &Path)> {
    match &mount.kind {
        MountKind::Volume { name, subpath, .. } => Some((name, Path::new(subpath))),
        MountKind::Bind { source, .. } | MountKind::Nfs { source, .. } => Some((source, Path::new(""))),
        MountKind::Anonymous { .. } | MountKind::Tmpfs { .. } => None,
    }
}

/// Returns the mount's volume, unless no node has ever had a copy of it.
fn volume_with_data<'a>(store: &'a Store, mount: &Mount) -> Option<&'a Volume> {
    let volume = store.volume(volume_name(mount)?)?;
    (!volume.removed && !volume.nodes.is_empty()).then_some(&**volume)
}

fn auto_created_volume<'a>(store: &'a Store, mount: &Mount) -> Option<&'a Volume> {
    volume_with_data(store, mount).filter(|volume| is_auto_created(&volume.labels))
}

fn is_auto_created(labels: &Labels) -> bool {
    labels.anonymous_owner().is_some() || labels.project_path().is_some()
}

/// If the mount's volume was created for an anonymous volume, returns the name of the service it belongs to.
fn anonymous_volume_owner<'a>(store: &'a Store, mount: &Mount) -> Option<&'a String> {
    store.volume(volume_name(mount)?)?.labels.anonymous_owner()
}

fn has_several_tasks(spec: &ServiceSpec) -> bool {
    spec.mode.slot_count().is_none_or(|slots| slots > 1)
}

fn allows_node(store: &Store, spec: &ServiceSpec, node: NodeId) -> bool {
    let constraints = &spec.task.placement.constraints;
    store.node(node).is_none_or(|node| constraints.iter().all(|constraint| constraint.matches(node)))
}
