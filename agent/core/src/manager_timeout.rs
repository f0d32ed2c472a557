//! Decides when to disconnect from a manager that does not respond.
//!
//! An unresponsive leader may have been replaced, and the new leader would soon mark this node as down. But every
//! reconnect adds load to a leader that is merely busy, which then never catches up. The timeout therefore grows with
//! the manager's recent response latency.

use std::time::Duration;

use swarm_model::Timestamp;

/// The number of unanswered heartbeats after which the agent disconnects from a manager with low latency.
const MAX_MISSED_HEARTBEATS: u32 = 2;
/// The timeout is extended by this multiple of the manager's latency.
const LATENCY_FACTOR: u32 = 4;
/// The cap on the measured latency. The agent must leave a hung leader well before a new leader marks it as down.
const MAX_LATENCY: Duration = Duration::from_secs(1);
/// The latency that is assumed on a slow link, where a lost packet costs several seconds.
const SLOW_LINK_LATENCY: Duration = Duration::from_secs(5);
const SLOW_LINK_PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct ManagerTimeout {
    /// The number of heartbeats sent since the manager's last message.
    missed_heartbeats: u32,
    waiting_since: Option<Timestamp>,
    /// The highest recent response latency. It decays by an eighth with each response.
    latency: Duration,
    slow_link_until: Timestamp,
}

impl ManagerTimeout {
    pub fn record_slow_link(&mut self, now: Timestamp) {
        self.slow_link_until = now + SLOW_LINK_PERIOD;
    }

    pub fn is_link_slow(&self, now: Timestamp) -> bool {
        now < self.slow_link_until
    }

    pub fn record_registration(&mut self, now: Timestamp) {
        self.waiting_since = Some(now);
    }

    /// Counts a heartbeat that is about to be sent. Returns `false` instead if the manager has timed out.
    pub fn count_heartbeat(&mut self, now: Timestamp, interval: Duration) -> bool {
        let latency = if self.is_link_slow(now) { SLOW_LINK_LATENCY } else { self.latency };
        let more = (latency * LATENCY_FACTOR).as_millis() / interval.as_millis().max(1);
        if u128::from(self.missed_heartbeats) >= u128::from(MAX_MISSED_HEARTBEATS) + more {
            return false;
        }
        self.missed_heartbeats += 1;
        self.waiting_since.get_or_insert(now);
        true
    }

    pub fn record_response(&mut self, now: Timestamp) {
        self.missed_heartbeats = 0;
        if let Some(since) = self.waiting_since.take() {
            self.latency = now.since(since).min(MAX_LATENCY).max(self.latency * 7 / 8);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(500);

    fn respond_after(timeout: &mut ManagerTimeout, millis: u64) {
        timeout.record_registration(Timestamp::ZERO);
        timeout.record_response(Timestamp::ZERO + Duration::from_millis(millis));
    }

    fn heartbeats_until_timeout(timeout: &mut ManagerTimeout) -> usize {
        std::iter::from_fn(|| timeout.count_heartbeat(Timestamp::ZERO, INTERVAL).then_some(())).count()
    }

    #[test]
    fn slow_responses_extend_the_timeout_and_fast_responses_shorten_it_again() {
        let mut timeout = ManagerTimeout::default();
        respond_after(&mut timeout, 20);
        assert_eq!(heartbeats_until_timeout(&mut timeout), 2);
        respond_after(&mut timeout, 750);
        assert_eq!(heartbeats_until_timeout(&mut timeout), 8);
        respond_after(&mut timeout, 60_000);
        assert_eq!(heartbeats_until_timeout(&mut timeout), 10);
        (0..21).for_each(|_| respond_after(&mut timeout, 20));
        assert_eq!(heartbeats_until_timeout(&mut timeout), 2);
    }
}
