//! How often hosts are asked that go on answering for late agents. Hundreds are late when the leader is busy, and asking all of them
//! twice a second would keep it so. So an answer holds for a while, which is no time at all unless so many answer.

use std::time::Duration;

use swarm_model::Timestamp;

use super::round_of;
use super::silence::Limits;

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// For how long an answer holds that comes now.
    pub rest: Duration,
    next_count: Timestamp,
    /// The longest in the period before and in this one, which outlasts the answers that were given in that one.
    longest: [Duration; 2],
    next_period: Timestamp,
}

impl Pace {
    /// `answering` counts those hosts.
    pub fn update(&mut self, now: Timestamp, limits: Limits, answering: impl FnOnce() -> usize) {
        if now < self.next_count {
            return;
        }
        self.next_count = now + limits.part();
        self.rest = round_of(answering()).saturating_sub(limits.part());
        if now >= self.next_period {
            self.longest = [self.longest[1], Duration::ZERO];
            self.next_period = now + (self.longest_rest() + limits.loss.host) * 2;
        }
        self.longest[1] = self.longest[1].max(self.rest);
    }

    /// Of the answers that may still hold.
    pub fn longest_rest(&self) -> Duration {
        self.longest[0].max(self.longest[1])
    }
}
