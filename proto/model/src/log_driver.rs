//! Where a container's output is forwarded.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A logging driver and its options, with Docker's names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogDriver {
    pub name: String,
    pub options: BTreeMap<String, String>,
}
