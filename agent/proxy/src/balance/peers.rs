//! What is normal on a route: the median latency and the fault rates of its trusted replicas.

use std::time::Duration;

/// A request is late after both this time and a multiple of the median.
const MIN_LATE_SECONDS: f64 = 0.25;
const LATE_MEDIANS: f64 = 4.0;
/// Each response moves the estimate of the median by this factor.
const MEDIAN_STEP: f64 = 1.1;
/// Each response lowers the remembered peak latency by this factor.
const PEAK_DECAY: f64 = 0.95;
const PEAK_MARGIN: f64 = 1.25;
/// The rates are moving averages over about this many requests.
const RATE_REQUESTS: f64 = 64.0;
/// No rate is assumed to be lower. This also keeps the averages away from subnormal numbers, which are slow.
const MIN_RATE: f64 = 0.005;

/// The two kinds are judged separately, so that a site's long polls do not hide a replica's errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Error,
    Late,
}

impl Fault {
    pub const ALL: [Self; 2] = [Self::Error, Self::Late];
}

#[derive(Clone, Copy, Default)]
pub struct Counts {
    pub requests: u64,
    /// Indexed by [`Fault`].
    pub faults: [u64; 2],
}

#[derive(Clone, Copy)]
pub struct PeerStats {
    pub counts: Counts,
    rates: [f64; 2],
    late_seconds: f64,
    peak_seconds: f64,
}

impl Default for PeerStats {
    fn default() -> Self {
        Self {
            counts: Counts::default(),
            rates: [MIN_RATE; 2],
            late_seconds: MIN_LATE_SECONDS,
            peak_seconds: MIN_LATE_SECONDS,
        }
    }
}

impl PeerStats {
    pub fn count_request(&mut self) {
        self.counts.requests += 1;
        self.rates = self.rates.map(|it| (it - it / RATE_REQUESTS).max(MIN_RATE));
    }

    pub fn count_fault(&mut self, fault: Fault) {
        self.counts.faults[fault as usize] += 1;
        self.rates[fault as usize] = (self.rate(fault) + 1.0 / RATE_REQUESTS).min(1.0);
    }

    pub fn record_latency(&mut self, latency: Duration) {
        self.peak_seconds = (self.peak_seconds * PEAK_DECAY).max(latency.as_secs_f64()).max(MIN_LATE_SECONDS);
        let is_above = latency.as_secs_f64() * LATE_MEDIANS > self.late_seconds;
        self.late_seconds = (self.late_seconds * if is_above { MEDIAN_STEP } else { 1.0 / MEDIAN_STEP })
            .max(MIN_LATE_SECONDS);
    }

    pub fn rate(&self, fault: Fault) -> f64 {
        self.rates[fault as usize]
    }

    pub fn longest_normal_wait(&self) -> Duration {
        Duration::from_secs_f64(self.peak_seconds * PEAK_MARGIN)
    }

    pub fn late_after(&self) -> Duration {
        Duration::from_millis((self.late_seconds * 1e3) as u64)
    }
}
