//! The OCI lifecycle hooks of a container. `launch/hooks.rs` runs them.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hook {
    pub path: String,
    /// With the program's own name first.
    #[serde(default)]
    pub args: Vec<String>,
    #[serde(default)]
    pub env: Vec<String>,
    /// In seconds.
    #[serde(default)]
    pub timeout: Option<u64>,
}

/// By the time at which they are run, as the OCI names it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Hooks {
    /// Before [`Self::create_runtime`]: its old name.
    pub prestart: Vec<Hook>,
    /// By the container's parent, once there are namespaces.
    pub create_runtime: Vec<Hook>,
    /// In the container's namespaces, before its root is the first process's.
    pub create_container: Vec<Hook>,
    /// In the container, before its command.
    pub start_container: Vec<Hook>,
    pub poststart: Vec<Hook>,
    pub poststop: Vec<Hook>,
}
