//! Checks that a sidecar can share its primary service's network, and that this network is not taken away.

use std::sync::Arc;

use swarm_model::{Service, ServiceSpec, SpecError};

use super::Admission;
use crate::store::{Store, VolumeLocation};
use crate::views::{ApiError, lookup};

const MAX_LISTED_SERVICES: usize = 5;

impl Admission<'_> {
    /// Checks that the service can be a sidecar of its primary service, and that its own sidecars keep their network.
    pub(super) fn check_sidecars(
        &self,
        spec: &ServiceSpec,
        current: Option<&ServiceSpec>,
    ) -> Result<(), ApiError> {
        let container = &spec.task.container;
        if !container.has_gateway() || container.network_of.is_some() {
            check_has_no_sidecars(self.store, &spec.name, "change the network mode of")?;
        }
        let Some(name) = spec
            .primary_service()
            .filter(|name| current.and_then(ServiceSpec::primary_service) != Some(name))
        else {
            return Ok(());
        };
        let primary = lookup::service(self.store, name)?;
        // Joining the primary's network needs permission, as programs on its loopback interface trust every client.
        self.check_input_access(primary)?;
        let reject = |reason: String| Err(ApiError::Invalid(SpecError::Invalid { field: "network", reason }));
        if primary.spec.name != name {
            return reject(format!("use the full service name: service:{}", primary.spec.name));
        }
        if let Some(other) = primary.spec.primary_service() {
            return reject(format!(
                "service {name} is itself a sidecar of {other}; use service:{other} instead"
            ));
        }
        if primary.spec.task.container.host_network {
            return reject(format!("service {name} uses the host network; use --network host instead"));
        }
        if primary.spec.task.container.no_network {
            return reject(format!("cannot share the network of service {name}, which uses --network none"));
        }
        let (mode, sidecar_mode) = (primary.spec.mode, spec.mode);
        if mode.is_job() || mode.is_global() != sidecar_mode.is_global() {
            return reject(format!(
                "{name} is a {} service and {} is a {} service; to share a network namespace, both \
                 must be replicated or both global",
                mode.name(),
                spec.name,
                sidecar_mode.name()
            ));
        }
        match (self.store.volume_location(&primary.spec), self.store.volume_location(spec)) {
            (VolumeLocation::Node(primary_node), VolumeLocation::Node(sidecar_node))
                if primary_node != sidecar_node =>
            {
                reject(format!(
                    "service {name} has its data on {} and service {} on {}, but sharing a network \
                 namespace requires the same node; first run: swarmctl volume move VOLUME NODE",
                    self.hostname(primary_node),
                    spec.name,
                    self.hostname(sidecar_node)
                ))
            }
            _ => Ok(()),
        }
    }
}

pub(super) fn check_has_no_sidecars(store: &Store, name: &str, action: &str) -> Result<(), ApiError> {
    let sidecars: Vec<&Arc<Service>> =
        store.sidecars_of(name).filter(|sidecar| sidecar.spec.name != name).collect();
    if sidecars.is_empty() {
        return Ok(());
    }
    let names = |separator| {
        let names = sidecars.iter().take(MAX_LISTED_SERVICES).map(|sidecar| sidecar.spec.name.as_str());
        names.collect::<Vec<_>>().join(separator)
    };
    Err(ApiError::FailedPrecondition(format!(
        "cannot {action} service {name}: its network namespace is shared by sidecars ({}); first \
         run: swarmctl service rm {}",
        names(", "),
        names(" ")
    )))
}
