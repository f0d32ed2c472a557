//! The evidence on each update that visitors can notice, and the tasks that are kept from traffic meanwhile.
//! `leader/release_trials.rs` maintains it, and `orchestrator/request_check.rs` gives the verdict.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{RequestStats, RouteTraffic, Service, ServiceId, Task, TaskId, Timestamp};

use super::responses::VersionResponses;

/// A proxy's report covers requests of up to this age.
pub const REPORT_LAG: Duration = Duration::from_millis(1_250);

/// The tasks that get the requests of a service's front ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Serving {
    /// No new task has run yet.
    #[default]
    Old,
    Neither,
    /// The old tasks run too, and keep the connections that they have.
    Both,
    New,
    /// The old tasks have taken the traffic back.
    Fallback,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct ReleaseTrial {
    pub revision: u64,
    pub from_revision: u64,
    /// The other services whose routes lead to this one, each with its name.
    pub fronts: BTreeMap<ServiceId, (String, VersionResponses)>,
    pub serving: Serving,
    /// The last time at which the traffic changed sides or the evidence was discarded.
    pub judged_from: Timestamp,
    /// The time of the last request to any of the routes.
    pub visited_at: Option<Timestamp>,
    pub forbids_standby: bool,
    pub is_migrating: bool,
    pub first_migration_at: Option<Timestamp>,
    /// Whether the tasks of a paused update get the traffic again.
    pub retries_failed_tasks: bool,
    /// Whether another cause of failures has ended: all of the site's changed services run their new tasks.
    pub is_site_settled: bool,
    pub is_second_try: bool,
    /// Whether an earlier leader started the update.
    pub is_inherited: bool,
    /// Whether the service is a front end, and the deployment also updates a service behind it.
    pub has_updated_backend: bool,
    /// Whether such a service has new tasks, but does not run them in all its slots yet.
    pub has_changing_backend: bool,
    /// Whether the services that wait for this update may go on, because only its verdict is missing.
    pub awaits_only_verdict: bool,
    /// The old tasks that run beside their replacements.
    pub standby_tasks: BTreeSet<TaskId>,
    /// The tasks that get traffic only as a last resort.
    pub idle_tasks: BTreeSet<TaskId>,
    /// The tasks whose version has failed requests lately.
    pub suspect_tasks: BTreeSet<TaskId>,
}

impl ReleaseTrial {
    /// Whether the failures on the service's own routes may be the maintenance page of a service behind it.
    pub fn may_relay_maintenance_page(&self, own: &VersionResponses) -> bool {
        self.has_updated_backend && own.new.is_unavailable
    }

    /// Whether the old tasks have confirmed that, by responding with the page too.
    pub fn relays_maintenance_page(&self, own: &VersionResponses) -> bool {
        self.may_relay_maintenance_page(own) && own.fallback.is_unavailable && own.fallback.counts().0 > 1
    }
}

#[derive(Debug, Default)]
pub struct ReleaseTrials(pub BTreeMap<ServiceId, ReleaseTrial>);

impl ReleaseTrials {
    pub fn of_update(&self, service: &Service) -> Option<&ReleaseTrial> {
        self.0.get(&service.id).filter(|it| it.revision == service.revision)
    }

    pub fn is_idle(&self, task: &Task) -> bool {
        self.0.get(&task.service).is_some_and(|it| it.idle_tasks.contains(&task.id))
    }

    pub fn is_suspect(&self, task: &Task) -> bool {
        self.0.get(&task.service).is_some_and(|it| it.suspect_tasks.contains(&task.id))
    }

    pub fn standby_tasks(&self, service: ServiceId) -> impl Iterator<Item = TaskId> {
        self.0.get(&service).into_iter().flat_map(|it| &it.standby_tasks).copied()
    }

    /// Attributes a front end's requests to the version that serves behind it.
    pub fn record(&mut self, entry: &RouteTraffic, now: Timestamp) {
        if entry.revision == 0 || entry.requests == RequestStats::default() {
            return;
        }
        for trial in self.0.values_mut().filter(|it| now.since(it.judged_from) >= REPORT_LAG) {
            let Some((_, responses)) = trial.fronts.get_mut(&entry.service) else { continue };
            match trial.serving {
                Serving::Old => responses.old.record(&entry.requests, now),
                Serving::Neither => {}
                Serving::Both | Serving::New => responses.new.record(&entry.requests, now),
                // A front end may keep its connections to the new tasks, so these failures must not excuse them.
                Serving::Fallback => responses.fallback.record(&entry.requests, now),
            }
        }
    }
}
