//! The steps of a canary update: how many replicas the new version gets, and whether it is worse than the old one.
//!
//! The versions are compared after every report, so a plain significance test would raise false alarms. The new version
//! is worse only if the 99% confidence intervals of the two rates are apart by a margin.

use std::time::Duration;

use swarm_model::{
    CanaryPolicy, CanaryStep, CanaryWait, RequestStats, Service, Timestamp, UpdateState, UpdateStatus,
};

use super::plan_builder::PlanBuilder;
use crate::observed::traffic::CanarySample;

/// Each version needs this many requests before a step passes, and before latencies are compared.
const MIN_REQUESTS: u64 = 100;
/// How long a canary step may get no requests before it reports too little traffic, which ends clients' waits.
const NO_TRAFFIC_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum number of errors before the new version can count as worse than the old one.
const MIN_ERRORS: u64 = 5;
const ERROR_MARGIN: f64 = 0.01;
/// The minimum number of 4xx responses before the new version can count as worse. The limit is high, because clients
/// also cause them, in bursts that reach only one version.
const MIN_CLIENT_ERRORS: u64 = 50;
/// The new version fails if its share of non-4xx responses is below this fraction of the old version's share.
const MIN_ACCEPTED_RATIO: f64 = 0.75;
const SLOW_RATE_MARGIN: f64 = 0.1;
/// The index of the 50 ms bucket in the latency histogram. Faster requests never count as slow.
const MIN_SLOW_BUCKET: usize = 3;
/// The normal quantile of a two-sided 99% interval.
const Z_SCORE: f64 = 2.576;

pub(super) enum CanaryDecision {
    /// The update gets a new status: the next step, another reason to wait, or the promotion.
    NewStatus(UpdateStatus),
    Regression(String),
}

#[derive(Clone, Copy)]
pub(super) struct StepTasks {
    pub all_new_running: bool,
    pub any_old_running: bool,
}

/// Returns how many replicas run the new version. Each version has at least one.
pub fn canary_replicas(step: CanaryStep, total: usize) -> usize {
    (total * step.percent as usize).div_ceil(100).min(total.saturating_sub(1)).max(1)
}

pub fn status_at_step(status: &UpdateStatus, percent: u32, now: Timestamp) -> UpdateStatus {
    let canary = Some(CanaryStep { percent, since: now, waits_for: CanaryWait::Interval });
    let message = format!("canary: the new version gets {percent}% of the clients");
    UpdateStatus { canary, message, ..status.clone() }
}

pub fn promoted_status(status: &UpdateStatus, how: &str) -> UpdateStatus {
    UpdateStatus {
        canary: None,
        message: format!("canary promoted {how}; replacing the remaining tasks"),
        ..status.clone()
    }
}

/// Whether the service's canary phase has passed and its update is replacing the remaining old tasks.
pub fn is_promoting(service: &Service) -> bool {
    let is_unfinished = |it: &UpdateStatus| matches!(it.state, UpdateState::Updating | UpdateState::Paused);
    service.spec.canary.is_some()
        && service.update.as_ref().is_some_and(|it| is_unfinished(it) && it.canary.is_none())
}

/// Evaluates the current canary step. Returns `None` if nothing changes.
pub(super) fn evaluate_step(
    (name, policy): (&str, Option<&CanaryPolicy>),
    status: &UpdateStatus,
    tasks: StepTasks,
    builder: &mut PlanBuilder<'_>,
) -> Option<CanaryDecision> {
    let step = status.canary?;
    let Some(policy) = policy else {
        return Some(CanaryDecision::NewStatus(promoted_status(status, "because its policy was removed")));
    };
    let sample =
        builder.canary_sample.filter(|it| (it.revision, it.percent) == (status.to_revision, step.percent));
    if let Some(reason) = sample.and_then(|it| find_regression(&it)) {
        return Some(CanaryDecision::Regression(reason));
    }
    let since = sample.map_or(step.since, |sample| sample.since.max(step.since));
    if !tasks.all_new_running || !builder.is_overdue(since, policy.interval) {
        return None;
    }
    let percent = step.percent;
    let wait = |waits_for, reason: String| {
        let message = format!(
            "canary: the new version gets {percent}% of the clients; {reason}: swarmctl service promote {name}"
        );
        let canary = Some(CanaryStep { waits_for, ..step });
        (step.waits_for != waits_for)
            .then(|| CanaryDecision::NewStatus(UpdateStatus { canary, message, ..status.clone() }))
    };
    let next = policy.steps.iter().find(|next| **next > percent);
    let has_passed =
        step.waits_for == CanaryWait::Promotion || sample.is_some_and(|it| has_enough_requests(&it));
    match (has_passed, next) {
        (false, _)
            if !builder
                .is_overdue(sample.map_or(since, |it| oldest_needed_request_at(&it)), NO_TRAFFIC_TIMEOUT) =>
        {
            None
        }
        (false, _)
            if !tasks.any_old_running
                && !policy.is_manual
                && sample.is_some_and(|it| is_healthy_without_baseline(&it.new_stats)) =>
        {
            Some(CanaryDecision::NewStatus(promoted_status(
                status,
                "because no task of the old version is running",
            )))
        }
        (false, _) => wait(
            CanaryWait::Traffic,
            format!("waiting for {MIN_REQUESTS} requests to each version; to continue without them"),
        ),
        (true, Some(next)) => Some(CanaryDecision::NewStatus(status_at_step(status, *next, builder.now))),
        (true, None) if policy.is_manual => {
            wait(CanaryWait::Promotion, "all steps have passed; to finish the update".to_owned())
        }
        (true, None) => Some(CanaryDecision::NewStatus(promoted_status(status, "after its last step"))),
    }
}

fn has_enough_requests(sample: &CanarySample) -> bool {
    sample.new_stats.response_count().min(sample.old_stats.response_count()) >= MIN_REQUESTS
}

/// Whether a version's requests are good enough when there is no old version to compare with.
fn is_healthy_without_baseline(requests: &RequestStats) -> bool {
    let failures = requests
        .failed_attempts()
        .saturating_add(requests.refused_connections)
        .saturating_add(requests.stalled_requests);
    requests.response_count() >= MIN_REQUESTS
        && requests.client_errors() <= requests.response_count() / 2
        && failures as f64 <= requests.attempt_count() as f64 * ERROR_MARGIN
}

/// Returns the oldest last-request time among the versions that have too few requests.
fn oldest_needed_request_at(sample: &CanarySample) -> Timestamp {
    let versions =
        [(&sample.new_stats, sample.last_new_request_at), (&sample.old_stats, sample.last_old_request_at)];
    let lacking = versions.into_iter().filter(|(requests, _)| requests.response_count() < MIN_REQUESTS);
    lacking.map(|(_, last)| last).min().unwrap_or(sample.last_new_request_at)
}

fn find_regression(sample: &CanarySample) -> Option<String> {
    type StatSelector = fn(&RequestStats) -> u64;
    let failures: [(&str, StatSelector); 3] = [
        ("5xx responses", RequestStats::failed_attempts),
        ("refused connections", |it| it.refused_connections),
        ("requests without a response after 5 s", |it| it.stalled_requests),
    ];
    let more = failures.into_iter().find_map(|(what, count)| {
        let comparison =
            compare_rates(sample, count, ERROR_MARGIN).filter(|_| count(&sample.new_stats) >= MIN_ERRORS)?;
        Some(format!("the canary has more {what}: {comparison}"))
    });
    more.or_else(|| rejection_regression(sample)).or_else(|| latency_regression(sample))
}

/// Compares the share of non-4xx responses, which also works on a site where most requests get a 4xx status.
fn rejection_regression(sample: &CanarySample) -> Option<String> {
    let [new, old] = [&sample.new_stats, &sample.old_stats]
        .map(|requests| (requests.client_errors(), requests.response_count()));
    let accepted = |(rejected, total): (u64, u64)| confidence_interval((total - rejected, total));
    let is_worse = new.0 >= MIN_CLIENT_ERRORS && accepted(new).1 < accepted(old).0 * MIN_ACCEPTED_RATIO;
    is_worse.then(|| format!("the canary has more 4xx responses: {}", describe_counts(new, old)))
}

/// Reports if the canary has more slow responses: those above about twice the old version's 90th percentile.
fn latency_regression(sample: &CanarySample) -> Option<String> {
    let bucket = (sample.old_stats.percentile_bucket(90) + 1).max(MIN_SLOW_BUCKET);
    let millis = RequestStats::LATENCY_BOUNDS_MS.get(bucket).filter(|_| has_enough_requests(sample))?;
    let comparison = compare_rates(sample, |requests| requests.count_slower_than(bucket), SLOW_RATE_MARGIN)?;
    Some(format!("the canary has more responses that take over {millis} ms: {comparison}"))
}

/// Describes the two rates if the new version's is higher by `margin`.
fn compare_rates(sample: &CanarySample, bad: impl Fn(&RequestStats) -> u64, margin: f64) -> Option<String> {
    let [new, old] =
        [&sample.new_stats, &sample.old_stats].map(|requests| (bad(requests), requests.attempt_count()));
    let is_worse = confidence_interval(new).0 > confidence_interval(old).1 + margin;
    is_worse.then(|| describe_counts(new, old))
}

fn describe_counts(new: (u64, u64), old: (u64, u64)) -> String {
    format!("{} of {}, against {} of {} for the old version", new.0, new.1, old.0, old.1)
}

/// Wilson's score interval, which also holds for small counts.
pub(super) fn confidence_interval((bad, total): (u64, u64)) -> (f64, f64) {
    let (bad, total) = (bad.min(total) as f64, total as f64);
    let centre = bad + Z_SCORE * Z_SCORE / 2.0;
    let spread = Z_SCORE * (bad * (total - bad) / total.max(1.0) + Z_SCORE * Z_SCORE / 4.0).sqrt();
    ((centre - spread) / (total + Z_SCORE * Z_SCORE), (centre + spread) / (total + Z_SCORE * Z_SCORE))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each array holds a version's requests, errors, and requests that take a second instead of 5 ms.
    fn is_worse(new_stats: [u64; 3], old_stats: [u64; 3]) -> bool {
        let [new_stats, old_stats] = [new_stats, old_stats].map(|[total, errors, slow]| {
            let mut requests =
                RequestStats { responses: [0, total - errors, 0, 0, errors], ..RequestStats::default() };
            (requests.latency[0], requests.latency[7]) = (total - slow, slow);
            requests
        });
        let sample = CanarySample {
            revision: 2,
            percent: 5,
            since: Timestamp::ZERO,
            last_new_request_at: Timestamp::ZERO,
            last_old_request_at: Timestamp::ZERO,
            new_stats,
            old_stats,
        };
        find_regression(&sample).is_some()
    }

    #[test]
    fn only_a_clear_difference_fails_a_version() {
        assert!(is_worse([50, 10, 0], [1_000, 5, 0]));
        assert!(is_worse([5, 5, 0], [100, 0, 0]));
        assert!(is_worse([100, 0, 40], [2_000, 0, 20]));
        assert!(!is_worse([4, 4, 0], [1_000, 0, 0]), "too few errors");
        assert!(!is_worse([20, 20, 0], [0, 0, 0]), "nothing to compare with");
        assert!(!is_worse([500, 100, 0], [9_000, 1_800, 0]), "a shared database fails for both");
        assert!(!is_worse([50, 0, 50], [1_000, 0, 0]), "a cold start");
        assert!(!is_worse([100_000, 500, 5_000], [900_000, 0, 0]), "within the margins");
    }

    #[test]
    fn a_version_fails_without_any_response() {
        let reason = |new_stats| {
            let (old_stats, at) =
                (RequestStats { responses: [0, 500, 0, 0, 0], ..RequestStats::default() }, Timestamp::ZERO);
            find_regression(&CanarySample {
                revision: 2,
                percent: 5,
                since: at,
                last_new_request_at: at,
                last_old_request_at: at,
                new_stats,
                old_stats,
            })
        };
        let refuses = reason(RequestStats { refused_connections: 5, ..RequestStats::default() }).unwrap();
        assert_eq!(
            refuses,
            "the canary has more refused connections: 5 of 5, against 0 of 500 for the old version"
        );
        let hangs = reason(RequestStats {
            responses: [0, 184, 0, 0, 0],
            stalled_requests: 16,
            ..RequestStats::default()
        })
        .unwrap();
        assert!(hangs.contains("without a response after 5 s: 16 of 200"), "{hangs}");
    }

    fn with_client_errors((errors, total): (u64, u64)) -> RequestStats {
        RequestStats { responses: [0, total - errors, 0, errors, 0], ..RequestStats::default() }
    }

    #[test]
    fn a_version_fails_only_if_it_rejects_far_more_requests() {
        let table = [
            ((50, 50), (0, 100), true, "everything is missing"),
            ((100, 100), (80, 100), true, "everything is missing, on a site with many scanners"),
            ((100, 200), (10, 200), true, "half of the requests are denied"),
            ((100, 100), (100, 100), false, "both versions reject everything"),
            ((3_000, 10_000), (2_900, 10_000), false, "both versions get the same bad requests"),
            ((30, 30), (0, 1_000), false, "one page requests the old version's files"),
            ((1_000, 10_000), (0, 10_000), false, "one misbehaving client stays on the new version"),
            ((0, 100), (100, 100), false, "the new version repairs the site"),
            ((100, 100), (0, 0), false, "nothing to compare with"),
        ];
        for (new_stats, old_stats, expected, case) in table {
            let (new_stats, old_stats, at) =
                (with_client_errors(new_stats), with_client_errors(old_stats), Timestamp::ZERO);
            let sample = CanarySample {
                revision: 2,
                percent: 5,
                since: at,
                last_new_request_at: at,
                last_old_request_at: at,
                new_stats,
                old_stats,
            };
            assert_eq!(find_regression(&sample).is_some(), expected, "{case}");
        }
    }

    #[test]
    fn a_version_without_a_comparison_must_accept_most_requests() {
        assert!(is_healthy_without_baseline(&with_client_errors((30, 100))));
        assert!(!is_healthy_without_baseline(&with_client_errors((100, 100))));
    }

    #[test]
    fn each_version_keeps_a_replica() {
        let step = |percent| CanaryStep { percent, since: Timestamp::ZERO, waits_for: CanaryWait::Interval };
        assert_eq!(
            [(5, 2), (99, 2), (25, 10), (50, 10)]
                .map(|(percent, total)| canary_replicas(step(percent), total)),
            [1, 1, 3, 5]
        );
    }
}
