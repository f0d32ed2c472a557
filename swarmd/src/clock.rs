//! Managers and agents read the host's clock once, and count on from there: their time never jumps, and does not follow when the clock is
//! corrected later. What is to happen at some hour of the day would happen at another one for months.

use std::time::{Duration, Instant, SystemTime};

use tracing::warn;

use crate::systemd;

const LOOK_EVERY: Duration = Duration::from_secs(5 * 60);
/// Clocks of a cluster differ by so much without harm.
const TOLERATED: Duration = Duration::from_secs(30);

/// When the daemon began, by the host's clock and as time is counted.
#[derive(Debug, Clone, Copy)]
pub struct Start {
    clock: SystemTime,
    counted: Instant,
}

impl Start {
    pub fn now() -> Self {
        Self { clock: SystemTime::now(), counted: Instant::now() }
    }

    /// Resolves once the host's clock was set to another time, and systemd would start the daemon anew. `starts_locked`: its manager would
    /// then wait for somebody to type a key.
    pub async fn is_outdated(self, starts_locked: impl Fn() -> bool) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if !self.has_moved(SystemTime::now(), self.counted.elapsed()) {
                continue;
            }
            warn!("the system clock changed; swarmd will use the new time after it restarts");
            if systemd::is_there() && !starts_locked() {
                return;
            }
            return std::future::pending().await;
        }
    }

    fn has_moved(self, clock: SystemTime, passed: Duration) -> bool {
        let expected = self.clock + passed;
        let apart = clock.duration_since(expected).unwrap_or_else(|behind| behind.duration());
        // One that lost its time says nothing.
        apart > TOLERATED && !swarm_manager::is_lost(clock)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_was_set_is_noticed() {
        let (start, hour) = (Start::now(), Duration::from_secs(3_600));
        assert!(!start.has_moved(start.clock + hour + Duration::from_secs(3), hour));
        assert!(start.has_moved(start.clock + hour * 2, hour));
        assert!(start.has_moved(start.clock, hour));
        assert!(!start.has_moved(SystemTime::UNIX_EPOCH + hour, hour));
    }
}
