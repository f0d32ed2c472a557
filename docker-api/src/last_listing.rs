//! The containers that a connection listed last.
//!
//! Traefik lists the containers, and only then subscribes to events. It would never learn of a container that starts
//! in between, so the subscription continues from the listing.

use std::time::Duration;

use parking_lot::Mutex;
use swarm_model::OperatorRole;
use tokio::time::Instant;

use crate::container::Container;

/// Allows for an inspection of each container. A later subscription is unrelated to the listing.
const MAX_AGE: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct LastListing(Mutex<Option<(Instant, Vec<Container>)>>);

impl LastListing {
    /// Ignores a caller that can change containers, because it would not expect events of its own earlier requests.
    pub fn record(&self, role: OperatorRole, containers: &[Container]) {
        if role == OperatorRole::ReadOnly {
            *self.0.lock() = Some((Instant::now(), containers.to_vec()));
        }
    }

    pub fn take(&self) -> Option<Vec<Container>> {
        let (listed_at, containers) = self.0.lock().take()?;
        (listed_at.elapsed() <= MAX_AGE).then_some(containers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_recent_listing_of_a_read_only_caller_is_continued_and_only_once() {
        for (role, age, is_continued) in [
            (OperatorRole::ReadOnly, MAX_AGE, true),
            (OperatorRole::ReadOnly, MAX_AGE * 2, false),
            (OperatorRole::Deployer, Duration::ZERO, false),
        ] {
            let listing = LastListing::default();
            listing.record(role, &[]);
            tokio::time::advance(age).await;
            assert_eq!([listing.take().is_some(), listing.take().is_some()], [is_continued, false]);
        }
    }
}
