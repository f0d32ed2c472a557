//! Follows the updates that visitors can notice: finds the routes that lead to each, and which tasks get the traffic.
//!
//! Nothing here is replicated. A new leader gives the traffic to the new tasks, and collects the evidence again.

mod traffic_side;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{
    SecondTry, Service, ServiceId, StackState, Task, TaskId, Timestamp, UpdateState, UpdateStatus,
};

use crate::observed::ObservedState;
use crate::observed::releases::{REPORT_LAG, ReleaseTrial, ReleaseTrials, Serving};
use crate::observed::responses::{Responses, VersionResponses};
use crate::orchestrator::{fails_requests, is_equivalent, newest_per_slot, version_responses};
use crate::store::{Store, stack_of};
use traffic_side::{SideEvidence, TrafficSide, has_bad_run};

/// The interval at which an update's requests are evaluated, however many nodes report.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Fewer requests are a script's check, not visitors.
const MIN_VISITS: u64 = 3;

/// The name of a stack, or of a service outside stacks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum SiteName {
    Stack(String),
    Service(String),
}

#[derive(Debug, Default)]
pub(super) struct ReleaseMonitor(BTreeMap<SiteName, TrafficSide>);

impl ReleaseMonitor {
    /// Renews the trials in `observed`, and returns the previous ones.
    pub fn refresh(&mut self, observed: &mut ObservedState, store: &Store, now: Timestamp) -> ReleaseTrials {
        let (before, sides) = (std::mem::take(&mut observed.releases), std::mem::take(&mut self.0));
        let mut sites: BTreeMap<SiteName, Vec<_>> = BTreeMap::new();
        for (service, update) in store.services().filter_map(|it| Some((&**it, judged_update(it, store)?))) {
            let stack = stack_of(&service.spec.labels).map(|it| SiteName::Stack(it.to_owned()));
            let name = stack.unwrap_or_else(|| SiteName::Service(service.spec.name.clone()));
            sites.entry(name).or_default().push((service, update));
        }
        for (name, updates) in sites {
            let site = Site::new(&updates, observed, store, now);
            let mut releases: Vec<_> = updates
                .iter()
                .filter_map(|(service, update)| site.release(service, update, &before))
                .collect();
            let is_continued = releases.iter().any(|it| before.of_update(it.service).is_some());
            let mut side = sides.get(&name).copied().filter(|_| is_continued).unwrap_or_default();
            releases.iter_mut().for_each(|it| it.discard_outdated_evidence(&before, observed, now));
            side.decide(&side_evidence(&releases, observed, store), now);
            let relays = possible_page_relays(&releases, observed, store);
            for mut release in releases {
                // Only the front end falls back, to show whether its old tasks respond with the page too.
                let may_show_page = release.trial.fronts.keys().any(|it| relays.contains(it));
                let mut side = side;
                side.is_fallback &= !may_show_page;
                release.direct_traffic(&side, observed, store, now);
                observed.releases.0.insert(release.service.id, release.trial);
            }
            self.0.insert(name, side);
        }
        before
    }

    pub fn is_active(&self) -> bool {
        !self.0.is_empty()
    }
}

/// Returns the service's update if requests may decide it.
pub(super) fn judged_update<'a>(service: &'a Service, store: &Store) -> Option<&'a UpdateStatus> {
    let (spec, update) = (&service.spec, service.update.as_ref()?);
    let is_stack_rollback = || {
        let revision = store.stack_of_service(service).and_then(|it| it.current_revision());
        revision.is_some_and(|it| it.rollback_to.is_some() && update.started_at <= it.at)
    };
    let is_judged = (update.state == UpdateState::Updating || fails_requests(service, service.revision))
        && !(spec.mode.is_job() || spec.readiness.ignores_requests || spec.canary.is_some())
        && !service.lifecycle().stops_tasks()
        && store.with_siblings(service).any(is_front)
        && !is_stack_rollback();
    is_judged.then_some(update)
}

pub(super) fn is_front(service: &Service) -> bool {
    service.spec.has_route_backends() && !service.spec.readiness.ignores_requests
}

/// The facts that the updates of one stack share.
struct Site<'s, 'o> {
    observed: &'o ObservedState,
    store: &'s Store,
    now: Timestamp,
    /// The start of the deployment.
    since: Timestamp,
    /// Each service with routes, and the services behind it.
    paths: Vec<(&'s Service, Vec<&'s Service>)>,
    is_migrating: bool,
    is_settled: bool,
}

impl<'s, 'o> Site<'s, 'o> {
    /// `updates` must not be empty.
    fn new(
        updates: &[(&'s Service, &UpdateStatus)],
        observed: &'o ObservedState,
        store: &'s Store,
        now: Timestamp,
    ) -> Self {
        let any = updates[0].0;
        let active = updates.iter().filter(|(_, it)| it.state == UpdateState::Updating);
        let since = active.map(|(_, it)| it.started_at).min().unwrap_or(now);
        // A deployment keeps the start time of one that it supersedes.
        let deployment =
            store.stack_of_service(any).map(|it| &it.status).filter(|it| it.state == StackState::Deploying);
        let since = deployment.map_or(since, |it| it.since.min(since));
        let fronts = store.with_siblings(any).filter(|it| is_front(it));
        let paths: Vec<_> = fronts.map(|it| (it, observed.services_behind(it, store))).collect();
        // A service's update may have completed while the front end before it is still judged.
        let updated = paths.iter().flat_map(|(_, behind)| behind).filter(|it| is_updated_since(it, since));
        let is_migrating = observed.may_be_migrating(any, since, store)
            || updates.iter().map(|(it, _)| it).chain(updated).any(|it| has_silent_task(it, observed, store));
        let is_settled =
            paths.iter().flat_map(|(_, behind)| behind).all(|it| is_settled(it, since, observed, store))
                && !observed.has_stopped_server(any, since, store);
        Self { observed, store, now, since, paths, is_migrating, is_settled }
    }

    /// Records whether the deployment also updates a service behind `front`, and how far that has got.
    fn record_backends(&self, front: &Service, trial: &mut ReleaseTrial) {
        let Self { observed, store, since, .. } = *self;
        let behind = self.paths.iter().filter(|(it, _)| it.id == front.id).flat_map(|(_, behind)| behind);
        let mut updated = behind.filter(|it| it.id != front.id && is_updated_since(it, since));
        trial.has_updated_backend = updated.clone().next().is_some();
        trial.has_changing_backend = updated.any(|backend| {
            store.tasks_of_service(backend.id).any(|it| it.is_live() && it.revision == backend.revision)
                && rolled_out_at(backend, observed, store).is_none()
        });
        // If the old front end works in a second try, it may only have kept a connection to a new task behind it.
        trial.forbids_standby |= trial.is_second_try && trial.has_updated_backend;
    }

    /// Continues or starts the trial of an update. Returns `None` if no route leads to the service.
    fn release(
        &self,
        service: &'s Service,
        update: &UpdateStatus,
        before: &ReleaseTrials,
    ) -> Option<Release<'s>> {
        let Self { observed, store, now, .. } = *self;
        // A dependant with `restart` may fail until it restarts, which it does only after this update.
        let restarts_others = store
            .with_siblings(service)
            .any(|it| it.spec.depends_on.get(&service.spec.name).is_some_and(|it| it.restart));
        let leads_here = |front: &Service, behind: &[&Service]| {
            front.id == service.id || !restarts_others && behind.iter().any(|it| it.id == service.id)
        };
        let fronts: Vec<&Service> =
            self.paths.iter().filter(|(it, behind)| leads_here(it, behind)).map(|it| it.0).collect();
        fronts.first()?;
        let total = |front: &Service| {
            observed.traffic.responses.get(&front.id).map(|it| it.total).unwrap_or_default()
        };
        let mut trial = continued_trial(service, update, before);
        trial.is_inherited = update.started_at < observed.inherited_until;
        for front in fronts.iter().filter(|it| it.id != service.id) {
            // What a new leader has seen may already be the new version's.
            let old = if trial.is_inherited { Responses::default() } else { total(front).since_recovery() };
            trial
                .fronts
                .entry(front.id)
                .or_insert_with(|| (front.spec.name.clone(), VersionResponses { old, ..Default::default() }));
        }
        trial.first_migration_at = trial.first_migration_at.or(self.is_migrating.then_some(now));
        let is_overdue = now.since(trial.first_migration_at.unwrap_or(update.started_at))
            >= service.spec.readiness.timeout();
        let stack = store
            .stack_of_service(service)
            .map(|it| &it.status)
            .filter(|it| it.state == StackState::Deploying);
        trial.is_second_try =
            [update.second_try, stack.and_then(|it| it.second_try)].contains(&Some(SecondTry::Started));
        (trial.is_migrating, trial.is_site_settled) =
            (self.is_migrating && !is_overdue, self.is_settled || is_overdue);
        self.record_backends(service, &mut trial);
        trial.visited_at = fronts
            .iter()
            .map(|it| total(it))
            .filter(|it| it.counts().1 >= MIN_VISITS)
            .map(|it| it.reported_at)
            .max();
        // The sidecars move to the new task only after the old one has stopped.
        trial.forbids_standby |= store.sidecars_of(&service.spec.name).next().is_some();
        // The old task has not helped. If it fails, only its stop ends the connections that a front end keeps to it.
        trial.forbids_standby |= update.state == UpdateState::Updating
            && trial.fronts.values().any(|(_, it)| has_bad_run(&it.fallback));
        let fails = version_responses(service, observed, store)
            .is_some_and(|it| it.new.failing.or(it.new.late).is_some());
        trial.awaits_only_verdict = (trial.is_migrating || !fails)
            && rolled_out_at(service, observed, store)
                .is_some_and(|at| now.since(at) > service.spec.update.monitor + CHECK_INTERVAL);
        let running = store
            .tasks_of_service(service.id)
            .map(|it| &**it)
            .filter(|it| observed.serving.is_running(it.id));
        let (new, old) = running.partition(|it| is_equivalent(service, it.revision));
        Some(Release { service, trial, new, old, is_paused: update.state == UpdateState::Paused })
    }
}

/// An update that supersedes another inherits its baseline and its suspects.
fn continued_trial(service: &Service, update: &UpdateStatus, before: &ReleaseTrials) -> ReleaseTrial {
    let known = before.0.get(&service.id).filter(|it| it.from_revision == update.from_revision);
    let mut trial = known.cloned().unwrap_or_default();
    if known.is_some_and(|it| it.revision != service.revision) {
        (trial.serving, trial.forbids_standby, trial.first_migration_at) = (Serving::Neither, false, None);
        trial.fronts.values_mut().for_each(|(_, it)| it.new = Responses::default());
    }
    ReleaseTrial { revision: service.revision, from_revision: update.from_revision, ..trial }
}

fn is_updated_since(service: &Service, since: Timestamp) -> bool {
    service.update.as_ref().is_some_and(|it| it.started_at >= since)
}

/// Returns the time since which all placed slots run the current version.
fn rolled_out_at(service: &Service, observed: &ObservedState, store: &Store) -> Option<Timestamp> {
    let tasks = store.tasks_of_service(service.id).map(|it| &**it).filter(|it| it.node.is_some());
    let newest = newest_per_slot(tasks);
    newest.first_key_value()?;
    newest.values().try_fold(Timestamp::ZERO, |latest, task| {
        let is_done = observed.serving.is_running(task.id) && is_equivalent(service, task.revision);
        Some(latest.max(observed.tasks.get(task.id).filter(|_| is_done)?.since))
    })
}

/// Whether the service is no passing cause of failures: it is not being replaced, starting, or down with its data.
fn is_settled(service: &Service, since: Timestamp, observed: &ObservedState, store: &Store) -> bool {
    let state = service.update.as_ref().map(|it| it.state).filter(|_| service.spec.canary.is_none());
    if !matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted))
        || service.lifecycle().stops_tasks()
    {
        return !(observed.is_server_down(service, since)
            && (service.spec.has_local_data() || service.updated_at >= since));
    }
    rolled_out_at(service, observed, store).is_some()
}

/// Whether a new task has outlasted the wait for its ports without any listener. It may migrate before it listens.
fn has_silent_task(service: &Service, observed: &ObservedState, store: &Store) -> bool {
    let mut running = store.tasks_of_service(service.id).filter(|it| observed.serving.is_running(it.id));
    running.any(|task| {
        task.revision == service.revision
            && !task.expected_ports.is_empty()
            && observed.usual_ports(task).is_empty()
            && !observed.tasks.get(task.id).is_some_and(|it| it.status.has_loopback_port())
    })
}

/// One service's trial, with its running tasks.
struct Release<'s> {
    service: &'s Service,
    trial: ReleaseTrial,
    new: Vec<&'s Task>,
    old: Vec<&'s Task>,
    is_paused: bool,
}

fn possible_page_relays(releases: &[Release<'_>], observed: &ObservedState, store: &Store) -> Vec<ServiceId> {
    let may_relay = |it: &&Release<'_>| {
        version_responses(it.service, observed, store)
            .is_some_and(|own| it.trial.may_relay_maintenance_page(&own))
    };
    releases.iter().filter(may_relay).map(|it| it.service.id).collect()
}

fn side_evidence(releases: &[Release<'_>], observed: &ObservedState, store: &Store) -> SideEvidence {
    let mixed = releases.iter().filter(|it| !(it.is_paused || it.new.is_empty() || it.old.is_empty()));
    let responses = mixed.flat_map(|it| {
        let own = version_responses(it.service, observed, store);
        it.trial
            .fronts
            .values()
            .map(|it| it.1)
            .filter(|it| !it.new.is_unavailable)
            .chain(own.filter(|own| !it.trial.relays_maintenance_page(own)))
    });
    SideEvidence {
        responses: responses.collect(),
        is_migrating: releases.iter().any(|it| it.trial.is_migrating),
        is_second_try: releases.iter().any(|it| it.trial.is_second_try),
    }
}

impl Release<'_> {
    /// Starts afresh when a cause of failures has ended, or the old tasks can no longer contribute successes.
    fn discard_outdated_evidence(
        &mut self,
        before: &ReleaseTrials,
        observed: &mut ObservedState,
        now: Timestamp,
    ) {
        let Some(before) = before.of_update(self.service) else { return };
        let has_migrated = before.is_migrating && !self.trial.is_migrating;
        let has_lost_old = self.old.is_empty() && matches!(before.serving, Serving::Both | Serving::Fallback);
        let has_settled = self.trial.is_site_settled && !before.is_site_settled;
        let has_failures = |it: &Responses| it.failing.or(it.late).or(it.bad_run).is_some();
        for (_, responses) in self.trial.fronts.values_mut() {
            if has_lost_old || has_settled || has_migrated && has_failures(&responses.new) {
                (responses.new, self.trial.judged_from) = (Responses::default(), now);
            }
        }
        if (has_migrated || before.has_changing_backend && !self.trial.has_changing_backend)
            && let Some(own) = observed.traffic.responses.get_mut(&self.service.id)
            && has_failures(&own.of_update(self.service.revision, |_| false).new)
        {
            own.forget_revision(self.service.revision);
            self.trial.judged_from = now;
        }
    }

    fn direct_traffic(
        &mut self,
        side: &TrafficSide,
        observed: &mut ObservedState,
        store: &Store,
        now: Timestamp,
    ) {
        let (trial, ids) =
            (&mut self.trial, |tasks: &[&Task]| tasks.iter().map(|it| it.id).collect::<BTreeSet<TaskId>>());
        let own = version_responses(self.service, observed, store);
        let mut all = trial.fronts.values().map(|it| it.1).chain(own);
        // A failed release gets the traffic again only when the old tasks fail too.
        let is_fallback = match trial.serving {
            _ if !self.is_paused => side.is_fallback,
            Serving::Both if trial.retries_failed_tasks => all.any(|it| {
                has_bad_run(&it.new)
                    || it.new.is_unanswered() && now.since(trial.judged_from) > REPORT_LAG * 2
            }),
            Serving::Fallback => !all.any(|it| has_bad_run(&it.fallback)),
            Serving::Old | Serving::Neither | Serving::Both | Serving::New => true,
        };
        let serving = match (self.new.is_empty(), self.old.is_empty()) {
            (true, false) if trial.serving == Serving::Old => Serving::Old,
            (true, _) => Serving::Neither,
            (false, true) => Serving::New,
            (false, false) if is_fallback => Serving::Fallback,
            (false, false) => Serving::Both,
        };
        trial.retries_failed_tasks = self.is_paused && serving == Serving::Both;
        if std::mem::replace(&mut trial.serving, serving) != serving {
            trial.judged_from = now;
        }
        // The next report still has failures from before a fallback.
        if trial.judged_from == now
            || serving == Serving::Fallback && now.since(trial.judged_from) < REPORT_LAG
        {
            trial
                .fronts
                .values_mut()
                .for_each(|(_, it)| (it.new.bad_run, it.fallback.bad_run) = (None, None));
            observed.traffic.responses.entry(self.service.id).and_modify(|it| it.clear_bad_runs());
        }
        let is_well = |task: &&&Task| {
            let status = observed.tasks.get(task.id).map(|it| &it.status);
            !observed.tasks.is_unhealthy(task.id) && !status.is_some_and(|it| it.has_missing_port())
        };
        let replaced: BTreeSet<u32> = self.new.iter().filter(is_well).map(|it| it.slot).collect();
        trial.standby_tasks =
            self.old.iter().filter(|it| replaced.contains(&it.slot)).map(|it| it.id).collect();
        let fails = trial.fronts.values().map(|it| it.1).chain(own).any(|it| it.new.failing.is_some());
        trial.suspect_tasks = &trial.suspect_tasks & &ids(&self.old);
        trial.suspect_tasks.extend(self.new.iter().filter(|_| fails && !side.has_old_failed).map(|it| it.id));
        trial.idle_tasks = match serving {
            Serving::Fallback => ids(&self.new),
            Serving::Both if side.has_old_failed || self.is_paused => ids(&self.old),
            Serving::Old | Serving::Neither | Serving::Both | Serving::New => {
                &trial.standby_tasks | &(&trial.suspect_tasks & &ids(&self.old))
            }
        };
        let is_unreachable =
            |it: &&Task| observed.tasks.get(it.id).is_some_and(|it| it.status.has_loopback_port());
        if self.new.iter().any(is_unreachable) {
            trial.idle_tasks = &trial.idle_tasks - &ids(&self.old);
        }
    }
}
