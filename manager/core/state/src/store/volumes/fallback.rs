//! Decides when a service that only reads host paths runs on other nodes, with the paths' fallback files.

use std::sync::Arc;

use swarm_model::{
    Availability, DowntimeCause, FallbackFiles, FileKey, FileVersion, MountKind, NodeId, OnNodeLoss, Service,
    ServiceSpec, ShutdownNotice, TaskSpec, Timestamp, Volume,
};

use crate::store::Store;

impl Store {
    /// Returns the node of the spec's volumes, if fallback files can stand in for all of them.
    pub fn fallback_home(&self, spec: &ServiceSpec) -> Option<NodeId> {
        let home = self.single_node_volumes(spec).next()?.owner.node?;
        let is_replaceable = |volume: &Arc<Volume>| {
            volume.owner.node == Some(home) && self.is_replaceable(volume) && !writes_to(spec, volume)
        };
        let may_move = spec.on_node_loss() == OnNodeLoss::Replace;
        (may_move && self.single_node_volumes(spec).all(is_replaceable)).then_some(home)
    }

    /// Whether the spec's tasks run with fallback files now, because the node of their host paths takes no tasks.
    pub fn has_failed_over(&self, spec: &ServiceSpec) -> bool {
        self.fallback_home(spec).is_some_and(|home| {
            self.node(home).is_none_or(|node| {
                // A drain that moves data takes the host paths' current files to the new node.
                matches!(node.spec.availability, Availability::Drain | Availability::Pause)
                    || node.has_dead_disk
                    || node.downtime.as_ref().is_some_and(|downtime| {
                        downtime.cause != DowntimeCause::ShutdownNotice(ShutdownNotice::Restart)
                    })
            })
        })
    }

    /// Whether the volume has fallback files, and no service changes the original.
    pub(super) fn is_replaceable(&self, volume: &Volume) -> bool {
        volume.current_fallback_files().is_some() && self.is_only_read(volume)
    }

    pub fn is_only_read(&self, volume: &Volume) -> bool {
        self.services_mounting(&volume.name).all(|service| !writes_to(&service.spec, volume))
    }

    /// Whether tasks get the volume's fallback files on every node.
    pub fn has_pinned_files(&self, volume: &Volume) -> bool {
        volume.fallback_files.as_ref().is_some_and(|it| it.is_pinned) && self.is_replaceable(volume)
    }

    /// Returns the services that mount a volume with fallback files whose host path is on `node`.
    pub fn fallback_users(&self, node: NodeId) -> impl Iterator<Item = &Arc<Service>> {
        let here =
            self.volumes().filter(move |it| it.fallback_files.is_some() && it.owner.node == Some(node));
        here.flat_map(|volume| self.services_mounting(&volume.name))
    }

    /// Returns the spec for a task on `node`, with fallback files in place of the volumes that are on another node.
    /// `None` if the spec needs no change.
    pub fn with_fallback_files(&self, spec: &TaskSpec, node: NodeId) -> Option<TaskSpec> {
        let mut changed = None;
        for volume in spec.container.volumes().filter_map(|name| self.volume(name)) {
            let is_needed = volume.owner.node != Some(node) || self.has_pinned_files(volume);
            if let Some(files) = volume.fallback_files.as_ref().filter(|_| is_needed) {
                files
                    .replace_mounts(&volume.name, &mut changed.get_or_insert_with(|| spec.clone()).container);
            }
        }
        changed
    }

    /// Returns the content for a key that [`Self::with_fallback_files`] put into a spec.
    pub fn fallback_file(&self, key: &FileKey) -> Option<FileVersion> {
        let (volume, path) = FallbackFiles::parse_key(key)?;
        let content = self.volume(volume)?.fallback_files.as_ref()?.files.get(path)?.content.clone();
        Some(FileVersion { content, signal: None, created_at: Timestamp::ZERO, is_template: false })
    }
}

fn writes_to(spec: &ServiceSpec, volume: &Volume) -> bool {
    let mut writable = spec.task.container.mounts.iter().filter(|mount| !mount.read_only);
    writable.any(|mount| matches!(&mount.kind, MountKind::Volume { name, .. } if *name == volume.name))
}
