//! Limits the wait of a new task for the ports on which its predecessor listened. A port may change on purpose.

use std::collections::BTreeSet;
use std::time::Duration;

/// The longest wait, from the start of the container.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// The wait after the last change of the listeners, if the task listens on fewer ports than its predecessor.
const REMOVED_PORT_WAIT: Duration = Duration::from_secs(20);
/// The same wait if the task is healthy, listens on loopback, or has opened another port for each missing one.
const CHANGED_PORT_WAIT: Duration = Duration::from_secs(5);
/// Linux assigns ports from this number upwards to listeners that ask for any port.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

pub(crate) struct ListenerProgress<'a> {
    pub expected: &'a BTreeSet<u16>,
    pub listening: &'a BTreeSet<u16>,
    /// The ports that the service routes or publishes. They have their own rule.
    pub declared: &'a BTreeSet<u16>,
    pub age: Duration,
    pub unchanged_for: Duration,
    pub is_healthy: bool,
    /// Whether the task has started its server, but only on a loopback address.
    pub is_on_loopback: bool,
}

impl ListenerProgress<'_> {
    /// Returns a port that the task should still wait for.
    pub fn awaited_port(&self) -> Option<u16> {
        let (missing, added) =
            (self.expected - self.listening, &(self.listening - self.expected) - self.declared);
        let first = *missing.first().filter(|_| self.age < MAX_WAIT)?;
        let wait = if first >= FIRST_EPHEMERAL_PORT
            && added.range(FIRST_EPHEMERAL_PORT..).count() >= missing.len()
        {
            Duration::ZERO
        } else if self.listening.is_empty() && !self.is_on_loopback {
            MAX_WAIT
        } else if self.is_healthy || self.is_on_loopback || added.len() >= missing.len() {
            CHANGED_PORT_WAIT
        } else {
            REMOVED_PORT_WAIT
        };
        (self.unchanged_for < wait).then_some(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_is_shorter_the_more_the_listeners_suggest_a_deliberate_change() {
        for (expected, listening, is_healthy, seconds) in [
            (&[80][..], &[80, 81][..], false, 0),
            (&[80], &[], true, 60),
            (&[80], &[81], false, 5),
            (&[80, 81], &[81], false, 20),
            (&[80, 81], &[81], true, 5),
            (&[80, 40_000], &[80, 41_000], false, 0),
            (&[80, 40_000], &[41_000], false, 20),
            (&[50_051], &[], false, 60),
        ] {
            let [expected, listening, declared] =
                &[expected, listening, &[]].map(|it| it.iter().copied().collect());
            let is_over = |age: &Duration| {
                let progress = ListenerProgress {
                    expected,
                    listening,
                    declared,
                    age: *age,
                    unchanged_for: *age,
                    is_healthy,
                    is_on_loopback: false,
                };
                progress.awaited_port().is_none()
            };
            let end = (0..100).map(Duration::from_secs).find(is_over);
            assert_eq!(end, Some(Duration::from_secs(seconds)), "{expected:?} {listening:?}");
        }
    }
}
