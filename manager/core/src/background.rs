//! Schedules the leader's background work: backups, restores, adoptions, certificates, DNS records, alerts, image tags and timeouts.
//!
//! The core decides what starts, what is cancelled and when it is retried. The shell performs each [`Work`] and returns
//! its result. The shell cancels all work when the leadership changes, and the next leader continues from the store.

mod adoptions;
pub mod alerts;
mod backups;
mod certificates;
mod dns_records;
mod image_retention;
mod restores;
mod tags;
mod timeouts;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    BackupSchedule, HostCertificate, ImageRef, OldDataOutcome, Platform, RestoreFailure, RestoreRun,
    Timestamp,
};

pub use self::backups::BackupGroup;
pub use self::dns_records::{DnsTarget, DnsUpdate};
use crate::api::{AnyCommand, CertificateView, ClusterOverview, RecordBackup, RecordClusterBackup};
use crate::store::{Store, StoreChange};
use crate::views::LeaderView;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkId {
    term: u64,
    number: u64,
}

#[derive(Debug)]
pub enum WorkOrder {
    Start(WorkId, Arc<Work>),
    Cancel(WorkId),
    /// The leadership has changed.
    CancelAll,
}

#[derive(Debug)]
pub enum Work {
    /// The shell records a successful backup.
    BackUpCluster(BackupSchedule),
    BackUpVolume {
        volume: String,
        schedule: BackupSchedule,
        group: BackupGroup,
    },
    /// Obtains the host's certificate, or removes a record without a source. The shell records each step.
    Certify(CertificateView),
    /// Requests the renewal time from the CA.
    PollRenewal(Arc<HostCertificate>),
    /// Resolves the image's tag as `stack` sees it.
    ResolveTag {
        image: ImageRef,
        stack: String,
        queries_registry: bool,
    },
    /// Performs and records the phases of an adoption, until it is finished or a phase needs a retry.
    Adopt {
        stack: String,
        request: u64,
    },
    /// Removes these tags if they still have these digests, and then their content.
    PruneImages(BTreeMap<String, String>),
    SendAlerts(alerts::AlertBatch),
    UpdateDns(DnsUpdate),
    /// Performs the next step. After the last, it assigns lost volumes to their new node, or resumes held schedules.
    /// If the work may have been done before, the step overwrites its own result.
    Restore {
        run: Arc<RestoreRun>,
        may_be_repeated: bool,
    },
}

#[derive(Debug)]
pub enum WorkResult {
    Done,
    BackedUp {
        inconsistency: Option<String>,
    },
    BackupFailed(String),
    Restored(OldDataOutcome),
    RestoreFailed(RestoreFailure),
    KeyMissing,
    /// `retry_after` is the CA's interval, or `None` after a failure.
    RenewalPolled {
        retry_after: Option<Duration>,
        is_due: bool,
    },
    TagMoved {
        image: ImageRef,
        platforms: Vec<Platform>,
    },
    AlertsSent(alerts::SentAlerts),
    /// `blocked_for` is zero unless the provider's rate limit is exceeded.
    DnsFailed {
        reason: String,
        blocked_for: Duration,
    },
}

/// The running work, and the decisions that the event loop has yet to pass on.
#[derive(Default)]
pub(crate) struct WorkQueue {
    running: BTreeMap<WorkId, (Arc<Work>, Timestamp)>,
    last_id: WorkId,
    pub orders: Vec<WorkOrder>,
    pub commands: Vec<AnyCommand>,
}

impl WorkQueue {
    fn start(&mut self, work: Work, now: Timestamp) {
        self.last_id.number += 1;
        let work = Arc::new(work);
        self.running.insert(self.last_id, (Arc::clone(&work), now));
        self.orders.push(WorkOrder::Start(self.last_id, work));
    }

    /// Returns the running work, each with its start time.
    fn running(&self) -> impl Iterator<Item = (&Work, Timestamp)> {
        self.running.values().map(|(work, since)| (&**work, *since))
    }

    fn cancel(&mut self, is_obsolete: impl Fn(&Work) -> bool) {
        let obsolete = self.running.extract_if(.., |_, (work, _)| is_obsolete(work));
        self.orders.extend(obsolete.map(|(id, _)| WorkOrder::Cancel(id)));
    }
}

/// Limits how often a check runs. The leader's periodic wakeups are frequent enough that it needs no timer.
#[derive(Default)]
struct Interval(Timestamp);

impl Interval {
    fn tick(&mut self, period: Duration, now: Timestamp) -> bool {
        let is_due = now >= self.0 + period;
        self.0 = if is_due { now } else { self.0 };
        is_due
    }
}

#[derive(Default)]
pub(crate) struct BackgroundWork {
    pub queue: WorkQueue,
    /// The log index of the last result. Until it is applied, the store would show the finished work as due.
    pub awaited_index: u64,
    adoptions: adoptions::Adoptions,
    alerts: alerts::Alerts,
    backups: backups::Backups,
    certificates: certificates::Certificates,
    dns_records: dns_records::DnsRecords,
    image_retention: image_retention::ImageRetention,
    restores: restores::Restores,
    tags: tags::Tags,
    timeouts: timeouts::Timeouts,
}

impl BackgroundWork {
    pub fn new(term: u64) -> Self {
        Self {
            queue: WorkQueue { last_id: WorkId { term, number: 0 }, ..WorkQueue::default() },
            ..Self::default()
        }
    }

    pub fn handle_change(&mut self, change: &StoreChange, now: Timestamp) {
        match change {
            StoreChange::Image(_) => self.tags.image_changed(now),
            StoreChange::Lifecycle(service) => self.timeouts.keep_container(*service),
            _ => {}
        }
    }

    /// Whether [`Self::schedule`] needs the overview.
    pub fn needs_overview(&mut self, store: &Store, now: Timestamp) -> bool {
        self.is_current(store) && self.alerts.is_due(&self.queue, store, now)
    }

    pub fn dns_failures(&self) -> &BTreeMap<String, String> {
        &self.dns_records.failures
    }

    fn is_current(&self, store: &Store) -> bool {
        self.queue.commands.is_empty() && store.applied_index() >= self.awaited_index
    }

    pub fn schedule(&mut self, view: &LeaderView<'_>, overview: Option<&ClusterOverview>, now: Timestamp) {
        if self.is_current(view.store) {
            overview.into_iter().for_each(|it| self.alerts.schedule(&mut self.queue, view, it, now));
            self.adoptions.schedule(&mut self.queue, view.store, now);
            self.backups.schedule(&mut self.queue, view, now);
            self.certificates.schedule(&mut self.queue, view.store, now);
            self.dns_records.schedule(&mut self.queue, view.observed, view.store, now);
            self.image_retention.schedule(&mut self.queue, view.store, now);
            self.restores.schedule(&mut self.queue, view, now);
            self.tags.schedule(&mut self.queue, view.store, now);
            self.queue.commands.extend(self.timeouts.expire(view.store, now));
        }
    }

    pub fn finish(&mut self, id: WorkId, result: WorkResult, store: &Store, now: Timestamp) {
        let Some((work, _)) = self.queue.running.remove(&id) else { return };
        let commands = &mut self.queue.commands;
        match (&*work, result) {
            (Work::BackUpCluster(_), WorkResult::BackupFailed(reason)) => {
                commands.push(RecordClusterBackup { failure: Some(reason), missing_images: None }.into())
            }
            (Work::BackUpVolume { volume, .. }, WorkResult::BackedUp { inconsistency }) => {
                commands.push(RecordBackup { volume: volume.clone(), failure: None, inconsistency }.into());
            }
            (Work::BackUpVolume { volume, .. }, WorkResult::BackupFailed(reason)) => {
                commands.push(
                    RecordBackup { volume: volume.clone(), failure: Some(reason), inconsistency: None }
                        .into(),
                );
            }
            (Work::UpdateDns(update), WorkResult::DnsFailed { reason, blocked_for }) => {
                self.dns_records.record_failure(&update.name, reason, blocked_for, now)
            }
            (Work::UpdateDns(update), _) => drop(self.dns_records.failures.remove(&update.name)),
            (Work::Restore { run, .. }, result) => {
                commands.extend(self.restores.finish(run, result, now).map(Into::into))
            }
            (Work::Certify(_), _) => self.certificates.recheck(),
            (Work::PollRenewal(record), WorkResult::RenewalPolled { retry_after, is_due }) => {
                self.certificates.record_poll(&record.host, retry_after, is_due, now);
            }
            (Work::ResolveTag { image: old, stack, .. }, WorkResult::TagMoved { image, platforms }) => {
                commands.extend(self.tags.updates((old, stack), &image, &platforms, store));
            }
            (Work::SendAlerts(batch), WorkResult::AlertsSent(sent)) => {
                commands.extend(self.alerts.finish(batch, sent, now))
            }
            _ => {}
        }
    }
}
