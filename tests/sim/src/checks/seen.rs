//! What the present leader knows of tasks, as it publishes it.

use std::collections::{BTreeMap, BTreeSet};

use swarm_manager_core::api::{Change, NodeView};
use swarm_model::{DesiredState, NodeId, NodeState, TaskId, TaskState, Timestamp};

#[derive(Debug, Default)]
pub struct Seen {
    term: u64,
    tasks: BTreeMap<TaskId, TaskState>,
    /// Restarts in place, of tasks that have any.
    restarts: BTreeMap<TaskId, u32>,
    nodes: BTreeMap<NodeId, NodeState>,
    /// Nodes of which it is committed why they are silent.
    away: BTreeSet<NodeId>,
    /// Tasks that any leader ever saw running, or ended.
    ran: BTreeMap<TaskId, TaskState>,
    /// When a task was last told to be running: it may have ended before the next entry is committed.
    told_running: BTreeMap<TaskId, Timestamp>,
}

impl Seen {
    /// Another leader knows nothing yet but what is committed: that these nodes are away, and what ran there then.
    pub fn begin(&mut self, term: u64, away: BTreeSet<NodeId>) {
        if term > self.term {
            let Self { ran, told_running, .. } = std::mem::take(self);
            *self = Self { term, ran, told_running, away, ..Self::default() };
        }
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    pub fn state(&self, task: TaskId) -> Option<TaskState> {
        self.tasks.get(&task).copied()
    }

    pub fn has_restarted(&self, task: TaskId) -> bool {
        self.restarts.contains_key(&task)
    }

    pub fn told_running(&self, task: TaskId) -> Option<Timestamp> {
        self.told_running.get(&task).copied()
    }

    pub fn node(&self, node: NodeId) -> Option<NodeState> {
        self.nodes.get(&node).copied()
    }

    /// Starts from everything.
    pub fn apply(&mut self, changes: Vec<Change>) {
        for change in changes {
            match change {
                Change::Task(view) => {
                    self.tasks.insert(view.task.id, view.status.state);
                    self.restarts.extend(view.status.restarts.map(|it| (view.task.id, it.count)));
                }
                Change::Node(view) => self.note_node(&view),
                Change::TaskRemoved { task, .. } => drop(self.tasks.remove(&task)),
                Change::NodeRemoved(node) => drop(self.nodes.remove(&node)),
                Change::Service(_)
                | Change::ServiceRemoved(_)
                | Change::Image(_)
                | Change::ImageRemoved(_) => {}
            }
        }
    }

    fn note_node(&mut self, view: &NodeView) {
        self.nodes.insert(view.node.id, view.state);
        match view.node.absence {
            Some(_) => self.away.insert(view.node.id),
            None => self.away.remove(&view.node.id),
        };
    }

    /// Follows what is published.
    ///
    /// # Errors
    /// A task's state fell, other than from running to starting with a restart in place.
    pub fn follow(&mut self, changes: Vec<Change>, now: Timestamp) -> Result<(), String> {
        for change in &changes {
            if let Change::Node(view) = change {
                self.note_node(view);
            }
        }
        for change in &changes {
            let Change::Task(view) = change else { continue };
            let (id, state) = (view.task.id, view.status.state);
            let restarted = view.status.restarts.map(|it| it.count) > self.restarts.get(&id).copied();
            let is_restart =
                |before: TaskState| restarted && !before.is_final() && state == TaskState::Starting;
            if let Some(before) = self.state(id).filter(|before| *before > state && !is_restart(*before)) {
                return Err(format!("task {id} fell from {before} to {state}"));
            }
            if state == TaskState::Running {
                self.told_running.insert(id, now);
            }
            if state >= TaskState::Running {
                let ran = self.ran.entry(id).or_insert(state);
                let before = *ran;
                *ran = before.max(state);
                // A node that has cleaned up says no more how a task ended that is to be removed.
                let forgotten = view.task.desired == DesiredState::Remove && state > TaskState::Running;
                // Of a node that went away, a new leader knows what was committed.
                let is_away = view.task.node.is_some_and(|node| self.away.contains(&node));
                if before > state && !forgotten && !is_away {
                    return Err(format!("task {id} was {before} for an earlier leader and is {state}"));
                }
            }
        }
        self.apply(changes);
        Ok(())
    }
}
