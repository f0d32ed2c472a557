//! Decides the replica count of an autoscaled service from its load.
//!
//! The count needed is the total load divided by the target per task. Growth is immediate. Shrinking needs complete
//! measurements that stay low for the policy's delay, and then goes only to the highest count needed in that time.

use std::collections::VecDeque;
use std::time::Duration;

use swarm_model::{Autoscale, Timestamp};

use crate::observed::traffic::CpuUse;

pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of samples (60 s) over which requests in flight are normally averaged.
const LONG_WINDOW_SAMPLES: usize = 30;
/// The number of samples (6 s) that are averaged instead when the load reaches twice the replicas' capacity.
const SHORT_WINDOW_SAMPLES: usize = 3;
/// A load within this percentage of the capacity causes no scaling.
const TOLERANCE_PERCENT: u128 = 10;

#[derive(Debug, Clone, Copy)]
pub struct LoadSample {
    pub replicas: u32,
    pub cpu: CpuUse,
    pub concurrency_millis: u64,
    /// Whether every node that may receive requests has a current report.
    pub all_proxies_reported: bool,
    pub is_updating: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScalingDecision {
    pub replicas: u32,
    /// The reason that is recorded in the audit trail.
    pub reason: String,
}

/// The recent load of one service. A new leader starts with none, which only delays shrinking.
#[derive(Debug, Default)]
pub struct Scaler {
    /// The samples of requests in flight, in thousandths, newest first.
    concurrency_samples: VecDeque<u64>,
    /// The time since which fewer replicas have been enough, and the highest count needed in that time.
    scale_down_candidate: Option<(Timestamp, ScalingDecision)>,
}

impl Scaler {
    /// Returns the new replica count, if it changes. Must be called once per [`SAMPLE_INTERVAL`].
    pub fn decide(
        &mut self,
        policy: &Autoscale,
        load: &LoadSample,
        now: Timestamp,
    ) -> Option<ScalingDecision> {
        let current = load.replicas;
        if policy.clamp(current) != current {
            return Some(ScalingDecision {
                replicas: policy.clamp(current),
                reason: "the count was outside its bounds".to_owned(),
            });
        }
        let needs = [self.decide_by_concurrency(policy, load), decide_by_cpu(policy, load)];
        let need = needs.into_iter().flatten().max_by_key(|need| need.replicas)?;
        let need = ScalingDecision { replicas: policy.clamp(need.replicas), ..need };
        let is_complete = (policy.cpu_nanos.is_none() || load.cpu.task_count >= current)
            && (policy.concurrency.is_none()
                || load.all_proxies_reported && self.concurrency_samples.len() >= SHORT_WINDOW_SAMPLES);
        if need.replicas >= current || !is_complete || load.is_updating {
            self.scale_down_candidate = None;
            return (need.replicas > current).then_some(need);
        }
        let (since, highest) = self.scale_down_candidate.get_or_insert((now, need.clone()));
        if need.replicas >= highest.replicas {
            *highest = need;
        }
        let is_due = now.since(*since) >= policy.scale_down_after;
        self.scale_down_candidate
            .take_if(|_| is_due)
            .map(|(_, highest)| highest)
            .filter(|it| it.replicas < current)
    }

    fn decide_by_concurrency(&mut self, policy: &Autoscale, load: &LoadSample) -> Option<ScalingDecision> {
        let target = u64::from(policy.concurrency?) * 1_000;
        // If some proxies have not reported, the sample may be too low, so keep it only if it raises the mean.
        if load.all_proxies_reported
            || load.concurrency_millis > self.mean_concurrency(LONG_WINDOW_SAMPLES).unwrap_or(0)
        {
            self.concurrency_samples.push_front(load.concurrency_millis);
            self.concurrency_samples.truncate(LONG_WINDOW_SAMPLES);
        }
        let (recent, stable) =
            self.mean_concurrency(SHORT_WINDOW_SAMPLES).zip(self.mean_concurrency(LONG_WINDOW_SAMPLES))?;
        let is_surge = recent / 2 >= target.saturating_mul(load.replicas.into());
        // After a load spike, the 60 s mean lags behind the 6 s mean, and must not undo the scale-up.
        let is_lagging = needed_replicas(stable, target, load.replicas) < load.replicas && recent > stable;
        let mean = match (is_surge, is_lagging) {
            (true, _) => recent.max(stable),
            (false, true) => recent.min(target.saturating_mul(load.replicas.into())),
            (false, false) => stable,
        };
        let (in_flight, per_task) = (mean as f64 / 1e3, target / 1_000);
        let reason = format!("{in_flight:.1} requests in flight with a target of {per_task} per task");
        Some(ScalingDecision { replicas: needed_replicas(mean, target, load.replicas), reason })
    }

    /// Returns the mean of the newest samples, or `None` until there are enough to ignore a single spike.
    fn mean_concurrency(&self, samples: usize) -> Option<u64> {
        let count = self.concurrency_samples.len().min(samples);
        let sum = self.concurrency_samples.iter().take(count).copied().fold(0, u64::saturating_add);
        (count >= SHORT_WINDOW_SAMPLES).then(|| sum / count as u64)
    }
}

/// Returns the replica count that the CPU use requires. Tasks without a measurement count as idle.
fn decide_by_cpu(policy: &Autoscale, load: &LoadSample) -> Option<ScalingDecision> {
    let (target, used) = (policy.cpu_nanos?, load.cpu.cpu_nanos);
    let reason =
        format!("{:.2} CPUs in use with a target of {} per task", used as f64 / 1e9, target as f64 / 1e9);
    Some(ScalingDecision { replicas: needed_replicas(used, target, load.replicas), reason })
}

fn needed_replicas(total: u64, target: u64, current: u32) -> u32 {
    let capacity = u128::from(target) * u128::from(current);
    if u128::from(total).abs_diff(capacity) * 100 <= capacity * TOLERANCE_PERCENT {
        return current;
    }
    u32::try_from(total.div_ceil(target)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUESTS: Autoscale = Autoscale {
        min: 2,
        max: 10,
        cpu_nanos: None,
        concurrency: Some(10),
        scale_down_after: Duration::from_secs(60),
    };
    const CPU: Autoscale = Autoscale { cpu_nanos: Some(1_000_000_000), concurrency: None, ..REQUESTS };

    /// A phase is seconds and a load in requests or CPUs (`None`: no report). Lists each change as `SECOND:REPLICAS`.
    fn check(policy: &Autoscale, mut replicas: u32, phases: &[(u64, Option<u64>)], expect: &str) {
        let (mut scaler, mut second, mut changes) = (Scaler::default(), 0, Vec::new());
        for (seconds, level) in phases {
            for _ in 0..seconds / SAMPLE_INTERVAL.as_secs() {
                second += SAMPLE_INTERVAL.as_secs();
                let load = LoadSample {
                    replicas,
                    cpu: level.map_or_else(CpuUse::default, |cpus| CpuUse {
                        task_count: replicas,
                        cpu_nanos: cpus * 1_000_000_000,
                    }),
                    concurrency_millis: level.unwrap_or(0) * 1_000,
                    all_proxies_reported: level.is_some(),
                    is_updating: false,
                };
                if let Some(change) =
                    scaler.decide(policy, &load, Timestamp::ZERO + Duration::from_secs(second))
                {
                    replicas = change.replicas;
                    changes.push(format!("{second}:{replicas}"));
                }
            }
        }
        assert_eq!(changes.join(" "), expect);
    }

    #[test]
    fn cpu_load_grows_the_service_at_once_and_shrinks_it_after_the_delay() {
        check(&CPU, 2, &[(10, Some(5)), (30, Some(1)), (10, Some(3)), (100, Some(1))], "2:5 72:3 134:2");
        check(&CPU, 2, &[(10, Some(500))], "2:10");
    }

    #[test]
    fn a_load_near_the_target_changes_nothing() {
        check(&REQUESTS, 4, &[(200, Some(43)), (200, Some(37))], "");
    }

    #[test]
    fn a_surge_is_followed_within_seconds_and_is_not_undone() {
        check(&REQUESTS, 2, &[(60, Some(10)), (300, Some(100))], "62:4 66:10");
    }

    #[test]
    fn missing_reports_never_shrink_the_service() {
        check(&CPU, 5, &[(600, None)], "");
        check(&REQUESTS, 5, &[(50, Some(0)), (600, None), (50, Some(0))], "");
        check(&REQUESTS, 5, &[(70, Some(0))], "66:2");
    }
}
