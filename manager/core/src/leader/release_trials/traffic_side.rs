//! Decides whether the new or the old tasks of a deployment get the traffic before its verdict.
//!
//! All services of a stack change sides together, because a new front end may work only with the new application.

use std::time::Duration;

use swarm_model::Timestamp;

use crate::observed::releases::REPORT_LAG;
use crate::observed::responses::{Responses, VersionResponses};

/// This many bad requests in a row move the traffic to the other side.
const SUSPICIOUS_REQUESTS: u64 = 3;
const SUSPICIOUS_SILENCE: Duration = Duration::from_secs(2);
/// The new tasks may be warming up, so they get the traffic again after this time.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// After this time, a version that fails too rarely for a verdict keeps the traffic.
const MAX_FALLBACK_TIME: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TrafficSide {
    pub is_fallback: bool,
    /// Whether the old tasks have failed since they last got the traffic, and a migration explains that.
    pub has_old_failed: bool,
    pub switched_at: Timestamp,
    first_fallback_at: Option<Timestamp>,
    was_migrating: bool,
    has_seen_migration: bool,
    may_have_migrated: bool,
}

pub(super) struct SideEvidence {
    /// The responses of the services that run both versions.
    pub responses: Vec<VersionResponses>,
    pub is_migrating: bool,
    pub is_second_try: bool,
}

impl TrafficSide {
    pub fn decide(&mut self, evidence: &SideEvidence, now: Timestamp) {
        let has_migrated =
            std::mem::replace(&mut self.was_migrating, evidence.is_migrating) && !evidence.is_migrating;
        let may_both_fail = evidence.is_migrating || evidence.is_second_try;
        let old_fails = evidence
            .responses
            .iter()
            .any(|it| (may_both_fail || self.first_fallback_at.is_some()) && self.fails(&it.fallback, now));
        self.has_seen_migration |= evidence.is_migrating;
        // A maintenance page keeps visitors from writing during a migration, so the old tasks must not serve them.
        let is_in_maintenance =
            self.has_seen_migration && evidence.responses.iter().any(|it| it.new.is_unavailable);
        let is_fallback = if has_migrated || is_in_maintenance || evidence.responses.is_empty() {
            self.first_fallback_at = None;
            false
        } else if now.since(self.switched_at) < REPORT_LAG {
            return;
        } else if self.is_fallback {
            !old_fails && (evidence.is_migrating || now.since(self.switched_at) < RETRY_DELAY)
        } else {
            let has_time = self.first_fallback_at.is_none_or(|it| now.since(it) < MAX_FALLBACK_TIME);
            let has_worked =
                |old: &Responses| *old == Responses::default() || old.works(now) && old.late.is_none();
            evidence
                .responses
                .iter()
                .any(|it| self.fails(&it.new, now) && (may_both_fail || has_time && has_worked(&it.old)))
        };
        self.may_have_migrated |= may_both_fail;
        self.has_old_failed = self.may_have_migrated && !is_fallback && (self.has_old_failed || old_fails);
        if is_fallback != self.is_fallback {
            (self.is_fallback, self.switched_at) = (is_fallback, now);
            self.first_fallback_at = self.first_fallback_at.or(is_fallback.then_some(now));
        }
    }

    fn fails(&self, responses: &Responses, now: Timestamp) -> bool {
        let is_silent = responses.late.is_some_and(|it| {
            it.count >= SUSPICIOUS_REQUESTS
                && it.last_at > self.switched_at + REPORT_LAG
                && now.since(it.since.max(self.switched_at)) >= SUSPICIOUS_SILENCE
        });
        is_silent || has_bad_run(responses)
    }
}

pub(super) fn has_bad_run(responses: &Responses) -> bool {
    responses.bad_run.is_some_and(|it| it.count >= SUSPICIOUS_REQUESTS)
}
