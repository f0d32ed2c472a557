//! The autoscaled services whose load needs more replicas than their maximum.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{ServiceId, Timestamp};

/// An overload that is shorter than this counts as a spike and is not reported.
const MIN_OVERLOAD_TIME: Duration = Duration::from_secs(6);
/// An overload has ended if no measurement confirms it for this long.
const OVERLOAD_EXPIRY: Duration = Duration::from_secs(8);

#[derive(Debug)]
pub struct Overload {
    pub since: Timestamp,
    last_seen: Timestamp,
    pub needed_replicas: u32,
    /// A text for the operator that gives the measured load and the autoscaler's target load.
    pub reason: String,
}

#[derive(Debug, Default)]
pub struct AutoscaleLimits(BTreeMap<ServiceId, Overload>);

impl AutoscaleLimits {
    pub fn record_overload(&mut self, service: ServiceId, needed: u32, reason: String, now: Timestamp) {
        let ongoing = self.0.get(&service).filter(|it| now.since(it.last_seen) < OVERLOAD_EXPIRY);
        let since = ongoing.map_or(now, |it| it.since);
        self.0.insert(service, Overload { since, last_seen: now, needed_replicas: needed, reason });
    }

    pub fn forget(&mut self, service: ServiceId) {
        self.0.remove(&service);
    }

    pub fn sustained_overloads(&self, now: Timestamp) -> impl Iterator<Item = (ServiceId, &Overload)> {
        let is_sustained = move |it: &Overload| {
            it.last_seen.since(it.since) >= MIN_OVERLOAD_TIME && now.since(it.last_seen) < OVERLOAD_EXPIRY
        };
        self.0.iter().filter(move |(_, it)| is_sustained(it)).map(|(service, it)| (*service, it))
    }
}
