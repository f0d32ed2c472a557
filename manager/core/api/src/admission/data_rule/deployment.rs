//! Checks that a stack deployment separates no service from its data, before any of its changes is admitted.
//!
//! Each service is compared with its current mounts or, after `down`, with the mounts that it had when it was removed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use swarm_model::{
    FileTarget, Mount, MountKind, OnNodeLoss, ServiceMode, ServiceSpec, SystemFields, UpdateOrder, Volume,
    VolumeSpec,
};

use super::errors::{self, DataLoss, DataLossCause};
use super::project_paths::misses_stored_files;
use super::{
    anonymous_volume_owner, auto_created_volume, has_several_tasks, is_auto_created, is_below, mount_at,
    mounts_of_removed_services, mounts_volume, replaced_bind_warnings, storage_key, volume_name,
    volume_with_data,
};
use crate::admission::Admission;
use crate::admission::stack::{DeployStack, StackSpec};
use crate::observed::volumes::ObservedVolumes;
use crate::store::{Store, stack_of};
use crate::views::ApiError;

/// The decision about a mount that held data.
enum MountVerdict {
    /// The data stays at its path, or the user requested the change.
    Accept,
    /// The deployment request omits the mount, so the manager adds it back to keep the data mounted.
    Keep,
    Reject(DataLossCause),
}

struct MountComparison<'a> {
    store: &'a Store,
    reports: &'a ObservedVolumes,
    request: &'a DeployStack,
    volumes: BTreeMap<&'a str, &'a VolumeSpec>,
    /// The previous mounts, by service name.
    previous_mounts: BTreeMap<String, Vec<Mount>>,
}

/// Adds omitted mounts that hold data back to the request. Returns pairs of a service name and a warning.
pub(in crate::admission) fn protect_data(
    admission: &Admission<'_>,
    request: &mut DeployStack,
) -> Result<Vec<(String, String)>, ApiError> {
    let comparison = MountComparison::new(admission, request);
    let (mut kept, mut losses, mut hiding) = (Vec::new(), Vec::new(), BTreeSet::new());
    let mut warnings = Vec::new();
    for (index, spec) in request.spec.services.iter().enumerate() {
        warnings
            .extend(comparison.mount_warnings(spec).into_iter().map(|warning| (spec.name.clone(), warning)));
        let Some(before) = comparison.previous_mounts.get(&spec.name) else {
            losses.extend(comparison.losses_by_rename(spec));
            continue;
        };
        for (mount, volume) in comparison.protected_mounts(before) {
            match comparison.check_mount(spec, mount, volume) {
                MountVerdict::Accept => {}
                MountVerdict::Keep => kept.push((index, mount.clone())),
                MountVerdict::Reject(cause) => losses.push(DataLoss::new(&spec.name, mount, volume, cause)),
            }
        }
        hiding.extend(comparison.volumes_hiding_data(spec));
    }
    if losses.is_empty() {
        losses.extend(request.spec.services.iter().flat_map(|spec| comparison.losses_by_overlap(spec)));
    }
    if !losses.is_empty() {
        return Err(errors::deployment_error(&losses));
    }
    let StackSpec { services, volumes, .. } = &mut request.spec;
    volumes.retain(|volume| !hiding.contains(&volume.name));
    for spec in services.iter_mut() {
        spec.task.container.mounts.retain(|it| volume_name(it).is_none_or(|name| !hiding.contains(name)));
    }
    let keep =
        |(index, mount): (usize, Mount)| keep_mount(admission.store, volumes, &mut services[index], mount);
    warnings.extend(kept.into_iter().map(keep));
    Ok(warnings)
}

fn keep_mount(
    store: &Store,
    volumes: &[VolumeSpec],
    spec: &mut ServiceSpec,
    mount: Mount,
) -> (String, String) {
    let name = volume_name(&mount).unwrap_or_default();
    let warning = format!(
        "service {} keeps volume {name} at {}, although the deployment does not declare that path as a volume; \
         to unmount it: swarmctl up --unmount-volume {name}",
        spec.name, mount.target
    );
    let mounts = &mut spec.task.container.mounts;
    mounts.retain(|other| Path::new(&other.target) != Path::new(&mount.target));
    mounts.push(mount);
    // `swarmctl up` sorts mounts in the same way, so the next deployment replaces no task because of the order.
    let is_new = |mount: &Mount| {
        let volume = volumes.iter().find(|volume| Some(volume.name.as_str()) == volume_name(mount));
        volume.is_some_and(|volume| volume.labels.anonymous_owner().is_some())
    };
    mounts.sort_by_key(|it| {
        (anonymous_volume_owner(store, it).is_some() || is_new(it)).then(|| it.target.clone())
    });
    (spec.name.clone(), warning)
}

impl<'a> MountComparison<'a> {
    fn new(admission: &'a Admission<'_>, request: &'a DeployStack) -> Self {
        let (store, stack) = (admission.store, request.spec.name.as_str());
        let mut previous_mounts = mounts_of_removed_services(store, stack);
        let ours = store.services().filter(|service| stack_of(&service.spec.labels) == Some(stack));
        previous_mounts.extend(ours.map(|it| (it.spec.name.clone(), it.spec.task.container.mounts.clone())));
        let volumes = request.spec.volumes.iter().map(|volume| (volume.name.as_str(), volume)).collect();
        Self { store, reports: admission.volume_reports, request, volumes, previous_mounts }
    }

    /// Returns the mounts of volumes that `up` created, except those that the user has allowed to be unmounted.
    fn protected_mounts<'m>(&self, mounts: &'m [Mount]) -> impl Iterator<Item = (&'m Mount, &'a Volume)> {
        let derived =
            mounts.iter().filter_map(|mount| Some((mount, auto_created_volume(self.store, mount)?)));
        derived.filter(|(_, volume)| !self.request.client.unmount_volumes.contains(&volume.name))
    }

    fn check_mount(&self, spec: &ServiceSpec, old: &Mount, volume: &Volume) -> MountVerdict {
        let new = mount_at(spec, &old.target);
        if new.and_then(storage_key) == storage_key(old) {
            return MountVerdict::Accept;
        }
        match volume.labels.anonymous_owner() {
            Some(owner) if self.is_omitted(spec, old, volume) => self.check_omitted(spec, owner, volume),
            None if self.was_written(volume) => {
                self.replacement_cause(spec, old, volume).map_or(MountVerdict::Accept, MountVerdict::Reject)
            }
            Some(_) | None => MountVerdict::Accept,
        }
    }

    /// The readers of such a volume depend on its data too, even if the deployment removes the writer.
    fn was_written(&self, volume: &Volume) -> bool {
        self.previous_mounts
            .values()
            .flatten()
            .any(|it| !it.read_only && volume_name(it) == Some(&volume.name))
    }

    /// Whether an anonymous volume is missing from `spec` although the user has neither replaced nor removed it.
    fn is_omitted(&self, spec: &ServiceSpec, old: &Mount, volume: &Volume) -> bool {
        let covers = |outer: &Mount| {
            let is_anonymous = matches!(outer.kind, MountKind::Anonymous { .. })
                || self.requested_volume(outer).is_some_and(|it| it.labels.anonymous_owner().is_some());
            is_below(&old.target, &outer.target) && !is_anonymous
        };
        let is_omitted = match mount_at(spec, &old.target) {
            Some(new) => matches!(new.kind, MountKind::Anonymous { .. }),
            None => !volume.labels.is_compose_only() && !spec.task.container.mounts.iter().any(covers),
        };
        is_omitted && !mounts_volume(spec, &volume.name)
    }

    fn check_omitted(&self, spec: &ServiceSpec, owner: &str, volume: &Volume) -> MountVerdict {
        let is_requested = self.volumes.contains_key(volume.name.as_str());
        if owner != spec.name {
            // Another service owns this volume (`volumes_from`). The mount stays if that service's mount is kept too.
            let is_kept = !is_requested && self.is_deployed(owner) && !has_several_tasks(spec);
            return if is_kept { MountVerdict::Keep } else { MountVerdict::Accept };
        }
        if let Some(reason) = self.per_task_reason(spec) {
            return MountVerdict::Reject(DataLossCause::PerTask(reason));
        }
        let is_dropped_by_image = !volume.labels.is_compose_only();
        let mut added = self.new_image_volumes(spec).filter(|mount| !self.hides_data(spec, mount));
        match added.next().filter(|_| is_dropped_by_image && !self.request.client.is_draft) {
            Some(mount) => MountVerdict::Reject(DataLossCause::MovedVolume(mount.target.clone())),
            None => MountVerdict::Keep,
        }
    }

    /// Returns the setting, if any, that gives each task of the service its own anonymous volumes.
    fn per_task_reason(&self, spec: &ServiceSpec) -> Option<&'static str> {
        if spec.mode.is_global() {
            Some("runs on every node")
        } else if has_several_tasks(spec) {
            Some("has several replicas")
        } else if !matches!(spec.mode, ServiceMode::Replicated { .. }) {
            Some("is a job")
        } else if spec.on_node_loss.is_some_and(|policy| policy != OnNodeLoss::Wait) {
            Some("sets an on_node_loss other than wait")
        } else if spec.update.order == Some(UpdateOrder::StartFirst) {
            Some("has the update order start-first")
        } else if self
            .store
            .single_node_volumes(spec)
            .any(|volume| volume.warm_copies > 0 && volume.warm_group.is_none())
        {
            Some("mounts a volume with warm copies")
        } else {
            None
        }
    }

    /// Returns the cause of data loss if other storage replaces the volume that holds a Compose project's path.
    fn replacement_cause(&self, spec: &ServiceSpec, old: &Mount, volume: &Volume) -> Option<DataLossCause> {
        let Some(new) = mount_at(spec, &old.target) else {
            return self.is_hidden_by_file(spec, old, volume).then_some(DataLossCause::Uploaded);
        };
        if new.read_only && matches!(new.kind, MountKind::Tmpfs { .. }) {
            return Some(DataLossCause::Uploaded);
        }
        let other = self.requested_volume(new).filter(|other| other.labels.project_path().is_some())?;
        let is_directory = match volume_with_data(self.store, new) {
            Some(existing) => existing.host_path.is_some(),
            None => other.host_path.is_some(),
        };
        // Switching between two host paths is allowed, because the user manages the data in both.
        (!is_directory || volume.host_path.is_none()).then_some(DataLossCause::OtherPath)
    }

    /// Whether an uploaded project file would hide the volume that stored this file while it was empty.
    fn is_hidden_by_file(&self, spec: &ServiceSpec, old: &Mount, volume: &Volume) -> bool {
        let prefix = format!("{}.", self.request.spec.name);
        let mut sizes = volume.nodes.iter().filter_map(|node| self.reports.size(*node, &volume.name));
        // Nodes do not measure host paths.
        let is_written = volume.host_path.is_some() || sizes.any(|size| size.bytes > 0);
        spec.task.container.files.iter().any(|usage| {
            matches!(&usage.target, FileTarget::Path { path, .. } if Path::new(path) == Path::new(&old.target))
                && usage.file.name.starts_with(&prefix)
                && (is_written || usage.file.name != volume.name)
        })
    }

    fn mount_warnings(&self, spec: &ServiceSpec) -> Vec<String> {
        if let Some(before) = self.previous_mounts.get(&spec.name) {
            return replaced_bind_warnings(before, spec);
        }
        // A partial deployment does not show whether an omitted service was renamed, so that case only gets a warning.
        let is_unlisted = |name: &String| {
            self.request.keep_removed && !self.request.keep_services.contains(name) && !self.is_deployed(name)
        };
        let mut warnings = Vec::new();
        for (name, mounts) in self.previous_mounts.iter().filter(|(name, _)| is_unlisted(name)) {
            let similar = self
                .protected_mounts(mounts)
                .filter(|(old, _)| !old.read_only && self.is_empty_at(spec, &old.target));
            warnings.extend(similar.filter(|(_, volume)| volume.host_path.is_none()).map(|(old, volume)| {
                format!(
                    "the new service {} gets a new volume at {}. If it replaces service {name}, its data is in volume \
                     {}; mount that volume as external to keep using it",
                    spec.name, old.target, volume.name
                )
            }));
        }
        warnings
    }

    fn is_empty_at(&self, spec: &ServiceSpec, target: &str) -> bool {
        mount_at(spec, target).is_some_and(|new| {
            self.requested_volume(new).is_some_and(|it| is_auto_created(&it.labels))
                && volume_with_data(self.store, new).is_none()
        })
    }

    /// Detects a renamed service: it gets an empty volume at a path where a removed service of the stack had data.
    fn losses_by_rename(&self, spec: &ServiceSpec) -> Vec<DataLoss> {
        let is_abandoned = |volume: &Volume| {
            !self.request.spec.services.iter().any(|other| mounts_volume(other, &volume.name))
                && self.store.services_mounting(&volume.name).all(|user| self.is_removed(&user.spec.name))
        };
        let mut losses = Vec::new();
        for (name, mounts) in self.previous_mounts.iter().filter(|(name, _)| self.is_removed(name)) {
            let is_orphaned = |(old, volume): &(&Mount, &Volume)| {
                !old.read_only && volume.host_path.is_none() && is_abandoned(volume)
            };
            let orphaned: Vec<_> = self.protected_mounts(mounts).filter(is_orphaned).collect();
            // A preliminary dry run lacks the image's `VOLUME` paths, so one match reports all of the old volumes.
            if orphaned.iter().any(|(old, _)| self.is_empty_at(spec, &old.target)) {
                let loss = |(old, volume)| {
                    DataLoss::new(&spec.name, old, volume, DataLossCause::Renamed(name.clone()))
                };
                losses.extend(orphaned.into_iter().map(loss));
            }
        }
        losses
    }

    /// Detects a new volume for a parent or child of a project path that services have written to in another volume.
    fn losses_by_overlap(&self, spec: &ServiceSpec) -> Vec<DataLoss> {
        let mut losses = Vec::new();
        for mount in &spec.task.container.mounts {
            let Some(new) = self.requested_volume(mount).filter(|it| self.store.volume(&it.name).is_none())
            else {
                continue;
            };
            let mut stored = self.previous_mounts.values().flat_map(|mounts| self.protected_mounts(mounts));
            let missed =
                stored.find(|(old, volume)| !old.read_only && misses_stored_files(spec, new, volume));
            losses.extend(
                missed.map(|(_, volume)| DataLoss::new(&spec.name, mount, volume, DataLossCause::Overlap)),
            );
        }
        losses
    }

    /// Returns the new volumes of `VOLUME` paths that would hide the data that another volume stores for those paths.
    fn volumes_hiding_data(&self, spec: &ServiceSpec) -> Vec<String> {
        let hiding = self.new_image_volumes(spec).filter(|mount| self.hides_data(spec, mount));
        hiding.filter_map(volume_name).map(str::to_owned).collect()
    }

    fn hides_data(&self, spec: &ServiceSpec, new: &Mount) -> bool {
        let before = self.previous_mounts.get(&spec.name).map_or(&[][..], Vec::as_slice);
        self.protected_mounts(before).any(|(old, volume)| {
            let is_mounted = mount_at(spec, &old.target).and_then(storage_key) == storage_key(old);
            is_below(&new.target, &old.target)
                && volume.labels.anonymous_owner().is_some()
                && (is_mounted || self.is_omitted(spec, old, volume))
        })
    }

    /// The mounts of empty volumes for `VOLUME` paths of the service's image.
    fn new_image_volumes<'s>(&self, spec: &'s ServiceSpec) -> impl Iterator<Item = &'s Mount> {
        spec.task.container.mounts.iter().filter(move |mount| {
            volume_with_data(self.store, mount).is_none()
                && self.previous_mounts.get(&spec.name).is_none_or(|before| !before.contains(mount))
                && self.requested_volume(mount).is_some_and(|volume| {
                    volume.labels.anonymous_owner() == Some(&spec.name) && !volume.labels.is_compose_only()
                })
        })
    }

    /// The request's definition of the mount's volume. An external volume has none.
    fn requested_volume(&self, mount: &Mount) -> Option<&'a VolumeSpec> {
        self.volumes.get(volume_name(mount)?).copied()
    }

    fn is_deployed(&self, service: &str) -> bool {
        self.request.spec.services.iter().any(|spec| spec.name == service)
    }

    /// Whether the service was in the stack, and is no longer in its Compose files.
    fn is_removed(&self, service: &str) -> bool {
        let DeployStack { keep_removed, keep_services, .. } = self.request;
        self.previous_mounts.contains_key(service)
            && !(*keep_removed
                || keep_services.iter().any(|kept| kept == service)
                || self.is_deployed(service))
    }
}
