//! Keeps a service as an earlier release deployed it until its definition changes, so that an upgrade replaces no task.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{OnNodeLoss, STATE_FORMAT, ServiceSpec, UpdateOrder};

use super::DeploymentBuilder;

impl DeploymentBuilder<'_, '_> {
    /// Returns the spec of the earlier release, if `wanted` differs from it only by this release's translation of the
    /// file, by the number of replicas or by starting the service. Otherwise returns `wanted`.
    pub(super) fn keep_earlier_translation(&mut self, wanted: Arc<ServiceSpec>) -> Arc<ServiceSpec> {
        let name = &wanted.name;
        let (Some(format), Some(current)) = (self.recorded_format(name), self.store.service_by_name(name))
        else {
            return wanted;
        };
        let mut earlier = ServiceSpec::clone(&wanted);
        let ignored = earlier.translate_like_release(format);
        if format < 13 {
            drop_single_replica_policies(&mut earlier, &current.spec, &wanted);
        }
        let current = ServiceSpec { mode: earlier.mode, stopped: earlier.stopped, ..(*current.spec).clone() };
        if self.is_rollback || earlier != current {
            return wanted;
        }
        // The earlier release stored nothing about these settings, so they may also be new in the file.
        self.warnings.extend(ignored.iter().map(|setting| {
            format!(
                "service {name}: {setting} has no effect, because an earlier release deployed the service. It takes \
                 effect with the service's next change, or with: swarmctl up --force-recreate"
            )
        }));
        Arc::new(earlier)
    }

    /// Returns [`swarm_model::StackRevision::client_formats`] for a deployment by a client of `client_format`.
    pub fn client_formats(
        &self,
        services: &BTreeMap<String, Arc<ServiceSpec>>,
        client_format: u32,
    ) -> BTreeMap<String, u32> {
        let format_of = |(name, spec): (&String, &Arc<ServiceSpec>)| {
            let before = self.admission.store.service_by_name(name);
            let format = match before.is_some_and(|it| it.spec.task == spec.task) {
                true => self.recorded_format(name)?,
                false => client_format,
            };
            (format < STATE_FORMAT).then(|| (name.clone(), format))
        };
        services.iter().filter_map(format_of).collect()
    }

    fn recorded_format(&self, service: &str) -> Option<u32> {
        self.store.stack(&self.stack)?.current_revision()?.client_formats.get(service).copied()
    }
}

/// Removes the policies that `swarmctl up` sets by itself since format 13. A file could set them before, so only the
/// `current` spec shows whether they are defaults.
fn drop_single_replica_policies(earlier: &mut ServiceSpec, current: &ServiceSpec, wanted: &ServiceSpec) {
    earlier.update.order.take_if(|it| *it == UpdateOrder::StopFirst && current.update.order.is_none());
    earlier.rollback.order.take_if(|it| *it == UpdateOrder::StopFirst && current.rollback.order.is_none());
    let is_default = wanted.task.placement.group.is_some() && current.on_node_loss.is_none();
    earlier.on_node_loss.take_if(|it| *it == OnNodeLoss::Wait && is_default);
}
