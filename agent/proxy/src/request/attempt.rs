//! One attempt to get a response from one backend. It reports its outcomes to the route's balancer and meter.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::timeout_at;

use crate::balance::{Choice, Outcome, RequestClass, RequestTarget};
use crate::routing::Route;
use crate::upload::UploadProgress;

/// A client that leaves sooner may only have moved on to another page.
const MIN_ABANDONED_WAIT: Duration = Duration::from_millis(900);
/// On a route with a long timeout, a request is unanswered only after this part of the timeout.
const TIMEOUT_DIVISOR: u64 = 12;

pub struct Attempt {
    route: Arc<Route>,
    thread: usize,
    choice: Choice,
    upload: Option<Arc<UploadProgress>>,
    /// The start of the wait for the backend: the choice, or the end of the upload.
    waits_since: Instant,
    last_outcome: Option<Outcome>,
    /// Whether the attempt is unanswered but may be a long poll. The meter then counts it only if its client leaves.
    is_parked: bool,
}

impl Attempt {
    pub fn new(
        route: Arc<Route>,
        choice: Choice,
        thread: usize,
        upload: Option<Arc<UploadProgress>>,
        now: Instant,
    ) -> Self {
        Self { route, thread, choice, upload, waits_since: now, last_outcome: None, is_parked: false }
    }

    pub fn set_target(&mut self, target: RequestTarget) {
        self.choice.target = target;
    }

    pub fn late_after(&self) -> Duration {
        self.choice.late_after
    }

    /// Returns the output of `future`, or `None` once the attempt is late.
    pub async fn until_late<F: Future>(&mut self, future: Pin<&mut F>) -> Option<F::Output> {
        if self.last_outcome.is_some() {
            return None;
        }
        self.wait(future, self.choice.late_after).await.or_else(|| self.record_missing(Outcome::Late))
    }

    /// Returns the output of `future`, or `None` once the attempt counts as unanswered, which takes at least `limit`.
    pub async fn until_unanswered<F: Future>(
        &mut self,
        future: Pin<&mut F>,
        limit: Duration,
    ) -> Option<F::Output> {
        let limit = limit.max(Duration::from_millis(self.route.spec.timeout_ms / TIMEOUT_DIVISOR));
        let limit = limit.max(self.route.balancer.lock().longest_normal_wait());
        self.wait(future, limit).await.or_else(|| {
            self.is_parked = self.route.balancer.lock().may_be_long_poll(&self.choice);
            self.record_missing(Outcome::Unanswered)
        })
    }

    /// Waits until the backend has made no progress for `limit`. The pauses of an uploading client do not count.
    async fn wait<F: Future>(&mut self, mut future: Pin<&mut F>, limit: Duration) -> Option<F::Output> {
        loop {
            let since = self.waits_since;
            let output = timeout_at((since + limit).into(), future.as_mut()).await.ok();
            self.waits_since = self.backend_idle_since();
            if output.is_some() || self.waits_since == since {
                return output;
            }
        }
    }

    fn backend_idle_since(&self) -> Instant {
        let progress = self.upload.as_ref().map(|it| it.awaits_backend_since().unwrap_or_else(Instant::now));
        progress.map_or(self.waits_since, |it| it.max(self.waits_since))
    }

    fn record_missing<T>(&mut self, outcome: Outcome) -> Option<T> {
        self.record(outcome, Instant::now());
        None
    }

    pub fn record_response(&mut self) {
        let now = Instant::now();
        self.record(Outcome::Response(now - self.waits_since), now);
    }

    pub fn record_failure(&mut self) {
        if self.last_outcome != Some(Outcome::Failed) {
            self.record(Outcome::Failed, Instant::now());
        }
    }

    /// Decides whether this bad attempt is repeated on another backend, and counts the retry.
    pub fn try_retry(&mut self, class: RequestClass, may_use_budget: bool) -> bool {
        let is_allowed = (may_use_budget || self.choice.is_trial())
            && self.route.has_alternative(self.choice.index)
            && self.route.balancer.lock().allows_retry(&self.choice, class, may_use_budget);
        if is_allowed {
            self.count_retry();
        }
        is_allowed
    }

    pub fn count_retry(&mut self) {
        self.route.meter.count_retry(self.thread, self.revision(), self.waits_since.elapsed());
        self.last_outcome = Some(Outcome::Failed);
    }

    fn record(&mut self, outcome: Outcome, now: Instant) {
        self.last_outcome = Some(outcome);
        self.route.balancer.lock().record(&mut self.choice, outcome, now, &mut rand::rng());
        self.is_parked &= outcome == Outcome::Unanswered;
        if !self.is_parked {
            self.route.meter.count_outcome(self.thread, self.revision(), outcome, now);
        }
    }

    fn revision(&self) -> u64 {
        self.route.spec.backends[self.choice.index].revision
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if self.is_parked {
            self.route.meter.count_outcome(self.thread, self.revision(), Outcome::Unanswered, Instant::now());
        }
        // A client may give up before a request is late, if the route's median is long.
        let is_abandoned =
            || self.backend_idle_since().elapsed() >= MIN_ABANDONED_WAIT.max(self.choice.late_after / 2);
        let outcomes: &[Outcome] = match self.last_outcome {
            None if is_abandoned() => &[Outcome::Late, Outcome::Unanswered],
            None => &[Outcome::Cancelled],
            Some(Outcome::Late) if is_abandoned() => &[Outcome::Unanswered],
            Some(_) => &[],
        };
        outcomes.iter().for_each(|it| self.record(*it, Instant::now()));
    }
}
