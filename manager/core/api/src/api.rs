//! The typed, in-process operations of a manager, which every API transport calls.
//!
//! Each operation is a type with an associated response type. A [`Command`] changes the replicated state and a
//! [`Query`] reads it. An [`ApiError`] carries a message for the operator.

pub use crate::admission::{AnyCommand, Command};
pub use crate::admission::{
    access_volume::*, adoption::*, autoscale::WakeService, backup::*, canary::*, certificates::*, cluster::*,
    file::*, hold::*, image::*, move_volume::*, network::*, node::*, operator::*, rebuild::*, relocate::*,
    remove_volume::*, restore_run::*, restore_volume::*, rollback::*, service::*, stack::*, task_access::*,
    transient_mount::*, volume::*, volume_directory::*,
};
pub use crate::observed::node_health::ReportFreshness;
pub use crate::observed::raft_membership::ManagerStatus;
pub use crate::overview::{
    Activity, CapacityReport, ClusterOverview, ExcludedNodes, Explanation, Fact, NodeCapacity, NodeOverview,
    OverviewView, Problem, Remedy, ServiceOverview, ServiceSize, ServiceSummary, ServiceUsage, SiteOutage,
    SlotState, Subject,
};
pub use crate::placement::{DrainData, DrainOutcome, RestorePlan, StackVolumeCounts};
pub use crate::queries::*;
pub use crate::store::{EventQuery, QueryStart, StateCapture};
pub use crate::views::*;

#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "queued briefly and never stored")]
pub enum Request {
    Command(AnyCommand),
    Query {
        query: AnyQuery,
        /// Whether any manager, not only the leader, can serve the query ([`Query::ANY_MANAGER_SERVES`]).
        is_replicated: bool,
    },
    /// Reads this manager's local state immediately, even without a leader. The read is not linearizable.
    LocalState,
}

impl Request {
    pub fn command(command: impl Command) -> Self {
        Self::Command(command.into())
    }

    pub fn query<Q: Query>(query: Q) -> Self {
        Self::Query { query: query.into(), is_replicated: Q::ANY_MANAGER_SERVES }
    }
}
