//! Blames a release for a site that has mostly failed, or for tasks that have kept crashing, ever since.

use std::time::Duration;

use swarm_model::{Service, Timestamp, UpdateState, UpdateStatus};

use super::view::{Problem, Remedy, Subject};
use crate::observed::releases::{REPORT_LAG, Serving};
use crate::orchestrator::has_same_tasks;
use crate::store::Store;
use crate::views::LeaderView;

const FAILURE_PERIOD: Duration = Duration::from_secs(5);
/// A site that still worked this long after a release fails for another reason.
const PROVEN_AFTER: Duration = Duration::from_secs(60);
/// Crashes that start later after a release have another cause.
const CRASH_WINDOW: Duration = Duration::from_mins(10);
/// A quiet site has shown no success, and a new leader has seen none. Failures that start later have another cause.
const FAILURE_WINDOW: Duration = Duration::from_hours(24);

/// The last update or rollback of a service, if it changed what runs.
pub(super) struct Release<'a> {
    service: &'a Service,
    update: &'a UpdateStatus,
}

impl<'a> Release<'a> {
    fn of(service: &'a Service) -> Option<Self> {
        let update = service
            .update
            .as_ref()
            .filter(|it| !has_same_tasks(service, it.from_revision, it.to_revision))?;
        (!service.spec.mode.is_job()).then_some(Self { service, update })
    }

    /// Returns the release that crashes have followed, if they began at `since`.
    pub fn before_crashes(service: &'a Service, since: Timestamp) -> Option<Self> {
        Self::of(service)
            .filter(|it| (it.update.started_at..it.ended_at(since) + CRASH_WINDOW).contains(&since))
    }

    fn ended_at(&self, now: Timestamp) -> Timestamp {
        self.update.completed_at.unwrap_or(if self.update.state == UpdateState::Updating {
            now
        } else {
            self.update.started_at
        })
    }

    /// Returns the stack and the number of its revision, if a deployment of the stack made the release.
    fn deployment<'s>(&self, store: &'s Store) -> Option<(&'s swarm_model::Stack, u64)> {
        let stack = store.stack_of_service(self.service)?;
        let (number, _) = stack
            .revisions
            .iter()
            .find(|(_, it)| it.at >= self.update.started_at)
            .filter(|(_, it)| it.at == self.update.started_at || it.rollback_to.is_some())?;
        Some((stack, *number))
    }

    /// Returns e.g. `revision 7 of stack shop updated shop_app`.
    pub fn describe(&self, store: &Store) -> String {
        let (name, verb) =
            (&self.service.spec.name, if self.is_rollback(store) { "rolled back" } else { "updated" });
        match self.deployment(store) {
            Some((stack, number)) => format!("revision {number} of stack {} {verb} {name}", stack.name),
            None => format!("revision {} {verb} {name}", self.update.to_revision),
        }
    }

    fn is_rollback(&self, store: &Store) -> bool {
        !matches!(self.update.state, UpdateState::Updating | UpdateState::Paused | UpdateState::Completed)
            || self
                .deployment(store)
                .is_some_and(|(stack, number)| stack.revisions[&number].rollback_to.is_some())
    }

    fn remedies(&self, store: &Store) -> Vec<Remedy> {
        let name = &self.service.spec.name;
        let undo = match self.deployment(store).filter(|(stack, number)| stack.revision == *number) {
            Some((stack, _)) => format!("swarmctl stack rollback {}", stack.name),
            None => format!("swarmctl service rollback {name}"),
        };
        let commands = [format!("swarmctl service logs --tail 50 {name}")].into_iter();
        commands.chain((!self.is_rollback(store)).then_some(undo)).map(Remedy::on_any_host).collect()
    }
}

/// Returns a problem if most requests to the routes of `front` have failed since a release of a service behind them.
/// It lasts until requests succeed or the next release starts.
pub(super) fn failing_release(view: &LeaderView<'_>, front: &Service, now: Timestamp) -> Option<Problem> {
    let (observed, store) = (view.observed, view.store);
    let total = &observed.traffic.responses.get(&front.id).filter(|_| front.spec.has_route_backends())?.total;
    total.outage(Timestamp::ZERO, FAILURE_PERIOD)?;
    let behind = observed.services_behind(front, store);
    let releases = behind.iter().filter_map(|it| Release::of(it));
    let release = releases.max_by_key(|it| (it.update.started_at, !it.service.spec.has_local_data()))?;
    let (started_at, ended_at) = (release.update.started_at, release.ended_at(now));
    // Failures before the first task of the release ran are those of the previous version.
    let tasks =
        store.tasks_of_service(release.service.id).filter(|it| it.is_live() && it.created_at >= started_at);
    let running_since = tasks.filter_map(|it| observed.tasks.get(it.id)?.running_since).min();
    let outage = total.outage(running_since.unwrap_or(started_at) + REPORT_LAG, FAILURE_PERIOD)?;
    let is_blamed = total.worked_at < ended_at + PROVEN_AFTER
        && outage.since < ended_at + FAILURE_WINDOW
        && !observed.has_stopped_server(front, started_at.min(outage.since - PROVEN_AFTER), store)
        && ![front, release.service]
            .iter()
            .any(|it| it.spec.readiness.ignores_requests || it.lifecycle().is_off())
        && !store
            .with_siblings(front)
            .any(|it| it.spec.has_local_data() && observed.is_server_down(it, started_at));
    let [subject, site] = [release.service, front].map(|it| Subject::service(it.id, &it.spec.name));
    let cause =
        format!("most requests to {} have got a server error since {}", site.name, release.describe(store));
    is_blamed.then(|| Problem {
        affected: (site != subject).then_some(site).into_iter().collect(),
        remedies: release.remedies(store),
        ..Problem::new(format!("release {}", front.id), subject, "release failing", outage.since, cause)
    })
}

/// Describes why an update whose tasks run has not finished.
pub(super) fn describe_trial(view: &LeaderView<'_>, service: &Service) -> Vec<String> {
    let Some(trial) = view.observed.releases.of_update(service) else { return Vec::new() };
    let parts = [
        (trial.serving == Serving::Fallback, "the old tasks serve because the new ones failed requests"),
        (trial.is_migrating, "a migration may be running"),
    ];
    parts.into_iter().filter(|it| it.0).map(|it| it.1.to_owned()).collect()
}
