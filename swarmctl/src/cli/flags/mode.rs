//! The service mode: replicated, global, replicated job or global job.

use clap::ValueEnum;
use swarm_proto::v1;
use v1::service_mode::{Global, GlobalJob, Mode as Wire, Replicated, ReplicatedJob};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Run as many tasks as --replicas sets
    Replicated,
    /// Run one task on each eligible node
    Global,
    /// Run until --replicas tasks have succeeded
    ReplicatedJob,
    /// Run until one task has succeeded on each eligible node
    GlobalJob,
}

impl Mode {
    pub fn to_proto(self) -> v1::ServiceMode {
        let mode = match self {
            Self::Replicated => Wire::Replicated(Replicated { replicas: 1 }),
            Self::Global => Wire::Global(Global {}),
            Self::ReplicatedJob => {
                Wire::ReplicatedJob(ReplicatedJob { total_completions: 1, max_concurrent: 0 })
            }
            Self::GlobalJob => Wire::GlobalJob(GlobalJob {}),
        };
        v1::ServiceMode { mode: Some(mode) }
    }

    pub fn from_spec(spec: &v1::ServiceSpec) -> Self {
        match spec.mode.and_then(|mode| mode.mode) {
            None | Some(Wire::Replicated(_)) => Self::Replicated,
            Some(Wire::Global(_)) => Self::Global,
            Some(Wire::ReplicatedJob(_)) => Self::ReplicatedJob,
            Some(Wire::GlobalJob(_)) => Self::GlobalJob,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Replicated => "replicated",
            Self::Global => "global",
            Self::ReplicatedJob => "replicated-job",
            Self::GlobalJob => "global-job",
        }
    }

    pub fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob | Self::GlobalJob)
    }
}

/// Sets the replica count. For a global service this changes the mode, which the managers reject.
pub fn scale(spec: &mut v1::ServiceSpec, replicas: u32) {
    let mode = match spec.mode.and_then(|mode| mode.mode) {
        Some(Wire::ReplicatedJob(job)) => {
            Wire::ReplicatedJob(ReplicatedJob { total_completions: replicas, ..job })
        }
        _ => Wire::Replicated(Replicated { replicas }),
    };
    spec.mode = Some(v1::ServiceMode { mode: Some(mode) });
}

pub fn limit_concurrency(spec: &mut v1::ServiceSpec, max_concurrent: u32) {
    if let Some(v1::ServiceMode { mode: Some(Wire::ReplicatedJob(job)) }) = &mut spec.mode {
        job.max_concurrent = max_concurrent;
    }
}
