//! The API's read-only queries and their implementations.

mod any;
mod cluster;
mod images;
mod monitoring;
mod networks;
mod overview;
mod proxy;
mod routes;
mod services;
mod stacks;
mod volumes;

use swarm_model::NodeId;

use crate::overview::OverviewCache;
use crate::store::Store;
use crate::views::{ApiError, LeaderView, TableProgress};
pub use any::{AnyQuery, AnyResponse};
pub use cluster::*;
pub use images::*;
pub use monitoring::*;
pub use networks::*;
pub use overview::*;
pub use proxy::*;
pub use routes::*;
pub use services::*;
pub use stacks::*;
pub use volumes::*;

/// A read-only request. It runs after a quorum has confirmed the leader, on a state at least as new as that
/// confirmation. Fields such as `node` and `service` accept an ID, a unique ID prefix or a name.
pub trait Query: Into<AnyQuery> {
    type Response: TryFrom<AnyResponse>;
    /// Whether the query needs only replicated state, so that any manager can run it.
    const ANY_MANAGER_SERVES: bool = false;

    /// Runs the query. Errors, such as an object that is not found, are worded for the operator.
    fn execute(self, input: &QueryInput<'_>) -> Result<Self::Response, ApiError>;
}

pub struct QueryInput<'a> {
    pub store: &'a Store,
    /// The leader's view, or an error if this manager is not the leader.
    pub leader: Result<LeaderView<'a>, ApiError>,
    /// Returns a node's progress in applying the routing tables, or `None` if the node is not connected.
    pub table_progress: Box<dyn Fn(NodeId) -> Option<TableProgress> + 'a>,
    /// The sequence number of the last changes that were published to watchers.
    pub sequence: u64,
    pub now: swarm_model::Timestamp,
    /// The cached overview. It is set only for queries that need it.
    pub overview: Option<&'a OverviewCache>,
}

impl<'a> QueryInput<'a> {
    fn leader(&self) -> Result<&LeaderView<'a>, ApiError> {
        self.leader.as_ref().map_err(Clone::clone)
    }
}
