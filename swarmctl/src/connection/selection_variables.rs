//! The environment variables that select a cluster.

/// `SWARM_HOST` takes precedence over `SWARMCTL_CONTEXT`.
pub const HOST_ENV_VAR: &str = "SWARM_HOST";
pub const CONTEXT_ENV_VAR: &str = "SWARMCTL_CONTEXT";
