//! Runs the scheduled backups of volumes and of the cluster state.
//!
//! The leader requests a scheduled backup as an operator would, and records the result. If it loses leadership, its
//! backups are cancelled and the next leader restarts them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt};
use swarm_manager_core::api::{
    GetSecrets, GetVolume, ListBackupSchedules, ListVolumes, RecordBackup, RecordClusterBackup, VolumeView,
};
use swarm_manager_core::interface::Leadership;
use swarm_model::{BackupSchedule, FirstBackup, Principal, Timestamp, Volume};
use swarm_proto::task_stream::MAX_BACKUP_GROUP;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::task_streams_client::TaskStreamsClient;
use swarm_proto::v1::task_streams_server::TaskStreamsServer;
use swarm_proto::v1::to_task::Message as TaskRequest;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};
use tonic::{Request, Status};

use crate::operations::Operations;
use crate::server::clusters::stored_backups::NAME_PREFIX as CLUSTER_NAME;
use crate::server::task_streams::TaskStreamCalls;

const SCHEDULE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The limit on concurrent backups. Those running longer than `SLOW_BACKUP_AGE` do not count, so they block none.
const MAX_CONCURRENT_BACKUPS: usize = 4;
const SLOW_BACKUP_AGE: Duration = Duration::from_secs(3600);
/// The time limit for one backup. With 4 new slow backups per hour, it also limits running ones to about 200.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(48 * 3600);

/// How long a due backup waits for the running backup of another volume of its service, before it leaves that one out.
const MAX_PARTNER_WAIT: Duration = Duration::from_secs(600);

/// The progress of a volume whose backup failed. Retries run alone, because each would otherwise push an older backup
/// of the other volumes out of their retention.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recovery {
    /// After a successful retry, the volume is due again with its whole group.
    RetriedAlone,
    /// That has happened, and does not happen again before the next regular backup.
    Regrouped,
}

type Scheduled<'a> = (&'a Volume, &'a BackupSchedule);

impl Operations {
    /// Runs scheduled backups whenever this manager is the leader, until it stops.
    pub async fn run_backup_scheduler(self) {
        let mut leadership = self.engine.leadership();
        let is_leader = |now: &Leadership| matches!(now, Leadership::Leader { .. });
        while leadership.wait_for(is_leader).await.is_ok() {
            tokio::select! {
                () = self.back_up_on_schedule() => {}
                _ = leadership.wait_for(|now| !is_leader(now)) => {}
            }
        }
    }

    async fn back_up_on_schedule(&self) {
        let mut work = JoinSet::new();
        let mut running: BTreeMap<String, (AbortHandle, Instant)> = BTreeMap::new();
        let mut recoveries: BTreeMap<String, Recovery> = BTreeMap::new();
        loop {
            tokio::time::sleep(SCHEDULE_CHECK_INTERVAL).await;
            while work.try_join_next().is_some() {}
            running.retain(|_, (backup, _)| !backup.is_finished());
            // Without a quorum, this check is skipped and the next one retries.
            let Ok(volumes) = self.query(&Principal::Manager, ListBackupSchedules).await else { continue };
            let Ok(cluster) = self.query(&Principal::Manager, GetSecrets).await else { continue };
            if let Some(schedule) = &cluster.backups
                && schedule.overdue_by(self.engine.clock().now()).is_some()
                && !running.contains_key(CLUSTER_NAME)
            {
                let backup = self.clone().back_up_cluster(BackupSchedule::clone(schedule));
                running.insert(CLUSTER_NAME.to_owned(), (work.spawn(backup), Instant::now()));
            }
            for (name, (backup, _)) in &running {
                // The schedule or the volume was removed.
                let is_of_cluster = name == CLUSTER_NAME && cluster.backups.is_some();
                if !is_of_cluster && !volumes.iter().any(|volume| volume.name == *name) {
                    backup.abort();
                }
            }
            recoveries.retain(|name, _| volumes.iter().any(|volume| volume.name == *name));
            let now = self.engine.clock().now();
            let due = due_backups(&volumes, &recoveries, now);
            if due.iter().all(|(volume, _)| running.contains_key(&volume.name)) {
                continue;
            }
            let Ok(views) = self.query(&Principal::Manager, ListVolumes).await else { continue };
            let users = views
                .iter()
                .map(|VolumeView { volume, services, .. }| (&*volume.name, &services[..]))
                .collect();
            for (volume, schedule) in due {
                let active_count =
                    running.values().filter(|(_, started_at)| started_at.elapsed() < SLOW_BACKUP_AGE).count();
                let mut members = group_of((volume, schedule), &volumes, &users);
                let is_retry = schedule.failure.is_some();
                let set_size = members.len();
                members.truncate(if is_retry { 1 } else { MAX_BACKUP_GROUP });
                if schedule.overdue_by(now) > Some(MAX_PARTNER_WAIT) {
                    members.retain(|(it, _)| it.name == volume.name || !running.contains_key(&it.name));
                }
                if active_count >= MAX_CONCURRENT_BACKUPS
                    || members.iter().any(|(it, _)| running.contains_key(&it.name))
                {
                    continue;
                }
                let is_regular = !is_retry && schedule.overdue_by(now).is_some();
                let (size, incomplete) = (members.len() as u32, members.len() < set_size);
                let group = v1::BackupGroup { id: rand::random(), size, incomplete, first: false };
                for (member, schedule) in members {
                    let name = member.name.clone();
                    match (is_regular, is_retry) {
                        (true, _) => drop(recoveries.remove(&name)),
                        (false, true) if set_size == 1 => {}
                        (false, true) => drop(recoveries.entry(name).or_insert(Recovery::RetriedAlone)),
                        (false, false) => drop(recoveries.insert(name, Recovery::Regrouped)),
                    }
                    let backup = self.clone().back_up_volume(member.name.clone(), schedule.clone(), group);
                    running.insert(member.name.clone(), (work.spawn(backup), Instant::now()));
                }
            }
        }
    }

    async fn back_up_cluster(self, schedule: BackupSchedule) {
        let Err(status) = self.store_cluster_backup(&schedule).await else { return };
        tracing::warn!(reason = status.message(), "cluster backup failed; will retry");
        let record = RecordClusterBackup(Some(status.message().to_owned()));
        if let Err(error) = self.command(Principal::Manager, record).await {
            tracing::warn!(%error, "cannot record the failure of a cluster backup");
        }
    }

    async fn back_up_volume(self, volume: String, schedule: BackupSchedule, group: v1::BackupGroup) {
        let result =
            tokio::time::timeout(BACKUP_TIMEOUT, self.request_backup(&volume, &schedule, group)).await;
        let too_long = |_| Err(format!("timed out after {} hours", BACKUP_TIMEOUT.as_secs() / 3600));
        let record = match result.unwrap_or_else(too_long) {
            Ok(inconsistency) => RecordBackup { volume, failure: None, inconsistency },
            Err(reason) => {
                tracing::warn!(volume, reason, "volume backup failed; will retry");
                RecordBackup { volume, failure: Some(reason), inconsistency: None }
            }
        };
        if let Err(error) = self.command(Principal::Manager, record).await {
            tracing::warn!(%error, "cannot record the result of a volume backup; the next leader will repeat the backup");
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
        let created = self.request_on_node(schedule, What::BackUpVolume(backup)).await?;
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
        let backups = self.request_on_node(schedule, What::ListBackups(list)).await?;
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
    async fn request_on_node(
        &self,
        schedule: &BackupSchedule,
        what: What,
    ) -> Result<Vec<v1::Backup>, String> {
        let begin = v1::BeginTaskStream { task: String::new(), what: Some(what) };
        let begin = v1::ToTask { message: Some(TaskRequest::Begin(begin)) };
        // Dropping this future closes the request stream, which cancels the backup on the node.
        let (_keep_open, closed) = oneshot::channel::<()>();
        let until_closed = stream::once(closed).filter_map(|_| std::future::ready(None));
        let mut request = Request::new(stream::iter([begin]).chain(until_closed));
        schedule.by.clone().map(|by| request.extensions_mut().insert(by));
        let calls = TaskStreamCalls { operations: self.clone(), forwarder: self.forwarder() };
        let status_text = |status: Status| status.message().to_owned();
        let mut client = TaskStreamsClient::new(TaskStreamsServer::new(calls));
        let mut responses = client.copy(request).await.map_err(status_text)?.into_inner();
        let (mut reason, mut backups) = (String::new(), Vec::new());
        while let Some(message) = responses.message().await.map_err(status_text)? {
            match message.message {
                Some(TaskReply::Stderr(text)) => reason.push_str(&String::from_utf8_lossy(&text)),
                Some(TaskReply::Backup(backup)) => backups.push(backup),
                Some(TaskReply::Refused(rejection)) => return Err(rejection.reason),
                Some(TaskReply::Ended(ended)) if ended.exit_code == 0 => return Ok(backups),
                Some(TaskReply::Ended(_)) => return Err(reason),
                _ => {}
            }
        }
        Err("the volume's node aborted the backup".to_owned())
    }
}

/// Whether a backup may hold another volume's data, given that this volume's schedule has completed none. Time alone
/// cannot show this, because another cluster may keep writing. A failed attempt may leave an unverified backup.
fn is_foreign(backup: &v1::Backup, volume_created_at: Timestamp) -> bool {
    backup.at < volume_created_at.as_micros() || backup.scheduled && !backup.unverified
}

/// Returns the schedules that may run. A volume that is moving is backed up after it has arrived.
fn runnable(volumes: &[Arc<Volume>]) -> impl Iterator<Item = Scheduled<'_>> {
    let settled = volumes.iter().filter(|volume| volume.moving.is_none());
    settled.filter_map(|volume| Some((&**volume, volume.backups.as_ref().filter(|it| !it.is_paused)?)))
}

/// Returns the due backups, most overdue first.
fn due_backups<'a>(
    volumes: &'a [Arc<Volume>],
    recoveries: &BTreeMap<String, Recovery>,
    now: Timestamp,
) -> Vec<Scheduled<'a>> {
    let due = runnable(volumes).filter_map(|(volume, schedule)| {
        let has_recovered =
            schedule.failure.is_none() && recoveries.get(&volume.name) == Some(&Recovery::RetriedAlone);
        Some((schedule.overdue_by(now).or(has_recovered.then_some(Duration::ZERO))?, volume, schedule))
    });
    let mut due: Vec<_> = due.collect();
    due.sort_by(|(one, first, _), (other, second, _)| (other, &first.name).cmp(&(one, &second.name)));
    due.into_iter().map(|(_, volume, schedule)| (volume, schedule)).collect()
}

/// Returns `due`, followed by the other volumes of its services that are backed up at least as often. Every backup of
/// a service's least frequent volume thus has backups of all the others from the same instant.
fn group_of<'a>(
    due: Scheduled<'a>,
    volumes: &'a [Arc<Volume>],
    users: &BTreeMap<&str, &[String]>,
) -> Vec<Scheduled<'a>> {
    let users = |volume: &Volume| users.get(volume.name.as_str()).copied().unwrap_or_default();
    let others = runnable(volumes).filter(|(other, schedule)| {
        other.name != due.0.name
            && other.owner.node == due.0.owner.node
            && schedule.every <= due.1.every
            // The others would wait in vain for a schedule that is held.
            && (schedule.first_backup.is_none() || schedule.failure.is_none())
            && users(other).iter().any(|service| users(due.0).contains(service))
    });
    std::iter::once(due).chain(others).collect()
}

#[cfg(test)]
mod tests {
    use swarm_model::{BackupLocation, VolumeScope};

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

    #[test]
    fn a_backup_includes_the_volumes_of_its_services_that_are_due_at_least_as_often() {
        let table = [
            ("data", "db", 1, false),
            ("wal", "db", 1, false),
            ("uploads", "db web", 24, false),
            ("static", "web", 24, false),
            ("paused", "db", 1, true),
            ("cache", "other", 1, false),
        ];
        let volumes = table.map(|(name, _, hours, is_paused)| {
            let location = BackupLocation::Directory { path: "/nas".to_owned() };
            let wire = v1::BackupSchedule { place: Some((&location).into()), ..Default::default() };
            let every = Duration::from_secs(hours * 3600);
            let backups = Some(BackupSchedule { every, is_paused, ..wire.try_into().unwrap() });
            Arc::new(Volume { backups, ..Volume::new(name.to_owned(), VolumeScope::Single) })
        });
        let services = table
            .map(|(name, services, ..)| (name, services.split(' ').map(str::to_owned).collect::<Vec<_>>()));
        let users = services.iter().map(|(name, services)| (*name, &services[..])).collect();
        let groups = runnable(&volumes).map(|due| {
            group_of(due, &volumes, &users)
                .iter()
                .map(|(it, _)| it.name.as_str())
                .collect::<Vec<_>>()
                .join(" ")
        });
        let expected = ["data wal", "wal data", "uploads data wal static", "static uploads", "cache"];
        assert_eq!(groups.collect::<Vec<_>>(), expected);
    }
}
