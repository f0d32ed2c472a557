//! How well a service and each of its revisions have responded lately, according to all proxies.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{RequestStats, Timestamp};

/// Before a report is added, the earlier counts are scaled down to this many attempts.
const RECENT_ATTEMPTS: f64 = 40.0;
const MAX_REVISIONS: usize = 4;
/// A client repeats a long poll after a response. So a hang needs new unanswered requests over a longer time, and no
/// response in between.
const MIN_UNANSWERED: u64 = 3;
const MIN_UNANSWERED_SPAN: Duration = Duration::from_secs(10);
const MIN_HANG_TIME: Duration = Duration::from_secs(18);
/// A streak ends after this long without a further request.
const STREAK_EXPIRY: Duration = Duration::from_secs(60);
/// This many good requests in a row show a recovery, and as many bad ones an outage, whatever came before.
const CONCLUSIVE_RUN: u64 = 5;
pub(crate) const MIN_FAILURES: u64 = 8;

/// Bad requests without a recovery in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Streak {
    pub since: Timestamp,
    pub last_at: Timestamp,
    pub count: u64,
}

impl Streak {
    fn extend(streak: &mut Option<Self>, count: u64, now: Timestamp) {
        if count > 0 {
            let (since, before) =
                streak.filter(|it| it.is_current(now)).map_or((now, 0), |it| (it.since, it.count));
            *streak = Some(Self { since, last_at: now, count: count.saturating_add(before) });
        }
    }

    pub fn is_current(&self, now: Timestamp) -> bool {
        now.since(self.last_at) < STREAK_EXPIRY
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Responses {
    attempts: f64,
    failures: f64,
    pub reported_at: Timestamp,
    pub has_responded: bool,
    /// Whether the latest server errors were mostly 503s of the application.
    pub is_unavailable: bool,
    /// Set while most of the recent attempts have failed.
    pub failing: Option<Streak>,
    /// The late requests since the last response.
    pub late: Option<Streak>,
    unanswered: Option<Streak>,
    /// The failures since the last report in which most attempts succeeded. They do not expire.
    pub bad_run: Option<Streak>,
    /// The number of attempts since the last failure.
    good_run: u64,
    /// The last time at which requests succeeded, both before and after.
    pub worked_at: Timestamp,
}

impl Responses {
    pub(super) fn record(&mut self, report: &RequestStats, now: Timestamp) {
        let scale = RECENT_ATTEMPTS / self.attempts.max(RECENT_ATTEMPTS);
        // An open stream is not among the responses yet.
        let attempts = report.response_count().saturating_add(report.retried).max(report.answered);
        self.attempts = self.attempts * scale + attempts as f64;
        self.failures = self.failures * scale + report.failed_attempts() as f64;
        Streak::extend(&mut self.failing, report.failed_attempts(), now);
        self.failing.take_if(|_| self.failures * 2.0 <= self.attempts);
        self.extend_runs(report.failed_attempts(), attempts, now);
        if report.server_errors() > 0 {
            self.is_unavailable = report.unavailable > report.server_errors() / 2;
        }
        if report.answered > 0 || report.responses[1] > 0 || report.server_errors() > report.proxy_errors {
            (self.has_responded, self.late, self.unanswered) = (true, None, None);
        } else {
            Streak::extend(&mut self.late, report.late, now);
            Streak::extend(&mut self.unanswered, report.unanswered, now);
        }
        self.reported_at = now;
    }

    fn extend_runs(&mut self, failed: u64, attempts: u64, now: Timestamp) {
        if attempts == 0 {
            return;
        }
        let (since, before) = self.bad_run.map_or((now, 0), |it| (it.since, it.count));
        self.bad_run = (failed > attempts / 2).then_some(Streak {
            since,
            last_at: now,
            count: failed.saturating_add(before),
        });
        if self.bad_run.is_none() && before == 0 && self.failures * 4.0 < self.attempts {
            self.worked_at = self.reported_at;
        }
        self.good_run = if failed == 0 { self.good_run.saturating_add(attempts) } else { 0 };
    }

    pub fn works(&self, now: Timestamp) -> bool {
        self.has_responded && self.failing.is_none() && self.hang(Timestamp::ZERO, now).is_none()
    }

    pub fn has_recovered(&self) -> bool {
        self.good_run >= CONCLUSIVE_RUN
    }

    /// Returns the responses without the failures that a recovery has ended.
    pub fn since_recovery(self) -> Self {
        if self.failing.is_some() && self.has_recovered() {
            Self { failures: 0.0, failing: None, ..self }
        } else {
            self
        }
    }

    /// Returns the failures if most requests have failed for `period` since `after`, and none has shown a recovery.
    pub fn outage(&self, after: Timestamp, period: Duration) -> Option<Streak> {
        let majority = self.failing.filter(|it| it.count >= MIN_FAILURES && !self.has_recovered());
        let streaks = majority.into_iter().chain(self.bad_run.filter(|it| it.count >= CONCLUSIVE_RUN));
        streaks.filter(|it| it.last_at >= it.since.max(after) + period).min_by_key(|it| it.since)
    }

    /// Returns the failed and all recent attempts.
    pub fn counts(&self) -> (u64, u64) {
        (self.failures.round() as u64, self.attempts.round() as u64)
    }

    pub fn is_unanswered(&self) -> bool {
        self.unanswered.is_some_and(|it| it.count >= MIN_UNANSWERED)
    }

    /// Returns the unanswered requests if they show that nothing responds. Time before `after` does not count.
    pub fn hang(&self, after: Timestamp, now: Timestamp) -> Option<Streak> {
        self.unanswered.map(|it| Streak { since: it.since.max(after), ..it }).filter(|it| {
            it.is_current(now)
                && it.count >= MIN_UNANSWERED
                && it.last_at.since(it.since) >= MIN_UNANSWERED_SPAN
                && now.since(it.since) >= MIN_HANG_TIME
        })
    }
}

#[derive(Debug, Default)]
pub struct ServiceResponses {
    pub total: Responses,
    revisions: BTreeMap<u64, Responses>,
}

impl ServiceResponses {
    pub fn record(&mut self, revision: u64, report: &RequestStats, now: Timestamp) {
        if revision == 0 || *report == RequestStats::default() {
            return;
        }
        self.total.record(report, now);
        self.revisions.entry(revision).or_default().record(report, now);
        let oldest =
            self.revisions.iter().min_by_key(|(_, it)| it.reported_at).map(|(revision, _)| *revision);
        if let Some(oldest) = oldest.filter(|_| self.revisions.len() > MAX_REVISIONS) {
            self.revisions.remove(&oldest);
        }
    }

    pub fn forget_revision(&mut self, revision: u64) {
        self.revisions.remove(&revision);
    }

    pub fn clear_bad_runs(&mut self) {
        self.revisions.values_mut().for_each(|it| it.bad_run = None);
    }

    /// The old tasks may be reported under several revisions.
    pub fn of_update(&self, new_revision: u64, is_old: impl Fn(u64) -> bool) -> VersionResponses {
        let new = self.revisions.get(&new_revision).copied().unwrap_or_default();
        let old = self
            .revisions
            .range(..new_revision)
            .filter(|(revision, _)| is_old(**revision))
            .map(|(_, it)| *it);
        VersionResponses {
            new,
            fallback: old.clone().max_by_key(|it| it.reported_at).unwrap_or_default(),
            old: old
                .max_by_key(|it| (it.attempts >= RECENT_ATTEMPTS / 4.0, it.reported_at))
                .unwrap_or_default(),
        }
    }
}

/// The recent responses of both versions of an update.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct VersionResponses {
    pub new: Responses,
    /// The baseline for the verdict.
    pub old: Responses,
    /// The latest responses of the old tasks, which decide whether they should have the traffic.
    pub fallback: Responses,
}
