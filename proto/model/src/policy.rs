//! Restart and update policies. docs/reference/docker-differences.md lists the defaults that differ from SwarmKit's.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Outcome;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartCondition {
    Any,
    OnFailure,
    None,
}

/// When and how often a slot whose task ended gets a new task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartPolicy {
    pub condition: RestartCondition,
    /// The initial delay of the backoff, which doubles up to 5 minutes and resets after 10 healthy minutes.
    pub delay: Duration,
    /// The number of restarts that are allowed within `window`. 0 means no limit.
    pub max_attempts: u64,
    /// The period over which attempts are counted. Zero counts all attempts since the spec changed.
    pub window: Duration,
    /// After a run of this length the back-off starts again at `delay`, and exit code 0 does not count as a failure.
    /// `None`: only after 10 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backoff_reset: Option<Duration>,
    /// Whether the agent restarts the container itself, keeping the task, its addresses and its file system. A new task
    /// also inherits its slot's identity: see [`crate::ServiceSpec::keeps_identity`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_place: bool,
}

impl RestartPolicy {
    /// Whether the finished task ran for at least [`Self::backoff_reset`], which resets the restart delay.
    pub fn resets_backoff(&self, outcome: &Outcome) -> bool {
        self.backoff_reset
            .zip(outcome.ran_since)
            .is_some_and(|(limit, since)| outcome.at.since(since) >= limit)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureAction {
    Pause,
    Continue,
    Rollback,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateOrder {
    StopFirst,
    StartFirst,
}

/// How a rolling update (or a rollback) proceeds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdatePolicy {
    /// The number of slots that are replaced at the same time. 0 replaces all slots at once.
    pub parallelism: u64,
    /// The delay between one slot's success and the next slot's start.
    pub delay: Duration,
    pub failure_action: FailureAction,
    /// How long a new task is monitored for failure once it is running.
    pub monitor: Duration,
    /// The tolerated share of failed slots, in millionths so that specs compare exactly.
    pub max_failure_ratio_millionths: u32,
    /// With `None`, [`crate::ServiceSpec::update_order`] chooses the order.
    pub order: Option<UpdateOrder>,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: Duration::from_secs(5),
            max_attempts: 0,
            window: Duration::ZERO,
            backoff_reset: None,
            in_place: false,
        }
    }
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay: Duration::ZERO,
            failure_action: FailureAction::Rollback,
            monitor: Duration::from_secs(5),
            max_failure_ratio_millionths: 0,
            order: None,
        }
    }
}
