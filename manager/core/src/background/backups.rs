//! Decides which scheduled backups start, and which volumes are backed up together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{BackupSchedule, Timestamp, Volume};

use super::{Interval, Work, WorkQueue};
use crate::views::LeaderView;

const SCHEDULE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The limit on concurrent backups. Those running longer than `SLOW_BACKUP_AGE` do not count, so they block none.
const MAX_CONCURRENT_BACKUPS: usize = 4;
const SLOW_BACKUP_AGE: Duration = Duration::from_secs(3600);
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

/// The volumes that a node copies at one instant.
#[derive(Debug, Clone, Copy)]
pub struct BackupGroup {
    pub id: u64,
    pub size: u32,
    /// Whether the services have further volumes that belong in the group.
    pub is_incomplete: bool,
}

#[derive(Default)]
pub(super) struct Backups {
    check: Interval,
    recoveries: BTreeMap<String, Recovery>,
}

impl Backups {
    pub fn schedule(&mut self, queue: &mut WorkQueue, view: &LeaderView<'_>, now: Timestamp) {
        // A new leader first lets the nodes reconnect.
        if now.since(view.observed.elected_at) < SCHEDULE_CHECK_INTERVAL
            || !self.check.tick(SCHEDULE_CHECK_INTERVAL, now)
            || view.store.rebuild().is_some()
        {
            return;
        }
        let (volumes, of_cluster) =
            (view.volumes_to_back_up(), view.store.cluster().and_then(|it| it.backups.as_deref()));
        let is_scheduled = |name: &String| volumes.iter().any(|volume| volume.name == *name);
        queue.cancel(|work| match work {
            Work::BackUpCluster(_) => of_cluster.is_none(),
            Work::BackUpVolume { volume, .. } => !is_scheduled(volume),
            _ => false,
        });
        self.recoveries.retain(|name, _| is_scheduled(name));
        if let Some(schedule) = of_cluster.filter(|it| it.overdue_by(now).is_some())
            && !queue.running().any(|(work, _)| matches!(work, Work::BackUpCluster(_)))
        {
            queue.start(Work::BackUpCluster(schedule.clone()), now);
        }
        for due in due_backups(&volumes, &self.recoveries, now) {
            let active = queue.running().filter(|(work, since)| {
                matches!(work, Work::BackUpVolume { .. }) && now.since(*since) < SLOW_BACKUP_AGE
            });
            if active.count() >= MAX_CONCURRENT_BACKUPS {
                break;
            }
            self.start_group(queue, group_of(due, &volumes, |name| view.store.volume_users(name)), now);
        }
    }

    /// Starts the backups of a due volume and of the other `members` that follow it, unless one is already running.
    fn start_group(&mut self, queue: &mut WorkQueue, mut members: Vec<Scheduled<'_>>, now: Timestamp) {
        let is_running = |it: &Volume| {
            queue
                .running()
                .any(|(work, _)| matches!(work, Work::BackUpVolume { volume, .. } if *volume == it.name))
        };
        let ((volume, schedule), set_size) = (members[0], members.len());
        let is_retry = schedule.failure.is_some();
        members.truncate(if is_retry { 1 } else { BackupSchedule::MAX_GROUP });
        if schedule.overdue_by(now) > Some(MAX_PARTNER_WAIT) {
            members.retain(|(it, _)| it.name == volume.name || !is_running(it));
        }
        if members.iter().any(|(it, _)| is_running(it)) {
            return;
        }
        let is_regular = !is_retry && schedule.overdue_by(now).is_some();
        let id = now.as_micros() + queue.last_id.number;
        let group = BackupGroup { id, size: members.len() as u32, is_incomplete: members.len() < set_size };
        for (member, schedule) in members {
            let name = member.name.clone();
            match (is_regular, is_retry) {
                (true, _) => drop(self.recoveries.remove(&name)),
                (false, true) if set_size == 1 => {}
                (false, true) => drop(self.recoveries.entry(name).or_insert(Recovery::RetriedAlone)),
                (false, false) => drop(self.recoveries.insert(name, Recovery::Regrouped)),
            }
            queue.start(
                Work::BackUpVolume { volume: member.name.clone(), schedule: schedule.clone(), group },
                now,
            );
        }
    }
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
    users: impl Fn(&str) -> Vec<&'a str>,
) -> Vec<Scheduled<'a>> {
    let others = runnable(volumes).filter(|(other, schedule)| {
        other.name != due.0.name
            && other.owner.node == due.0.owner.node
            && schedule.every <= due.1.every
            // The others would wait in vain for a schedule that is held.
            && (schedule.first_backup.is_none() || schedule.failure.is_none())
            && users(&other.name).iter().any(|service| users(&due.0.name).contains(service))
    });
    std::iter::once(due).chain(others).collect()
}

#[cfg(test)]
mod tests {
    use swarm_model::{BackupLocation, VolumeScope};

    use super::*;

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
            let every = Duration::from_secs(hours * 3600);
            let backups = Some(BackupSchedule { is_paused, ..BackupSchedule::new(location, every) });
            Arc::new(Volume { backups, ..Volume::new(name.to_owned(), VolumeScope::Single) })
        });
        let services = table
            .map(|(name, services, ..)| (name, services.split(' ').map(str::to_owned).collect::<Vec<_>>()));
        let users: BTreeMap<_, _> = services.iter().map(|(name, services)| (*name, &services[..])).collect();
        let groups = runnable(&volumes).map(|due| {
            group_of(due, &volumes, |name| users[name].iter().map(String::as_str).collect())
                .iter()
                .map(|(it, _)| it.name.as_str())
                .collect::<Vec<_>>()
                .join(" ")
        });
        let expected = ["data wal", "wal data", "uploads data wal static", "static uploads", "cache"];
        assert_eq!(groups.collect::<Vec<_>>(), expected);
    }
}
