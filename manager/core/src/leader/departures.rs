//! Nodes that go, and nodes that are gone. One that says that it goes is emptied as by a drain, and hears what that waits for.
//! What is known of absences is noted in the replicated state: the next leader goes on from there, and people read of it in
//! the events.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{
    AbsenceCause, Departure, DepartureAnswer, DesiredState, ManagerMessage, NodeId, Task, TaskId, TaskState,
    TaskStatus, Timestamp,
};

use super::Leader;
use crate::interface::{CloseReason, Effect, SessionId};
use crate::observed::fleet::{Fleet, Lost, goes_on_without_agent};
use crate::store::{Action, Store};
use crate::watch::Watch;

#[derive(Debug, Default)]
pub(super) struct Departures {
    /// Nodes that said that they go, and what they were told last.
    going: BTreeMap<NodeId, Going>,
    /// Of these, the ones about which something may have changed.
    due: BTreeSet<NodeId>,
    /// Nodes that came or went since it was last looked whether that is noted.
    moved: BTreeSet<NodeId>,
    /// Sessions that end once their nodes' last word is noted.
    farewells: BTreeMap<NodeId, SessionId>,
}

#[derive(Debug)]
struct Going {
    departure: Departure,
    told: Option<DepartureAnswer>,
}

impl Departures {
    /// The node is a member no longer.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.going.remove(&node);
        self.due.remove(&node);
        self.moved.remove(&node);
    }
}

impl Leader {
    /// What ran on a node that restarts, or whose agent alone is silent, goes on there, though nobody has reported it to this
    /// leader.
    pub(super) fn presume_running(&mut self, store: &Store, now: Timestamp) {
        for node in store.nodes() {
            let goes_on = self.observed.fleet.absence(node.id).flatten().is_some_and(goes_on_without_agent);
            let Some(absence) = node.absence.as_ref().filter(|_| goes_on) else { continue };
            let ran = |task: &&Task| {
                task.outcome.is_none()
                    && task.desired == DesiredState::Running
                    && absence.running.contains(&task.id)
            };
            for task in store.tasks_on_node(node.id).map(|task| &**task).filter(ran) {
                let ran = Some(now.since(task.desired_since));
                let status = TaskStatus { ran, ..TaskStatus::new(TaskState::Running, now) };
                self.observed.tasks.note(task.id, status, now);
                self.note_started(task.id, store);
                // Nobody watches a leader that is only about to begin.
                self.refresh_serving(task.id, store, &mut Watch::default());
            }
        }
    }

    /// What a node says of itself when it registers, and with every heartbeat.
    pub(super) fn hear_departure(
        &mut self,
        node: NodeId,
        said: Option<Departure>,
        store: &Store,
        now: Timestamp,
        watch: &mut Watch,
    ) {
        match said {
            Some(departure) => {
                self.departures.going.insert(node, Going { departure, told: None });
                self.departures.due.insert(node);
            }
            None => drop(self.departures.going.remove(&node)),
        }
        // One that would leave with data that services need is told so, and stays what it is.
        let leaves_data = said == Some(Departure::Leave) && data_on(node, store).next().is_some();
        let departure = said.filter(|_| !leaves_data);
        if self.observed.fleet.note_departure(node, departure, now) {
            tracing::info!(node.id = %node, ?departure, "a node announced that it will go offline \
            (swarmd restart, host shutdown or leaving the cluster), or withdrew that announcement");
            self.departures.moved.insert(node);
            self.node_changed_state(node, store, watch);
        }
    }

    /// Something about the node, or about a task there, changed.
    pub(super) fn note_going(&mut self, node: NodeId) {
        if self.departures.going.contains_key(&node) {
            self.departures.due.insert(node);
        }
    }

    /// The node came or went.
    pub(super) fn recheck_absence(&mut self, node: NodeId) {
        self.departures.moved.insert(node);
    }

    /// Tells nodes that go what there is to tell, and ends the sessions of those that are gone.
    pub(super) fn answer_departures(&mut self, store: &Store, effects: &mut Vec<Effect>) {
        for node in std::mem::take(&mut self.departures.due) {
            let (Some(going), Some(session)) =
                (self.departures.going.get(&node), self.observed.fleet.session(node))
            else {
                continue;
            };
            let answer = self.departure_answer(node, going.departure, store);
            if let Some(going) = self.departures.going.get_mut(&node)
                && going.told.as_ref() != Some(&answer)
            {
                going.told = Some(answer.clone());
                effects.push(Effect::Session { session, message: ManagerMessage::Departure(answer) });
            }
        }
        let (fleet, farewells) = (&self.observed.fleet, &mut self.departures.farewells);
        let noted =
            farewells.extract_if(.., |node, _| !store.knows_absences() || is_noted(*node, fleet, store));
        effects.extend(noted.map(|(node, session)| {
            let reason = CloseReason::Left(node);
            Effect::CloseSession { session, reason }
        }));
    }

    fn departure_answer(&self, node: NodeId, departure: Departure, store: &Store) -> DepartureAnswer {
        let data = data_on(node, store).take(DepartureAnswer::MAX_NAMED);
        DepartureAnswer {
            noted: !store.knows_absences() || is_noted(node, &self.observed.fleet, store),
            waits_for: self.held_up(node, departure, store),
            data: if departure == Departure::Leave { data.collect() } else { Vec::new() },
        }
    }

    /// Tasks that have not ended there. Nobody waits with a shutdown for one that has nowhere to go.
    fn held_up(&self, node: NodeId, departure: Departure, store: &Store) -> Vec<String> {
        let waits = |task: &&Task| {
            task.outcome.is_none()
                && match departure {
                    Departure::Restart => false,
                    Departure::Shutdown => !self.has_nowhere_to_go(task, store),
                    Departure::Leave => true,
                }
        };
        let name = |task: &Task| {
            let name = slot_name(store, task);
            let refusal = store.service(task.service).and_then(|service| self.plan.refusal(service));
            match refusal.filter(|_| self.has_nowhere_to_go(task, store)) {
                Some(refusal) => format!("{name} ({refusal})"),
                None => name,
            }
        };
        let tasks = store.tasks_on_node(node).map(|task| &**task).filter(waits);
        tasks.take(DepartureAnswer::MAX_NAMED).map(name).collect()
    }

    fn has_nowhere_to_go(&self, task: &Task, store: &Store) -> bool {
        let replaces = |other: &Task| other.is_live() && other.node.is_some() && other.node != task.node;
        let is_replaced = || store.tasks_of_slot(task.service, task.slot).any(|other| replaces(other));
        task.is_live() && self.plan.is_stuck(task.service) && !is_replaced()
    }

    /// What is to be noted of nodes that came or went. Level-triggered: an entry that is overtaken is looked at again.
    pub fn absences(&mut self, store: &Store) -> Vec<Action> {
        if !store.knows_absences() {
            return Vec::new();
        }
        let moved = std::mem::take(&mut self.departures.moved);
        let moved = moved.into_iter().filter(|node| store.node(*node).is_some());
        let moved = moved.filter(|node| !is_noted(*node, &self.observed.fleet, store));
        let note = |node| {
            let cause = self.observed.fleet.absence(node)?;
            let goes_on = cause.is_some_and(goes_on_without_agent);
            let running = if goes_on { self.running_on(node, store) } else { BTreeSet::new() };
            Some(Action::NoteAbsence { node, cause, running })
        };
        moved.filter_map(note).collect()
    }

    /// They could not be proposed.
    pub fn absences_lost(&mut self, actions: &[Action]) {
        let node = |action: &Action| match action {
            Action::NoteAbsence { node, .. } => Some(*node),
            _ => None,
        };
        self.departures.moved.extend(actions.iter().filter_map(node));
    }

    /// Tasks that run there.
    fn running_on(&self, node: NodeId, store: &Store) -> BTreeSet<TaskId> {
        let runs = |task: &TaskId| self.observed.tasks.state(*task) == Some(TaskState::Running);
        store.tasks_on_node(node).map(|task| task.id).filter(runs).collect()
    }

    /// The node's last word: nothing of it runs any more. Its session ends once that is noted, so that whoever waits for it
    /// may rely on it.
    pub(super) fn node_leaves(
        &mut self,
        node: NodeId,
        store: &Store,
        now: Timestamp,
        watch: &mut Watch,
        effects: &mut Vec<Effect>,
    ) {
        tracing::info!(node.id = %node, "node is leaving the cluster");
        let Lost { session, .. } = self.observed.fleet.lose(node, AbsenceCause::Left, now);
        self.departures.going.remove(&node);
        self.departures.farewells.extend(session.map(|session| (node, session)));
        self.node_lost(&Lost { node, session: None }, CloseReason::Left(node), store, watch, effects);
    }

    pub(super) fn farewells(&self) -> impl Iterator<Item = SessionId> {
        self.departures.farewells.values().copied()
    }
}

/// Whether the replicated state says of the node's absence what is known; nothing is to be said of one that is unknown, or
/// removed.
fn is_noted(node: NodeId, fleet: &Fleet, store: &Store) -> bool {
    let (Some(known), Some(node)) = (fleet.absence(node), store.node(node)) else { return true };
    node.absence.as_ref().map(|absence| absence.cause) == known
}

fn slot_name(store: &Store, task: &Task) -> String {
    let service = store.service_record(task.service).map_or("", |record| &record.service.spec.name);
    format!("{service}.{}", task.slot)
}

/// Slots whose data is on the node.
fn data_on(node: NodeId, store: &Store) -> impl Iterator<Item = String> {
    store.slots_by_data_node().filter(move |(owner, _)| *owner == node).map(|(_, slot)| slot)
}
