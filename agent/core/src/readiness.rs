//! Tracks whether a container is ready: its post-start hook has succeeded, and its health check passes.
//!
//! Until the first success, checks run early and often, and the container gets as much time as in Docker: the start
//! period plus `retries` times the interval. After that, checks run at the interval, and `retries` consecutive failures
//! make the container unhealthy.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use swarm_model::stored_text::exit_reason;
use swarm_model::stored_text::probe::ProbeFailure;
use swarm_model::{Command, ContainerSpec, FailingCheck, HealthState, Timestamp};

/// The number of health check results stored per task, as in Docker.
const MAX_CHECK_RESULTS: usize = 5;
/// The maximum length of the one-line summary of a check's output.
const MAX_SUMMARY_BYTES: usize = 256;
/// The first failure of an HTTP or TCP check is confirmed after this time, by a check that does not count as a retry.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(500);

/// Until a container is healthy, the delay between checks is the largest of a minimum, a multiple of a check's
/// duration, and a fraction of the elapsed start time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CheckPace {
    min_delay: Duration,
    duration_factor: u32,
    elapsed_divisor: u32,
}

impl CheckPace {
    /// Checks use at most a tenth of a CPU, and detect a start at most an eighth late.
    pub const START: Self =
        Self { min_delay: Duration::from_millis(20), duration_factor: 10, elapsed_divisor: 8 };
    /// Requests may be waiting for a service that can sleep, so its checks may use up to half of a CPU.
    pub const WAKE: Self =
        Self { min_delay: Duration::from_millis(5), duration_factor: 1, elapsed_divisor: 32 };
}

/// A health check with all defaults applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    pub probe: Probe,
    pub interval: Duration,
    pub timeout: Duration,
    pub retries: u32,
    pub start_period: Duration,
    pub start_interval: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Probe {
    /// Passes if the command exits with code 0.
    Command(Command),
    /// Passes if the response status is 2xx or 3xx.
    Http { port: u16, path: String },
    /// Passes if the port accepts connections.
    Tcp { port: u16 },
}

/// The purpose of a probe. A task runs at most one probe of each kind at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeKind {
    PostStart,
    Check,
    PreStop,
    /// An extra run of the pre-stop hook before a volume moves. The task keeps running.
    PreMove,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeResult {
    pub passed: bool,
    /// The exit code, if the probe is a command that exited.
    pub exit_code: Option<i32>,
    /// The probe's output, truncated to a few KiB.
    pub output: String,
}

/// The result of one health check run, as shown to operators.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    pub at: Timestamp,
    pub took: Duration,
    pub passed: bool,
    pub exit_code: Option<i32>,
    pub output: String,
}

/// The state of a container's post-start hook and health check. It is stored on disk to survive agent restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    check: Option<Check>,
    /// Whether the post-start hook has yet to succeed.
    awaits_hook: bool,
    /// When the container first became ready.
    ready_since: Option<Timestamp>,
    /// The number of consecutive failed checks since the container was last healthy.
    failures: u32,
    /// Why the container must be stopped although its desired state is running.
    #[serde(rename = "given_up")]
    fatal_error: Option<String>,
    results: Vec<Arc<CheckResult>>,
    /// Whether failed checks set `unhealthy` instead of `fatal_error`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    keep_unhealthy: bool,
    /// Why a container that keeps running is unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unhealthy: Option<String>,
    /// How much of the container's start timeout has elapsed under this agent process.
    #[serde(skip)]
    start_elapsed: Duration,
    #[serde(skip)]
    ignored_last_failure: bool,
    #[serde(skip)]
    confirmation: Confirmation,
}

/// The extra check after a healthy container's first failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Confirmation {
    #[default]
    None,
    Due,
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextProbe<'a> {
    Hook,
    Check(&'a Check),
    /// The hook has passed or does not exist, and there is no health check.
    Nothing,
}

impl Readiness {
    /// Returns `None` if the container has neither a post-start hook nor a health check.
    pub(crate) fn new(spec: &ContainerSpec, check: Option<Check>) -> Option<Self> {
        let awaits_hook = spec.post_start.is_some();
        (awaits_hook || check.is_some()).then(|| Self {
            check,
            awaits_hook,
            ready_since: None,
            failures: 0,
            fatal_error: None,
            results: Vec::new(),
            keep_unhealthy: spec.keep_unhealthy,
            unhealthy: None,
            start_elapsed: Duration::ZERO,
            ignored_last_failure: false,
            confirmation: Confirmation::None,
        })
    }

    pub(crate) fn next_probe(&self) -> NextProbe<'_> {
        match &self.check {
            _ if self.awaits_hook => NextProbe::Hook,
            Some(check) => NextProbe::Check(check),
            None => NextProbe::Nothing,
        }
    }

    pub(crate) fn ready_since(&self) -> Option<Timestamp> {
        self.ready_since
    }

    pub(crate) fn fatal_error(&self) -> Option<&str> {
        self.fatal_error.as_deref()
    }

    /// Returns the most recent health check results, oldest first.
    pub(crate) fn results(&self) -> &[Arc<CheckResult>] {
        &self.results
    }

    pub(crate) fn health(&self) -> Option<HealthState> {
        self.check.as_ref()?;
        Some(match (self.ready_since, &self.fatal_error) {
            _ if self.unhealthy.is_some() => HealthState::Unhealthy,
            (None, _) => HealthState::Starting,
            (Some(_), None) => HealthState::Healthy,
            (Some(_), Some(_)) => HealthState::Unhealthy,
        })
    }

    /// Returns the ports that get no new connections, after two failed checks in a row.
    pub(crate) fn failing_check(&self) -> Option<FailingCheck> {
        let check = self
            .check
            .as_ref()
            .filter(|_| self.failures >= 2 || self.confirmation == Confirmation::Failed)?;
        Some(match check.probe {
            Probe::Command(_) => FailingCheck::AllPorts,
            Probe::Http { port, .. } | Probe::Tcp { port } => FailingCheck::Port(port),
        })
    }

    /// Returns a one-line status message.
    pub(crate) fn message(&self) -> String {
        let failed = self.results.last().filter(|last| !last.passed);
        let describe = |failure| failed.map(|last| last.describe(failure)).unwrap_or_default();
        match (self.fatal_error.as_ref().or(self.unhealthy.as_ref()), &self.check) {
            (Some(reason), _) => reason.clone(),
            (None, _) if self.awaits_hook => "running the post-start hook".to_owned(),
            (None, Some(check)) if self.failures > 0 => {
                describe(ProbeFailure::Attempt { number: self.failures, retries: check.retries })
            }
            (None, Some(_)) => describe(ProbeFailure::Starting),
            (None, None) => String::new(),
        }
    }

    /// Records the result of the post-start hook. A failure is fatal for the container.
    pub(crate) fn record_hook_result(&mut self, result: &CheckResult) {
        if result.passed {
            (self.awaits_hook, self.fatal_error) = (false, None);
        } else {
            self.fatal_error = Some(result.describe(ProbeFailure::PostStart));
        }
    }

    /// Makes the next check a regular one, which counts as a retry.
    pub(crate) fn cancel_confirmation(&mut self) {
        self.confirmation = Confirmation::None;
    }

    pub(crate) fn set_ready(&mut self, now: Timestamp) {
        self.ready_since.get_or_insert(now);
    }

    /// Returns the failure count and whether the container is unhealthy. A change of either must be written to disk.
    pub(crate) fn failure_state(&self) -> (u32, bool) {
        // Cap the count, because a container with `keep_unhealthy` may fail for days.
        let retries = self.check.as_ref().map_or(0, |check| check.retries);
        let failures = if self.keep_unhealthy { self.failures.min(retries) } else { self.failures };
        (failures, self.fatal_error.is_some() || self.unhealthy.is_some())
    }

    /// Returns `true` if a failed check may be ignored, which is allowed only once in a row, and records that.
    pub(crate) fn try_ignore_failure(&mut self) -> bool {
        !std::mem::replace(&mut self.ignored_last_failure, true)
    }

    pub(crate) fn record_result(&mut self, result: CheckResult) {
        self.ignored_last_failure = false;
        let confirmation = std::mem::take(&mut self.confirmation);
        let Some(check) = &self.check else { return };
        if result.passed {
            (self.failures, self.fatal_error, self.unhealthy) = (0, None, None);
        } else if confirmation == Confirmation::Due {
            self.confirmation = Confirmation::Failed;
        } else if self.ready_since.is_some() {
            self.failures = self.failures.saturating_add(1);
            if self.failures == 1 && check.is_confirmed_early() {
                self.confirmation = Confirmation::Due;
            }

            if self.failures >= check.retries && self.keep_unhealthy {
                self.unhealthy = Some(result.describe(ProbeFailure::KeptUnhealthy));
            } else if self.failures >= check.retries {
                self.fatal_error = Some(result.describe(ProbeFailure::Unhealthy));
            }
        } else {
            self.start_elapsed += result.took;
            let time = check.start_timeout();
            if self.start_elapsed >= time {
                let verdict = if self.keep_unhealthy { &mut self.unhealthy } else { &mut self.fatal_error };
                *verdict = Some(result.describe(ProbeFailure::StartTimedOut(time)));
            }
        }
        if self.results.len() == MAX_CHECK_RESULTS {
            self.results.remove(0);
        }
        self.results.push(Arc::new(result));
    }

    /// Clears the failures of a container that has been healthy before.
    pub(crate) fn clear_failures(&mut self) {
        if self.ready_since.is_some() {
            (self.failures, self.fatal_error, self.confirmation) = (0, None, Confirmation::None);
        }
    }

    /// Returns the delay until the next check. While the container starts, it counts towards the start timeout.
    pub(crate) fn next_check_delay(&mut self, pace: CheckPace) -> Duration {
        let Some(check) = &self.check else { return Duration::ZERO };

        let took = self.results.last().map_or(Duration::ZERO, |last| last.took);
        if self.ready_since.is_some() {
            return match self.confirmation {
                Confirmation::None => check.interval,
                Confirmation::Due => CONFIRMATION_DELAY,
                Confirmation::Failed => check.interval.saturating_sub(CONFIRMATION_DELAY + took),
            };
        }
        let delay =
            pace.min_delay.max(took * pace.duration_factor).max(self.start_elapsed / pace.elapsed_divisor);
        let delay = delay.min(check.start_interval);
        self.start_elapsed += delay;
        delay
    }
}

impl Check {
    /// A command gets no extra run, because it may have side effects and Docker runs it only at its interval.
    fn is_confirmed_early(&self) -> bool {
        !matches!(self.probe, Probe::Command(_)) && self.retries > 1 && self.interval > CONFIRMATION_DELAY * 2
    }

    fn start_timeout(&self) -> Duration {
        self.start_period + self.interval * self.retries
    }
}

impl CheckResult {
    /// Summarizes a failure in one line, from the exit code and the last line of output.
    pub(crate) fn describe(&self, failure: ProbeFailure) -> String {
        let lines = self.output.lines().map(str::trim);
        let last = lines.rev().find(|line| !line.is_empty()).unwrap_or_default();
        let last = &last[..last.floor_char_boundary(MAX_SUMMARY_BYTES)];
        failure.encode(&match self.exit_code {
            Some(code) => exit_reason(code, last),
            None if last.is_empty() => "unknown cause".to_owned(),
            None => last.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check() -> Check {
        Check {
            probe: Probe::Tcp { port: 80 },
            interval: Duration::from_secs(30),
            timeout: Duration::from_secs(30),
            retries: 3,
            start_period: Duration::ZERO,
            start_interval: Duration::from_secs(5),
        }
    }

    fn readiness(check: Check) -> Readiness {
        let spec = &crate::fake::test_assignment(
            swarm_model::TaskId::from_u128(1),
            swarm_model::DesiredState::Ready,
        );
        Readiness::new(&spec.spec.container, Some(check)).expect("it has a check")
    }

    fn check_result(passed: bool, took: Duration) -> CheckResult {
        let output = "a page\n  refused \n\n".to_owned();
        CheckResult { at: Timestamp::ZERO, took, passed, exit_code: None, output }
    }

    /// Simulates a container start, and returns how late it is detected and after how many checks.
    fn simulate_start(pace: CheckPace, lasts: Duration, took: Duration) -> (Duration, u32) {
        let (mut readiness, mut now, mut tries) = (readiness(check()), Duration::ZERO, 0);
        loop {
            tries += 1;
            assert!(tries < 1_000_000, "time does not advance: {now:?}");
            let passed = now >= lasts;
            now += took;
            readiness.record_result(check_result(passed, took));
            if passed {
                return (now - lasts, tries);
            }
            assert_eq!(readiness.fatal_error(), None, "after {now:?}");
            now += readiness.next_check_delay(pace);
        }
    }

    #[test]
    fn a_failing_check_stops_connections_early_but_the_task_keeps_all_its_retries() {
        let command = Probe::Command(Command::Shell("true".to_owned()));
        for (probe, expected) in
            [(check().probe, (4_500, FailingCheck::Port(80))), (command, (34_000, FailingCheck::AllPorts))]
        {
            let mut readiness = readiness(Check { probe, ..check() });
            readiness.set_ready(Timestamp::ZERO);
            let (took, mut now, mut stopped) = (Duration::from_secs(2), Duration::ZERO, None);
            while readiness.fatal_error().is_none() {
                now += took + if now.is_zero() { now } else { readiness.next_check_delay(CheckPace::START) };
                readiness.record_result(check_result(false, took));
                stopped = stopped.or(readiness.failing_check().map(|it| (now.as_millis(), it)));
            }
            assert_eq!((stopped, now.as_secs()), (Some(expected), 66));
            readiness.record_result(check_result(true, took));
            assert_eq!(readiness.failing_check(), None);
        }
    }

    #[test]
    fn startup_checks_have_bounded_detection_delay_and_cpu_cost() {
        for (pace, lasts, took, late, tries) in [
            (CheckPace::START, 50, 1, 31, 4),
            (CheckPace::START, 2_000, 1, 260, 40),
            (CheckPace::START, 20_000, 1, 2_600, 60),
            (CheckPace::START, 2_000, 100, 1_100, 4),
            (CheckPace::WAKE, 50, 1, 7, 10),
            (CheckPace::WAKE, 2_000, 1, 65, 120),
            (CheckPace::WAKE, 20_000, 1, 650, 200),
            (CheckPace::WAKE, 500, 30, 90, 10),
        ] {
            let (was_late, tried) =
                simulate_start(pace, Duration::from_millis(lasts), Duration::from_millis(took));
            assert!(was_late <= Duration::from_millis(late), "{lasts} ms: {was_late:?} late");
            assert!(tried <= tries, "{lasts} ms: {tried} tries");
        }
    }

    #[test]
    fn a_container_has_all_the_time_that_docker_gives_it_to_become_healthy() {
        let mut readiness = readiness(Check { start_period: Duration::from_secs(10), ..check() });
        let mut now = Duration::ZERO;
        readiness.record_result(check_result(false, Duration::ZERO));
        while readiness.fatal_error().is_none() {
            now += readiness.next_check_delay(CheckPace::START);
            readiness.record_result(check_result(false, Duration::ZERO));
        }
        assert!((100..=105).contains(&now.as_secs()), "{now:?}");
        assert_eq!(readiness.message(), "not healthy within 100s: refused");
        assert_eq!(readiness.health(), Some(HealthState::Starting));
    }

    #[test]
    fn keep_unhealthy_reports_failures_and_never_gives_up() {
        let mut readiness = Readiness { keep_unhealthy: true, ..readiness(check()) };
        for (is_ready, reason) in
            [(false, "not healthy within 90s: refused"), (true, "health check failed: refused")]
        {
            for _ in 0..200 {
                readiness.record_result(check_result(false, Duration::ZERO));
                readiness.next_check_delay(CheckPace::START);
                assert_eq!(readiness.fatal_error(), None);
            }
            assert_eq!(readiness.ready_since().is_some(), is_ready);
            assert_eq!((readiness.health(), &*readiness.message()), (Some(HealthState::Unhealthy), reason));
            readiness.record_result(check_result(true, Duration::ZERO));
            readiness.set_ready(Timestamp::ZERO);
            assert_eq!((readiness.health(), &*readiness.message()), (Some(HealthState::Healthy), ""));
        }
    }

    #[test]
    fn the_last_results_are_kept() {
        let mut readiness = readiness(check());
        (0..9).for_each(|number| readiness.record_result(check_result(false, Duration::from_millis(number))));
        let kept: Vec<_> = readiness.results().iter().map(|result| result.took.as_millis()).collect();
        assert_eq!(kept, [4, 5, 6, 7, 8]);
    }
}
