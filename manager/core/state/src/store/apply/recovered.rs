//! Adjusts a recovered state, which may be outdated, so that nothing in it destroys newer data.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{NodeId, Preview, RestoredPreview, Service, ServiceSpec, TaskId, Timestamp, Volume};

use crate::store::Store;

impl Store {
    /// Returns the rebuild that no operator has confirmed yet.
    pub fn rebuild(&self) -> Option<&swarm_model::Rebuild> {
        self.cluster()?.rebuild.as_deref()
    }

    /// Cancels all pending volume deletions and moves after a recovery, because the recovered state may be outdated and
    /// the copies to be deleted may by now be the only remaining data.
    pub fn cancel_volume_deletions(&mut self) {
        let has_pending_deletion =
            |it: &&Arc<Volume>| it.removed || it.moving.is_some() || !it.stale_copies.is_empty();
        let names: Vec<String> =
            self.volumes().filter(has_pending_deletion).map(|volume| volume.name.clone()).collect();
        for name in names {
            match self.tables.volumes.get_mut(&name) {
                Some(volume) if !volume.removed => {
                    let volume = Arc::make_mut(volume);
                    volume.moving = None;
                    volume.owner.node = volume.owner.node.or(volume.renewed_from.take());
                    volume.stale_copies.clear();
                    volume.pending_trash.clear();
                }
                Some(_) | None => drop(self.tables.volumes.remove_row(&name)),
            }
        }
    }

    /// After a restore from a backup, marks the volumes that may have failed over to a warm copy since. Returns the
    /// tasks that must stop, because the old owner would run them again on outdated data.
    pub fn mark_owners_unverified(&mut self) -> BTreeSet<TaskId> {
        let copied = self.volumes().filter(|it| it.active_copies().next().is_some());
        let copied: Vec<(String, Option<NodeId>)> =
            copied.map(|it| (it.name.clone(), it.owner.node)).collect();
        let mut writers = BTreeSet::new();
        for (name, owner) in copied {
            if let Some(owner) = owner {
                writers.extend(self.writers_on(owner, vec![name.as_str()]).map(|task| task.id));
            }
            if let Some(volume) = self.tables.volumes.get_mut(&name) {
                Arc::make_mut(volume).owner_unverified = true;
            }
        }
        writers
    }

    /// Whether the tasks of `spec` mount a volume that belongs to one node, and so can have changed nodes.
    pub fn has_owned_volume(&self, service: &Service, spec: &ServiceSpec) -> bool {
        self.single_node_volumes(spec).any(|it| it.owner.node.is_some())
            || service.data.keys().any(|slot| spec.volumes_of_slot(*slot).next().is_some())
    }

    /// A restored cluster may be a rehearsal, which must not point the original's names at itself.
    pub fn pause_dns_updates(&mut self) {
        if let Some(cluster) = self.tables.cluster.get_mut(&()) {
            let proxy = &mut Arc::make_mut(cluster).proxy;
            proxy.is_dns_paused = !proxy.dns_names.is_empty();
        }
    }

    /// Keeps the previews, which may have been renewed since.
    pub fn extend_previews(&mut self, now: Timestamp) {
        for mut stack in self.stacks().cloned().collect::<Vec<_>>() {
            let Some(preview) = &mut Arc::make_mut(&mut stack).preview else { continue };
            preview.expires_at = preview.expires_at.max(now + Preview::TTL_AFTER_RECOVERY);
            preview.restored = preview.restored.or(Some(RestoredPreview::Live));
            self.tables.stacks.put(stack);
        }
    }
}
