//! Readmits an ejected replica: after a backoff it gets one request at a time, a *trial*, until enough have succeeded.

use std::time::{Duration, Instant};

use rand::RngExt;

use super::choice::Choice;
use super::suspicion::Evidence;

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// A failure counts for this long: for the next backoff, and for the reports to the managers.
const FAILURE_LIFETIME: Duration = Duration::from_secs(90);
const REQUIRED_SUCCESSES: u32 = 5;
/// A visitor sees the failure of a trial that cannot be repeated, so such trials start only after this many requests
/// per ejected replica.
const REQUESTS_PER_UNSAFE_TRIAL: usize = 200;

#[derive(Clone, Copy, Default)]
pub struct Backoff {
    delay: Duration,
    failed_at: Option<Instant>,
}

#[derive(Clone, Copy)]
pub struct Probation {
    pub evidence: Evidence,
    failed_at: Instant,
    starts_at: Instant,
    has_trial: bool,
    /// The requests that went to other replicas since the backoff ended.
    skipped: usize,
    successes: u32,
    failures: u32,
}

impl Probation {
    /// Starts after the replica's next backoff.
    pub fn new(evidence: Evidence, backoff: &mut Backoff, now: Instant, rng: &mut impl RngExt) -> Self {
        let is_repeated = backoff.failed_at.replace(now).is_some_and(|at| now < at + FAILURE_LIFETIME);
        backoff.delay = if is_repeated { (backoff.delay * 2).min(MAX_BACKOFF) } else { MIN_BACKOFF };
        let starts_at = now + backoff.delay.mul_f64(rng.random_range(1.0..1.25)).min(MAX_BACKOFF);
        Self { evidence, failed_at: now, starts_at, has_trial: false, skipped: 0, successes: 0, failures: 0 }
    }

    pub fn without_trial(&self) -> Self {
        Self { has_trial: false, ..*self }
    }

    /// Without requests, nothing shows that the replica is still bad.
    pub fn is_confirmed(&self, now: Instant) -> bool {
        now < self.failed_at + FAILURE_LIFETIME
    }

    /// Returns whether the next request is a trial.
    pub fn start_trial(&mut self, is_repeatable: bool, ejected_count: usize, now: Instant) -> bool {
        if self.has_trial || now < self.starts_at {
            return false;
        }
        self.skipped += 1;
        self.has_trial = is_repeatable || self.skipped > REQUESTS_PER_UNSAFE_TRIAL * ejected_count;
        self.has_trial
    }

    /// Whether an outcome counts. The sticky clients of a slow replica test it as well as trials do.
    pub fn counts(&self, choice: &Choice, now: Instant) -> bool {
        now >= self.starts_at && (choice.is_trial() || choice.is_sticky())
    }

    /// Returns whether the replica has passed.
    pub fn record_success(&mut self) -> bool {
        self.successes += 1;
        self.successes >= REQUIRED_SUCCESSES
    }

    /// Returns whether the replica has failed. It may fail about as many trials as its peers would.
    pub fn record_failure(&mut self, peer_rate: f64) -> bool {
        self.failures += 1;
        f64::from(self.failures)
            > (peer_rate * f64::from(2 * REQUIRED_SUCCESSES)).min(f64::from(self.successes + 1))
    }
}
