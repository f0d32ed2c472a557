//! Defaults that make a service with one replica behave like a Compose container. Explicit settings win.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::{Mount, MountKind, OnNodeLoss, ServiceMode, ServiceSpec, UpdateOrder};

use super::Stack;
use crate::yaml_node::Node;

/// Docker's first restart delay.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// Docker resets the restart delay after a run of this length.
const BACKOFF_RESET_TIME: Duration = Duration::from_secs(10);

impl Stack {
    /// Applies the defaults of a Compose container to services with one replica. Call it when the replica counts are final.
    pub fn apply_container_defaults(&mut self) {
        for (name, member) in &mut self.services {
            let (Some(source), true) = (self.mount_sources.get(name), has_fixed_count(&member.spec)) else {
                continue;
            };
            let mut other = member.spec.clone();
            let spec = if is_single_replica(&member.spec) { &mut member.spec } else { &mut other };
            apply_defaults(&source.node, spec);
            self.tasks_at_other_count.insert(other.name, other.task);
        }
        self.pin_bind_mount_readers();
    }

    /// Pins services with a read-only bind mount to their node, because another node would create an empty directory.
    /// Placement groups that store data are already pinned.
    fn pin_bind_mount_readers(&mut self) {
        let specs = self.services.values().map(|member| &member.spec);
        let with_data: BTreeSet<_> = specs
            .filter(|spec| spec.keeps_data())
            .filter_map(|spec| spec.task.placement.group.clone())
            .collect();
        for spec in self.services.values_mut().map(|member| &mut member.spec) {
            let is_created = |mount: &Mount| {
                matches!(mount.kind, MountKind::Bind { create: true, .. })
                    && Mount { read_only: false, ..mount.clone() }.holds_data()
            };
            if spec.task.placement.group.as_ref().is_some_and(|group| !with_data.contains(group))
                && spec.task.container.mounts.iter().any(is_created)
                && is_single_replica(spec)
                && spec.primary_service().is_none()
                && spec.update.order != Some(UpdateOrder::StartFirst)
                && spec.on_node_loss() == OnNodeLoss::Replace
            {
                spec.on_node_loss.get_or_insert(OnNodeLoss::Wait);
            }
        }
    }
}

/// Whether the service always has one replica. An autoscaled service may start with one, but does not keep that count.
fn is_single_replica(spec: &ServiceSpec) -> bool {
    spec.mode == (ServiceMode::Replicated { replicas: 1 }) && spec.autoscale.is_none()
}

/// Whether only the Compose files and the command line set the number of replicas.
pub(super) fn has_fixed_count(spec: &ServiceSpec) -> bool {
    matches!(spec.mode, ServiceMode::Replicated { .. }) && spec.autoscale.is_none()
}

/// Applies the defaults to one service. `node` is its Compose definition, whose keys are already applied to `spec`.
pub(super) fn apply_defaults(node: &Node, spec: &mut ServiceSpec) {
    let deploy = |key| node.get("deploy").and_then(|deploy| deploy.get(key));
    let restart_policy = deploy("restart_policy");
    if restart_policy.is_none() {
        spec.task.restart.delay = RESTART_DELAY;
        spec.task.restart.backoff_reset = Some(BACKOFF_RESET_TIME);
    }
    // Swarm's `restart_policy` and `update_config` both rely on unhealthy tasks being stopped.
    let is_swarm_service = restart_policy.is_some() || deploy("update_config").is_some();
    let is_set = |key| node.get("x-swarm").and_then(|options| options.get(key)).is_some();
    if !is_set("restart_in_place") {
        spec.task.restart.in_place = true;
    }
    if !is_set("keep_unhealthy") {
        spec.task.container.keep_unhealthy = !is_swarm_service;
    }
    // Stop first, so that e.g. a queue worker never runs twice. Ports and routes need start-first to stay up.
    if spec.ports.is_empty() && spec.routes.is_empty() && spec.primary_service().is_none() {
        spec.update.order.get_or_insert(UpdateOrder::StopFirst);
        spec.rollback.order.get_or_insert(UpdateOrder::StopFirst);
    }
}
