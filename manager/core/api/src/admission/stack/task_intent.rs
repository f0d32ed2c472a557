//! What a client wants a deployment to do with existing tasks. `TaskIntent` in `stacks.proto` describes each field.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::RestartPolicy;

#[derive(Debug, Clone, Default)]
pub struct TaskIntent {
    pub recreate: BTreeSet<String>,
    pub renew_anonymous_volumes: BTreeSet<String>,
    pub no_recreate: bool,
    pub no_start: bool,
    pub allows_second_writer: bool,
    pub replaces_docker: bool,
    pub exited: ExitedPolicy,
    pub other_count_defaults: BTreeMap<String, CountDefaults>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ExitedPolicy {
    #[default]
    Keep,
    Rerun,
    Start,
}

/// The settings whose defaults differ between one replica and several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CountDefaults {
    pub restart: RestartPolicy,
    pub keep_unhealthy: bool,
}
