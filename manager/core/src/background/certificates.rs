//! Decides when certificates are obtained, renewed and removed. At most one attempt per host runs at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{CertificateSource, EventId, HostCertificate, Timestamp};

use super::{Interval, Work, WorkQueue};
use crate::queries::{CertificateView, certificate_views};
use crate::store::Store;

/// The minimum time between two reads of the stored certificate records, however many audit events occur.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum delay before a due renewal or retry starts.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_ACME_ATTEMPTS: usize = 4;
/// The limit on concurrent local CA and secret attempts. At one batch per read, 1,000 hosts take four seconds.
const MAX_CONCURRENT_LOCAL_ATTEMPTS: usize = 64;
const MIN_POLL_INTERVAL: Duration = Duration::from_mins(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_hours(24);
const RETRY_INTERVAL: Duration = Duration::from_hours(1);

#[derive(Default)]
pub(super) struct Certificates {
    check: Interval,
    /// Audit events cover the changes to routes, secrets and ACME settings, and `route renew`.
    checked_event: Option<EventId>,
    polls: BTreeMap<String, PollSchedule>,
}

impl Certificates {
    pub fn recheck(&mut self) {
        self.checked_event = None;
    }

    pub fn record_poll(&mut self, host: &str, retry_after: Option<Duration>, is_due: bool, now: Timestamp) {
        let next =
            PollSchedule::after(self.polls.get(host), retry_after.unwrap_or(RETRY_INTERVAL), is_due, now);
        self.polls.insert(host.to_owned(), next);
        self.recheck();
    }

    pub fn schedule(&mut self, queue: &mut WorkQueue, store: &Store, now: Timestamp) {
        let event = store.audit().last_event_id();
        if !self.check.tick(if event == self.checked_event { POLL_INTERVAL } else { MIN_READ_INTERVAL }, now)
        {
            return;
        }
        self.checked_event = event;
        let mut views = certificate_views(store);
        // Start with wildcards, on which other hosts depend. Hosts without a failure follow, so that failing hosts
        // cannot use up the concurrency limit.
        views.sort_by_key(|CertificateView { record, .. }| {
            (!record.host.starts_with("*."), record.failure.as_ref().map(|failure| failure.retry_at))
        });
        let needed: BTreeSet<&String> =
            views.iter().filter(|it| it.source.is_some()).map(|it| &it.record.host).collect();
        self.polls.retain(|host, _| needed.contains(host));
        let wildcards: BTreeMap<&str, (&HostCertificate, &CertificateSource)> = views
            .iter()
            .filter(|view| view.record.host.starts_with("*."))
            .filter_map(|view| Some((view.record.host.as_str(), (&*view.record, view.source.as_ref()?))))
            .collect();
        let is_superseded = |CertificateView { source, record }: &CertificateView| {
            let wildcard =
                HostCertificate::wildcard_of(&record.host).and_then(|it| wildcards.get(it.as_str()));
            source.is_none() && wildcard.is_some_and(|(it, wanted)| record.is_superseded_by(it, wanted, now))
        };
        for view in &views {
            // If the route was removed, the attempt finishes, so that a redeployment has a certificate.
            queue.cancel(|work| {
                attempt(work).is_some_and(|(host, source)| {
                    host == view.record.host && view.source.is_some() && source != view.source.as_ref()
                })
            });
            if (needs_attempt(view, now) || is_superseded(view)) && may_start(queue, view) {
                queue.start(Work::Certify(view.clone()), now);
            }
        }
        // Polls start last, so that they take only the capacity that orders leave.
        for view in views.iter().filter(|view| self.is_poll_due(view, now)) {
            if may_start(queue, view) {
                queue.start(Work::PollRenewal(Arc::clone(&view.record)), now);
            }
        }
    }

    fn is_poll_due(&self, CertificateView { source, record }: &CertificateView, now: Timestamp) -> bool {
        let Some(source @ CertificateSource::Acme { .. }) = source else { return false };
        record.issued.as_ref().is_some_and(|issued| issued.source == *source)
            && !record.is_due(source, now)
            && self.polls.get(&record.host).is_none_or(|schedule| now >= schedule.next_at)
    }
}

/// Returns the host and the source, if the work concerns a certificate.
fn attempt(work: &Work) -> Option<(&str, Option<&CertificateSource>)> {
    match work {
        Work::Certify(view) => Some((&view.record.host, view.source.as_ref())),
        Work::PollRenewal(record) => Some((&record.host, record.issued.as_ref().map(|it| &it.source))),
        _ => None,
    }
}

fn may_start(queue: &WorkQueue, view: &CertificateView) -> bool {
    let (attempts, uses_acme) =
        (|| queue.running().filter_map(|(work, _)| attempt(work)), is_acme(view.source.as_ref()));
    let limit = if uses_acme { MAX_CONCURRENT_ACME_ATTEMPTS } else { MAX_CONCURRENT_LOCAL_ATTEMPTS };
    attempts().all(|(host, _)| host != view.record.host)
        && attempts().filter(|(_, it)| is_acme(*it) == uses_acme).count() < limit
}

fn is_acme(source: Option<&CertificateSource>) -> bool {
    matches!(source, Some(CertificateSource::Acme { .. }))
}

fn needs_attempt(CertificateView { source, record }: &CertificateView, now: Timestamp) -> bool {
    source.as_ref().map_or_else(|| is_obsolete(record, now), |source| record.is_due(source, now))
}

/// Whether the record of a host without TLS routes can be deleted. A failure is kept until its retry time, so that
/// redeploying does not reset the backoff.
fn is_obsolete(record: &HostCertificate, now: Timestamp) -> bool {
    // Delete a certificate from a secret at once: its key must not outlive the secret, and it can be read again.
    let is_supplied = |source: &CertificateSource| matches!(source, CertificateSource::Secret { .. });
    record.issued.as_ref().is_none_or(|issued| now >= issued.valid_until || is_supplied(&issued.source))
        && record.failure.as_ref().is_none_or(|failure| now >= failure.retry_at)
}

struct PollSchedule {
    next_at: Timestamp,
    /// Consecutive polls that caused an immediate renewal.
    immediate_renewals: u32,
}

impl PollSchedule {
    /// Immediate renewals back off, so that a CA whose windows are always in the past causes no loop of orders.
    fn after(previous: Option<&Self>, wait: Duration, is_due: bool, now: Timestamp) -> Self {
        let immediate_renewals = if is_due { previous.map_or(0, |it| it.immediate_renewals) + 1 } else { 0 };
        let backoff = swarm_model::backoff(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL, immediate_renewals);
        Self { next_at: now + wait.max(backoff).min(MAX_POLL_INTERVAL), immediate_renewals }
    }
}

#[cfg(test)]
mod tests {
    use swarm_model::{IssuedCertificate, Secret};

    use super::*;

    #[test]
    fn a_record_without_routes_is_kept_until_its_expiry_and_its_retry() {
        let minute = |number| Timestamp::ZERO + Duration::from_mins(number);
        let mut record = HostCertificate::default();
        assert!(is_obsolete(&record, minute(0)));
        record.record_failure(CertificateSource::Local, String::new(), minute(0));
        assert!(!is_obsolete(&record, minute(1)) && is_obsolete(&record, minute(2)));
        record.issued = Some(IssuedCertificate {
            source: CertificateSource::Local,
            chain: String::new(),
            key: Secret::new(String::new()),
            valid_from: minute(0),
            valid_until: minute(10),
        });
        assert!(!is_obsolete(&record, minute(9)) && is_obsolete(&record, minute(10)));
        record.issued.as_mut().unwrap().source =
            CertificateSource::Secret { name: "tls".to_owned(), version: 1 };
        assert!(is_obsolete(&record, minute(9)));
    }

    #[test]
    fn polls_follow_retry_after_within_bounds_and_immediate_renewals_back_off() {
        let mut previous = None;
        for (wait, is_due, expected) in
            [(0, false, 1), (90, false, 90), (9_999, false, 1_440), (0, true, 2), (0, true, 4), (0, false, 1)]
        {
            let next =
                PollSchedule::after(previous.as_ref(), Duration::from_mins(wait), is_due, Timestamp::ZERO);
            assert_eq!(next.next_at, Timestamp::ZERO + Duration::from_mins(expected));
            previous = Some(next);
        }
    }
}
