//! Handles shutdown notices and node downtime. A node that announces a shutdown is emptied as in a drain, and is sent
//! the tasks that it still waits for. Downtime is replicated, for the next leader and the event log.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{ManagerMessage, NodeId, ShutdownNotice, ShutdownResponse, Task, TaskId, TaskState};

use crate::interface::{CloseReason, Effect, SessionId};
use crate::observed::ObservedState;
use crate::observed::fleet::{Fleet, tasks_keep_running};
use crate::placement::PlanState;
use crate::store::{Action, Store};

#[derive(Debug, Default)]
pub(crate) struct NodeShutdowns {
    /// The nodes that sent a shutdown notice, with the last response to each.
    notices: BTreeMap<NodeId, AnnouncedShutdown>,
    /// The nodes in `notices` whose response may have changed.
    responses_due: BTreeSet<NodeId>,
    /// The nodes that went up or down since their recorded downtime was last checked.
    changed_nodes: BTreeSet<NodeId>,
    /// The sessions of leaving nodes, which are closed once the store records that the node has left.
    leaving_sessions: BTreeMap<NodeId, SessionId>,
}

#[derive(Debug)]
struct AnnouncedShutdown {
    notice: ShutdownNotice,
    last_response: Option<ShutdownResponse>,
}

impl NodeShutdowns {
    pub fn forget(&mut self, node: NodeId) {
        self.notices.remove(&node);
        self.responses_due.remove(&node);
        self.changed_nodes.remove(&node);
    }

    /// Handles the notice, or its absence, in a node's registration or heartbeat. Returns the notice that takes effect.
    pub fn on_notice(
        &mut self,
        node: NodeId,
        reported: Option<ShutdownNotice>,
        store: &Store,
    ) -> Option<ShutdownNotice> {
        match reported {
            Some(notice) => {
                self.notices.insert(node, AnnouncedShutdown { notice, last_response: None });
                self.responses_due.insert(node);
            }
            None => drop(self.notices.remove(&node)),
        }
        // Ignore a request to leave while services need the node's data. The response lists that data instead.
        let leaves_data =
            reported == Some(ShutdownNotice::Leave) && slots_with_data_on(node, store).next().is_some();
        reported.filter(|_| !leaves_data)
    }

    /// Schedules a new response to the node's shutdown notice, after the node or one of its tasks changed.
    pub fn recheck_shutdown(&mut self, node: NodeId) {
        if self.notices.contains_key(&node) {
            self.responses_due.insert(node);
        }
    }

    /// Schedules a check of the recorded downtime of a node that went up or down.
    pub fn recheck_downtime(&mut self, node: NodeId) {
        self.changed_nodes.insert(node);
    }

    /// Sends changed responses to shutdown notices, and closes the sessions of nodes that have left.
    pub fn flush(
        &mut self,
        observed: &ObservedState,
        plan: &PlanState,
        store: &Store,
        effects: &mut Vec<Effect>,
    ) {
        let fleet = &observed.fleet;
        for node in std::mem::take(&mut self.responses_due) {
            let (Some(announced), Some(session)) = (self.notices.get_mut(&node), fleet.session(node)) else {
                continue;
            };
            let data = slots_with_data_on(node, store).take(ShutdownResponse::MAX_LISTED_NAMES);
            let is_leaving = announced.notice == ShutdownNotice::Leave;
            let mut blocking_tasks = blocking_tasks(plan, node, announced.notice, store);
            let warm = observed.volumes.with_warm_copies.iter().filter_map(|it| store.volume(it));
            let mut owned = warm.filter(|it| blocking_tasks.is_empty() && it.owner.node == Some(node));
            if let Some(volume) = owned.find(|it| observed.awaits_handover(&store.copy_group(it), store)) {
                blocking_tasks.push(format!("volume {}", volume.name));
                self.responses_due.insert(node);
            }
            let response = ShutdownResponse {
                is_recorded: is_downtime_recorded(node, fleet, store),
                blocking_tasks,
                data_slots: if is_leaving { data.collect() } else { Vec::new() },
            };
            if announced.last_response.as_ref() != Some(&response) {
                announced.last_response = Some(response.clone());
                effects
                    .push(Effect::Session { session, message: ManagerMessage::ShutdownResponse(response) });
            }
        }
        let recorded =
            self.leaving_sessions.extract_if(.., |node, _| is_downtime_recorded(*node, fleet, store));
        effects.extend(recorded.map(|(node, session)| {
            let reason = CloseReason::Left(node);
            Effect::CloseSession { session, reason }
        }));
    }

    /// Returns actions that store the downtime of changed nodes, where it differs from the stored downtime.
    pub fn downtime_actions(&mut self, observed: &ObservedState, store: &Store) -> Vec<Action> {
        let changed_nodes = std::mem::take(&mut self.changed_nodes);
        let record_disk = |&node: &NodeId| {
            Some(Action::RecordDeadDisk {
                node,
                is_dead: observed.failovers.unrecorded_disk_state(store.node(node)?)?,
            })
        };
        let disks: Vec<_> = changed_nodes.iter().filter_map(record_disk).collect();
        let changed_nodes = changed_nodes.into_iter().filter(|node| store.node(*node).is_some());
        let changed_nodes = changed_nodes.filter(|node| !is_downtime_recorded(*node, &observed.fleet, store));
        let record_downtime = |node| {
            let cause = observed.fleet.downtime_cause(node)?;
            let keeps_running = cause.is_some_and(tasks_keep_running);
            let running =
                if keeps_running { running_tasks_on(observed, node, store) } else { BTreeSet::new() };
            Some(Action::RecordDowntime { node, cause, running })
        };
        changed_nodes.filter_map(record_downtime).chain(disks).collect()
    }

    /// Schedules another check after the downtime actions could not be proposed.
    pub fn retry_downtime_actions(&mut self, actions: &[Action]) {
        let node = |action: &Action| match action {
            Action::RecordDowntime { node, .. } => Some(*node),
            _ => None,
        };
        self.changed_nodes.extend(actions.iter().filter_map(node));
    }

    /// Keeps a leaving node's session open until its shutdown notice is committed to the store.
    pub fn node_left(&mut self, node: NodeId, session: Option<SessionId>) {
        self.notices.remove(&node);
        self.leaving_sessions.extend(session.map(|session| (node, session)));
    }

    pub fn leaving_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.leaving_sessions.values().copied()
    }
}

/// Returns the tasks that must stop or move before the node goes offline. A shutdown skips unmovable tasks.
fn blocking_tasks(plan: &PlanState, node: NodeId, notice: ShutdownNotice, store: &Store) -> Vec<String> {
    let waits = |task: &&Task| {
        task.outcome.is_none()
            && match notice {
                ShutdownNotice::Restart => false,
                ShutdownNotice::Shutdown => !cannot_be_moved(plan, task, store),
                ShutdownNotice::Leave => true,
            }
    };
    let name = |task: &Task| {
        let name = slot_name(store, task);
        let rejection = store.service(task.service).and_then(|service| plan.rejection_reason(service));
        match rejection.filter(|_| cannot_be_moved(plan, task, store)) {
            Some(rejection) => format!("{name} ({rejection})"),
            None => name,
        }
    };
    let tasks = store.tasks_on_node(node).map(|task| &**task).filter(waits);
    tasks.take(ShutdownResponse::MAX_LISTED_NAMES).map(name).collect()
}

fn cannot_be_moved(plan: &PlanState, task: &Task, store: &Store) -> bool {
    let replaces = |other: &Task| other.is_live() && other.node.is_some() && other.node != task.node;
    let is_replaced = || store.tasks_of_slot(task.service, task.slot).any(|other| replaces(other));
    task.is_live() && plan.is_stuck(task.service) && !is_replaced()
}

fn running_tasks_on(observed: &ObservedState, node: NodeId, store: &Store) -> BTreeSet<TaskId> {
    let runs = |task: &TaskId| observed.tasks.state(*task) == Some(TaskState::Running);
    store.tasks_on_node(node).map(|task| task.id).filter(runs).collect()
}

/// Whether the store has the node's current downtime cause. An unknown or removed node needs no record.
fn is_downtime_recorded(node: NodeId, fleet: &Fleet, store: &Store) -> bool {
    let (Some(known), Some(node)) = (fleet.downtime_cause(node), store.node(node)) else { return true };
    node.downtime.as_ref().map(|downtime| downtime.cause) == known
}

fn slot_name(store: &Store, task: &Task) -> String {
    let service = store.service_record(task.service).map_or("", |record| &record.service.spec.name);
    format!("{service}.{}", task.slot)
}

/// Returns the names of the slots whose data is on the node.
fn slots_with_data_on(node: NodeId, store: &Store) -> impl Iterator<Item = String> {
    store.slots_by_data_node().filter(move |(owner, _)| *owner == node).map(|(_, slot)| slot)
}
