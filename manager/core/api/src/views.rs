//! Objects and errors as operators see them, and the lookup of objects by name or id.

mod error;
mod leader_view;
pub mod lookup;
mod metrics_endpoint;
mod objects;
mod scoped_changes;
pub(crate) mod wording;

pub use error::{ApiError, ResourceKind};
pub use leader_view::LeaderView;
pub(crate) use metrics_endpoint::MetricsEndpoint;
pub use objects::*;
pub use scoped_changes::ScopedChanges;
