//! Scale to zero: when a service sleeps, and whether it is asleep.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Service, Timestamp};

/// Lets a service with a route sleep while it gets no requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleepPolicy {
    /// The service sleeps after this long without a request or an open stream.
    pub after: Duration,
    /// Whether all services of the stack sleep and wake together. Otherwise only the service's dependencies do.
    pub whole_stack: bool,
}

impl SleepPolicy {
    pub const AFTER_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(30 * 24);
}

impl fmt::Display for SleepPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}{}", self.after, if self.whole_stack { ", whole stack" } else { "" })
    }
}

/// The last time that a service fell asleep or woke.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleepState {
    pub is_asleep: bool,
    pub since: Timestamp,
}

impl Service {
    pub fn is_asleep(&self) -> bool {
        self.sleep_state.is_some_and(|state| state.is_asleep)
    }
}
