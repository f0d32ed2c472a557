//! Keeps data mounted across rollbacks: an earlier spec is restored with the storage that the service uses now.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use swarm_model::{
    FileTarget, FileUse, Mount, MountKind, Service, ServiceMode, ServiceSpec, Task, UpdateState, VolumeSpec,
};

use super::{
    allows_node, anonymous_volume_owner, has_several_tasks, is_below, mount_at, mounts_of_removed_services,
    mounts_volume, storage_key, volume_name, volume_with_data,
};
use crate::admission::Admission;
use crate::store::{Store, VolumeLocation, stack_of};
use crate::views::ApiError;

/// The state from which a rollback determines the storage that is currently in use.
#[derive(Clone, Copy)]
pub struct StorageInUse<'a> {
    pub store: &'a Store,
    pub has_started: &'a dyn Fn(&Task) -> bool,
}

impl<'a> Admission<'a> {
    pub(in crate::admission) fn storage_in_use(&self) -> StorageInUse<'a> {
        StorageInUse { store: self.store, has_started: self.has_started }
    }
}

impl StorageInUse<'_> {
    /// Returns the spec after a rollback of `service` to `old`. A rollback neither scales, stops nor starts a service.
    pub fn rollback_spec(self, service: &Service, old: &ServiceSpec) -> Arc<ServiceSpec> {
        let ServiceSpec { mode, stopped, .. } = *service.spec;
        Arc::new(self.restore_spec(service, ServiceSpec { mode, stopped, ..old.clone() }))
    }

    /// Replaces the storage in `specs`, an earlier revision of `stack`, with the current storage. Returns warnings.
    pub(in crate::admission) fn restore_stack(
        self,
        stack: &str,
        specs: &mut [ServiceSpec],
    ) -> Result<Vec<String>, ApiError> {
        let mut removed = mounts_of_removed_services(self.store, stack);
        let mut warnings = Vec::new();
        let is_leaving = |it: &&Arc<Service>| {
            stack_of(&it.spec.labels) == Some(stack) && specs.iter().all(|spec| spec.name != it.spec.name)
        };
        let leaving: Vec<&Arc<Service>> = self.store.services().filter(is_leaving).collect();
        for spec in specs {
            let restored = match self.store.service_by_name(&spec.name) {
                Some(service) => self.restore_spec(service, spec.clone()),
                None => {
                    let Some(mounts) = removed.remove(&spec.name) else { continue };
                    let mut last =
                        ServiceSpec { mode: ServiceMode::Replicated { replicas: 1 }, ..spec.clone() };
                    last.task.container.mounts =
                        mounts.into_iter().map(|it| self.renamed_host_path(spec, it, &leaving)).collect();
                    self.with_storage_of(&last, spec.clone())
                }
            };
            self.check_privileges(spec, &restored)?;
            warnings.extend(kept_storage_warnings(spec, &restored));
            *spec = restored;
        }
        Ok(warnings)
    }

    /// Returns the current form of a mount of `old`, if both the service and the host path were renamed since. The
    /// renamed service is the one in `leaving` that has the same image repository and a host path at the same target.
    fn renamed_host_path(self, old: &ServiceSpec, mount: Mount, leaving: &[&Arc<Service>]) -> Mount {
        fn repository(spec: &ServiceSpec) -> Option<(&str, &str)> {
            let (namespace, name) = spec.task.container.image.name.rsplit_once('/')?;
            Some((namespace, name.split([':', '@']).next()?))
        }
        let is_host_path =
            |mount: &Mount| volume_with_data(self.store, mount).is_some_and(|it| it.host_path.is_some());
        let renamed = leaving.iter().filter(|it| repository(&it.spec) == repository(old));
        let mut current = renamed.filter_map(|it| mount_at(&it.spec, &mount.target));
        current.find(|it| is_host_path(it) && is_host_path(&mount)).cloned().unwrap_or(mount)
    }

    /// Describes the retained storage, as a suffix for the status message of an automatic service rollback.
    pub fn status_suffix(old: &ServiceSpec, restored: &ServiceSpec) -> String {
        let old = ServiceSpec { mode: restored.mode, ..old.clone() };
        kept_storage_warnings(&old, restored).iter().flat_map(|warning| ["; ", warning]).collect()
    }

    /// Fails if the `restored` spec has privileges on the host, and keeps a mount that a deployer may have chosen. Such
    /// a mount could replace the container's program. Only an admin can write a revision that has those privileges.
    pub fn check_privileges(self, old: &ServiceSpec, restored: &ServiceSpec) -> Result<(), ApiError> {
        let revisions =
            || self.store.service_by_name(&old.name).into_iter().flat_map(|it| it.revisions.values());
        let is_from_admin = |mount: &&Mount| {
            old.task.container.mounts.contains(mount)
                || self.is_admin_host_path(mount)
                || revisions()
                    .any(|spec| spec.task.container.mounts.contains(mount) && self.needs_admin(spec))
        };
        match restored.task.container.mounts.iter().find(|mount| !is_from_admin(mount)) {
            Some(mount) if self.needs_admin(restored) => Err(ApiError::FailedPrecondition(format!(
                "the earlier revision of service {} has privileges on the host, and would keep the mount at {}, which \
                 a deployer may have chosen; an admin must update or deploy the service with the earlier settings",
                old.name, mount.target
            ))),
            Some(_) | None => Ok(()),
        }
    }

    fn needs_admin(self, spec: &ServiceSpec) -> bool {
        let container = &spec.task.container;
        container.host_access(self.bind_paths()).is_some()
            || container.mounts.iter().any(|it| self.is_admin_host_path(it))
    }

    /// Whether the mount's volume is backed by a host path that deployers may not mount.
    fn is_admin_host_path(self, mount: &Mount) -> bool {
        let host_path = volume_name(mount).and_then(|name| self.store.volume(name)?.host_path.as_ref());
        host_path.is_some_and(|it| it.to_host_source(self.bind_paths()).beneath.is_none())
    }

    fn bind_paths(&self) -> &[String] {
        self.store.cluster().map(|cluster| cluster.bind_paths.as_slice()).unwrap_or_default()
    }

    /// Returns a stack's volumes after a rollback to `specs`. A deleted volume is recreated only if it is mounted.
    pub(in crate::admission) fn stack_volumes(
        self,
        old: &BTreeMap<String, VolumeSpec>,
        current: &BTreeMap<String, VolumeSpec>,
        specs: &[ServiceSpec],
    ) -> Vec<VolumeSpec> {
        let is_mounted = |volume: &&VolumeSpec| specs.iter().any(|spec| mounts_volume(spec, &volume.name));
        let existing =
            |volume: &VolumeSpec| self.store.volume(&volume.name).filter(|existing| !existing.removed);
        let kept = current.values().filter(|volume| !old.contains_key(&volume.name)).filter(is_mounted);
        let volumes =
            old.values().filter(|volume| existing(volume).is_some() || is_mounted(volume)).chain(kept);
        volumes
            .map(|it| VolumeSpec {
                scope: existing(it).map_or(it.scope, |existing| existing.scope),
                ..it.clone()
            })
            .collect()
    }

    fn restore_spec(self, service: &Service, old: ServiceSpec) -> ServiceSpec {
        let in_use = self.spec_in_use(service);
        let mut spec = self.with_storage_of(&in_use, old);
        // The data may have moved to a node that the earlier constraints exclude.
        let owners = self.store.single_node_volumes(&spec).filter_map(|volume| volume.owner.node);
        let slots = service.data.iter().filter(|(slot, _)| **slot <= service.replicas());
        let slots = slots
            .filter(|_| spec.keeps_data() && self.store.volume_location(&spec) == VolumeLocation::Anywhere);
        let nodes: Vec<_> = owners.chain(slots.filter_map(|(_, owner)| owner.node)).collect();
        let reaches_data = |spec: &ServiceSpec| nodes.iter().all(|node| allows_node(self.store, spec, *node));
        if !reaches_data(&spec) && reaches_data(&in_use) {
            spec.task.placement.constraints = in_use.task.placement.constraints;
        }
        spec
    }

    /// Returns the newest spec with which a container started. A mount that prevents starts is thus not kept.
    fn spec_in_use(self, service: &Service) -> ServiceSpec {
        let update = service.update.as_ref();
        let unfinished = update.filter(|it| matches!(it.state, UpdateState::Updating | UpdateState::Paused));
        let Some(update) = unfinished else { return (*service.spec).clone() };
        let tasks = || self.store.tasks_of_service(service.id);
        let started = tasks().filter(|task| (self.has_started)(task)).map(|task| task.revision);
        let revision = started.fold(update.from_revision, u64::max);
        let used = service.revisions.get(&revision).unwrap_or(&service.spec);
        let mut spec = ServiceSpec { mode: service.spec.mode, ..(**used).clone() };
        // Also keep volumes that the update adds: the user may have copied an anonymous volume's data into them.
        let still_runs = tasks().any(|task| task.is_live() && task.revision <= revision);
        for mount in &service.spec.task.container.mounts {
            let is_whole = storage_key(mount).is_some_and(|(_, subpath)| subpath.as_os_str().is_empty());
            if is_whole
                && volume_with_data(self.store, mount).is_some()
                && mount_at(used, &mount.target).and_then(storage_key).is_none()
                && (!still_runs || anonymous_volume_owner(self.store, mount).is_some())
            {
                upsert_mount(&mut spec, mount);
            }
        }
        spec
    }

    fn with_storage_of(self, in_use: &ServiceSpec, mut spec: ServiceSpec) -> ServiceSpec {
        let mounts = &in_use.task.container.mounts;
        let differs = |mount: &&Mount| {
            let old = mount_at(&spec, &mount.target);
            storage_key(mount).is_some()
                && old.and_then(storage_key) != storage_key(mount)
                && (self.is_data_mount(mount) || old.is_some_and(|old| self.is_data_mount(old)))
        };
        let kept: Vec<&Mount> = mounts.iter().filter(differs).collect();
        for mount in &kept {
            drop_files_at(&mut spec, in_use, &mount.target);
            upsert_mount(&mut spec, mount);
        }
        let is_own = |mount: &Mount| anonymous_volume_owner(self.store, mount) == Some(&in_use.name);
        let needs_one_task = |mount: &&Mount| {
            is_own(mount) || spec.mode.is_global() && self.store.is_single_node_volume(mount)
        };
        if kept.iter().any(needs_one_task) && (has_several_tasks(&spec) || spec.autoscale.is_some()) {
            (spec.mode, spec.autoscale) = (in_use.mode, in_use.autoscale);
        }
        self.drop_conflicting_mounts(&mut spec, in_use);
        let has_data = spec.task.container.mounts.iter().any(Mount::holds_data);
        if !kept.is_empty() || has_data && in_use.keeps_data() && !spec.keeps_data() {
            spec.on_node_loss = in_use.on_node_loss;
        }
        if !kept.is_empty() && in_use.task.placement.group.is_some() {
            spec.task.placement.group.clone_from(&in_use.task.placement.group);
        }
        // Keeps the current order of the mounts, because a different order alone would replace the tasks.
        let restored = &mut spec.task.container.mounts;
        if !kept.is_empty() && restored.len() == mounts.len() && restored.iter().all(|it| mounts.contains(it))
        {
            restored.clone_from(mounts);
        }
        spec
    }

    /// Drops the restored mounts that would hide current data, be on another node than that data, or make replicas
    /// share an anonymous volume.
    fn drop_conflicting_mounts(self, spec: &mut ServiceSpec, in_use: &ServiceSpec) {
        let returns = |it: &Mount| {
            self.is_data_mount(it) && mount_at(in_use, &it.target).and_then(storage_key).is_none()
        };
        let data: Vec<&Mount> =
            in_use.task.container.mounts.iter().filter(|it| self.is_data_mount(it)).collect();
        let (has_replicas, has_no_common_node) =
            (has_several_tasks(spec), self.store.volume_location(spec) == VolumeLocation::Split);
        spec.task.container.mounts.retain(|mount| {
            let hides_data = data.iter().any(|outer| is_below(&mount.target, &outer.target));
            let is_shared = has_replicas && anonymous_volume_owner(self.store, mount) == Some(&in_use.name);
            !(is_shared
                || returns(mount)
                    && (hides_data || has_no_common_node && self.store.is_single_node_volume(mount)))
        });
    }

    /// Whether the mount holds data. A read-only mount does only if it is a volume that some service writes to.
    fn is_data_mount(self, mount: &Mount) -> bool {
        let is_written = |name: &str| {
            let mut mounts = self.store.services_mounting(name).flat_map(|it| &it.spec.task.container.mounts);
            mounts.any(|other| !other.read_only && volume_name(other) == Some(name))
        };
        mount.holds_data() || mount.writes_to_server() || volume_name(mount).is_some_and(is_written)
    }
}

/// Returns a warning for each path at which the `restored` spec has different storage than the earlier revision `old`.
pub(in crate::admission) fn kept_storage_warnings(old: &ServiceSpec, restored: &ServiceSpec) -> Vec<String> {
    let name = &old.name;
    let mut warnings = Vec::new();
    for mount in &restored.task.container.mounts {
        let (target, before) = (&mount.target, mount_at(old, &mount.target));
        if before.and_then(storage_key) != storage_key(mount) {
            let instead =
                before.and_then(describe_storage).map(|it| format!(" instead of {it}")).unwrap_or_default();
            let kept = describe_storage(mount).unwrap_or_default();
            warnings.push(format!(
                "service {name} keeps {kept} at {target}{instead}, because a rollback does not change where data is stored"
            ));
        }
    }
    let dropped = old.task.container.mounts.iter().filter(|it| mount_at(restored, &it.target).is_none());
    warnings.extend(dropped.filter_map(|mount| {
        let (source, target) = (describe_storage(mount)?, &mount.target);
        Some(format!(
            "the rollback of service {name} does not mount {source} at {target} again, because that conflicts with \
             its current mounts or number of replicas"
        ))
    }));
    if restored.mode != old.mode && has_several_tasks(old) && !has_several_tasks(restored) {
        warnings.push(format!("service {name} keeps one replica, because its data is in a single volume"));
    }
    warnings
}

fn describe_storage(mount: &Mount) -> Option<String> {
    match &mount.kind {
        MountKind::Volume { name, subpath, .. } if subpath.is_empty() => Some(format!("volume {name}")),
        MountKind::Volume { name, subpath, .. } => Some(format!("subpath {subpath} of volume {name}")),
        MountKind::Bind { source, .. } | MountKind::Nfs { source, .. } => Some(source.clone()),
        MountKind::Anonymous { .. } | MountKind::Tmpfs { .. } => None,
    }
}

fn upsert_mount(spec: &mut ServiceSpec, mount: &Mount) {
    let mounts = &mut spec.task.container.mounts;
    match mounts.iter_mut().find(|other| Path::new(&other.target) == Path::new(&mount.target)) {
        Some(other) => other.clone_from(mount),
        None => mounts.push(mount.clone()),
    }
}

/// Removes the uploaded files that would hide data at or below `target`.
fn drop_files_at(spec: &mut ServiceSpec, in_use: &ServiceSpec, target: &str) {
    fn target_path(usage: &FileUse) -> Option<&Path> {
        match &usage.target {
            FileTarget::Path { path, .. } => Some(Path::new(path)),
            FileTarget::Env { .. } => None,
        }
    }
    let was_data = mount_at(spec, target).and_then(storage_key).is_some();
    let is_current =
        |at: &Path| in_use.task.container.files.iter().any(|usage| target_path(usage) == Some(at));
    let hides_data = |at: &Path| at.starts_with(target) && !was_data && !is_current(at);
    spec.task.container.files.retain(|usage| !target_path(usage).is_some_and(hides_data));
}
