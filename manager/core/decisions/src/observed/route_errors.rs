//! Decides from the proxies' reports whether the proxy itself fails most requests of a route.
//!
//! Each second with requests has one vote. Failures are often slow and successes fast, so a sum of requests would hide
//! an outage behind the last good second.

use std::collections::VecDeque;
use std::time::Duration;

use swarm_model::{RequestStats, Timestamp};

const BUCKET_DURATION: Duration = Duration::from_secs(1);
/// The period whose buckets are averaged. An unbroken run of failing seconds may be longer.
const AVERAGING_WINDOW: Duration = Duration::from_secs(10);
const MAX_BUCKETS: usize = 16;
/// Failures younger than this are not reported, because they may be a brief interruption.
const MIN_FAILURE_AGE: Duration = Duration::from_secs(5);
const MIN_FAILURES: u64 = 2;
/// A failure without later requests is forgotten after this time.
pub(crate) const FAILURE_EXPIRY: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
struct ErrorBucket {
    at: Timestamp,
    requests: u64,
    failed: u64,
}

impl ErrorBucket {
    fn failed_percent(&self) -> u128 {
        u128::from(self.failed) * 100 / u128::from(self.requests.max(1))
    }

    fn is_failing(&self) -> bool {
        self.failed > self.requests / 2
    }
}

/// The last seconds in which one route had requests, newest first.
#[derive(Debug, Default)]
pub struct RouteErrors(VecDeque<ErrorBucket>);

impl RouteErrors {
    /// Adds a proxy's report and returns whether it has failures. `revision` is 0 if no task got the requests.
    pub fn record(&mut self, revision: u64, report: &RequestStats, now: Timestamp) -> bool {
        // If no task was reached, only 5xx responses count, and redirects and 4xx are ignored.
        let (responses, errors) = match revision {
            0 => (report.server_errors(), report.server_errors()),
            _ => (report.response_count(), report.proxy_errors),
        };
        let failed = errors.saturating_add(report.waiting_requests);
        // Requests that still wait for a backend count as failed but may have no response, so take the larger count.
        let requests = responses.max(failed);
        match self.0.front_mut().filter(|last| now.since(last.at) < BUCKET_DURATION) {
            Some(last) => {
                last.requests = last.requests.saturating_add(requests);
                last.failed = last.failed.saturating_add(failed);
            }
            None if requests == 0 => {}
            None => {
                self.0.push_front(ErrorBucket { at: now, requests, failed });
                self.0.truncate(MAX_BUCKETS);
            }
        }
        failed > 0
    }

    /// Returns the time since which most requests fail. Ignores reports before `after`. `elected` is the time at which
    /// this leader started to receive reports.
    pub fn failing_since(&self, after: Timestamp, elected: Timestamp, now: Timestamp) -> Option<Timestamp> {
        let known = self.0.iter().take_while(|it| it.at >= after && now.since(it.at) < FAILURE_EXPIRY);
        let window = known.clone().take_while(|it| now.since(it.at) < AVERAGING_WINDOW);
        // Also check the run of consecutive failing seconds, as the window holds too few requests at low rates.
        let unbroken = known.take_while(|it| it.is_failing());
        // Failures seen right after an election probably predate it, so report them without the usual minimum age.
        let is_old = |since: &Timestamp| {
            now.since(*since) >= MIN_FAILURE_AGE || since.since(elected) < MIN_FAILURE_AGE
        };
        mostly_failing_since(unbroken).filter(is_old).or_else(|| mostly_failing_since(window).filter(is_old))
    }
}

fn mostly_failing_since<'a>(buckets: impl Iterator<Item = &'a ErrorBucket>) -> Option<Timestamp> {
    let (mut count, mut percents, mut failed, mut since) = (0, 0, 0_u64, None);
    for bucket in buckets {
        count += 1;
        percents += bucket.failed_percent();
        failed = failed.saturating_add(bucket.failed);
        since = if bucket.is_failing() { Some(bucket.at) } else { since };
    }
    since.filter(|_| percents > count * 50 && failed >= MIN_FAILURES)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is one second: `.` has no request, `o` 1,000 successes, `a` only the application's 5xx, `x` one
    /// error of the proxy, `h` one held request, `r` one 503 after a redirect, and a digit that many errors in ten
    /// requests. The result marks the seconds in which the route is failing.
    fn failing_seconds(seconds: &str) -> String {
        let mut errors = RouteErrors::default();
        let verdict = |(second, kind): (u64, char)| {
            let report = |good, bad, proxy_errors| RequestStats {
                responses: [0, good, 0, 0, bad],
                proxy_errors,
                ..RequestStats::default()
            };
            let (revision, report) = match kind {
                '.' => (1, RequestStats::default()),
                'o' => (1, report(1_000, 0, 0)),
                'a' => (1, report(0, 10, 0)),
                'x' => (1, report(0, 1, 1)),
                'h' => (1, RequestStats { waiting_requests: 1, ..RequestStats::default() }),
                'r' => (0, RequestStats { responses: [0, 0, 1, 0, 1], ..RequestStats::default() }),
                digit => {
                    let bad = u64::from(digit.to_digit(10).unwrap());
                    (1, report(10 - bad, bad, bad))
                }
            };
            let now = Timestamp::ZERO + MIN_FAILURE_AGE + Duration::from_secs(second);
            errors.record(revision, &report, now);
            if errors.failing_since(Timestamp::ZERO, Timestamp::ZERO, now).is_some() { '!' } else { '-' }
        };
        (0..).zip(seconds.chars()).map(verdict).collect()
    }

    #[test]
    fn lasting_failures_are_reported_at_any_request_rate_and_clear_after_successes() {
        for (seconds, expected) in [
            ("oooxxxxxxxxxxoooooo", "--------!!!!!!!!!--"),
            ("ooo7777777777", "--------!!!!!"),
            ("ooo.....h....h....x", "-------------!!!!!!"),
            ("x...........x....o.", "------------!!!!!--"),
            ("rrrrrrr", "-----!!"),
            ("xxoxxoxxoxxo", "-----!!!!!!!"),
        ] {
            assert_eq!(failing_seconds(seconds), expected, "{seconds}");
        }
    }

    #[test]
    fn brief_rare_and_application_errors_are_not_reported() {
        for seconds in
            ["oooxxxoooooooo", "aaaaaaaaaaaaaa", "44444444444444", "x.............", "oo..h..o......"]
        {
            assert!(!failing_seconds(seconds).contains('!'), "{seconds}");
        }
    }

    #[test]
    fn failures_without_later_requests_expire() {
        let verdicts = failing_seconds(&format!("9{}", ".".repeat(70)));
        assert_eq!((verdicts.find('!'), verdicts.rfind('!')), (Some(5), Some(59)));
    }
}
