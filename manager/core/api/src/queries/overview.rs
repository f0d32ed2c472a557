//! The queries for the cluster overview, `explain` and `capacity`.

use swarm_model::{ObjectKind, Timestamp};

use super::{Query, QueryInput};
use crate::overview::{CapacityReport, Explanation, OverviewView};
use crate::store::stack_of;
use crate::views::{ApiError, lookup};

/// Returns the cluster's problems, causes and remedies, or `None` if nothing changed since `known_version`.
#[derive(Debug, Clone, Default)]
pub struct GetOverview {
    /// A service whose task count per node is included in the response.
    pub service: Option<String>,
    /// The [`OverviewView::changed_at`] of the client's last response.
    pub known_version: Option<Timestamp>,
}

impl Query for GetOverview {
    type Response = Option<OverviewView>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Option<OverviewView>, ApiError> {
        input.leader()?;
        let service = self.service.map(|query| lookup::service(input.store, &query)).transpose()?;
        Ok(input.overview.and_then(|overview| {
            overview.view_if_changed(self.known_version, service.map(|service| service.id))
        }))
    }
}

#[derive(Debug, Clone)]
pub struct Explain {
    /// The object's name or ID, or `service.slot` for a task.
    pub object: String,
    /// `None` searches objects of all kinds.
    pub kind: Option<ObjectKind>,
}

impl Query for Explain {
    type Response = Explanation;

    fn execute(self, input: &QueryInput<'_>) -> Result<Explanation, ApiError> {
        let view = input.leader()?;
        let overview = input.overview.ok_or(ApiError::NotLeader { leader: None })?;
        overview.explain(view, &self.object, self.kind)
    }
}

#[derive(Debug, Clone)]
pub enum GetCapacity {
    Cluster,
    /// Lists only this service, or the services of this stack.
    Services(String),
    /// Tries only the loss of this node.
    WithoutNode(String),
}

impl Query for GetCapacity {
    type Response = CapacityReport;

    fn execute(self, input: &QueryInput<'_>) -> Result<CapacityReport, ApiError> {
        let (store, view) = (input.store, input.leader()?);
        let all = store.services().map(|service| &**service);
        let services = match self {
            Self::Cluster => all.collect(),
            Self::Services(name) if store.stack(&name).is_some() => {
                all.filter(|it| stack_of(&it.spec.labels) == Some(&name)).collect()
            }
            Self::Services(name) => vec![&**lookup::service(store, &name)?],
            Self::WithoutNode(name) => {
                return Ok(CapacityReport::for_node(view, lookup::node(store, &name)?, input.now));
            }
        };
        Ok(CapacityReport::new(view, services, input.now))
    }
}
