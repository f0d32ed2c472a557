//! The verification of a stack's backups, which restores them into a temporary copy of the stack.

use serde::{Deserialize, Serialize};

use crate::Timestamp;

const COPY_SUFFIX: &str = "--verify";

/// The result of a stack's last verification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    pub at: Timestamp,
    pub has_passed: bool,
    /// The volumes whose backups the copy's services have used. `None` after a failure, and before state format 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<std::collections::BTreeSet<String>>,
}

impl Verification {
    /// The copy is a preview with this name, so that it expires if its client dies.
    pub const PREVIEW_NAME: &str = COPY_SUFFIX.split_at(1).1;

    pub fn copy_of_stack(stack: &str) -> String {
        format!("{stack}{COPY_SUFFIX}")
    }

    /// Returns the name of the copy of an object that `stack` uses.
    pub fn copy_of_object(stack: &str, name: &str) -> String {
        match name.strip_prefix(stack).filter(|rest| rest.starts_with(['_', '.'])) {
            Some(rest) => format!("{stack}{COPY_SUFFIX}{rest}"),
            None => format!("{stack}{COPY_SUFFIX}.x.{name}"),
        }
    }

    /// Returns the stack of which `stack` is the copy.
    pub fn source_of(stack: &str) -> Option<&str> {
        stack.strip_suffix(COPY_SUFFIX)
    }
}
