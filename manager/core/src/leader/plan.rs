//! Turns the dirty services into one log entry. Each service is reconciled, its new tasks get nodes and addresses, and
//! its actions are emitted. Tasks that wait for a node are placed afterwards.
//!
//! A plan is applied exactly as it was made, or not at all: only one plan is in flight, and it skips objects that a
//! pending operator command changes. The scheduler reserves the plan's placements immediately, and releases them if the
//! entry is lost.

mod allocate;
mod bookkeeping;
mod capacity;
mod changes;
mod dependencies;
mod dirty_slots;
mod emit;
mod free_capacity;
mod inherited_ports;
mod members;
mod moves;
mod node_condition;
mod outdated_volumes;
mod outliers;
mod pending_addresses;
mod place;
mod rebalance;
mod reconcile;
mod route_handover;
mod sleep;
mod stack_data;
mod stop_order;
mod warm_copies;

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{ServiceId, TaskId, Timestamp, Volume};

use super::dispatch::Dispatcher;
use super::timers::Timers;
use crate::admission::PendingClaims;
use crate::observed::ObservedState;
use crate::observed::fleet::Fleet;
use crate::placement::{PlanState, StackVolumeCounts};
use crate::randomness::IdGenerator;
use crate::store::{Action, ApplyError, Store};
use crate::watch::ChangeTracker;
use dependencies::WaitingDependants;
use dirty_slots::DirtySlots;
pub(crate) use moves::drain_moves;
use pending_addresses::PendingAddresses;
pub(super) use rebalance::REBALANCE_INTERVAL;
use sleep::Sleepers;
use stop_order::StoppingDependants;

/// The maximum number of actions per log entry; the rest go into the next entry. No heartbeat is sent while an entry is
/// applied, and this many actions take about 10 ms, or 50 ms if they create tasks.
const MAX_PLAN_ACTIONS: usize = 4_096;

pub(super) struct PlanDraft<'s> {
    store: &'s Store,
    now: Timestamp,
    /// The objects that operator commands will change once their log entries are applied.
    claims: &'s PendingClaims,
    observed: &'s mut ObservedState,
    dispatcher: &'s mut Dispatcher,
    timers: &'s mut Timers,
    actions: Vec<Action>,
    /// The tasks whose changes in this plan were applied to the scheduler early, before the plan is committed.
    preapplied_tasks: Vec<TaskId>,
    addresses: PendingAddresses,
    /// The volumes that this plan assigns to a node for the first time.
    placed_volumes: BTreeSet<String>,
    /// The placement groups (services that share one node) that this plan assigns to a node.
    placed_groups: BTreeSet<String>,
    /// For each stack name, the number of its volumes on each node, including those that this plan places.
    stack_volume_counts: BTreeMap<String, StackVolumeCounts>,
    /// The services whose tasks this plan changes. Their unplaced tasks are retried only after it is applied.
    changed_services: BTreeSet<ServiceId>,
    /// The services whose actions did not fit into one plan.
    unfinished_services: Vec<ServiceId>,
    /// The services with more waiting tasks that a later plan may place.
    waiting_services: Vec<ServiceId>,
    /// The services that are reconciled only after a pending command that changes them is applied.
    postponed_services: Vec<ServiceId>,
    /// The asleep services that this plan wakes.
    woken_services: BTreeSet<ServiceId>,
}

impl<'s> PlanDraft<'s> {
    pub fn new(
        store: &'s Store,
        now: Timestamp,
        claims: &'s PendingClaims,
        observed: &'s mut ObservedState,
        dispatcher: &'s mut Dispatcher,
        timers: &'s mut Timers,
    ) -> Self {
        Self {
            store,
            now,
            claims,
            observed,
            dispatcher,
            timers,
            actions: Vec::new(),
            preapplied_tasks: Vec::new(),
            addresses: PendingAddresses::default(),
            placed_volumes: BTreeSet::new(),
            placed_groups: BTreeSet::new(),
            stack_volume_counts: BTreeMap::new(),
            changed_services: BTreeSet::new(),
            unfinished_services: Vec::new(),
            waiting_services: Vec::new(),
            postponed_services: Vec::new(),
            woken_services: BTreeSet::new(),
        }
    }

    /// Whether a pending command changes a service that mounts the volume.
    fn is_volume_claimed(&self, volume: &Volume) -> bool {
        self.store.services_mounting(&volume.name).any(|service| self.claims.changes_service(service.id))
    }

    fn is_full(&self) -> bool {
        self.actions.len() >= MAX_PLAN_ACTIONS
    }
}

/// Tracks which services need reconciling, and turns their changes into the actions of one log entry.
#[derive(Default)]
pub(crate) struct Planner {
    state: PlanState,
    /// The services to reconcile at the end of the batch.
    dirty_services: BTreeSet<ServiceId>,
    dirty_slots: DirtySlots,
    /// The tasks whose permission to write data (lease) is no longer renewed, and since when.
    unleased_since: BTreeMap<TaskId, Timestamp>,
    waiting_dependants: WaitingDependants,
    stopping_dependants: StoppingDependants,
    sleepers: Sleepers,
    capacity_moves: free_capacity::CapacityMoves,
    replaced_outliers: BTreeMap<ServiceId, outliers::Replacements>,
}

/// A stack has at most 500 services. Further dirty services are planned in the order of their IDs.
const MAX_ORDERED_SERVICES: usize = 512;

impl Planner {
    /// Creates a planner that will reconcile every service.
    pub fn new(fleet: &Fleet, store: &Store, now: Timestamp) -> Self {
        // The previous leader may have renewed these tasks' leases until just now, so count their expiry from now.
        let unleased_since =
            store.tasks().filter(|task| task.lease_revoked).map(|task| (task.id, now)).collect();
        let mut planner =
            Self { dirty_services: store.service_ids().collect(), unleased_since, ..Self::default() };
        store.nodes().for_each(|node| planner.state.upsert_node(node, fleet));
        for id in store.service_ids() {
            planner.stopping_dependants.refresh(id, Vec::new(), store);
            planner.sleepers.service_changed(id, store);
        }
        store.tasks().for_each(|task| planner.state.add_task(task, store));
        planner
    }

    pub fn state(&self) -> &PlanState {
        &self.state
    }

    /// Plans the actions for all dirty services. The result is empty if there is nothing to do or a plan is in flight.
    pub(super) fn decide(
        &mut self,
        mut draft: PlanDraft<'_>,
        ids: &mut IdGenerator,
        watch: &mut ChangeTracker,
    ) -> Vec<Action> {
        let PlanDraft { store, claims, .. } = draft;
        // Wait while a plan is uncommitted, or while a node removal is pending, which could affect any task.
        if self.state.uncommitted_tasks.is_some() || claims.removes_node() {
            return Vec::new();
        }
        let mut moves = moves::advance_moves(&draft);
        moves.extend(warm_copies::advance_warm_copies(&mut draft));
        if !moves.is_empty() {
            // Volume moves get their own log entry, so that it contains no other decision about the volumes' tasks.
            self.state.uncommitted_tasks = Some(Vec::new());
            return moves;
        }
        self.decide_sleep(&mut draft);
        let mut ordered: Vec<_> = self.dirty_services.iter().take(MAX_ORDERED_SERVICES).copied().collect();
        ordered.sort_by_cached_key(|id| store.service(*id).map(|it| crate::placement::placement_order(it)));
        let mut ordered = ordered.into_iter();
        while !draft.is_full()
            && let Some(service) =
                ordered.find(|it| self.dirty_services.remove(it)).or_else(|| self.dirty_services.pop_first())
        {
            if claims.changes_service(service) {
                draft.postponed_services.push(service);
            } else {
                self.reconcile(service, ids, &mut draft, watch);
            }
        }
        self.continue_plans(&mut draft);
        self.state.queue_retries();
        self.wake_for_addresses(&draft);
        for service in self.state.next_to_retry(store) {
            if draft.is_full() {
                break;
            }
            self.state.services_to_retry.remove(&service);
            if claims.changes_service(service) || draft.changed_services.contains(&service) {
                draft.waiting_services.push(service);
            } else {
                self.place_waiting_tasks(service, &mut draft, watch);
            }
        }
        self.dirty_services.extend(draft.unfinished_services);
        self.dirty_services.extend(draft.postponed_services);
        self.state.services_to_retry.extend(draft.waiting_services);
        if !draft.actions.is_empty() {
            self.state.uncommitted_tasks = Some(draft.preapplied_tasks);
        }
        draft.actions
    }

    pub fn plan_applied(&mut self, errors: &[(usize, ApplyError)], observed: &ObservedState, store: &Store) {
        debug_assert!(errors.is_empty(), "a plan was applied in part: {errors:?}");
        if errors.is_empty() {
            self.state.uncommitted_tasks = None;
        } else {
            // A plan should never conflict with another change. If it did, undo its reservations and reconcile again.
            tracing::warn!(errors = errors.len(), first = %errors[0].1, "some task changes could not be \
            applied because the cluster state changed in the meantime; scheduling them again");
            self.revert_plan(observed, store);
        }
    }

    /// Reverts the plan's reservations after its log entry was rejected or lost.
    pub fn revert_plan(&mut self, observed: &ObservedState, store: &Store) {
        for task in self.state.uncommitted_tasks.take().unwrap_or_default() {
            self.state.resync_task(task, store);
            self.release_start_slot(task, observed, store);
        }
        self.dirty_services.extend(store.service_ids());
        self.state.retry_all();
    }
}
