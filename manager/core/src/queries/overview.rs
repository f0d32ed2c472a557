//! The cluster at a glance.

use swarm_model::{ObjectKind, Timestamp};

use super::{Query, QueryInput};
use crate::overview::{Explanation, OverviewView};
use crate::views::{ApiError, lookup};

/// What is wrong, why, and what to type. `None` where it is as it was when that was last answered.
#[derive(Debug, Clone, Default)]
pub struct GetOverview {
    /// A service, to learn on which nodes its tasks are.
    pub service: Option<String>,
    /// [`OverviewView::changed_at`] of the last answer.
    pub known: Option<Timestamp>,
}

impl Query for GetOverview {
    type Answer = Option<OverviewView>;

    fn answer(self, input: &QueryInput<'_>) -> Result<Option<OverviewView>, ApiError> {
        input.leader()?;
        let service = self.service.map(|query| lookup::service(input.store, &query)).transpose()?;
        Ok(input.overview.and_then(|overview| overview.show(self.known, service.map(|service| service.id))))
    }
}

/// The whole story of one object.
#[derive(Debug, Clone)]
pub struct Explain {
    /// Also `service.slot`, for a task.
    pub object: String,
    /// `None`: whatever is called so.
    pub kind: Option<ObjectKind>,
}

impl Query for Explain {
    type Answer = Explanation;

    fn answer(self, input: &QueryInput<'_>) -> Result<Explanation, ApiError> {
        let view = input.leader()?;
        let overview = input.overview.ok_or(ApiError::NotLeader { leader: None })?;
        overview.explain(view, &self.object, self.kind)
    }
}
