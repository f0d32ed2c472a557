//! The invariants of the design, one file each, checked after every change of the replicated state and at every operation
//! of an agent. They look at what managers applied and at what hosts really do, never at what anybody says, but for what
//! the leader could know of a task's state.
//!
//! Left out, because there is nothing yet that could break them: completed job slots (invariant 9) and secrets (11).

mod acts;
mod addresses;
mod data;
mod difference;
mod equal_stores;
mod guests;
mod harm;
mod networks;
mod outcomes;
mod placement;
mod ports;
mod proposals;
mod reservations;
mod restarts;
mod seen;
pub mod slots;
mod stacks;
mod states;
pub mod status;
mod truth;
mod updates;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use swarm_model::{DesiredState, NodeId, TaskId, Timestamp};

use super::host::Host;
use super::runtime::Content;
use super::world::{Happening, World};

pub use seen::Seen;
pub use truth::Truth;

/// What was replicated before, and what is now.
pub struct Step<'a> {
    pub before: &'a Truth,
    pub after: &'a Truth,
    pub hosts: &'a [Host],
    pub now: Timestamp,
}

/// What the checkers remember.
#[derive(Debug, Default)]
pub struct Checks {
    pub seen: Seen,
    data: data::Memory,
    equal: equal_stores::Memory,
    placement: placement::Memory,
    proposals: proposals::Proposals,
    status: status::Memory,
    updates: updates::Memory,
    writers: writers::Memory,
    /// Where every task was ever placed, and the most that was desired of it.
    placed: BTreeMap<TaskId, (NodeId, DesiredState)>,
    /// Nodes that were removed.
    pub removed: BTreeSet<NodeId>,
}

impl Step<'_> {
    pub fn host(&self, node: NodeId) -> Option<(usize, &Host)> {
        self.hosts.iter().enumerate().find(|(_, host)| host.node == node)
    }
}

impl World {
    /// After each batch of a manager.
    pub fn look_at(&mut self, manager: usize) {
        let Some(process) = &self.managers[manager].core else { return };
        let core = &process.core;
        let applied = core.replica().applied();
        let differs = self.checks.equal.look(manager, core);
        if let Some(text) = differs {
            return self.violate("equal stores", text);
        }
        if applied <= self.truth.applied {
            return;
        }
        let mut after = Truth::of(core.replica());
        after.each_service_table(|services| self.tampering.restore_all(services));
        let before = std::mem::replace(&mut self.truth, Rc::new(after));
        let gone = before.nodes.keys().filter(|node| !self.truth.nodes.contains_key(node));
        self.checks.removed.extend(gone);
        self.tell(&difference::describe(&before, &self.truth));
        self.check_step(&before);
        self.checks.proposals.forget_up_to(applied);
        let stage =
            |truth: &Truth, name: &str| truth.volumes.get(name)?.moving.as_ref().map(|moving| moving.stage);
        let moving = self.truth.volumes.keys().filter(|name| {
            stage(&self.truth, name).is_some() && stage(&self.truth, name) != stage(&before, name)
        });
        for volume in moving.cloned().collect::<Vec<_>>() {
            let after = self.fault_dice.micros(0..300_000);
            self.schedule(after, Happening::DisturbMove { volume });
        }
    }

    /// After a batch in which a manager appended log entries at `indexes`.
    pub fn note_appended(&mut self, manager: usize, indexes: &[u64]) {
        if !indexes.is_empty() && self.managers[manager].leads == Some(self.checks.seen.term()) {
            self.checks.proposals.record(indexes, &self.truth, &self.checks.seen);
        }
    }

    fn check_step(&mut self, before: &Truth) {
        let Self { truth, checks, hosts, now, operator, is_chaos, plan, .. } = self;
        let step = Step { before, after: truth, hosts, now: *now };
        for task in truth.tasks.values() {
            if let Some(node) = task.node {
                checks.placed.insert(task.id, (node, task.desired));
            }
        }
        checks.data.note(&step);
        checks.writers.note(&step);
        let violations = [
            ("acknowledged writes", operator.history.check(truth)),
            ("states rise", states::check(&step, plan.wrong_clocks)),
            ("slots", slots::check(&step, &checks.proposals)),
            ("addresses", addresses::check(&step)),
            ("ports", ports::check(&step)),
            ("networks", networks::check(&step)),
            ("stacks", stacks::check(&step)),
            ("guests", guests::check(&step)),
            ("reservations", reservations::check(&step)),
            ("placement", placement::check(&step, &mut checks.placement)),
            ("restarts", restarts::check_attempts(&step)),
            // A delay is cut short or begins anew where the next leader's clock is hours from the last one's.
            ("restarts", if plan.wrong_clocks { Vec::new() } else { restarts::check_delays(&step) }),
            ("updates", updates::check(&step, &checks.seen, &mut checks.updates)),
            ("outcomes", outcomes::check(&step)),
            ("harm", if *is_chaos { harm::check(&step) } else { Vec::new() }),
        ];
        for (check, found) in violations {
            if let Some(text) = found.into_iter().next() {
                return self.violate(check, text);
            }
        }
    }
}

impl Checks {
    /// What a volume that exists once held when it was written last.
    pub fn newest_of(&self, volume: &str) -> Option<Content> {
        self.writers.newest(volume)
    }

    /// At rest: compares whatever the index.
    pub fn compare(&mut self, manager: usize, core: &swarm_manager_core::ManagerCore) -> Option<String> {
        self.equal.compare(manager, core)
    }
}
