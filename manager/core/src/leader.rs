//! The state that exists only while this manager is the leader. [`Leader`] passes committed changes, agents' messages
//! and timers to its parts, each of which owns its state. Once per batch, the planner reconciles the dirty services and
//! the dispatcher sends the changes to the agents.
//!
//! The next leader rebuilds all of this state from the store and the agents' reports. The decisions themselves are pure
//! functions in `orchestrator` and `scheduler`.

mod autoscalers;
mod committed_changes;
mod dispatch;
mod failovers;
mod faulty_nodes;
mod node_liveness;
mod plan;
mod registrations;
mod release_trials;
mod second_try;
mod sessions;
mod shutdown_notices;
mod stacks;
mod timers;
mod transitions;

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::{NodeId, TaskId, Timestamp};

use crate::admission::PendingClaims;
use crate::admission::autoscale::ScaleService;
use crate::background::BackgroundWork;
use crate::interface::{Config, Effect, SessionId};
use crate::observed::ObservedState;
use crate::observed::fleet::{heartbeat_interval, reconnect_grace};
use crate::observed::raft_membership::RaftStatus;
use crate::randomness::IdGenerator;
use crate::store::{Action, Store};
use crate::views::LeaderView;
use crate::watch::ChangeTracker;
use autoscalers::Autoscalers;
use dispatch::Dispatcher;
use faulty_nodes::nodes_to_avoid;
pub(crate) use plan::drain_moves;
use plan::{PlanDraft, Planner, REBALANCE_INTERVAL};
use registrations::Registrations;
use release_trials::ReleaseMonitor;
use shutdown_notices::NodeShutdowns;
use stacks::StackMonitor;
pub(crate) use stacks::StackStep;
use timers::{Timer, Timers};
use transitions::ClusterTransitions;
pub(crate) use transitions::gated_feature_error;

pub(crate) struct Context<'a> {
    pub store: &'a Store,
    pub now: Timestamp,
    pub change_tracker: &'a mut ChangeTracker,
    pub effects: &'a mut Vec<Effect>,
}

pub(crate) struct Leader {
    own_node: NodeId,
    pub observed: ObservedState,
    pub planner: Planner,
    pub dispatcher: Dispatcher,
    pub registrations: Registrations,
    pub shutdowns: NodeShutdowns,
    pub transitions: ClusterTransitions,
    pub autoscalers: Autoscalers,
    pub background: BackgroundWork,
    stack_monitor: StackMonitor,
    release_monitor: ReleaseMonitor,
    failovers_checked_at: Timestamp,
    timers: Timers,
}

impl Leader {
    /// Creates the state of a new leader: every service needs reconciling, and no node has reported yet.
    pub fn new(term: u64, store: &Store, config: &Config, now: Timestamp) -> Self {
        let mut observed = ObservedState::new(term, store, now);
        observed.fleet.set_loss_policy(store.cluster().map(|cluster| cluster.node_loss).unwrap_or_default());
        for node in store.nodes() {
            observed.fleet.add(node.id, now, heartbeat_period(store), reconnect_grace(store.nodes().len()));
            if let Some(downtime) = &node.downtime {
                observed.fleet.restore_downtime(node.id, downtime, now);
            }
        }
        let mut leader = Self {
            own_node: config.node_id,
            planner: Planner::new(&observed.fleet, store, now),
            observed,
            dispatcher: Dispatcher::new(term, store),
            registrations: Registrations::default(),
            shutdowns: NodeShutdowns::default(),
            transitions: ClusterTransitions::ALL_DIRTY,
            autoscalers: Autoscalers::default(),
            background: BackgroundWork::new(term),
            stack_monitor: StackMonitor::new(),
            release_monitor: ReleaseMonitor::default(),
            failovers_checked_at: now,
            timers: Timers::new(config.sweep_interval, now),
        };
        for service in store.services() {
            leader.autoscalers.track(service, &mut leader.observed, &mut leader.timers);
        }
        // A leader that is still starting has no watchers and no sessions.
        let (change_tracker, effects) = (&mut ChangeTracker::default(), &mut Vec::new());
        leader.presume_running(&mut Context { store, now, change_tracker, effects });
        leader.dispatcher.resume_drains(&leader.observed, store, now);
        leader.timers.set(Timer::Rebalance, Some(now + REBALANCE_INTERVAL));
        leader.timers.set(Timer::Releases, Some(now));
        leader.arm_timers();
        leader
    }

    pub fn schedule_sweep(&mut self, time: Timestamp) {
        self.timers.set(Timer::Sweep, Some(time));
    }

    pub fn term(&self) -> u64 {
        self.observed.term
    }

    /// Returns a view of the store combined with the leader's observed state. `raft_id` is this manager's Raft ID.
    pub fn view<'a>(&'a self, store: &'a Store, raft_status: &'a RaftStatus, raft_id: u64) -> LeaderView<'a> {
        LeaderView {
            store,
            observed: &self.observed,
            plan_state: self.planner.state(),
            raft_status,
            node: self.own_node,
            raft_id,
        }
    }

    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        let open = self.observed.fleet.sessions();
        open.chain(self.shutdowns.leaving_sessions()).chain(self.registrations.unconfirmed_sessions())
    }

    pub fn next_wakeup(&self) -> Option<Timestamp> {
        self.timers.next_deadline()
    }

    pub fn run_timers(&mut self, cx: &mut Context<'_>) {
        let store = cx.store;
        if let Some(stall) = self.timers.start_batch(cx.now) {
            // Heartbeats that arrived while this process was paused are still queued, so no node may time out yet.
            tracing::warn!(
                away.ms = stall.as_millis(),
                "this manager was stalled or suspended; restarting all heartbeat timeouts so that no \
                 node is wrongly marked down"
            );
            self.observed.fleet.restart_timeouts(cx.now, reconnect_grace(store.nodes().len()));
        }
        if self.dispatcher.start_presuming_running(cx.now.since(self.observed.elected_at)) {
            let unreported: Vec<NodeId> = self.observed.fleet.unreported_nodes().collect();
            for task in unreported.into_iter().flat_map(|node| store.tasks_on_node(node)) {
                self.refresh_serving(task.id, cx);
            }
        }
        if cx.now.since(self.failovers_checked_at) >= crate::observed::LIVENESS_CHECK_INTERVAL {
            self.check_failovers(cx);
        }
        while let Some(timer) = self.timers.pop_due(cx.now) {
            match timer {
                Timer::NodeLiveness => self.check_liveness(cx),
                Timer::FaultyNodes => {
                    let faulty = nodes_to_avoid(&mut self.observed, &mut self.timers, store, cx.now);
                    self.dispatcher.avoid_nodes(&faulty, store);
                }
                // These timers only wake the leader. The work that they stand for is checked in every batch anyway.
                Timer::StallCheck
                | Timer::Autoscale
                | Timer::Sleep
                | Timer::DrainTimeout
                | Timer::FlushTables => {}
                Timer::Sweep => {
                    self.planner.mark_all_dirty(store);
                    self.observed.volumes.recheck_all();
                    self.stack_monitor.recheck();
                    self.timers.schedule_sweep(cx.now);
                }
                Timer::Rebalance => {
                    let expired = self.observed.ejections.expire(&self.observed.serving, cx.now);
                    self.avoidance_changed(expired, cx);
                    self.planner.rebalance(&self.observed, store, cx.now);
                    self.timers.set(Timer::Rebalance, Some(cx.now + REBALANCE_INTERVAL));
                }
                Timer::Releases => self.check_releases(cx),
                Timer::Stacks => self.stack_monitor.recheck(),
                Timer::Service(service) => self.planner.mark_service(service),
            }
        }
    }

    pub fn plan_actions(
        &mut self,
        store: &Store,
        claims: &PendingClaims,
        now: Timestamp,
        ids: &mut IdGenerator,
        watch: &mut ChangeTracker,
    ) -> Vec<Action> {
        let Self { observed, dispatcher, timers, planner, .. } = self;
        planner.decide(PlanDraft::new(store, now, claims, observed, dispatcher, timers), ids, watch)
    }

    pub fn stack_steps(&mut self, store: &Store, now: Timestamp) -> Vec<StackStep> {
        self.stack_monitor.next_steps(&self.observed, self.planner.state(), &mut self.timers, store, now)
    }

    pub fn decide_scaling(&mut self, store: &Store, now: Timestamp) -> Vec<ScaleService> {
        self.autoscalers.decide(&mut self.observed, &mut self.timers, store, now)
    }

    pub fn flush(&mut self, cx: &mut Context<'_>) {
        self.dispatcher.flush(&mut self.observed, cx);
        self.shutdowns.flush(&self.observed, self.planner.state(), cx.store, cx.effects);
        self.arm_timers();
    }

    fn arm_timers(&mut self) {
        self.timers.set(Timer::NodeLiveness, self.observed.fleet.next_deadline());
        self.dispatcher.arm_timers(&mut self.timers);
    }

    fn check_releases(&mut self, cx: &mut Context<'_>) {
        let (store, now) = (cx.store, cx.now);
        let before = self.release_monitor.refresh(&mut self.observed, store, now);
        let services: BTreeSet<_> = before.0.keys().chain(self.observed.releases.0.keys()).copied().collect();
        for id in services.into_iter().filter(|it| store.service(*it).is_some()) {
            let [old, new] =
                [&before, &self.observed.releases].map(|it| it.0.get(&id).cloned().unwrap_or_default());
            if old != new {
                self.planner.mark_service(id);
                self.planner.wake_dependants(id, store);
            }
            if old.standby_tasks != new.standby_tasks {
                cx.change_tracker.mark_changed(id);
            }
            self.avoidance_changed((&old.idle_tasks ^ &new.idle_tasks).into_iter().collect(), cx);
        }
        if store.stacks().any(|it| second_try::is_due_for_stack(it, &self.observed, store)) {
            self.stack_monitor.recheck();
        }
        let retried = store
            .services()
            .filter(|it| second_try::status_for_service(it, &self.observed, store, now).is_some());
        retried.for_each(|it| self.planner.mark_service(it.id));
        self.timers.set(
            Timer::Releases,
            self.release_monitor.is_active().then_some(now + release_trials::CHECK_INTERVAL),
        );
    }

    fn avoidance_changed(&mut self, tasks: Vec<TaskId>, cx: &mut Context<'_>) {
        let store = cx.store;
        for task in tasks.into_iter().filter(|it| store.task(*it).is_some()) {
            self.refresh_serving(task, cx);
            cx.change_tracker.mark_changed(task);
        }
    }

    /// Updates whether a task can receive traffic, and schedules the services that depend on the task's service.
    fn refresh_serving(&mut self, id: TaskId, cx: &mut Context<'_>) {
        if self.dispatcher.refresh_serving(id, &mut self.observed, cx)
            && let Some(task) = cx.store.task(id)
        {
            self.planner.wake_dependants(task.service, cx.store);
        }
    }
}

pub(crate) fn heartbeat_period(store: &Store) -> Duration {
    let base = store.cluster().map_or(1_000, |cluster| cluster.heartbeat_ms);
    heartbeat_interval(base, store.nodes().len())
}
