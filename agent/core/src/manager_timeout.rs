//! When a manager that does not answer is left.
//!
//! One that cannot be heard may have a successor by now, which would soon take this node for lost. But one that is only busy gets
//! more work by everybody who dials it anew, and then never catches up. So it is waited for the longer, the later its answers have come.

use std::time::Duration;

use swarm_model::Timestamp;

/// Beats without an answer before a manager is left that used to answer at once.
const BEATS: u32 = 2;
/// And so many times its delay on top.
const DELAYS: u32 = 4;
/// A longer one counts as this: a manager that hangs must be left well within the time that its successor gives a silent agent.
const LONGEST_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Patience {
    /// Beats since the manager last said something.
    unanswered: u32,
    waits_since: Option<Timestamp>,
    /// The longest of late; it fades by an eighth with each answer.
    delay: Duration,
}

impl Patience {
    pub fn registered(&mut self, now: Timestamp) {
        self.waits_since = Some(now);
    }

    /// `false`: it is over, and no beat is to be sent.
    pub fn beat(&mut self, now: Timestamp, interval: Duration) -> bool {
        let more = (self.delay * DELAYS).as_millis() / interval.as_millis().max(1);
        if u128::from(self.unanswered) >= u128::from(BEATS) + more {
            return false;
        }
        self.unanswered += 1;
        self.waits_since.get_or_insert(now);
        true
    }

    pub fn answered(&mut self, now: Timestamp) {
        self.unanswered = 0;
        if let Some(since) = self.waits_since.take() {
            self.delay = now.since(since).min(LONGEST_DELAY).max(self.delay * 7 / 8);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(500);

    fn answer_after(patience: &mut Patience, millis: u64) {
        patience.registered(Timestamp::ZERO);
        patience.answered(Timestamp::ZERO + Duration::from_millis(millis));
    }

    fn beats(patience: &mut Patience) -> usize {
        std::iter::from_fn(|| patience.beat(Timestamp::ZERO, INTERVAL).then_some(())).count()
    }

    #[test]
    fn a_manager_that_was_slow_is_waited_for_until_it_has_been_quick_for_a_while() {
        let mut patience = Patience::default();
        answer_after(&mut patience, 20);
        assert_eq!(beats(&mut patience), 2);
        answer_after(&mut patience, 750);
        assert_eq!(beats(&mut patience), 8);
        answer_after(&mut patience, 60_000);
        assert_eq!(beats(&mut patience), 10);
        (0..21).for_each(|_| answer_after(&mut patience, 20));
        assert_eq!(beats(&mut patience), 2);
    }
}
