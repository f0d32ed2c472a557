//! The queries for the cluster as a whole: its state, nodes, operators and audit events.

use std::sync::Arc;

use swarm_model::{Cluster, Event, EventPayload, Node, NodeId, OperatorAccount, Task};

use super::{Query, QueryInput};
use crate::store::{EventQuery, EventsEvicted, StateCapture, Store};
use crate::views::lookup::no_cluster_error;
use crate::views::{ApiError, Change, ClusterView, EventView, NodeView, ResourceKind, WatchSnapshot, lookup};

#[derive(Debug, Clone)]
pub struct GetCluster;

impl Query for GetCluster {
    type Response = ClusterView;

    fn execute(self, input: &QueryInput<'_>) -> Result<ClusterView, ApiError> {
        input.leader()?.cluster().ok_or_else(no_cluster_error)
    }
}

/// Returns the cluster with its root key and join secrets, for use inside the manager only.
#[derive(Debug, Clone)]
pub struct GetSecrets;

impl Query for GetSecrets {
    type Response = Arc<Cluster>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Arc<Cluster>, ApiError> {
        input.store.cluster().cloned().ok_or_else(no_cluster_error)
    }
}

#[derive(Debug, Clone)]
pub struct CaptureState;

impl Query for CaptureState {
    type Response = StateCapture;

    fn execute(self, input: &QueryInput<'_>) -> Result<StateCapture, ApiError> {
        Ok(input.store.capture(input.leader()?.observed.term))
    }
}

/// Returns a watcher's initial state as a list of changes. Tasks may be many, so they are included only on request.
#[derive(Debug, Clone)]
pub struct TakeSnapshot {
    pub service: Option<String>,
    pub include_tasks: bool,
}

impl Query for TakeSnapshot {
    type Response = WatchSnapshot;

    fn execute(self, input: &QueryInput<'_>) -> Result<WatchSnapshot, ApiError> {
        let (store, view) = (input.store, input.leader()?);
        let nodes = store.nodes().map(|node| Change::Node(view.node(node)));
        let task = |task: &Arc<Task>| Change::Task(Box::new(view.task(task)));
        let changes = if let Some(query) = self.service {
            let service = lookup::service(store, &query)?;
            let tasks = store.tasks_of_service(service.id).filter(|_| self.include_tasks).map(task);
            nodes.chain([Change::Service(view.service(service))]).chain(tasks).collect()
        } else {
            let services = store.services().map(|it| Change::Service(view.service(it)));
            let images = store.images().map(|image| Change::Image(image.clone()));
            let tasks = store.tasks().filter(|_| self.include_tasks).map(task);
            nodes.chain(services).chain(tasks).chain(images).collect()
        };
        Ok(WatchSnapshot { sequence: input.sequence, index: store.applied_index(), changes })
    }
}

#[derive(Debug, Clone)]
pub struct ListNodes;

impl Query for ListNodes {
    type Response = Vec<NodeView>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<NodeView>, ApiError> {
        let view = input.leader()?;
        Ok(input.store.nodes().map(|node| view.node(node)).collect())
    }
}

/// Lists the managers that vote in Raft, including the leader.
#[derive(Debug, Clone)]
pub struct ListVoters;

impl Query for ListVoters {
    type Response = Vec<NodeView>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<NodeView>, ApiError> {
        let view = input.leader()?;
        let voters = &view.raft_status.membership.voters;
        let nodes = input.store.nodes().filter(|node| node.raft_id.is_some_and(|id| voters.contains(&id)));
        Ok(nodes.map(|node| view.node(node)).collect())
    }
}

#[derive(Debug, Clone)]
pub struct GetNode(pub String);

impl Query for GetNode {
    type Response = NodeView;

    fn execute(self, input: &QueryInput<'_>) -> Result<NodeView, ApiError> {
        Ok(input.leader()?.node(lookup::node(input.store, &self.0)?))
    }
}

/// Returns a node's stored record.
#[derive(Debug, Clone)]
pub struct GetMember(pub NodeId);

impl Query for GetMember {
    type Response = Arc<Node>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Arc<Node>, ApiError> {
        let (query, candidates) = (self.0.to_string(), Vec::new());
        let not_found = ApiError::NotFound { kind: ResourceKind::Node, query, candidates };
        input.store.node(self.0).cloned().ok_or(not_found)
    }
}

#[derive(Debug, Clone)]
pub struct ListOperators;

impl Query for ListOperators {
    type Response = Vec<Arc<OperatorAccount>>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<Arc<OperatorAccount>>, ApiError> {
        Ok(input.store.operators().accounts().cloned().collect())
    }
}

/// Finds an operator by name or ID.
#[derive(Debug, Clone)]
pub struct GetOperator(pub String);

impl Query for GetOperator {
    type Response = Arc<OperatorAccount>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Arc<OperatorAccount>, ApiError> {
        lookup::operator(input.store, &self.0).cloned()
    }
}

/// Lists the matching audit events in order.
impl Query for EventQuery {
    type Response = Vec<EventView>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<EventView>, ApiError> {
        let gone = |EventsEvicted { oldest }| ApiError::EventsEvicted { oldest: oldest.index };
        let events = input.store.audit().events(&self).map_err(gone)?;
        let view = |event| EventView::from_event(event, input.store);
        Ok(events.into_iter().map(view).collect())
    }
}

impl EventView {
    pub(crate) fn from_event(event: Event, store: &Store) -> Self {
        let node = match &event.payload {
            EventPayload::Task(task) => task.node.and_then(|node| store.node(node)),
            EventPayload::Change(_) | EventPayload::Node(_) => None,
        };
        Self { node_hostname: node.map(|node| node.engine.hostname.clone()).unwrap_or_default(), event }
    }
}
