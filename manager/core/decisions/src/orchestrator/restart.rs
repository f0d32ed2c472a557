//! Decides whether and when a slot gets a new task after its task has finished.
//!
//! The decision reads only the slot's replicated records, so a new leader continues the backoff and the attempt count.
//! For the same reason, the jitter is derived from the finished task's ID.

use std::time::Duration;

use swarm_model::{RestartCondition, RestartPolicy, TaskId, TaskState, Timestamp};

use super::slot::Slot;
use super::slot_task::SlotTask;
use super::target_spec::{TargetSpec, UpdatePhase};

/// The maximum backoff before jitter. A longer delay in the restart policy is used unchanged.
const MAX_BACKOFF: Duration = Duration::from_secs(5 * 60);
/// With a delay of 0, the first restart is immediate and later delays double from this value, so that a crash loop
/// never floods the Raft log.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// The minimum delay before retrying a task that a node rejected, if the restart policy sets `backoff_reset`.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);
/// A task that ran for this long counts as healthy and resets the backoff.
const HEALTHY_RUN_TIME: Duration = Duration::from_secs(10 * 60);
/// The jitter adds at most the delay divided by this number.
const JITTER_DIVISOR: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestartDecision {
    /// `restarts` counts consecutive restarts, including this one. `not_before` may be in the past.
    Restart { restarts: u32, not_before: Option<Timestamp> },
    /// The node could not prepare the task, e.g. pull its image, so no new task is created before `at`.
    Retry { at: Timestamp, restarts: u32, not_before: Option<Timestamp> },
    /// The policy's attempts are used up after `restarts` restarts.
    Exhausted { restarts: u64 },
    /// The restart condition allows no further task.
    NoRestart,
}

/// Applies the restart policy to the slot's finished task at index `at`.
pub(super) fn decide_for_slot(slot: &Slot<'_>, at: usize, target: &TargetSpec<'_>) -> RestartDecision {
    let ended = &slot.tasks[at];
    let policy = target.restart_policy(ended.revision);
    // A replacement with a new revision starts a new restart count, and with a different spec also has no delay.
    if slot.replacement_revision(ended.revision, target) == ended.revision {
        decide_restart(policy, &slot.tasks[..=at], ended.restarts)
    } else if target.is_current(ended.revision) {
        decide_restart(policy, std::slice::from_ref(ended), 0)
    } else {
        RestartDecision::Restart { restarts: 0, not_before: None }
    }
}

/// Whether to retry a failed task while an old task still serves. A paused update retries nothing.
pub(super) fn should_retry(task: &SlotTask<'_>, target: &TargetSpec<'_>) -> bool {
    match target.phase() {
        UpdatePhase::UpdatePaused | UpdatePhase::RollbackPaused => false,
        UpdatePhase::Updating | UpdatePhase::RollingBack => target.is_of_update(task.revision),
        UpdatePhase::Idle => target.is_current(task.revision),
    }
}

/// Returns the restart count that the task's replacement inherits, which is 0 after a long healthy run.
pub(super) fn consecutive_restarts(task: &SlotTask<'_>, now: Timestamp) -> u32 {
    let (since, until) = match task.outcome.as_deref() {
        Some(outcome) => (outcome.ran_since, outcome.at),
        None => (task.observed.and_then(|observed| observed.ran_since), now),
    };
    let ran_well = since.is_some_and(|since| until.since(since) >= HEALTHY_RUN_TIME);
    if ran_well { 0 } else { task.restarts }
}

/// Applies the policy to the last of `tasks`, which has finished. `tasks` is the slot's history, oldest first.
/// `restarts` is the number of consecutive restarts that led to the last task.
pub(super) fn decide_restart(
    policy: &RestartPolicy,
    tasks: &[SlotTask<'_>],
    restarts: u32,
) -> RestartDecision {
    let Some((last, outcome)) = tasks.last().and_then(|last| last.outcome.as_deref().map(|end| (last, end)))
    else {
        return RestartDecision::Restart { restarts, not_before: None };
    };
    if last.spontaneous_exit().is_some() {
        return decide_after_exit(policy, tasks, last, restarts);
    }
    if !is_rejected(last) {
        // A task that was lost with its node is replaced at once, but a pending delay is kept.
        let restarts = consecutive_restarts(last, outcome.at).min(restarts);
        return RestartDecision::Restart { restarts, not_before: last.not_before };
    }
    if policy.condition == RestartCondition::None {
        return RestartDecision::NoRestart;
    }
    let counted = count_restarts(policy, tasks, restarts);
    if policy.max_attempts > 0 && counted >= policy.max_attempts {
        return RestartDecision::Exhausted { restarts: counted };
    }
    // The delay protects the node and the registry. It doubles for each rejection that is still in the history.
    let rejections = tasks.iter().rev().take_while(|task| is_rejected(task)).count();
    let doublings = u32::try_from(rejections - 1).unwrap_or(u32::MAX);
    // A policy that restarts crashes within milliseconds must not repeat failed pulls at that rate.
    let base = policy.backoff_reset.map_or(policy.delay, |_| policy.delay.max(MIN_RETRY_DELAY));
    let at = outcome.at + backoff_delay(base, doublings, last.id);
    RestartDecision::Retry { at, restarts, not_before: last.not_before }
}

fn decide_after_exit(
    policy: &RestartPolicy,
    tasks: &[SlotTask<'_>],
    last: &SlotTask<'_>,
    restarts: u32,
) -> RestartDecision {
    let Some(outcome) = last.spontaneous_exit() else { return RestartDecision::NoRestart };
    let should_restart = match policy.condition {
        RestartCondition::Any => true,
        RestartCondition::OnFailure => outcome.state != TaskState::Complete,
        RestartCondition::None => false,
    };
    if !should_restart {
        return RestartDecision::NoRestart;
    }
    if policy.in_place && policy.max_attempts > 0 && outcome.exit_code.is_some() {
        // The agent restarts this container itself, and reports an exit only after using up `max_attempts`.
        return RestartDecision::Exhausted { restarts: policy.max_attempts };
    }
    let healthy = outcome.ran_since.is_some_and(|since| outcome.at.since(since) >= HEALTHY_RUN_TIME)
        || (outcome.state == TaskState::Complete && policy.resets_backoff(outcome));
    let counted = count_restarts(policy, tasks, restarts);
    if policy.max_attempts > 0 && counted >= policy.max_attempts {
        return RestartDecision::Exhausted { restarts: counted };
    }
    let before = if healthy { 0 } else { restarts };
    // A crash after a long run shortens the delay but still counts, so that `status` reports repeated crashes.
    let ends = tasks.iter().rev().filter_map(SlotTask::spontaneous_exit);
    let since_reset = (0..before).zip(ends).find(|(_, end)| policy.resets_backoff(end));
    let doublings = since_reset.map_or(before, |(count, _)| count);
    let not_before = outcome.at + backoff_delay(policy.delay, doublings, last.id);
    RestartDecision::Restart { restarts: before.saturating_add(1), not_before: Some(not_before) }
}

/// Counts restarts for `max_attempts`. Backoff delays do not use up the policy's window, as they could exceed it.
fn count_restarts(policy: &RestartPolicy, tasks: &[SlotTask<'_>], restarts: u32) -> u64 {
    let Some(revision) = tasks.last().map(|last| last.revision) else { return 0 };
    let ends = tasks.iter().rev().filter(|task| task.revision == revision);
    let ends = ends.filter(|task| task.spontaneous_exit().is_some() || is_rejected(task));
    let ends = ends.filter_map(|task| Some((task, task.outcome.as_deref()?)));
    if policy.window.is_zero() {
        // The history is truncated, but the count of consecutive restarts is not.
        return (ends.count() as u64).saturating_sub(1).max(u64::from(restarts));
    }
    let mut active = Duration::ZERO;
    let within = ends.take_while(|(task, outcome)| {
        active += outcome.at.since(task.started_at());
        active <= policy.window
    });
    (within.count() as u64).saturating_sub(1)
}

/// Whether the node rejected or stopped the task although it should have run.
fn is_rejected(task: &SlotTask<'_>) -> bool {
    task.outcome.is_some()
        && task.spontaneous_exit().is_none()
        && !task.is_orphaned()
        && !task.is_superseded()
}

/// Returns the longest delay that the policy can produce, including jitter.
pub(super) fn longest_delay(policy: &RestartPolicy) -> Duration {
    let longest = MAX_BACKOFF.max(policy.delay);
    longest + longest / JITTER_DIVISOR
}

fn backoff_delay(base: Duration, doublings: u32, task: TaskId) -> Duration {
    let doubled = if doublings == 0 {
        base
    } else {
        swarm_model::backoff(base.max(MIN_BACKOFF), MAX_BACKOFF.max(base), doublings)
    };
    doubled + doubled / JITTER_DIVISOR * (jitter_hash(task) % 1000) / 1000
}

/// Gives the same hash on every manager: the upper half of the SplitMix64 finaliser (Steele, Lea and Flood, 2014).
fn jitter_hash(task: TaskId) -> u32 {
    let id = task.as_u128();
    let mut mixed = (id ^ (id >> 64)) as u64;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    ((mixed ^ (mixed >> 31)) >> 32) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_with_ten_percent_jitter() {
        let id = |number: u128| TaskId::from_u128((number << 64) | 77);
        let base = Duration::from_secs(5);
        for (doublings, expect) in [(0, 5), (1, 10), (2, 20), (5, 160), (6, 300), (31, 300), (500, 300)] {
            let expect = Duration::from_secs(expect);
            let delays: Vec<_> = (0..100).map(|task| backoff_delay(base, doublings, id(task))).collect();
            assert!(delays.iter().all(|delay| *delay >= expect && *delay <= expect + expect / 10));
            assert!(delays.iter().any(|delay| *delay != delays[0]), "they scatter");
        }
        assert_eq!(backoff_delay(Duration::ZERO, 0, id(1)), Duration::ZERO);
        assert!(backoff_delay(Duration::ZERO, 3, id(1)) >= MIN_BACKOFF * 8);
        let long = Duration::from_secs(3600);
        let longest = longest_delay(&RestartPolicy { delay: long, ..RestartPolicy::default() });
        assert!((long..=longest).contains(&backoff_delay(long, 4, id(1))));
    }
}
