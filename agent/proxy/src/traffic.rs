//! Counts the requests of one route, for its limits and for traffic reports. The counts outlive table changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::balance::Outcome;
use crate::protocol::{LATENCY_BOUNDS_MS, Traffic};
use crate::shards::{Padded, shards};

pub struct RouteMeter {
    pub request_quota: Quota,
    pub waiting_quota: Quota,
    /// Each repeatable request that waited for a failover has a read lock until its response.
    pub recovery: tokio::sync::RwLock<()>,
    /// The counts of each worker thread, with one entry per service revision in use.
    shards: Box<[Padded<Mutex<Vec<RevisionCounts>>>]>,
}

struct RevisionCounts {
    traffic: Traffic,
    in_flight: u32,
    /// The integral of `in_flight` over time, from the last report until `changed_at`.
    busy_time: Duration,
    changed_at: Instant,
}

#[derive(Clone, Copy)]
pub struct RequestOutcome {
    pub status: u16,
    pub latency: Duration,
    /// Whether the proxy generated a 5xx response itself.
    pub is_proxy_error: bool,
}

impl RevisionCounts {
    fn accrue_busy_time(&mut self, now: Instant) {
        self.busy_time += now.saturating_duration_since(self.changed_at) * self.in_flight;
        self.changed_at = self.changed_at.max(now);
    }
}

impl RouteMeter {
    pub fn new(threads: usize) -> Self {
        Self {
            request_quota: Quota::default(),
            waiting_quota: Quota::default(),
            recovery: ().into(),
            shards: shards(threads),
        }
    }

    pub fn start_request(&self, thread: usize, revision: u64, now: Instant) {
        self.update(thread, revision, now, |it| it.in_flight += 1);
    }

    pub fn end_request(&self, thread: usize, revision: u64, now: Instant) {
        self.update(thread, revision, now, |it| it.in_flight -= 1);
    }

    pub fn count_response(&self, thread: usize, revision: u64, now: Instant, outcome: RequestOutcome) {
        let RequestOutcome { status, latency, is_proxy_error } = outcome;
        let micros = latency.as_micros() as u64;
        let bucket = LATENCY_BOUNDS_MS.partition_point(|it| u64::from(*it) * 1_000 < micros);
        self.update(thread, revision, now, |it| {
            it.traffic.responses[usize::from(status / 100).clamp(1, 5) - 1] += 1;
            it.traffic.latency[bucket] += 1;
            it.traffic.latency_sum_micros += micros;
            it.traffic.proxy_errors += u64::from(is_proxy_error);
            it.traffic.unavailable += u64::from(status == 503 && !is_proxy_error);
        });
    }

    pub fn count_refused(&self, thread: usize, revision: u64) {
        self.update(thread, revision, Instant::now(), |it| it.traffic.refused += 1);
    }

    pub fn count_stalled(&self, thread: usize, revision: u64) {
        self.update(thread, revision, Instant::now(), |it| it.traffic.stalled += 1);
    }

    pub fn count_waiting(&self, thread: usize, revision: u64) {
        self.update(thread, revision, Instant::now(), |it| it.traffic.held += 1);
    }

    /// Counts the outcome of an attempt, unless the final response will.
    pub fn count_outcome(&self, thread: usize, revision: u64, outcome: Outcome, now: Instant) {
        self.update(thread, revision, now, |it| match outcome {
            Outcome::Response(_) => it.traffic.answered += 1,
            Outcome::Late => it.traffic.late += 1,
            Outcome::Unanswered => it.traffic.unanswered += 1,
            Outcome::Failed | Outcome::Cancelled => {}
        });
    }

    /// Counts a bad attempt that is repeated. Its time is no demand for the autoscaler.
    pub fn count_retry(&self, thread: usize, revision: u64, wasted: Duration) {
        self.update(thread, revision, Instant::now(), |it| {
            it.traffic.retried += 1;
            it.busy_time = it.busy_time.saturating_sub(wasted);
        });
    }

    fn update(&self, thread: usize, revision: u64, now: Instant, change: impl FnOnce(&mut RevisionCounts)) {
        let mut shard = self.shards[thread].0.lock();
        let index = shard.iter().position(|it| it.traffic.revision == revision).unwrap_or_else(|| {
            let traffic = Traffic { revision, ..Traffic::default() };
            shard.push(RevisionCounts { traffic, in_flight: 0, busy_time: Duration::ZERO, changed_at: now });
            shard.len() - 1
        });
        shard[index].accrue_busy_time(now);
        change(&mut shard[index]);
    }

    /// Returns the counts of the last `period` by revision, and resets them.
    pub fn take_traffic(&self, now: Instant, period: Duration) -> BTreeMap<u64, Traffic> {
        let mut sums = BTreeMap::new();
        for shard in &self.shards {
            shard.0.lock().retain_mut(|counts| {
                counts.accrue_busy_time(now);
                let revision = counts.traffic.revision;
                let empty = || Traffic { revision, ..Traffic::default() };
                let part = std::mem::replace(&mut counts.traffic, empty());
                let busy = std::mem::take(&mut counts.busy_time);
                let sum = sums.entry(revision).or_insert_with(empty);
                sum.responses.iter_mut().zip(part.responses).for_each(|(sum, it)| *sum += it);
                sum.latency.iter_mut().zip(part.latency).for_each(|(sum, it)| *sum += it);
                sum.latency_sum_micros += part.latency_sum_micros;
                sum.refused += part.refused;
                sum.stalled += part.stalled;
                sum.held += part.held;
                sum.answered += part.answered;
                sum.retried += part.retried;
                sum.late += part.late;
                sum.unanswered += part.unanswered;
                sum.proxy_errors += part.proxy_errors;
                sum.unavailable += part.unavailable;
                sum.concurrency_millis += (busy.as_micros() * 1_000 / period.as_micros().max(1)) as u64;
                counts.in_flight > 0
            });
        }
        sums
    }
}

/// A count with an upper limit, shared by all threads.
#[derive(Default)]
pub struct Quota(Arc<AtomicUsize>);

/// One unit of a [`Quota`], returned on drop.
pub struct Permit(Arc<AtomicUsize>);

impl Quota {
    pub fn acquire(&self, limit: usize) -> Option<Permit> {
        let permit = Permit(self.0.clone());
        (self.0.fetch_add(1, Relaxed) < limit).then_some(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}
