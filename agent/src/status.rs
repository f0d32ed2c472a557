//! The status that a running agent publishes.

use swarm_agent_core::{Connection, Going};

/// How the agent does, for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentStatus {
    pub connection: Connection,
    /// Tasks of which anything is on this node.
    pub tasks: usize,
    /// It is about to go.
    pub going: Option<Going>,
}
