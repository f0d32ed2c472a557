//! Chooses the alerts of the next message, and decides when to retry. It does no I/O; times count from the election.
//!
//! A temporary failure delays all alerts. A rejection delays only the alerts of the rejected message: they are retried
//! after all other alerts, in messages of half the size, until an alert that is rejected alone gets its own backoff.
//! A message can also cause a temporary failure, so repeated ones have both effects.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::time::Duration;

use swarm_model::{AlertFormat, AnnouncedProblem, Secret};

use super::{Alert, SentAlerts, Verdict};
use crate::api::{Problem, RecordAlertDelivery};

/// The interval at which Alertmanager gets each announced problem again.
const REPEAT_INTERVAL: Duration = Duration::from_mins(1);
const MIN_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_mins(5);
const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);
/// The number of consecutive temporary failures after which `status` reports the webhook as a problem.
const FAILURES_BEFORE_REPORT: u32 = 3;
/// A resolution that was rejected this often, which takes about an hour, is dropped if the receiver accepts other
/// messages, or if it keeps new problems from being announced.
const MAX_REJECTIONS: u32 = 20;
/// The maximum number of firing alerts, and of resolved alerts, in one message.
const MAX_CHANGES_PER_MESSAGE: usize = 25;
const MAX_REPEATS_PER_MESSAGE: usize = 100;
/// The maximum number of announced problems. Further problems are announced when others are resolved.
const MAX_ANNOUNCED_PROBLEMS: usize = 1_000;

/// The replicated record of earlier deliveries.
#[derive(Clone, Copy)]
pub struct ReceiverState<'a> {
    pub announced: &'a BTreeMap<String, AnnouncedProblem>,
    pub failure: Option<&'a str>,
}

pub struct Outbox {
    url: Secret,
    format: AlertFormat,
    temporary_failures: u32,
    retry_at: Duration,
    was_failing: bool,
    /// The pending alerts that were in a rejected message.
    rejections: BTreeMap<AlertKey, Rejection>,
    /// When this leader last delivered each announced problem.
    sent_at: BTreeMap<String, Duration>,
}

/// The problem's ID, and whether the alert resolves it.
type AlertKey = (String, bool);

fn key(alert: &Alert) -> AlertKey {
    (alert.id().to_owned(), matches!(alert, Alert::Resolved { .. }))
}

#[derive(Default)]
struct Rejection {
    /// The maximum number of alerts in the next message that has this alert.
    max_alerts: usize,
    /// How often the alert was rejected in a message of its own.
    count: u32,
    /// Whether the receiver has accepted another message since the first rejection.
    has_accepted_other: bool,
    retry_at: Duration,
    failure: String,
}

fn backoff(earlier_failures: u32) -> Duration {
    swarm_model::backoff(MIN_BACKOFF, MAX_BACKOFF, earlier_failures)
}

impl Outbox {
    pub(super) fn is_for(&self, url: &Secret, format: AlertFormat) -> bool {
        self.url == *url && self.format == format
    }

    pub fn new(url: Secret, format: AlertFormat) -> Self {
        Self {
            url,
            format,
            temporary_failures: 0,
            retry_at: Duration::ZERO,
            was_failing: false,
            rejections: BTreeMap::new(),
            sent_at: BTreeMap::new(),
        }
    }

    /// Returns the alerts to send now, or none.
    pub fn next_alerts<'a>(
        &mut self,
        state: ReceiverState<'a>,
        changes: Vec<Alert>,
        problems: impl Iterator<Item = &'a Problem>,
        now: Duration,
    ) -> Vec<Alert> {
        // A successful test message clears the failure, which ends every backoff.
        if std::mem::replace(&mut self.was_failing, state.failure.is_some()) && state.failure.is_none() {
            self.retry_at = now;
            for rejection in self.rejections.values_mut() {
                rejection.retry_at = now;
                rejection.has_accepted_other = true;
            }
        }
        let mut pending = changes;
        let repeats = self.due_repeats(state, &pending, problems, now);
        pending.extend(repeats);
        let mut capacity = MAX_ANNOUNCED_PROBLEMS.saturating_sub(state.announced.len());
        let is_new =
            |alert: &Alert| matches!(alert, Alert::Firing(it) if !state.announced.contains_key(&it.id));
        pending.retain(|alert| capacity > 0 || !is_new(alert));
        if pending.is_empty() && state.failure.is_some() {
            pending.push(Alert::Recovered);
        }
        let keys: BTreeSet<_> = pending.iter().map(key).collect();
        self.rejections.retain(|key, _| keys.contains(key));
        self.sent_at.retain(|id, _| state.announced.contains_key(id));
        if now < self.retry_at {
            return Vec::new();
        }
        let (candidates, max_alerts) = self.candidates(pending, now);
        let mut alerts = Vec::new();
        for alert in candidates {
            let is_repeat = matches!(alert, Alert::Repeated { .. });
            let limit = if is_repeat { MAX_REPEATS_PER_MESSAGE } else { MAX_CHANGES_PER_MESSAGE };
            if alerts.iter().filter(|it| discriminant(*it) == discriminant(&alert)).count() == limit
                || (is_new(&alert) && capacity == 0)
            {
                continue;
            }

            capacity -= usize::from(is_new(&alert));
            alerts.push(alert);
            if alerts.len() >= max_alerts {
                break;
            }
        }
        alerts
    }

    /// Returns the announced problems that Alertmanager must receive again, most urgent first.
    fn due_repeats<'a>(
        &self,
        state: ReceiverState<'a>,
        changes: &[Alert],
        problems: impl Iterator<Item = &'a Problem>,
        now: Duration,
    ) -> Vec<Alert> {
        if self.format != AlertFormat::Alertmanager {
            return Vec::new();
        }
        let changed: BTreeSet<_> = changes.iter().map(Alert::id).collect();
        let causes: BTreeMap<_, _> = problems.map(|it| (it.id.as_str(), it.cause.as_str())).collect();
        let is_due = |id: &str| self.sent_at.get(id).is_none_or(|at| now >= *at + REPEAT_INTERVAL);
        let due = state.announced.iter().filter(|(id, _)| is_due(id) && !changed.contains(id.as_str()));
        let cause = |id: &str| causes.get(id).copied().unwrap_or_default();
        let mut due: Vec<_> = due
            .map(|(id, sent)| Alert::Repeated {
                id: id.clone(),
                sent: sent.clone(),
                cause: cause(id).to_owned(),
            })
            .collect();
        due.sort_by_key(|alert| self.sent_at.get(alert.id()).copied());
        due
    }

    /// Returns the alerts that were never rejected or else those to retry, and how many may share a message.
    fn candidates(&self, pending: Vec<Alert>, now: Duration) -> (Vec<Alert>, usize) {
        let (mut fresh, mut due) = (Vec::new(), Vec::new());
        for alert in pending {
            match self.rejections.get(&key(&alert)) {
                None => fresh.push(alert),
                Some(rejection) if now >= rejection.retry_at => due.push((rejection, alert)),
                Some(_) => {}
            }
        }
        let first = due.iter().map(|(rejection, _)| *rejection).min_by_key(|it| (it.count, it.retry_at));
        let Some(first) = first.filter(|_| fresh.is_empty()) else { return (fresh, usize::MAX) };
        let group = |it: &Rejection| (it.count, it.retry_at, it.max_alerts);
        let same_message = due.iter().filter(|(rejection, _)| group(rejection) == group(first));
        (same_message.map(|(_, alert)| alert.clone()).collect(), first.max_alerts)
    }

    /// Processes the result of sending `alerts`. Returns the change to the replicated state, if there is one.
    pub fn finish(
        &mut self,
        state: ReceiverState<'_>,
        alerts: &[Alert],
        sent: SentAlerts,
        now: Duration,
    ) -> Option<RecordAlertDelivery> {
        let (alerts, url, format) = (&alerts[..sent.count], self.url.clone(), self.format);
        let mut record = RecordAlertDelivery {
            url,
            format,
            firing: BTreeMap::new(),
            resolved: Vec::new(),
            failure: Some(sent.failure),
        };
        let earlier_failures = std::mem::take(&mut self.temporary_failures);
        match sent.verdict {
            Verdict::Accepted => {
                record.firing = sent.firing;
                alerts.iter().for_each(|alert| self.accept(alert, &mut record, now));
                self.rejections.values_mut().for_each(|it| it.has_accepted_other = true);
                record.failure = self.rejections.values().next().map(|it| it.failure.clone());
            }
            Verdict::Rejected => self.reject(state, alerts, &mut record, now),
            Verdict::TemporaryFailure { retry_after } => {
                self.temporary_failures = earlier_failures.saturating_add(1);
                let wait = backoff(earlier_failures).max(retry_after.min(MAX_RETRY_AFTER));
                self.retry_at = now + wait;
                if self.temporary_failures < FAILURES_BEFORE_REPORT && wait < MAX_BACKOFF {
                    return None;
                }
                // With `Retry-After`, the cause is the receiver and not the message.
                if retry_after.is_zero() {
                    self.reject(state, alerts, &mut record, now);
                }
            }
        }
        let is_unchanged = record.firing.is_empty() && record.resolved.is_empty();
        (!is_unchanged || record.failure.as_deref() != state.failure).then_some(record)
    }

    fn accept(&mut self, alert: &Alert, record: &mut RecordAlertDelivery, now: Duration) {
        self.rejections.remove(&key(alert));
        self.sent_at.insert(alert.id().to_owned(), now);
        if let Alert::Resolved { id, .. } = alert {
            record.resolved.push(id.clone());
        }
    }

    fn reject(
        &mut self,
        state: ReceiverState<'_>,
        alerts: &[Alert],
        record: &mut RecordAlertDelivery,
        now: Duration,
    ) {
        let is_full = state.announced.len() >= MAX_ANNOUNCED_PROBLEMS;
        for alert in alerts {
            let rejection = self.rejections.entry(key(alert)).or_default();
            rejection.max_alerts = alerts.len().div_ceil(2);
            rejection.failure = record.failure.clone().unwrap_or_default();
            rejection.retry_at = now;
            if alerts.len() == 1 {
                rejection.retry_at += backoff(rejection.count);
                rejection.count = rejection.count.saturating_add(1);
            }
            let may_drop = rejection.count >= MAX_REJECTIONS && (rejection.has_accepted_other || is_full);
            if may_drop && matches!(alert, Alert::Resolved { .. }) {
                record.resolved.push(alert.id().to_owned());
            }
        }
    }
}
