//! The cluster's invariants, one per file. They are checked after every change of the replicated state and at every
//! operation of an agent. The checks use the state that managers applied and the real state of the hosts. They use
//! reports only to determine which task states the leader could have seen.
//!
//! Completed job slots and secrets are not checked here.

mod addresses;
mod changes;
mod committed;
mod data;
mod equal_stores;
mod leader_view;
mod networks;
mod operations;
mod orphans;
mod outcomes;
mod placement;
mod ports;
mod proposals;
mod reservations;
mod restarts;
mod sidecars;
pub mod slots;
mod stacks;
mod states;
pub mod status;
mod updates;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use swarm_model::{DesiredState, NodeId, TaskId, Timestamp};

use super::host::Host;
use super::runtime::VolumeContent;
use super::world::{SimEvent, World};

pub use committed::CommittedState;
pub use leader_view::LeaderView;

/// The replicated state before and after a change.
pub struct Transition<'a> {
    pub before: &'a CommittedState,
    pub after: &'a CommittedState,
    pub hosts: &'a [Host],
    pub now: Timestamp,
}

#[derive(Debug, Default)]
pub struct Checks {
    pub leader_view: LeaderView,
    data: data::DataLocations,
    digests: equal_stores::StoreDigests,
    placement: placement::NodeHistory,
    proposals: proposals::Proposals,
    status: status::OverviewPoll,
    updates: updates::UpdateTracker,
    writers: writers::VolumeWrites,
    /// The node and the highest desired state of every task that was ever placed.
    placed_tasks: BTreeMap<TaskId, (NodeId, DesiredState)>,
    pub removed_nodes: BTreeSet<NodeId>,
}

impl Transition<'_> {
    pub fn host(&self, node: NodeId) -> Option<(usize, &Host)> {
        self.hosts.iter().enumerate().find(|(_, host)| host.node == node)
    }
}

impl World {
    /// Runs the checks after a manager has handled a batch of events.
    pub fn check_manager(&mut self, manager: usize) {
        let Some(process) = &self.managers[manager].process else { return };
        let core = &process.core;
        let applied = core.applied_state().applied_index();
        let differs = self.checks.digests.compare_if_due(manager, core);
        if let Some(text) = differs {
            return self.fail_check("equal stores", text);
        }
        if applied <= self.committed.applied {
            return;
        }
        let mut after = CommittedState::from_replica(core.applied_state());
        after.edit_service_tables(|services| self.mutator.restore_services(services));
        let before = std::mem::replace(&mut self.committed, Rc::new(after));
        let removed = before.nodes.keys().filter(|node| !self.committed.nodes.contains_key(node));
        self.checks.removed_nodes.extend(removed);
        self.log(&changes::describe(&before, &self.committed));
        if !self.workload.is_recovered {
            self.check_step(&before);
            self.check_sites(&before);
        }
        self.checks.proposals.forget_up_to(applied);
        let stage = |committed: &CommittedState, name: &str| {
            committed.volumes.get(name)?.moving.as_ref().map(|moving| moving.stage)
        };
        let moving = self.committed.volumes.keys().filter(|name| {
            stage(&self.committed, name).is_some() && stage(&self.committed, name) != stage(&before, name)
        });
        for volume in moving.cloned().collect::<Vec<_>>() {
            let after = self.rngs.get("move faults").micros(0..300_000);
            self.schedule(after, SimEvent::DisturbMove { volume });
        }
    }

    /// Records what the leader had seen when it appended the log entries at `indexes`.
    pub fn record_proposals(&mut self, manager: usize, indexes: &[u64]) {
        if !indexes.is_empty() && self.managers[manager].leader_term == Some(self.checks.leader_view.term()) {
            self.checks.proposals.record(indexes, &self.committed, &self.checks.leader_view);
        }
    }

    fn check_step(&mut self, before: &CommittedState) {
        let Self { committed, checks, hosts, now, operator, faults_enabled, scenario, .. } = self;
        let step = Transition { before, after: committed, hosts, now: *now };
        for task in committed.tasks.values() {
            if let Some(node) = task.node {
                checks.placed_tasks.insert(task.id, (node, task.desired));
            }
        }
        checks.data.record_step(&step);
        checks.writers.record_step(&step);
        let violations = [
            ("acknowledged writes", operator.history.check(committed)),
            ("states rise", states::check(&step, scenario.wrong_clocks)),
            ("slots", slots::check(&step, &checks.proposals)),
            ("addresses", addresses::check(&step)),
            ("ports", ports::check(&step)),
            ("networks", networks::check(&step)),
            ("stacks", stacks::check(&step)),
            ("sidecars", sidecars::check(&step)),
            ("reservations", reservations::check(&step)),
            ("placement", placement::check(&step, &mut checks.placement)),
            ("restarts", restarts::check_attempts(&step)),
            // A restart delay is shortened or starts again if the clocks of two successive leaders differ by hours.
            ("restarts", if scenario.wrong_clocks { Vec::new() } else { restarts::check_delays(&step) }),
            ("updates", updates::check(&step, &checks.leader_view, &mut checks.updates)),
            ("outcomes", outcomes::check(&step)),
            ("harm", if *faults_enabled { orphans::check(&step) } else { Vec::new() }),
        ];
        for (check, found) in violations {
            if let Some(text) = found.into_iter().next() {
                return self.fail_check(check, text);
            }
        }
    }
}

impl Checks {
    /// Returns the last written content of a volume of the kind "single".
    pub fn newest_content(&self, volume: &str) -> Option<VolumeContent> {
        self.writers.newest(volume)
    }

    /// Compares a manager's store with the other stores at any log index. Called when the cluster is idle.
    pub fn compare_stores(
        &mut self,
        manager: usize,
        core: &swarm_manager_core::ManagerCore,
    ) -> Option<String> {
        self.digests.compare(manager, core)
    }
}
