//! The services that `docker run` creates, and the settings that change without a new task.
//!
//! These *live settings* are not versioned: the store copies them into every revision, so all revisions still produce the
//! same tasks, and the agent applies them to the running container. The replicas of exact mode change in the same way, but
//! only in an update that raises [`SystemFields::live_changes`].

use crate::{Assignment, BridgeState, Limits, ServiceMode, ServiceSpec, Stack, SystemFields};

/// Whether a container is on Docker's `bridge` network, which stands for the gateway network. Without a stated value, a
/// container is on `bridge` only if it has no other network.
pub fn is_on_bridge(stated: Option<BridgeState>, has_networks: bool) -> bool {
    stated.map_or(!has_networks, |it| it == BridgeState::Connected)
}

impl ServiceSpec {
    /// Whether this is a [container](crate::ServiceKind::Container) that still has the single task that `docker run`
    /// gave it. An operator can change that, e.g. by scaling.
    pub fn is_standalone(&self) -> bool {
        self.labels.docker_container().is_some()
            && !self.labels.contains_key(Stack::LABEL)
            && self.mode == (ServiceMode::Replicated { replicas: 1 })
            && self.task.restart.in_place
    }

    /// Returns this spec with the live settings of `other`: the cgroup limits, the restart policy and the networks.
    pub fn with_live_settings_of(&self, other: &Self) -> Self {
        let mut spec = self.clone();
        spec.task.limits = Limits { disk_bytes: self.task.limits.disk_bytes, ..other.task.limits };
        spec.task.restart.clone_from(&other.task.restart);
        spec.task.container.copy_live_options(&other.task.container);
        spec
    }

    /// Whether both specs are of a standalone container, and their task specs differ in live settings at most.
    pub fn changes_live_to(&self, next: &Self) -> bool {
        self.is_standalone() && next.is_standalone() && self.with_live_settings_of(next).task == next.task
    }

    /// Whether `next` requests a live change of the replicas, and contains nothing that needs a revision.
    pub fn changes_replicas_live_to(&self, next: &Self) -> bool {
        next.labels.live_changes() > self.labels.live_changes()
            && [self, next].iter().all(|it| it.labels.has_containers() && it.keeps_identity())
            && self.labels.kept_revision() == next.labels.kept_revision()
            && Self { labels: next.labels.clone(), stopped: next.stopped, ..self.with_live_settings_of(next) }
                == *next
    }
}

impl Assignment {
    pub fn has_live_settings(&self) -> bool {
        self.settings_version > 0 || self.service_labels.has_containers()
    }

    /// Whether the task may connect to external hosts even if all its networks are internal.
    pub fn is_on_bridge(&self) -> bool {
        is_on_bridge(self.service_labels.bridge(), !self.networks.is_empty())
    }
}
