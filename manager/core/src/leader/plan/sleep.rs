//! Decides which services fall asleep and which wake.
//!
//! A service is awake while it is active, or while an awake service uses it. Only the resulting changes are replicated,
//! so a new leader counts every awake service as active at its election.

mod mentions;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    DesiredState, NodeId, NodeState, RestartCondition, Service, ServiceId, SleepState, StackState, Task,
    Timestamp, UpdateState,
};

use super::{PlanDraft, Planner};
use crate::dispatcher::DRAIN_TIMEOUT;
use crate::interface::SessionId;
use crate::leader::timers::Timer;
use crate::orchestrator::{DependencyWaits, UnmetDependency, has_completed, is_equivalent};
use crate::placement::PlanState;
use crate::store::{Action, ServiceRecord, Store, stack_of};
use usage::Usage;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A proxy's demand may arrive this much later than its traffic report for the same second.
const DEMAND_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Sleepers {
    /// The services that have a sleep policy or are asleep. While there are none, nothing else is computed.
    tracked: BTreeSet<ServiceId>,
    usage: Usage,
    is_usage_stale: bool,
    next_check: Timestamp,
    /// When each service was last active. An asleep service has an entry only if it must wake.
    active_at: BTreeMap<ServiceId, Timestamp>,
    /// The restart counts at the last check.
    restart_counts: BTreeMap<ServiceId, u64>,
    /// The proxies' sessions at the last check.
    proxy_sessions: Vec<(NodeId, Option<SessionId>)>,
    /// The last time at which a request may have gone unreported.
    unobserved_at: Timestamp,
}

impl Sleepers {
    /// Must be called whenever a service is created, changed or removed.
    pub fn service_changed(&mut self, id: ServiceId, store: &Store) {
        self.invalidate_usage();
        if store.service(id).is_some_and(|it| it.spec.sleep.is_some() || it.is_asleep()) {
            self.tracked.insert(id);
            self.invalidate_usage();
        } else {
            self.tracked.remove(&id);
        }
    }

    fn invalidate_usage(&mut self) {
        self.is_usage_stale |= !self.tracked.is_empty();
    }

    /// Returns the names of the services that stop only after this service, beyond those in its spec.
    pub fn needed_names(&self, id: ServiceId, store: &Store) -> Vec<String> {
        let needed = self.usage.needs.get(&id).into_iter().flatten();
        needed.filter_map(|id| Some(store.service(*id)?.spec.name.clone())).collect()
    }

    /// Keeps the tasks of an asleep service until no proxy can send a request to them or to their asleep users. A
    /// request that got through meanwhile wakes the services, so it is never cut off. The stop order alone would miss
    /// services that use each other.
    pub fn await_proxies(&self, record: &ServiceRecord, draft: &PlanDraft<'_>, waits: &mut DependencyWaits) {
        let (service, store, now) = (&*record.service, draft.store, draft.now);
        let is_falling_asleep =
            |it: &Service| it.is_asleep() && store.tasks_of_service(it.id).any(|task| task.is_live());
        let may_get_requests = |id: ServiceId| {
            store.service(id).is_some_and(|it| {
                is_falling_asleep(it) && draft.dispatcher.may_get_requests(it, draft.observed, store)
            })
        };
        let is_waiting = !record.removed
            && is_falling_asleep(service)
            && now.since(service.desired_since().max(draft.observed.elected_at)) < DRAIN_TIMEOUT
            && self.usage.users_of(service.id).chain([service.id]).any(may_get_requests);
        if is_waiting {
            let (service, reason) = ("the proxies".to_owned(), "requests may still be in flight".to_owned());
            waits.stop_blocker = Some(UnmetDependency { service, reason });
            waits.recheck_at = Some(now + DRAIN_CHECK_INTERVAL);
        }
    }

    /// Returns the time up to which all proxies have reported their requests.
    fn observe_proxies(&mut self, draft: &PlanDraft<'_>) -> Timestamp {
        let (observed, now) = (&*draft.observed, draft.now);
        let placement = draft.store.proxy_placement();
        let nodes = placement.nodes().filter(|node| observed.fleet.state(node.id) != NodeState::Down);
        let sessions: Vec<_> = nodes.map(|node| (node.id, observed.fleet.session(node.id))).collect();
        let reported_at = |(node, _): &(NodeId, _)| {
            observed.traffic.current_report_time(*node, now).filter(|_| observed.fleet.is_supported(*node))
        };
        let reported_until = sessions.iter().map(reported_at).min().flatten();
        if reported_until.is_none() || sessions != self.proxy_sessions {
            (self.unobserved_at, self.proxy_sessions) = (now, sessions);
        }
        reported_until.unwrap_or(Timestamp::ZERO)
    }

    /// Returns the services that are awake regardless of their users.
    fn active_services(&mut self, plan: &PlanState, draft: &PlanDraft<'_>) -> BTreeSet<ServiceId> {
        let (store, now) = (draft.store, draft.now);
        let reported_until = self.observe_proxies(draft);
        let failing: BTreeSet<ServiceId> = draft.observed.traffic.services_with_errors(now).collect();
        let mut active = BTreeSet::new();
        let ids: BTreeSet<&ServiceId> =
            self.usage.uses.keys().chain(self.usage.periods.keys()).chain(&self.tracked).collect();
        for service in ids.into_iter().filter_map(|id| store.service(*id)) {
            let id = service.id;
            let is_active = match self.usage.periods.get(&id) {
                None if service.is_asleep() => true,
                Some(_) if service.is_asleep() => self.active_at.contains_key(&id),
                _ if service.lifecycle().is_off() || has_finished(service, store) => false,
                None => true,
                Some(period) => {
                    let restarts = draft.observed.restart_counts.get(&id).copied().unwrap_or(0);
                    let is_busy = self.restart_counts.insert(id, restarts) != Some(restarts)
                        || failing.contains(&id)
                        || self.usage.awaited.contains(&id)
                        || !is_settled(service, plan, draft);
                    let active_at = self.active_at.entry(id).or_insert(now);
                    if is_busy {
                        *active_at = now;
                    }
                    reported_until.since((*active_at).max(self.unobserved_at)) < *period + DEMAND_DELAY
                }
            };
            active.extend(is_active.then_some(id));
        }
        active
    }

    /// Returns the services that `active` use, directly or not, each with an active service that keeps it awake.
    fn used_services(&self, active: &BTreeSet<ServiceId>, store: &Store) -> BTreeMap<ServiceId, ServiceId> {
        let mut used = BTreeMap::new();
        let mut pending: Vec<_> = active.iter().map(|id| (*id, *id)).collect();
        while let Some((user, origin)) = pending.pop() {
            for id in self.usage.uses.get(&user).into_iter().flatten() {
                let is_new = !active.contains(id) && !used.contains_key(id);
                if is_new && store.service(*id).is_some_and(|it| !it.spec.stopped) {
                    used.insert(*id, origin);
                    pending.push((*id, origin));
                }
            }
        }
        used
    }
}

impl Planner {
    /// Records activity of a service, which wakes it in the same batch if it is asleep.
    pub fn record_demand(&mut self, id: ServiceId, store: &Store, now: Timestamp) {
        let sleepers = &mut self.sleepers;
        let Some(service) = store.service(id).filter(|_| !sleepers.tracked.is_empty()) else { return };
        sleepers.active_at.insert(id, now);
        if service.is_asleep() {
            sleepers.next_check = Timestamp::ZERO;
        }
    }

    /// Handles a service that fell asleep or woke, or that an operator wants to be awake.
    pub fn lifecycle_changed(&mut self, service: &Service, store: &Store, now: Timestamp) {
        let sleepers = &mut self.sleepers;
        sleepers.next_check = Timestamp::ZERO;
        if service.is_asleep() {
            sleepers.tracked.insert(service.id);
        } else {
            if service.spec.sleep.is_none() {
                sleepers.tracked.remove(&service.id);
            }
            self.record_demand(service.id, store, now);
        }
        self.reconcile_related(service, store);
    }

    /// A config or secret may name the services that its users need.
    pub fn file_changed(&mut self) {
        self.sleepers.invalidate_usage();
    }

    /// Adds the changes between asleep and awake to the plan. Woken services get their tasks in the same plan.
    pub(super) fn decide_sleep(&mut self, draft: &mut PlanDraft<'_>) {
        let (store, now) = (draft.store, draft.now);
        if std::mem::take(&mut self.sleepers.is_usage_stale) {
            self.rebuild_usage(draft);
        }
        let sleepers = &mut self.sleepers;
        if sleepers.tracked.is_empty() || now < sleepers.next_check {
            return;
        }
        sleepers.next_check = now + CHECK_INTERVAL;
        draft.timers.set(Timer::Sleep, Some(sleepers.next_check));
        let active = sleepers.active_services(&self.state, draft);
        let used = sleepers.used_services(&active, store);
        let ids: BTreeSet<&ServiceId> = sleepers.usage.periods.keys().chain(&sleepers.tracked).collect();
        for service in ids.into_iter().filter_map(|id| store.service(*id)) {
            let (id, is_asleep) = (service.id, service.is_asleep());
            let is_needed = active.contains(&id) || used.contains_key(&id);
            if is_asleep && is_needed {
                draft.actions.push(Action::SetAsleep { service: id, is_asleep: false });
                draft.woken_services.insert(id);
                self.dirty_slots.invalidate(id);
                self.dirty_services.insert(id);
            } else if !is_needed
                && !service.lifecycle().stops_tasks()
                && sleepers.usage.periods.contains_key(&id)
                && !has_finished(service, store)
            {
                draft.actions.push(Action::SetAsleep { service: id, is_asleep: true });
                sleepers.active_at.remove(&id);
            }
        }
        self.state.kept_awake_by = used;
        self.state.kept_awake_by.retain(|id, _| sleepers.usage.periods.contains_key(id));
    }

    fn rebuild_usage(&mut self, draft: &mut PlanDraft<'_>) {
        let (sleepers, store) = (&mut self.sleepers, draft.store);
        let tracked = sleepers.tracked.iter().filter_map(|id| store.service(*id));
        sleepers.usage = Usage::build(tracked.map(|service| &**service), store);
        sleepers.next_check = Timestamp::ZERO;
        let periods = &sleepers.usage.periods;
        sleepers.active_at.retain(|id, _| periods.contains_key(id));
        sleepers.restart_counts.retain(|id, _| periods.contains_key(id));
        self.state.kept_awake_by.clear();
        let can_run = |it: &Arc<Service>| !it.spec.stopped && it.spec.mode.slot_count() != Some(0);
        let ids = periods.keys().copied().filter(|id| store.service(*id).is_some_and(can_run));
        draft.dispatcher.set_sleeping_candidates(ids.collect(), store);
        for id in sleepers.usage.needs.keys() {
            self.stopping_dependants.refresh(*id, sleepers.needed_names(*id, store), store);
        }
    }
}

/// Returns the record as it is once this plan has woken the service, or `None` if the plan does not.
pub(super) fn woken_record(id: ServiceId, draft: &PlanDraft<'_>) -> Option<ServiceRecord> {
    let mut service = Arc::clone(draft.store.service(id).filter(|_| draft.woken_services.contains(&id))?);
    let since = draft.now.max(draft.store.clock() + Duration::from_micros(1));
    Arc::make_mut(&mut service).sleep_state = Some(SleepState { is_asleep: false, since });
    Some(ServiceRecord { service, removed: false })
}

/// Whether the service has nothing left to run, like a completed migration. It neither sleeps nor keeps others awake.
pub(super) fn has_finished(service: &Service, store: &Store) -> bool {
    let spec = &service.spec;
    if spec.schedule.is_some() {
        return false;
    }
    let tasks = || store.tasks_of_service(service.id).map(|task| &**task);
    let has_exited = || {
        let newest = tasks().max_by_key(|task| task.created_at);
        tasks().all(|task| task.outcome.is_some())
            && newest
                .is_some_and(|it| it.desired == DesiredState::Running && is_equivalent(service, it.revision))
    };
    spec.mode.slot_count() == Some(0)
        || match spec.task.restart.condition {
            RestartCondition::Any if !spec.mode.is_job() => false,
            RestartCondition::Any | RestartCondition::OnFailure => has_completed(service, tasks()),
            RestartCondition::None => has_exited(),
        }
}

/// Whether all replicas are healthy and no change is being made or verified. Sleep would hide any other state.
fn is_settled(service: &Service, plan: &PlanState, draft: &PlanDraft<'_>) -> bool {
    let (observed, store) = (&*draft.observed, draft.store);
    let stack = stack_of(&service.spec.labels).and_then(|name| store.stack(name));
    let is_deploying =
        stack.is_some_and(|it| matches!(it.status.state, StackState::Deploying | StackState::RollingBack));
    let is_updating = (service.update.as_ref())
        .is_some_and(|it| !matches!(it.state, UpdateState::Completed | UpdateState::RollbackCompleted));
    // Tasks that a wake started run a version that was already monitored.
    let has_woken = service.sleep_state.is_some_and(|it| it.since > service.updated_at);
    let monitor = if has_woken { Duration::ZERO } else { service.spec.update.monitor };
    let is_healthy = |task: &&Arc<Task>| {
        task.is_live()
            && observed.serving.is_running(task.id)
            && !observed.tasks.is_unhealthy(task.id)
            && (observed.tasks.get(task.id))
                .is_some_and(|it| !it.status.has_missing_port() && it.since + monitor <= draft.now)
    };
    !is_deploying
        && !is_updating
        && !draft.claims.changes_service(service.id)
        && store.tasks_of_service(service.id).filter(is_healthy).count()
            >= plan.desired_slots(service, store, observed) as usize
}
