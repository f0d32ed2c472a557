//! Guests: services whose tasks have no network of their own, but that of another service's task, their carrier. They are where that is,
//! and it is where they have data.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{DesiredState, NodeId, Service, ServiceId, ServiceSpec, Task};

use super::Store;

impl Store {
    /// Services whose tasks are guests of this one's, or may become so again by themselves.
    pub fn guests_of<'a>(&'a self, carrier: &'a str) -> impl Iterator<Item = &'a Arc<Service>> {
        let services = self.guests_in_any_revision(carrier).filter_map(|id| self.service(id));
        let is_guest = move |spec: &Arc<ServiceSpec>| spec.carrier() == Some(carrier);
        services.filter(move |service| service.specs_in_force().any(is_guest))
    }

    /// Also those that are being updated to something else: tasks of theirs may still be.
    pub fn guests_in_any_revision(&self, carrier: &str) -> impl Iterator<Item = ServiceId> {
        self.indexes.guests_of(carrier)
    }

    /// All others that have to be where a service of this spec is.
    pub fn company<'a>(&'a self, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a Arc<Service>> {
        let carrier = spec.carrier().and_then(|name| self.service_called(name));
        let guests = self.guests_of(spec.carrier().unwrap_or(&spec.name));
        carrier.into_iter().chain(guests).filter(|service| service.spec.name != spec.name)
    }

    /// The task whose network one of the slot is to share; `None`: there is none, or it has no node.
    pub fn carrier(&self, spec: &ServiceSpec, slot: u32) -> Option<&Arc<Task>> {
        let service = self.service_called(spec.carrier()?)?;
        let slot = self.carrying_slot(service, slot)?;
        let placed = |task: &&Arc<Task>| task.is_live() && task.node.is_some();
        // While its replacement comes up, the one before serves.
        self.tasks_of_slot(service.id, slot).filter(placed).min_by_key(|task| (task.created_at, task.id))
    }

    /// The ports that the service's tasks may inherit. A sidecar may be the listener on a port of its primary service.
    pub fn checked_ports(&self, spec: &ServiceSpec) -> BTreeSet<u16> {
        let primary = spec.carrier().and_then(|name| self.service_called(name));
        match primary.map(|primary| &primary.spec) {
            _ if !spec.checks_ports() => BTreeSet::new(),
            None => spec.watched_ports(),
            Some(primary) => {
                let is_relayed =
                    |port: &u16| primary.ports.iter().any(|it| it.proxy_protocol && it.target == *port);
                let ports = primary.watched_ports().into_iter();
                ports.filter(|port| primary.checks_ports() && !is_relayed(port)).collect()
            }
        }
    }

    /// The one with the same number. Those that the carrier does not have go round.
    fn carrying_slot(&self, carrier: &Service, slot: u32) -> Option<u32> {
        let is_kept = |task: &&Arc<Task>| task.desired < DesiredState::Remove;
        if carrier.spec.mode.is_global() || self.tasks_of_slot(carrier.id, slot).any(|it| is_kept(&it)) {
            return Some(slot);
        }
        let slots: BTreeSet<u32> =
            self.tasks_of_service(carrier.id).filter(is_kept).map(|task| task.slot).collect();
        let place = usize::try_from(slot).ok()?.checked_sub(1)?.checked_rem(slots.len())?;
        slots.into_iter().nth(place)
    }

    /// The node that has data of the slot's guests: its own tasks run there or nowhere.
    pub fn guests_node(&self, service: &Service, slot: u32) -> Option<NodeId> {
        self.guests_of(&service.spec.name).find_map(|guest| {
            // With one task they all are its guests.
            let others = guest.data.keys().copied().filter(|_| service.replicas() == 1);
            [slot].into_iter().chain(others).find_map(|slot| self.data_node(guest, guest.revision, slot))
        })
    }

    /// Whether what they keep is lost to guests of the service while its task is elsewhere.
    pub fn carries_data(&self, service: &ServiceSpec) -> bool {
        self.guests_of(&service.name).any(|guest| guest.spec.keeps_data() || guest.spec.is_fenced())
    }
}
