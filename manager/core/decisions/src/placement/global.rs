//! Determines which nodes run a task of a global service.

use swarm_model::{Availability, Node, NodeState, Service, SystemFields};

use super::PlanState;
use crate::observed::ObservedState;
use crate::orchestrator::{GlobalSlot, GlobalSlots};
use crate::store::Store;

impl PlanState {
    /// Returns the nodes that may have a task of the service. Empty unless the service is global.
    pub fn global_slots(&self, service: &Service, store: &Store, observed: &ObservedState) -> GlobalSlots {
        if !service.spec.mode.is_global() {
            return GlobalSlots::new();
        }
        // A sidecar must also meet the placement rules of its primary service.
        let primary = service.spec.primary_service().and_then(|name| store.service_by_name(name));
        let rules = [Some(service), primary.map(|primary| &**primary)];
        let place = |node: &Node| {
            let is_draining = match node.spec.availability {
                Availability::Active | Availability::Pause => observed.is_shutting_down(node.id),
                Availability::Drain | Availability::DrainWithData => true,
            };
            let accepts_task = observed.fleet.state(node.id) == NodeState::Ready
                && !observed.fleet.rejects_new_task(node.id, service.spec.keeps_data())
                && node.spec.availability == Availability::Active;
            let place = if accepts_task { GlobalSlot::Eligible } else { GlobalSlot::KeepOnly };
            let mut rules = rules.iter().flatten().map(|service| &service.spec.task.placement);
            let fits = !is_draining && rules.all(|rules| self.matches_rules(node.id, rules));
            fits.then_some((u32::from(node.index), place))
        };
        store.nodes().filter_map(|node| place(node)).collect()
    }

    pub fn desired_slots(&self, service: &Service, store: &Store, observed: &ObservedState) -> u32 {
        let has_task = |slot: &u32| store.tasks_of_slot(service.id, *slot).any(|task| task.is_live());
        let exists = |slot: &u32| store.tasks_of_slot(service.id, *slot).next().is_some();
        let stopped = service.spec.labels.stopped_slots().into_iter().filter(exists).count() as u32;
        service.spec.mode.slot_count().map(|it| it.saturating_sub(stopped)).unwrap_or_else(|| {
            let slots = self.global_slots(service, store, observed);
            let wanted =
                slots.iter().filter(|(slot, place)| **place == GlobalSlot::Eligible || has_task(slot));
            u32::try_from(wanted.count()).unwrap_or(u32::MAX)
        })
    }
}
