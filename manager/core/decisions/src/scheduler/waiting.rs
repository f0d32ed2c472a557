//! Tracks rejected requests, and retries one only when its task fits on a node that has changed. A full cluster
//! therefore costs almost nothing, however many tasks wait.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{NodeId, Placement, Resources, ServiceId};

use super::choose_nodes::FitCriteria;
use super::constraint_classes::matches_placement;
use super::nodes::{Footprint, NodeTable};
use super::task_locations::TaskLocations;
use super::{LookupMap, PlacementRequest};

/// The last rejected request for each service, revision and required node.
#[derive(Debug, Default)]
pub(super) struct WaitingRequests(BTreeMap<(ServiceId, u64, Option<NodeId>), WaitingRequest>);

#[derive(Debug)]
struct WaitingRequest {
    placement: Placement,
    footprint: Footprint,
}

impl WaitingRequests {
    pub(super) fn record(&mut self, request: &PlacementRequest<'_>) {
        let (placement, footprint) = (request.placement.clone(), request.footprint());
        let key = (request.service, request.revision, request.required_node);
        self.0.insert(key, WaitingRequest { placement, footprint });
    }

    pub(super) fn forget(&mut self, service: ServiceId) {
        let first = (service, 0, None);
        while let Some((key, _)) =
            self.0.range(first..).next().filter(|((waiting, _, _), _)| *waiting == service)
        {
            let key = *key;
            self.0.remove(&key);
        }
    }

    /// Returns the services with a task that fits on a node that has gained capacity since the last call.
    pub(super) fn take_retryable(
        &self,
        nodes: &mut NodeTable,
        services: &LookupMap<ServiceId, TaskLocations>,
    ) -> BTreeSet<ServiceId> {
        let freed = nodes.take_freed_nodes();
        if self.0.is_empty() || freed.is_empty() {
            return BTreeSet::new();
        }
        let max_free = freed.iter().fold(Resources::default(), |max_free, node| {
            let free = nodes.entry_at(*node).free_machine_resources();
            Resources {
                cpu_nanos: max_free.cpu_nanos.max(free.cpu_nanos),
                memory_bytes: max_free.memory_bytes.max(free.memory_bytes),
            }
        });
        let fits = |required_node: Option<NodeId>, request: &WaitingRequest| {
            let WaitingRequest { placement, footprint } = request;
            let criteria = FitCriteria::new(placement, footprint);
            let locations = services.get(&footprint.service);
            footprint.reservations.fits_in(max_free)
                && freed.iter().any(|node| {
                    let host = nodes.entry_at(*node);
                    let on_node = locations.map(|locations| locations.counts_on(*node)).unwrap_or_default();
                    let fits = match required_node {
                        Some(required_node) => {
                            required_node == host.id && criteria.fits_with_data(host, on_node)
                        }
                        None => criteria.fits(host, on_node),
                    };
                    fits && host.node.as_ref().is_some_and(|node| matches_placement(placement, node))
                })
        };
        let waiting = self.0.iter().filter(|((_, _, required_node), request)| fits(*required_node, request));
        waiting.map(|((service, _, _), _)| *service).collect()
    }
}
