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
}

impl Preview {
    /// The first state format that stores previews.
    pub const FORMAT: u32 = 14;
    pub const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 60 * 60);

    pub fn stack_name(of: &str, name: &str) -> String {
        format!("{of}-{name}")
    }
}
