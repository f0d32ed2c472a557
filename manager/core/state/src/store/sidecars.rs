//! Lookups for sidecars: services whose tasks share the network namespace of a primary service's tasks. A sidecar runs
//! on the node of its primary task, and the primary task runs where its sidecars have data.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{DesiredState, NodeId, Service, ServiceId, ServiceSpec, Task};

use super::Store;

impl Store {
    /// Returns the sidecars of service `primary`, including those that an automatic rollback may make one again.
    pub fn sidecars_of<'a>(&'a self, primary: &'a str) -> impl Iterator<Item = &'a Arc<Service>> {
        let services = self.sidecars_in_any_revision(primary).filter_map(|id| self.service(id));
        let is_sidecar = move |spec: &Arc<ServiceSpec>| spec.primary_service() == Some(primary);
        services.filter(move |service| service.active_specs().any(is_sidecar))
    }

    /// Returns the services that are a sidecar of `primary` in any revision, as old tasks may still run.
    pub fn sidecars_in_any_revision(&self, primary: &str) -> impl Iterator<Item = ServiceId> {
        self.indexes.sidecars_by_primary.get(primary).into_iter().flatten().copied()
    }

    /// Returns the other services that must run on the same node as this spec: its primary service and the sidecars.
    pub fn colocated_services<'a>(&'a self, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a Arc<Service>> {
        let primary = spec.primary_service().and_then(|name| self.service_by_name(name));
        let sidecars = self.sidecars_of(spec.primary_service().unwrap_or(&spec.name));
        primary.into_iter().chain(sidecars).filter(|service| service.spec.name != spec.name)
    }

    /// Returns the task whose network namespace a sidecar slot must share, or `None` if none is placed and active.
    pub fn primary_task(&self, spec: &ServiceSpec, slot: u32) -> Option<&Arc<Task>> {
        let service = self.service_by_name(spec.primary_service()?)?;
        let slot = self.primary_slot(service, slot)?;
        let placed = |task: &&Arc<Task>| task.is_live() && task.node.is_some();
        // Choose the oldest task, because it serves while its replacement starts.
        self.tasks_of_slot(service.id, slot).filter(placed).min_by_key(|task| (task.created_at, task.id))
    }

    /// Returns the ports that may be checked for a task's readiness. For a sidecar, these are its primary service's.
    pub fn readiness_ports(&self, spec: &ServiceSpec) -> BTreeSet<u16> {
        let primary = spec.primary_service().and_then(|name| self.service_by_name(name));
        let watched = |spec: &ServiceSpec| &spec.watched_ports() | &self.auth_ports(&spec.name);
        match primary.map(|primary| &primary.spec) {
            _ if !spec.checks_ports() => BTreeSet::new(),
            None => watched(spec),
            Some(primary) => {
                let is_relayed =
                    |port: &u16| primary.ports.iter().any(|it| it.proxy_protocol && it.target == *port);
                let ports = watched(primary).into_iter();
                ports.filter(|port| primary.checks_ports() && !is_relayed(port)).collect()
            }
        }
    }

    /// Returns the primary service's slot with the same number. Sidecar slots without a match are assigned round-robin.
    fn primary_slot(&self, primary: &Service, slot: u32) -> Option<u32> {
        let is_kept = |task: &&Arc<Task>| task.desired < DesiredState::Remove;
        if primary.spec.mode.is_global() || self.tasks_of_slot(primary.id, slot).any(|it| is_kept(&it)) {
            return Some(slot);
        }
        let slots: BTreeSet<u32> =
            self.tasks_of_service(primary.id).filter(is_kept).map(|task| task.slot).collect();
        let position = usize::try_from(slot).ok()?.checked_sub(1)?.checked_rem(slots.len())?;
        slots.into_iter().nth(position)
    }

    /// Returns the node on which the slot's sidecars have data. The slot's tasks can run only on that node.
    pub fn sidecar_data_node(&self, service: &Service, slot: u32) -> Option<NodeId> {
        self.sidecars_of(&service.spec.name).find_map(|sidecar| {
            // With a single replica, all sidecar slots belong to that replica.
            let others = sidecar.data.keys().copied().filter(|_| service.replicas() == 1);
            [slot].into_iter().chain(others).find_map(|slot| self.data_node(sidecar, sidecar.revision, slot))
        })
    }

    /// Whether a sidecar of the service has data that becomes unavailable if the primary task runs on another node.
    pub fn has_sidecar_data(&self, service: &ServiceSpec) -> bool {
        self.sidecars_of(&service.name).any(|sidecar| sidecar.spec.keeps_data() || sidecar.spec.is_fenced())
    }
}
