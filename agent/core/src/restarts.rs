//! The restart policy for restarts in place: whether a container that exited starts again, and after which delay.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use swarm_model::{Assignment, ContainerRestarts, RestartCondition, RestartPolicy};

/// The cap on the restart backoff, as in Docker. A policy's own delay may be longer.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);
/// The base of the exponential backoff if the policy's delay is shorter, e.g. zero.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// Earlier failures no longer count after a run of this length. The managers use the same value.
const STABLE_RUN_TIME: Duration = Duration::from_secs(10 * 60);

/// Whether the task's container may start again after an exit. The executor then keeps the container's files until
/// [`crate::Operation::DiscardFiles`]. A sidecar restarts with its primary task, whatever its own policy is.
pub fn may_restart(assignment: &Assignment) -> bool {
    assignment.spec.restart.in_place
        || assignment.network_of.is_some()
        || restarts_without_manager(assignment)
}

/// Whether the task restarts in place only while no manager can replace it.
///
/// A job never has the condition `any`, so only its failed tasks restart. A fenced task needs a lease from the managers to
/// start.
pub(crate) fn restarts_without_manager(assignment: &Assignment) -> bool {
    let policy = &assignment.spec.restart;
    !policy.in_place && policy.condition != RestartCondition::None && !assignment.is_fenced
}

/// The restart history of one task. It is stored in the task's record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartHistory {
    pub(crate) reported: ContainerRestarts,
    /// For a sidecar, the restart count of its primary task when the sidecar's container started.
    pub(crate) primary_count: u32,
    /// The number of times that the next delay is doubled.
    doublings: u32,
    /// Restarts that count against `max_attempts`.
    attempts: u64,
    /// The container's total run time in the restart policy's current `window`.
    window_used: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ExitedRun {
    pub code: i32,
    pub oom_killed: bool,
    /// How long the container ran. `None` if it exited while the agent was down.
    pub run_time: Option<Duration>,
}

impl RestartHistory {
    /// Whether the container has exited and has not started again yet.
    pub fn is_waiting(&self) -> bool {
        self.reported.is_waiting
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn status(&self) -> Option<ContainerRestarts> {
        (self.reported.count > 0).then_some(self.reported)
    }

    /// Counts an exit and returns the delay before the restart, or `None` if the policy allows no restart.
    pub(crate) fn record_exit(&mut self, policy: &RestartPolicy, run: ExitedRun) -> Option<Duration> {
        let is_wanted = match policy.condition {
            RestartCondition::Any => true,
            RestartCondition::OnFailure => run.code != 0,
            RestartCondition::None => false,
        };
        if !is_wanted || !self.count_attempt(policy, run) {
            return None;
        }
        let resets =
            run.run_time.is_none_or(|length| length >= policy.backoff_reset.unwrap_or(STABLE_RUN_TIME));
        let doublings = if resets { 0 } else { self.doublings };
        self.doublings = doublings.saturating_add(1);
        let short_runs = match run.run_time {
            _ if resets && run.code == 0 => 0,
            Some(length) if length >= STABLE_RUN_TIME => 1,
            Some(_) | None => self.reported.short_runs.saturating_add(1),
        };
        self.reported = ContainerRestarts {
            short_runs,
            last_exit_code: Some(run.code),
            last_oom_killed: run.oom_killed,
            ..self.next_report()
        };
        Some(backoff_delay(policy.delay, doublings))
    }

    /// Starts the attempt count at the number of times that the managers have already replaced this replica.
    pub(crate) fn inherit_attempts(&mut self, attempts: u32) {
        if self.attempts == 0 {
            self.attempts = attempts.into();
        }
    }

    /// Counts a restart that an operator or a sidecar's primary task caused. It is neither a failure nor an attempt.
    pub(crate) fn count_planned_restart(&mut self) {
        self.reported = self.next_report();
    }

    fn next_report(&self) -> ContainerRestarts {
        let count = self.reported.count.saturating_add(1);
        ContainerRestarts { count, is_waiting: true, ..ContainerRestarts::default() }
    }

    /// Counts an attempt and returns whether the policy allows it. The window is measured in run time, because a window
    /// shorter than the delay would otherwise never contain two restarts.
    fn count_attempt(&mut self, policy: &RestartPolicy, run: ExitedRun) -> bool {
        self.window_used = self.window_used.saturating_add(run.run_time.unwrap_or_default());
        if !policy.window.is_zero() && self.window_used > policy.window {
            (self.attempts, self.window_used) = (0, Duration::ZERO);
        }
        self.attempts = self.attempts.saturating_add(1);
        policy.max_attempts == 0 || self.attempts <= policy.max_attempts
    }
}

fn backoff_delay(base: Duration, doublings: u32) -> Duration {
    if doublings == 0 {
        return base;
    }
    swarm_model::backoff(base.max(MIN_BACKOFF), MAX_RESTART_DELAY.max(base), doublings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy() -> RestartPolicy {
        RestartPolicy {
            delay: Duration::from_millis(100),
            backoff_reset: Some(Duration::from_secs(10)),
            in_place: true,
            ..RestartPolicy::default()
        }
    }

    /// `runs` are exit codes with seconds of run time. Each result is `DELAY_MS/SHORT_RUNS` or `end`.
    fn check(policy: &RestartPolicy, runs: &[(i32, u64)], expected: &str) {
        let mut restarts = RestartHistory::default();
        let results = runs.iter().map(|&(code, seconds)| {
            let run = ExitedRun { code, oom_killed: false, run_time: Some(Duration::from_secs(seconds)) };
            match restarts.record_exit(policy, run) {
                Some(delay) => format!("{}/{}", delay.as_millis(), restarts.reported.short_runs),
                None => "end".to_owned(),
            }
        });
        assert_eq!(results.collect::<Vec<_>>().join(" "), expected);
    }

    #[test]
    fn the_delay_doubles_and_resets_after_a_long_run() {
        check(&policy(), &[(1, 0), (0, 9), (1, 0), (1, 10), (1, 0)], "100/1 200/2 400/3 100/4 200/5");
        check(&policy(), &[(1, 0), (1, 0), (1, 600)], "100/1 200/2 100/1");
        assert_eq!(backoff_delay(Duration::ZERO, 500), MAX_RESTART_DELAY);
        assert_eq!(backoff_delay(MAX_RESTART_DELAY * 2, 3), MAX_RESTART_DELAY * 2);
    }

    #[test]
    fn exit_code_0_after_a_long_run_is_no_failure() {
        check(&policy(), &[(1, 0), (0, 11), (0, 11)], "100/1 100/0 100/0");
    }

    #[test]
    fn the_restart_condition_and_max_attempts_can_end_the_task() {
        let on_failure = RestartPolicy { condition: RestartCondition::OnFailure, ..policy() };
        check(&on_failure, &[(1, 0), (0, 0)], "100/1 end");
        check(&RestartPolicy { condition: RestartCondition::None, ..policy() }, &[(1, 0)], "end");
        let twice = RestartPolicy { max_attempts: 2, ..policy() };
        check(&twice, &[(1, 20), (1, 20), (1, 20)], "100/1 100/2 end");
        let windowed = RestartPolicy { window: Duration::from_secs(15), ..twice };
        check(&windowed, &[(1, 20), (1, 20), (1, 20), (1, 1), (1, 1)], "100/1 100/2 100/3 200/4 end");
    }
}
