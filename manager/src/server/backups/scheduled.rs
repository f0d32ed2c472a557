//! Makes the scheduled backups that the core orders. A volume is backed up as if its schedule's author had requested it.

use swarm_manager_core::api::GetVolume;
use swarm_manager_core::background::{BackupGroup, WorkResult};
use swarm_model::{BackupSchedule, FirstBackup, Principal, Timestamp};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use tonic::Extensions;

use crate::operations::Operations;
use crate::server::failed_streams::RecordsOwnFailure;

impl Operations {
    pub async fn back_up_cluster(&self, schedule: &BackupSchedule) -> WorkResult {
        let Err(status) = self.store_cluster_backup(schedule).await else { return WorkResult::Done };
        tracing::warn!(reason = status.message(), "cluster backup failed; will retry");
        WorkResult::BackupFailed(status.message().to_owned())
    }

    pub async fn back_up_volume(
        &self,
        volume: &str,
        schedule: &BackupSchedule,
        group: BackupGroup,
    ) -> WorkResult {
        let group =
            v1::BackupGroup { id: group.id, size: group.size, incomplete: group.is_incomplete, first: false };
        match self.request_backup(volume, schedule, group).await {
            Ok(inconsistency) => WorkResult::BackedUp { inconsistency },
            Err(reason) => {
                tracing::warn!(volume, reason, "volume backup failed; will retry");
                WorkResult::BackupFailed(reason)
            }
        }
    }

    /// Returns the reason why the new backup is not consistent, if there is one.
    async fn request_backup(
        &self,
        volume: &str,
        schedule: &BackupSchedule,
        group: v1::BackupGroup,
    ) -> Result<Option<String>, String> {
        self.check_replaces_nothing(volume, schedule).await?;
        let backup = v1::BackUpVolume {
            name: volume.to_owned(),
            node: String::new(),
            place: Some((&schedule.location).into()),
            before: schedule.pre_command.as_ref().map(Into::into),
            keep: schedule.keep,
            keep_daily: schedule.keep_daily,
            keep_weekly: schedule.keep_weekly,
            recipients: schedule.recipients.clone(),
            group: Some(group),
            now: 0,
        };
        let created = self.request_as_author(schedule, What::BackUpVolume(backup)).await?;
        Ok(created
            .into_iter()
            .next_back()
            .filter(|backup| backup.inconsistent)
            .map(|backup| backup.inconsistency))
    }

    /// Fails if the location has backups of another volume with this name, which the schedule would delete over time.
    pub(in crate::server) async fn check_replaces_nothing(
        &self,
        volume: &str,
        schedule: &BackupSchedule,
    ) -> Result<(), String> {
        if schedule.first_backup != Some(FirstBackup::UnlessReplacing) {
            return Ok(());
        }
        let (name, place) = (volume.to_owned(), Some((&schedule.location).into()));
        let view = self
            .query(&Principal::Manager, GetVolume(name.clone()))
            .await
            .map_err(|error| error.to_string())?;
        let list = v1::ListBackups { name, place, may_be_empty: true, ..Default::default() };
        let backups = self.request_as_author(schedule, What::ListBackups(list)).await?;
        if !backups.iter().any(|backup| is_foreign(backup, view.volume.created_at)) {
            return Ok(());
        }
        if backups.iter().all(|backup| backup.at >= view.volume.created_at.as_micros()) {
            return Err(format!(
                "{} has scheduled backups of {volume} from an earlier schedule or another cluster. If they are this \
                 volume's, resume with `swarmctl volume backup {volume} {}`; otherwise choose another location",
                schedule.location,
                schedule.every_flag()
            ));
        }
        Err(format!(
            "{} has backups of an earlier volume named {volume}, which new backups would replace. If another \
             cluster still writes them, choose another location. Otherwise restore them with `swarmctl stack \
             restore {}`, or keep the current data with `swarmctl volume backup {volume} {}`",
            schedule.location,
            schedule.declared_by.as_deref().unwrap_or("STACK"),
            schedule.every_flag()
        ))
    }

    /// Sends a request with the permissions of the schedule's author. Returns the backups that the node reports.
    async fn request_as_author(
        &self,
        schedule: &BackupSchedule,
        what: What,
    ) -> Result<Vec<v1::Backup>, String> {
        let (mut caller, mut backups) = (Extensions::new(), Vec::new());
        schedule.by.clone().map(|by| caller.insert(by));
        caller.insert(RecordsOwnFailure);
        let collect = |reply| {
            if let TaskReply::Backup(backup) = reply {
                backups.push(backup);
            }
        };
        self.request_on_node(caller, what, collect).await.map_err(|status| status.message().to_owned())?;
        Ok(backups)
    }
}

/// Whether a backup may hold another volume's data, given that this volume's schedule has completed none. Time alone
/// cannot show this, because another cluster may keep writing. A failed attempt may leave an unverified backup.
fn is_foreign(backup: &v1::Backup, volume_created_at: Timestamp) -> bool {
    backup.at < volume_created_at.as_micros() || backup.scheduled && !backup.unverified
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn older_backups_and_those_of_other_schedules_are_foreign() {
        let created_at = Timestamp::ZERO + Duration::from_micros(5);
        for (at, scheduled, unverified, expected) in [
            (4, false, false, true),
            (6, true, false, true),
            (6, false, false, false),
            (6, true, true, false),
        ] {
            let backup = v1::Backup { at, scheduled, unverified, ..Default::default() };
            assert_eq!(is_foreign(&backup, created_at), expected, "{backup:?}");
        }
    }
}
