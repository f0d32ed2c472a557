//! Previews: temporary copies of a stack, which the managers remove with all their data when they expire.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preview {
    /// The name of the previewed stack, which need not exist.
    pub of: String,
    /// The preview's own name, e.g. `pr-42`. Its stack is named `OF-NAME`.
    pub name: String,
    pub expires_at: Timestamp,
    /// Set from a recovery of the cluster until the next renewal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoredPreview>,
}

/// A recovered state may lack a renewal, so such a preview is only stopped at its expiry, and keeps its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoredPreview {
    Live,
    Expired,
}

impl Preview {
    /// The minimum lifetime that a preview has left after a recovery of the cluster.
    pub const TTL_AFTER_RECOVERY: Duration = Duration::from_hours(72);
    pub const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 60 * 60);

    pub fn stack_name(of: &str, name: &str) -> String {
        format!("{of}-{name}")
    }
}
