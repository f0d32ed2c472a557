//! Decides from when a volume's backup schedule runs, and how old its last backup is.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{Timestamp, Volume};

use super::LeaderView;

impl LeaderView<'_> {
    /// Omits the volumes whose data may be outdated or is being replaced, because their backups would push out better ones.
    pub fn volumes_to_back_up(&self) -> Vec<Arc<Volume>> {
        let is_held =
            |volume: &Volume| self.store.holds().any(|hold| hold.volumes.contains_key(&volume.name));
        let scheduled = self.store.volumes().filter(|it| {
            it.backups.as_ref().is_some_and(|it| !self.store.awaits_secret(it)) && !it.removed && !is_held(it)
        });
        scheduled
            .filter(|it| {
                !self.observed.volumes.may_be_outdated(it, self.store) && self.is_ready_for_backups(it)
            })
            .cloned()
            .collect()
    }

    /// Whether the volume has a schedule that does not wait for the volume's first data.
    pub fn is_ready_for_backups(&self, volume: &Volume) -> bool {
        volume
            .backups
            .as_ref()
            .is_some_and(|it| it.first_backup.is_none() || self.has_data_to_back_up(volume))
    }

    /// Returns the time since the last backup or, before the first, since the schedule was set. `None` without data.
    pub fn backup_age(&self, volume: &Volume, now: Timestamp) -> Option<Duration> {
        let schedule = volume.backups.as_ref()?;
        self.is_ready_for_backups(volume).then(|| now.since(schedule.last_success_at))
    }

    /// Whether a task runs on the volume, or its node has it and no task is still starting.
    fn has_data_to_back_up(&self, volume: &Volume) -> bool {
        let Some(node) = volume.owner.node else { return false };
        let tasks =
            || self.store.services_mounting(&volume.name).flat_map(|it| self.store.tasks_of_service(it.id));
        let exists = volume.host_path.is_some() || self.observed.volumes.has_volume(node, &volume.name);
        tasks().any(|task| self.observed.serving.is_running(task.id))
            || exists && !tasks().any(|task| task.is_live() && task.restarts == 0)
    }
}
