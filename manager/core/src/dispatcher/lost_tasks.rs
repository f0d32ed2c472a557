//! Tells the agents which tasks were given up on a lost node, so that they reset the connections to them.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{
    FailureCause, LostAddress, LostTask, ManagerMessage, NodeId, Task, TaskId, TaskState, Timestamp,
};

use crate::interface::Effect;
use crate::observed::ObservedState;
use crate::store::Store;

/// An agent that connects within this time still learns of a loss.
const RETENTION: Duration = Duration::from_hours(1);
const MIN_JOIN_TIME: Duration = Duration::from_secs(1);
const MAX_TASKS: usize = 4_096;

#[derive(Debug, Default)]
pub(crate) struct LostTasks {
    tasks: BTreeMap<(Timestamp, TaskId), Task>,
    unsent: Vec<(Timestamp, TaskId)>,
    /// The nodes that have opened a session since the last flush.
    pub new_agents: Vec<NodeId>,
}

impl LostTasks {
    /// Remembers the task if it has ended with its node. A task that only waits for its node has not ended.
    pub fn record(&mut self, task: &Task) {
        let Some(outcome) = task.outcome.as_ref().filter(|it| it.state == TaskState::Orphaned) else {
            return;
        };
        let key = (outcome.at, task.id);
        if matches!(outcome.cause.as_deref(), Some(FailureCause::NodeDown | FailureCause::NodeRemoved))
            && self.tasks.insert(key, task.clone()).is_none()
        {
            self.unsent.push(key);
        }
    }

    pub fn flush(
        &mut self,
        observed: &ObservedState,
        store: &Store,
        now: Timestamp,
        effects: &mut Vec<Effect>,
    ) {
        while self.tasks.len() > MAX_TASKS
            || self.tasks.first_key_value().is_some_and(|((at, _), _)| now.since(*at) > RETENTION)
        {
            self.tasks.pop_first();
        }
        let describe = |key: &(Timestamp, TaskId)| {
            Some(LostTask {
                addresses: addresses(self.tasks.get(key)?, now.since(key.0) < MIN_JOIN_TIME, observed, store),
                age: now.since(key.0),
            })
        };
        let mut send = |node: NodeId, tasks: Vec<LostTask>| {
            let session = observed.fleet.supported_session(node).filter(|_| !tasks.is_empty());
            effects.extend(
                session.map(|session| Effect::Session { session, message: ManagerMessage::LostTasks(tasks) }),
            );
        };
        let (new, agents) = (std::mem::take(&mut self.unsent), std::mem::take(&mut self.new_agents));
        agents.iter().for_each(|node| send(*node, self.tasks.keys().filter_map(describe).collect()));
        if !new.is_empty() {
            let tasks: Vec<_> = new.iter().filter_map(describe).collect();
            store.nodes().filter(|it| !agents.contains(&it.id)).for_each(|it| send(it.id, tasks.clone()));
        }
    }
}

fn addresses(task: &Task, is_new: bool, observed: &ObservedState, store: &Store) -> Vec<LostAddress> {
    // On a working host, the task can finish its visitors' requests, and a later task may have its gateway address.
    let is_silent = task.node.is_some_and(|node| {
        !observed.fleet.may_serve(node)
            || observed.failovers.dead_disks.contains_key(&node)
            || task.lease_revoked && observed.fleet.lacks_leases(node)
    });
    // A new node can get the addresses of a removed one.
    let is_reusable = !is_new && task.node.is_some_and(|it| store.node(it).is_none());
    let gateway = task
        .address
        .filter(|_| is_silent && !is_reusable)
        .map(|address| LostAddress { network: None, address });
    let in_networks = task.networks.iter().filter_map(|(id, address)| {
        Some(LostAddress { network: Some(store.network(*id)?.number), address: *address })
    });
    gateway.into_iter().chain(in_networks).collect()
}
