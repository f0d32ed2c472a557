//! Limits how often hosts are probed that respond while their agents are late. Hundreds of agents are late when the
//! leader is busy, and probing them all twice a second would keep it busy. A probe response therefore stays valid for a
//! time that grows with the number of such hosts, and is zero if they are few.

use std::time::Duration;

use swarm_model::Timestamp;

use super::liveness::LivenessTimeouts;
use super::probe_round_duration;

#[derive(Debug, Default)]
pub(super) struct ProbePacing {
    /// The time for which a probe response that arrives now stays valid.
    pub response_validity: Duration,
    next_recount_at: Timestamp,
    /// The longest `response_validity` in the previous and current period. No response stays valid beyond both.
    max_validity_by_period: [Duration; 2],
    next_period_at: Timestamp,
}

impl ProbePacing {
    /// Recomputes how long probe responses stay valid. `responding` counts reachable hosts whose agents are late.
    pub fn update(&mut self, now: Timestamp, timeouts: LivenessTimeouts, responding: impl FnOnce() -> usize) {
        if now < self.next_recount_at {
            return;
        }
        self.next_recount_at = now + timeouts.check_interval();
        self.response_validity = probe_round_duration(responding()).saturating_sub(timeouts.check_interval());
        if now >= self.next_period_at {
            self.max_validity_by_period = [self.max_validity_by_period[1], Duration::ZERO];
            self.next_period_at = now + (self.max_validity() + timeouts.loss_timeouts.host) * 2;
        }
        self.max_validity_by_period[1] = self.max_validity_by_period[1].max(self.response_validity);
    }

    /// Returns the longest validity period of any probe response that may not have expired yet.
    pub fn max_validity(&self) -> Duration {
        self.max_validity_by_period[0].max(self.max_validity_by_period[1])
    }
}
