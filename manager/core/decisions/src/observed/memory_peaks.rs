//! The highest memory use of one task of a service, over the last hour and the last week.
//!
//! Only new samples expire old ones, so a job or a sleeping service is placed by its last run.

use std::collections::VecDeque;
use std::time::Duration;

use swarm_model::Timestamp;

/// Each period is divided into this many intervals, which expire as a whole.
const INTERVALS: u32 = 12;
const RECENT_PERIOD: Duration = Duration::from_hours(1);
const SIZING_PERIOD: Duration = Duration::from_hours(7 * 24);
/// A longer time between two samples does not count as history.
const MAX_SAMPLE_GAP: Duration = Duration::from_secs(60);
const START_UP_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct ServicePeaks {
    recent: PeakWindow,
    sizing: PeakWindow,
    last_sample_at: Timestamp,
}

#[derive(Debug, Default)]
struct PeakWindow(VecDeque<Interval>);

#[derive(Debug)]
struct Interval {
    start: Timestamp,
    peak_bytes: u64,
    measured: Duration,
}

impl ServicePeaks {
    pub fn record(&mut self, bytes: u64, now: Timestamp) {
        let gap = now.since(std::mem::replace(&mut self.last_sample_at, now));
        let measured = if gap <= MAX_SAMPLE_GAP { gap } else { Duration::ZERO };
        self.recent.record(RECENT_PERIOD, Interval { start: now, peak_bytes: bytes, measured });
        self.sizing.record(SIZING_PERIOD, Interval { start: now, peak_bytes: bytes, measured });
    }

    pub fn is_settled(&self) -> bool {
        self.sizing.0.front().is_some_and(|first| self.last_sample_at.since(first.start) >= START_UP_TIME)
    }

    pub fn recent_bytes(&self) -> u64 {
        self.recent.peak_bytes()
    }

    pub fn sizing_bytes(&self) -> u64 {
        self.sizing.peak_bytes()
    }

    /// The measured time on which [`Self::sizing_bytes`] rests.
    pub fn history(&self) -> Duration {
        self.sizing.0.iter().map(|it| it.measured).sum()
    }
}

impl PeakWindow {
    fn record(&mut self, period: Duration, sample: Interval) {
        match self.0.back_mut() {
            Some(last) if sample.start.since(last.start) < period / INTERVALS => {
                last.peak_bytes = last.peak_bytes.max(sample.peak_bytes);
                last.measured += sample.measured;
            }
            last => {
                let previous = last.map_or(sample.start, |it| it.start);
                self.0.retain(|it| previous.since(it.start) < period);
                self.0.push_back(sample);
            }
        }
    }

    fn peak_bytes(&self) -> u64 {
        self.0.iter().map(|it| it.peak_bytes).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peak_lasts_an_hour_for_placement_and_a_week_for_sizing() {
        let (mut peaks, at) =
            (ServicePeaks::default(), |minute: u64| Timestamp::ZERO + Duration::from_mins(100 + minute));
        peaks.record(900, at(0));
        for minute in 1..9 * 24 * 60 {
            peaks.record(100, at(minute));
            assert_eq!(peaks.recent_bytes(), if minute < 65 { 900 } else { 100 });
            assert_eq!(peaks.sizing_bytes(), if minute < 182 * 60 { 900 } else { 100 });
        }
        assert!(peaks.history() >= SIZING_PERIOD && peaks.sizing.0.len() == 13);
    }

    #[test]
    fn a_pause_keeps_the_peak_and_adds_no_history() {
        let mut peaks = ServicePeaks::default();
        peaks.record(900, Timestamp::ZERO + Duration::from_hours(1));
        peaks.record(1, Timestamp::ZERO + Duration::from_hours(25));
        assert_eq!((peaks.recent_bytes(), peaks.history()), (900, Duration::ZERO));
    }
}
