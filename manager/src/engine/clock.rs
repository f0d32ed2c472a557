//! The core's time: the wall clock at start, and from then on the monotonic one, so that it never jumps. A host that lost
//! its time, as one that boots in 1970, goes on from what the cluster knew last.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use swarm_model::Timestamp;

/// January 2025, when there was no such program: a clock that tells an earlier time is wrong.
const BEFORE: Duration = Duration::from_secs(1_735_689_600);

#[derive(Debug, Clone, Copy)]
pub struct Clock {
    wall: Duration,
    started: Instant,
}

impl Clock {
    /// `last`: the latest time that the cluster's state knows of.
    pub fn start(last: Option<Timestamp>) -> Self {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { wall: plausible(wall, last), started: Instant::now() }
    }

    pub fn now(self) -> Timestamp {
        Timestamp::ZERO + self.wall + self.started.elapsed()
    }

    /// For certificates.
    pub fn system_time(self) -> SystemTime {
        UNIX_EPOCH + self.now().since(Timestamp::ZERO)
    }
}

/// Whether the host has lost its time.
pub fn is_lost(now: SystemTime) -> bool {
    now < UNIX_EPOCH + BEFORE
}

fn plausible(wall: Duration, last: Option<Timestamp>) -> Duration {
    if wall >= BEFORE {
        return wall;
    }
    let last = last.map_or(BEFORE, |last| last.since(Timestamp::ZERO).max(BEFORE));
    tracing::warn!(
        clock.seconds = wall.as_secs(),
        "the system clock is wrong; the manager counts time from the last timestamp it saved. Set the clock: \
         systemctl enable --now systemd-timesyncd"
    );
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_boots_in_1970_goes_on_from_what_the_cluster_knew() {
        let now = BEFORE + Duration::from_secs(1_000);
        let last = Some(Timestamp::ZERO + now);
        assert_eq!(plausible(Duration::from_secs(60), last), now);
        assert_eq!(plausible(Duration::from_secs(60), None), BEFORE);
        let behind = now - Duration::from_secs(500);
        assert_eq!(plausible(behind, last), behind, "it may be the other clock that was wrong");
    }
}
