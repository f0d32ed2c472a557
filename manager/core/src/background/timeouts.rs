//! Finishes what clients have left behind: the holds of volumes, and exited `docker run --rm` containers.
//!
//! Both times count from this leader's first observation, so they do not depend on another manager's clock.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{DesiredState, HoldEvent, Service, ServiceId, ServiceKind, Timestamp, VolumeHold};

use super::Interval;
use crate::api::{AnyCommand, RemoveService, UpdateHold};
use crate::store::Store;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The time for attached clients to read the output and the exit code. A wake restarts it.
const AUTO_REMOVE_DELAY: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Timeouts {
    check: Interval,
    renewals: BTreeMap<(String, u64), Timestamp>,
    exits: BTreeMap<ServiceId, Timestamp>,
}

impl Timeouts {
    pub fn keep_container(&mut self, service: ServiceId) {
        self.exits.remove(&service);
    }

    pub fn expire(&mut self, store: &Store, now: Timestamp) -> Vec<AnyCommand> {
        if !self.check.tick(CHECK_INTERVAL, now) {
            return Vec::new();
        }
        let is_run_by_leader =
            |id: &str| store.restore_runs().any(|it| it.is_active() && it.hold_id() == Some(id));
        let renewals = store
            .holds()
            .filter(|it| !is_run_by_leader(&it.id))
            .filter_map(|hold| Some((hold.id.clone(), hold.renewal?)));
        let holds = older_than(VolumeHold::TIMEOUT, &mut self.renewals, renewals, now).map(|(id, _)| {
            UpdateHold { id: id.clone(), event: HoldEvent::Finish, volume: String::new() }.into()
        });
        let exits = store
            .services()
            .filter(|it| {
                it.spec.is_standalone()
                    && store.kind_of(it) == (ServiceKind::Container { auto_remove: true })
                    && has_exited(it, store)
            })
            .map(|it| it.id);
        let containers = older_than(AUTO_REMOVE_DELAY, &mut self.exits, exits, now);
        holds.chain(containers.map(|id| RemoveService(id.to_string()).into())).collect()
    }
}

/// Records when each of the `present` keys was first seen, and returns those that have reached `age`.
fn older_than<K: Ord>(
    age: Duration,
    seen: &mut BTreeMap<K, Timestamp>,
    present: impl Iterator<Item = K>,
    now: Timestamp,
) -> impl Iterator<Item = &K> {
    *seen = present.map(|key| seen.remove_entry(&key).unwrap_or((key, now))).collect();
    seen.iter().filter(move |(_, since)| now.since(**since) >= age).map(|(key, _)| key)
}

/// A container that was only created, or that a hold has stopped, has not exited.
fn has_exited(service: &Service, store: &Store) -> bool {
    let last = store.tasks_of_service(service.id).max_by_key(|task| task.created_at);
    let ended = last.and_then(|task| Some((task.desired, task.outcome.as_ref()?)));
    !service.lifecycle().awaits_data()
        && ended.is_some_and(|(desired, end)| desired == DesiredState::Running || end.exit_code.is_some())
}
