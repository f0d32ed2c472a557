//! Applies volume actions, and updates a volume's owner and nodes when a task that mounts it is placed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    BackupSchedule, DataOwner, FallbackFile, FallbackFiles, FirstBackup, NodeId, ServiceSpec, TrashTerms,
    Volume, VolumeScope,
};

use super::{ApplyError, EntryStamp, Result, StoreChange};
use crate::store::{Store, VolumeAccessKind};

impl Store {
    fn supports_volumes(&self) -> bool {
        self.state_format() >= 3
    }

    /// Whether a new volume may take the name before the nodes have deleted the data, which nobody can recover.
    pub fn can_recreate(&self, old: &Volume) -> bool {
        self.state_format() >= 15 && old.removed && old.pending_trash.is_empty() && old.host_path.is_none()
    }

    pub(super) fn create_volume(&mut self, stamp: EntryStamp, mut volume: Volume) -> Result {
        match self.volume(&volume.name) {
            // The nodes still delete the earlier volume's data, as stale copies of the new one.
            Some(old) if self.can_recreate(old) && volume.scope == VolumeScope::Single => {
                (volume.nodes, volume.stale_copies) = (old.nodes.clone(), old.nodes.clone());
                volume.owner = DataOwner { node: None, epoch: stamp.index };
            }
            Some(_) => return Err(ApplyError::NameTaken(volume.name)),
            None => {}
        }
        let name = volume.name.clone();
        self.tables.volumes.put(Arc::new(Volume { version: stamp.index, created_at: stamp.at, ..volume }));
        Ok(StoreChange::Volumes(vec![name]))
    }

    /// Applies an export, import, backup or restore. Writing to a volume that has no owner makes `node` the owner.
    pub(super) fn record_volume_access(
        &mut self,
        stamp: EntryStamp,
        name: String,
        node: NodeId,
        access: VolumeAccessKind,
    ) -> Result {
        if matches!(access, VolumeAccessKind::Import | VolumeAccessKind::Restore) {
            self.mark_volume_written(&name);
            let users: Vec<_> =
                self.volume_users(&name).iter().filter_map(|it| Some(self.service_by_name(it)?.id)).collect();
            users.into_iter().for_each(|service| self.mark_service_written(service));
        }
        if self.state_format() >= 13 && self.volume(&name).is_none() {
            // The store has no record of this volume, so the action only adds an audit event.
            return Ok(StoreChange::Nothing);
        }
        let volume =
            self.volume(&name).filter(|volume| !volume.removed).ok_or(ApplyError::NotFound("volume"))?;
        let is_elsewhere =
            volume.owner.node.is_some_and(|owner| owner != node) || volume.renewed_from.is_some();
        self.existing_node(node)?;
        match access {
            VolumeAccessKind::Export | VolumeAccessKind::BackUp => Ok(StoreChange::Nothing),
            VolumeAccessKind::Import | VolumeAccessKind::Restore
                if volume.scope == VolumeScope::Single && is_elsewhere =>
            {
                Err(ApplyError::OwnerChanged)
            }
            VolumeAccessKind::Import | VolumeAccessKind::Restore => {
                self.assign_volume(stamp.index, &name, node);
                Ok(StoreChange::Volumes(vec![name]))
            }
        }
    }

    /// Returns the host path that backs the volume on `node`, in the form that the agent needs.
    pub fn host_source(&self, name: &str, node: NodeId) -> Option<swarm_model::HostSource> {
        Some(self.volume(name)?.host_path_on(node)?.to_host_source(&self.cluster()?.bind_paths))
    }

    pub(super) fn set_volume_host_path(
        &mut self,
        stamp: EntryStamp,
        name: String,
        directory: swarm_model::VolumeHostPath,
    ) -> Result {
        let node = directory.node;
        self.existing_node(node)?;
        let volume =
            self.volume(&name).filter(|volume| !volume.removed).ok_or(ApplyError::NotFound("volume"))?;
        let stays = volume.owner.node.is_none_or(|owner| owner == node);
        let can_leave = volume.current_host_path().is_some() && self.volume_users(&name).is_empty();
        if volume.moving.is_some() || !(stays || can_leave) {
            return Err(ApplyError::OwnerChanged);
        }
        if volume.current_host_path().is_none() && self.is_mounted_on(node, &name) {
            return Err(ApplyError::InUse("volume"));
        }
        let since = (self.state_format() >= 15).then_some(stamp.at);
        let volume = Arc::make_mut(self.tables.volumes.get_mut(&name).ok_or(ApplyError::NotFound("volume"))?);
        (volume.host_path_since, volume.is_unwritten) = (since, false);
        if let Some(earlier) = volume.host_path.replace(directory) {
            volume.nodes.remove(&earlier.node);
            volume.stale_copies.remove(&earlier.node);
        }
        if volume.owner.node != Some(node) {
            volume.owner = DataOwner { node: Some(node), epoch: stamp.index };
        }
        volume.nodes.insert(node);
        volume.stale_copies.remove(&node);
        volume.version = stamp.index;
        Ok(StoreChange::Volumes(vec![name]))
    }

    pub(super) fn set_fallback_files(
        &mut self,
        stamp: EntryStamp,
        name: String,
        files: BTreeMap<String, FallbackFile>,
        is_pinned: bool,
    ) -> Result {
        let volume = self.tables.volumes.get_mut(&name).filter(|volume| !volume.removed);
        let fallback =
            (!files.is_empty()).then_some(FallbackFiles { version: stamp.index, files, is_pinned });
        Arc::make_mut(volume.ok_or(ApplyError::NotFound("volume"))?).fallback_files = fallback;
        Ok(StoreChange::Volumes(vec![name]))
    }

    pub(super) fn record_delivery(
        &mut self,
        name: &String,
        delivery: swarm_model::Delivery,
    ) -> Option<StoreChange> {
        let volume = Arc::make_mut(self.tables.volumes.get_mut(name)?);
        volume.file_rollback = Some(delivery).filter(|it| it.rollback > 0);
        Some(StoreChange::Volumes(vec![name.clone()]))
    }

    /// A passed verification says nothing about another location or key, so such a change clears it.
    pub(super) fn set_backups(&mut self, name: String, schedule: Option<BackupSchedule>) -> Result {
        let current =
            self.volume(&name).and_then(|it| it.backups.as_ref()).map(|it| (&it.location, &it.recipients));
        if schedule.as_ref().is_some_and(|it| current != Some((&it.location, &it.recipients))) {
            let users =
                self.services().filter(|it| it.spec.task.container.volumes().any(|volume| *volume == name));
            let stacks = users.filter_map(|it| self.stack(crate::store::stack_of(&it.spec.labels)?));
            let passed = stacks.filter(|it| it.verification.as_ref().is_some_and(|it| it.has_passed));
            for stack in passed.map(|it| it.name.clone()).collect::<Vec<_>>() {
                self.tables
                    .stacks
                    .get_mut(&stack)
                    .into_iter()
                    .for_each(|it| Arc::make_mut(it).verification = None);
            }
        }
        self.change_backups(name, |backups| *backups = schedule)
    }

    /// Records the result of a scheduled backup. Does nothing if the schedule has been removed in the meantime.
    pub(super) fn record_backup(
        &mut self,
        stamp: EntryStamp,
        name: String,
        error: Option<String>,
        inconsistency: Option<String>,
    ) -> Result {
        self.change_backups(name, |backups| {
            let Some(backups) = backups else { return };
            backups.record_result(stamp.at, error);
            if backups.failure.is_none() {
                backups.inconsistency = inconsistency;
            }
        })
    }

    fn change_backups(&mut self, name: String, change: impl FnOnce(&mut Option<BackupSchedule>)) -> Result {
        let volume = self.tables.volumes.get_mut(&name).filter(|volume| !volume.removed);
        change(&mut Arc::make_mut(volume.ok_or(ApplyError::NotFound("volume"))?).backups);
        Ok(StoreChange::Nothing)
    }

    /// Marks the volume as removed. Its name becomes free once every node has deleted its copy.
    pub(super) fn remove_volume(
        &mut self,
        stamp: EntryStamp,
        name: String,
        trash: Option<&TrashTerms>,
    ) -> Result {
        if !self.volume_users(&name).is_empty() {
            return Err(ApplyError::InUse("volume"));
        }
        let moving = self.volume(&name).and_then(|volume| volume.moving.as_ref()).map(|it| it.id);
        if let Some(id) = moving {
            self.abort_move(stamp.index, id, &format!("volume {name} was removed"));
        }
        let volume = self.tables.volumes.get_mut(&name).filter(|volume| !volume.removed);
        let volume = Arc::make_mut(volume.ok_or(ApplyError::NotFound("volume"))?);
        volume.removed = true;
        volume.version = stamp.index;
        volume.pending_trash.retain(|node, _| volume.stale_copies.contains(node));
        let with_data = volume.nodes.difference(&volume.stale_copies);
        volume.pending_trash.extend(with_data.filter_map(|node| Some((*node, trash?.clone()))));
        volume.nodes.extend(std::mem::take(&mut volume.copies).into_keys());
        let known = volume.nodes.iter().copied().filter(|node| self.tables.nodes.contains_key(node));
        volume.nodes = known.collect();
        self.remove_if_deleted(&name);
        self.remove_restores(|run| run.volumes().any(|it| *it == name));
        if self.holds().len() == 0 {
            return Ok(StoreChange::Volumes(vec![name]));
        }
        self.edit_holds(|hold| hold.volumes.retain(|held, _| *held != name));
        Ok(StoreChange::Several(vec![StoreChange::Volumes(vec![name]), StoreChange::Holds]))
    }

    pub(super) fn renew_volume(
        &mut self,
        stamp: EntryStamp,
        name: String,
        trash: Option<&TrashTerms>,
    ) -> Result {
        let old = Volume::clone(self.volume(&name).ok_or(ApplyError::NotFound("volume"))?);
        let mut volume = new_volume(stamp, &name, old.scope);
        let change = self.remove_volume(stamp, name, trash)?;
        if let Some(removed) = self.volume(&volume.name) {
            (volume.nodes, volume.stale_copies) = (removed.nodes.clone(), removed.nodes.clone());
            volume.pending_trash.clone_from(&removed.pending_trash);
            volume.renewed_from = old.owner.node.or(old.renewed_from).filter(|it| removed.nodes.contains(it));
        }
        let Volume { labels, backups, warm_copies, warm_group, .. } = old;
        self.tables.volumes.put(Arc::new(Volume { labels, backups, warm_copies, warm_group, ..volume }));
        Ok(change)
    }

    /// Records that `node` has deleted its stale copy of the volume.
    pub(super) fn forget_volume_copy(&mut self, name: String, node: NodeId, epoch: u64) -> Result {
        let is_match = |it: &&mut Arc<Volume>| it.has_stale_copy_on(node) && it.owner.epoch == epoch;
        let volume = self.tables.volumes.get_mut(&name).filter(is_match);
        let volume = Arc::make_mut(volume.ok_or(ApplyError::NotFound("volume"))?);
        volume.nodes.remove(&node);
        volume.stale_copies.remove(&node);
        volume.pending_trash.remove(&node);
        if volume.renewed_from == Some(node) {
            finish_renewal(volume);
        }
        volume.host_path.take_if(|directory| directory.node == node);
        self.remove_if_deleted(&name);
        Ok(StoreChange::Volumes(vec![name]))
    }

    pub(super) fn record_volume_copy(&mut self, name: String, node: NodeId) -> Result {
        self.existing_node(node)?;
        let volume = self.tables.volumes.get_mut(&name).filter(|volume| volume.is_untracked_on(node));
        Arc::make_mut(volume.ok_or(ApplyError::NotFound("volume"))?).nodes.insert(node);
        Ok(StoreChange::Volumes(vec![name]))
    }

    pub(super) fn discard_volume_copy(
        &mut self,
        name: String,
        node: NodeId,
        trash: Option<TrashTerms>,
    ) -> Result {
        let is_member = self.tables.nodes.contains_key(&node);
        let volume = self.tables.volumes.get_mut(&name).filter(|it| !it.removed && it.nodes.contains(&node));
        let volume = volume.ok_or(ApplyError::NotFound("volume"))?;
        let is_needed = volume.moving.is_some() || volume.copies.contains_key(&node);
        if !is_member || is_needed || volume.owner.node.is_none_or(|owner| owner == node) {
            return Err(ApplyError::OwnerChanged);
        }
        let volume = Arc::make_mut(volume);
        volume.stale_copies.insert(node);
        volume.pending_trash.extend(trash.map(|terms| (node, terms)));
        Ok(StoreChange::Volumes(vec![name]))
    }

    /// Whether the state format allows a volume to adopt data that an operator had abandoned.
    pub fn can_adopt_abandoned_data(&self) -> bool {
        self.state_format() >= 8
    }

    pub(super) fn adopt_copies(&mut self, stamp: EntryStamp, names: Vec<String>, node: NodeId) -> Result {
        let can_adopt = |name: &String| {
            self.volume(name).is_some_and(|volume| {
                let is_lost = match volume.owner.node {
                    Some(owner) if !self.tables.nodes.contains_key(&owner) => true,
                    // The owner is down and cannot confirm a stop, so it suffices that all its writers were ordered to
                    // stop.
                    Some(owner) if self.state_format() >= 13 && self.is_mounted_on(owner, name) => {
                        self.writers_on(owner, vec![name.as_str()]).next().is_none()
                    }
                    // The operator declared the owner's data lost, which is accepted if no task there may mount the
                    // volume.
                    Some(owner) => self.state_format() >= 11 && !self.may_be_mounted_on(owner, name),
                    None => self.can_adopt_abandoned_data(),
                };
                // Do not adopt during a move, because the move may be a failover to a standby copy.
                is_lost
                    && volume.renewed_from.is_none()
                    && volume.moving.is_none()
                    && volume.nodes.contains(&node)
                    && !volume.removed
            })
        };
        if !self.tables.nodes.contains_key(&node) || !names.iter().all(can_adopt) {
            return Err(ApplyError::OwnerChanged);
        }
        for name in &names {
            if let Some(volume) = self.tables.volumes.get_mut(name) {
                let volume = Arc::make_mut(volume);
                volume.owner = DataOwner { node: Some(node), epoch: stamp.index };
                volume.owner_unverified = false;
                volume.is_unwritten = false;
                volume.stale_copies.remove(&node);
                volume.backups.iter_mut().for_each(|schedule| schedule.is_paused = false);
            }
        }
        Ok(StoreChange::Volumes(names))
    }

    fn remove_if_deleted(&mut self, name: &str) {
        if self.volume(name).is_some_and(|volume| volume.removed && volume.nodes.is_empty()) {
            self.tables.volumes.remove_row(&name.to_owned());
        }
    }

    /// Stops waiting for a removed node to delete its stale copies.
    pub(super) fn forget_copies_on(&mut self, node: NodeId) {
        let awaited = self.volumes().filter(|volume| volume.has_stale_copy_on(node));
        for (name, epoch) in awaited.map(|it| (it.name.clone(), it.owner.epoch)).collect::<Vec<_>>() {
            // This cannot fail: the volume exists and has a stale copy on the node.
            let _ = self.forget_volume_copy(name, node, epoch);
        }
    }

    pub(super) fn check_mounts(&self, spec: &ServiceSpec) -> Result<()> {
        let mut mounted = spec.task.container.volumes().filter_map(|name| self.volume(name));
        match mounted.any(|volume| volume.removed) {
            true => Err(ApplyError::NotFound("volume")),
            false if self.is_split_by_move(spec) => Err(ApplyError::OwnerChanged),
            false => Ok(()),
        }
    }

    pub(super) fn create_missing_volumes(&mut self, stamp: EntryStamp, spec: &ServiceSpec) {
        if !self.supports_volumes() {
            return;
        }
        for name in spec.task.container.volumes() {
            if self.volume(name).is_none() {
                let volume = new_volume(stamp, name, VolumeScope::for_service(spec));
                self.tables.volumes.put(Arc::new(volume));
            }
        }
    }

    /// Checks that the spec's single-node volumes are on `node` or nowhere yet, and that none is finishing a move.
    pub(super) fn check_volume_owner(&self, spec: &ServiceSpec, node: NodeId) -> Result<()> {
        if self.fallback_home(spec).is_some_and(|home| home != node) {
            return Ok(());
        }
        let allows_node =
            |it: &Arc<Volume>| it.owner.node.is_none_or(|owner| owner == node) && !it.is_in_transit();
        if self.single_node_volumes(spec).all(allows_node) { Ok(()) } else { Err(ApplyError::OwnerChanged) }
    }

    /// Records that the spec's volumes exist on `node`, after a task was placed there.
    pub(super) fn assign_volumes(&mut self, epoch: u64, spec: &ServiceSpec, node: NodeId) {
        let uses_fallback = self.fallback_home(spec).is_some_and(|home| home != node);
        for name in spec.task.container.volumes() {
            if !uses_fallback || self.volume(name).is_some_and(|it| it.scope != VolumeScope::Single) {
                self.mark_new_volume_unwritten(name);
                self.assign_volume(epoch, name, node);
            }
        }
    }

    fn assign_volume(&mut self, epoch: u64, name: &str, node: NodeId) {
        let is_unowned = |it: &Volume| it.scope == VolumeScope::Single && it.owner.node.is_none();
        let moves = |it: &Arc<Volume>| {
            is_unowned(it)
                || it.owner_unverified
                || !it.nodes.contains(&node)
                || it.stale_copies.contains(&node)
        };
        if self.volume(name).is_some_and(moves)
            && let Some(volume) = self.tables.volumes.get_mut(&name.to_owned())
        {
            let volume = Arc::make_mut(volume);
            if is_unowned(volume) {
                volume.owner = DataOwner { node: Some(node), epoch };
            }
            finish_renewal(volume);
            volume.owner_unverified = false;
            volume.nodes.insert(node);
            // After the data was abandoned, a stale copy on the task's node becomes the volume and must not be deleted.
            volume.stale_copies.remove(&node);
        }
    }

    /// Clears the owner of the spec's volumes on `from`, so they start empty. Returns whether there were any.
    pub(super) fn abandon_volumes(&mut self, epoch: u64, spec: &ServiceSpec, from: NodeId) -> bool {
        let owned = || self.single_node_volumes(spec).filter(|volume| volume.owner.node == Some(from));
        let names: Vec<String> = owned().map(|volume| volume.name.clone()).collect();
        let moves: BTreeSet<u64> = owned().filter_map(|it| it.moving.as_ref()).map(|it| it.id).collect();
        for id in moves {
            self.abort_move(epoch, id, "its data was given up by service relocate");
        }
        let pauses = self.state_format() >= 11;
        for name in &names {
            if let Some(volume) = self.tables.volumes.get_mut(name) {
                let volume = Arc::make_mut(volume);
                volume.owner = DataOwner { node: None, epoch };
                // Pause backups if the volume starts empty, or new backups would push out those that contain the data.
                let starts_empty = pauses && volume.active_copies().next().is_none();
                volume.backups.iter_mut().for_each(|schedule| schedule.is_paused |= starts_empty);
            }
        }
        !names.is_empty()
    }

    /// Creates objects for the volumes that services already mount, once the state format supports volumes. A volume
    /// with data on several nodes gets the per-node scope.
    pub(super) fn register_mounted_volumes(&mut self, stamp: EntryStamp) {
        let mut found: BTreeMap<String, (Volume, BTreeSet<NodeId>)> = BTreeMap::new();
        for service in self.services() {
            let scope = VolumeScope::for_service(&service.spec);
            for name in service.spec.task.container.volumes() {
                let first = || (new_volume(stamp, name, scope), BTreeSet::new());
                let (volume, owners) = found.entry(name.to_owned()).or_insert_with(first);
                volume.nodes.extend(self.tasks_of_service(service.id).filter_map(|task| task.node));
                owners.extend(service.data.values().filter_map(|owner| owner.node));
                if scope == VolumeScope::PerNode || owners.len() > 1 {
                    volume.scope = VolumeScope::PerNode;
                }
            }
        }
        for (mut volume, owners) in found.into_values() {
            if volume.scope == VolumeScope::Single {
                volume.owner.node = owners.first().copied();
            }
            volume.nodes.extend(owners);
            self.tables.volumes.put(Arc::new(volume));
        }
    }
}

fn finish_renewal(volume: &mut Volume) {
    if volume.renewed_from.take().is_some()
        && let Some(schedule) = &mut volume.backups
    {
        // Backups of the empty volume must not push out those of its data.
        schedule.first_backup = Some(FirstBackup::UnlessReplacing);
    }
}

fn new_volume(stamp: EntryStamp, name: &str, scope: VolumeScope) -> Volume {
    let owner = DataOwner { node: None, epoch: stamp.index };
    Volume { version: stamp.index, created_at: stamp.at, owner, ..Volume::new(name.to_owned(), scope) }
}
