//! The tasks, services and nodes, as the current leader publishes them.

use std::collections::{BTreeMap, BTreeSet};

use swarm_manager_core::api::{Change, NodeView, ServiceView, TaskView};
use swarm_model::{DesiredState, NodeId, NodeState, ServiceId, TaskId, TaskState, Timestamp};

#[derive(Debug, Default)]
pub struct LeaderView {
    term: u64,
    pub tasks: BTreeMap<TaskId, TaskView>,
    pub services: BTreeMap<ServiceId, ServiceView>,
    /// The number of restarts in place, for each task that has any.
    restarts: BTreeMap<TaskId, u32>,
    pub nodes: BTreeMap<NodeId, NodeView>,
    /// The nodes with a committed downtime record.
    away_nodes: BTreeSet<NodeId>,
    /// The highest state that any leader published for each task, from `Running` on.
    highest_states: BTreeMap<TaskId, TaskState>,
    /// When each task was last published as running. The task may exit before the next entry is committed.
    last_running_at: BTreeMap<TaskId, Timestamp>,
}

impl LeaderView {
    /// Resets the view for a new leader, which has only the committed state: the `away` nodes and their tasks.
    pub fn start_term(&mut self, term: u64, away_nodes: BTreeSet<NodeId>) {
        if term > self.term {
            let Self { highest_states, last_running_at, .. } = std::mem::take(self);
            *self = Self { term, highest_states, last_running_at, away_nodes, ..Self::default() };
        }
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    pub fn state(&self, task: TaskId) -> Option<TaskState> {
        self.tasks.get(&task).map(|view| view.status.state)
    }

    pub fn has_restarted(&self, task: TaskId) -> bool {
        self.restarts.contains_key(&task)
    }

    pub fn last_running_at(&self, task: TaskId) -> Option<Timestamp> {
        self.last_running_at.get(&task).copied()
    }

    pub fn node(&self, node: NodeId) -> Option<NodeState> {
        self.nodes.get(&node).map(|view| view.state)
    }

    /// Applies changes without checking them, e.g. the leader's initial snapshot.
    pub fn apply(&mut self, changes: Vec<Change>) {
        for change in changes {
            match change {
                Change::Task(view) => {
                    self.restarts.extend(view.status.restarts.map(|it| (view.task.id, it.count)));
                    self.tasks.insert(view.task.id, *view);
                }
                Change::Node(view) => self.update_node(&view),
                Change::TaskRemoved { task, .. } => drop(self.tasks.remove(&task)),
                Change::NodeRemoved(node) => drop(self.nodes.remove(&node)),
                Change::Service(view) => drop(self.services.insert(view.service.id, view)),
                Change::ServiceRemoved(service) => drop(self.services.remove(&service)),
                Change::Image(_) | Change::ImageRemoved(_) => {}
            }
        }
    }

    /// Describes each task, service and node on one line, for failure messages.
    pub fn describe(&self) -> impl Iterator<Item = String> {
        let tasks =
            self.tasks.values().map(|TaskView { task, status, service_name, node_hostname, .. }| {
                let name = format!("{service_name}.{} {} revision {}", task.slot, task.id, task.revision);
                format!("{name} on {node_hostname}: desired {}, {status:?}", task.desired)
            });
        let services =
            self.services.values().map(|ServiceView { service, running_tasks, desired, .. }| {
                format!("{} {running_tasks}/{desired} {:?}", service.spec.name, service.update)
            });
        let node =
            |view: &NodeView| format!("{} {:?} {}", view.node.engine.hostname, view.state, view.message);
        tasks.chain(services).chain(self.nodes.values().map(node))
    }

    fn update_node(&mut self, view: &NodeView) {
        self.nodes.insert(view.node.id, view.clone());
        match view.node.downtime {
            Some(_) => self.away_nodes.insert(view.node.id),
            None => self.away_nodes.remove(&view.node.id),
        };
    }

    /// Applies the changes that the leader published. Fails if a task's state went backwards, other than from running
    /// to starting in a restart in place.
    pub fn apply_checked(&mut self, changes: Vec<Change>, now: Timestamp) -> Result<(), String> {
        for change in &changes {
            if let Change::Node(view) = change {
                self.update_node(view);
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
                self.last_running_at.insert(id, now);
            }
            if state >= TaskState::Running {
                let highest = self.highest_states.entry(id).or_insert(state);
                let before = *highest;
                *highest = before.max(state);
                // Once a node has cleaned up a task that is being removed, it no longer reports the task's outcome.
                let forgotten = view.task.desired == DesiredState::Remove && state > TaskState::Running;
                // For a node that is away, a new leader has only the committed state.
                let is_away = view.task.node.is_some_and(|node| self.away_nodes.contains(&node));
                if before > state && !forgotten && !is_away {
                    return Err(format!("task {id} was {before} for an earlier leader and is {state}"));
                }
            }
        }
        self.apply(changes);
        Ok(())
    }
}
