//! The scheduler's table of nodes and their used resources. It is independent of services, constraints and ranks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    Availability, GenericDemand, GenericSupply, HostPort, Node, NodeId, NodeState, Resources, ServiceId,
    Timestamp,
};

use super::NodeStatus;
use super::hash_map::LookupMap;
use super::memory::{MemoryCharge, MemoryLoad, Peak};
use super::task_locations::TaskCounts;

pub(super) use super::task_locations::NodeSlot;

/// The maximum number of tasks that a node starts at once. It is about one CPU-second of work, so the agent stays
/// responsive, and enough to keep a large node busy.
const MAX_STARTING_TASKS: u32 = 64;

#[derive(Debug, Default, Clone)]
pub(super) struct NodeTable {
    hosts: Vec<NodeEntry>,
    vacant_slots: Vec<NodeSlot>,
    slots: LookupMap<NodeId, NodeSlot>,
    generation: u64,
    freed_nodes: BTreeSet<NodeSlot>,
}

#[derive(Debug, Clone)]
pub(super) struct NodeEntry {
    pub(super) id: NodeId,
    /// The node's record, or `None` if the node has recorded tasks but is not currently a member.
    pub(super) node: Option<Arc<Node>>,
    pub(super) state: NodeState,
    /// The reason why the node accepts no new tasks although it is ready.
    pub(super) pressure_reason: Option<String>,
    /// Whether the disk is full. Only tasks whose data is on the node may then start.
    pub(super) is_disk_full: bool,
    /// The time at which the node last recovered from being down.
    pub(super) returned_at: Option<Timestamp>,
    pub(super) schedulability: Schedulability,
    pub(super) capacity: Resources,
    pub(super) memory: MemoryLoad,
    /// Free resources that only this service may take.
    held: Option<Box<(ServiceId, Resources)>>,
    pub(super) reserved: Resources,
    pub(super) task_count: u32,
    /// The number of the node's tasks that are not running yet.
    pub(super) starting_count: u32,
    /// Whether the node has no address for another task. Reset when one of its tasks is released.
    pub(super) out_of_addresses: bool,
    /// The host ports in use. A port appears twice only if a caller wrongly assigned it to two tasks.
    ports: Vec<HostPort>,
    /// The reserved generic resources by kind. Entries may remain at 0. [`GenericDemand::ALL`] exceeds any node's supply.
    generic_reserved: BTreeMap<String, u128>,
}

/// Whether a node accepts new tasks and keeps its existing tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Schedulability {
    Schedulable,
    /// The node keeps its tasks but gets no new ones: it is paused, under pressure, or yet to report to a new leader.
    KeepOnly,
    /// The node's tasks are about to be replaced elsewhere, so they do not count for spreading.
    Leaving,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Footprint {
    pub(super) service: ServiceId,
    pub(super) reservations: Resources,
    pub(super) host_ports: Box<[HostPort]>,
    pub(super) generic_resources: BTreeMap<String, GenericDemand>,
}

impl NodeTable {
    /// Returns a counter that rises when a node's record changes, so that cached constraint matches can expire.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the nodes that may have gained capacity since the last call.
    pub(super) fn take_freed_nodes(&mut self) -> BTreeSet<NodeSlot> {
        std::mem::take(&mut self.freed_nodes)
    }

    /// Returns the size of the table, including vacant slots.
    pub(super) fn slot_count(&self) -> u32 {
        u32::try_from(self.hosts.len()).expect("fewer nodes than 2^32")
    }

    pub(super) fn entry_at(&self, slot: NodeSlot) -> &NodeEntry {
        &self.hosts[slot.index()]
    }

    pub(super) fn find_slot(&self, id: NodeId) -> Option<NodeSlot> {
        self.slots.get(&id).copied()
    }

    pub(super) fn find(&self, id: NodeId) -> Option<&NodeEntry> {
        self.find_slot(id).map(|slot| self.entry_at(slot))
    }

    /// Returns all cluster members, in slot order.
    pub(super) fn members(&self) -> impl Iterator<Item = (NodeSlot, &NodeEntry)> {
        (0..).map(NodeSlot).zip(&self.hosts).filter(|(_, host)| host.node.is_some())
    }

    pub(super) fn ensure_slot(&mut self, id: NodeId) -> NodeSlot {
        if let Some(slot) = self.slots.get(&id) {
            return *slot;
        }
        let slot = self.vacant_slots.pop().unwrap_or_else(|| {
            let slot = NodeSlot(self.slot_count());
            self.hosts.push(NodeEntry::placeholder(id));
            slot
        });
        self.hosts[slot.index()] = NodeEntry::placeholder(id);
        self.slots.insert(id, slot);
        slot
    }

    pub(super) fn upsert(&mut self, node: &Arc<Node>, status: NodeStatus<'_>) {
        let NodeStatus { state, since, pressure_reason, is_disk_full } = status;
        let slot = self.ensure_slot(node.id);
        let host = &mut self.hosts[slot.index()];
        let same = host.node.as_ref().is_some_and(|old| Arc::ptr_eq(old, node) || old == node);
        if same
            && (host.state, host.pressure_reason.as_deref(), host.is_disk_full)
                == (state, pressure_reason, is_disk_full)
        {
            return;
        }
        if host.state == NodeState::Down && state != NodeState::Down {
            host.returned_at = Some(since);
        }
        host.state = state;
        host.pressure_reason = pressure_reason.map(str::to_owned);
        host.is_disk_full = is_disk_full;
        host.schedulability =
            Schedulability::for_node(node, state, pressure_reason.is_some() || is_disk_full);
        host.capacity = node.engine.capacity();
        host.node = Some(Arc::clone(node));
        self.generation += u64::from(!same);
        self.freed_nodes.insert(slot);
    }

    /// Marks a node as removed. Its slot is freed once its last task is released.
    pub(super) fn remove(&mut self, id: NodeId) {
        let Some(slot) = self.find_slot(id) else { return };
        let host = &mut self.hosts[slot.index()];
        host.node = None;
        (host.state, host.returned_at) = (NodeState::Unknown, None);
        host.schedulability = Schedulability::Leaving;
        host.capacity = Resources::default();
        self.generation += 1;
        self.vacate_if_empty(slot);
    }

    /// Reserves the resources of a task, and counts the task as starting.
    pub(super) fn reserve_for_task(&mut self, slot: NodeSlot, footprint: &Footprint) {
        let host = &mut self.hosts[slot.index()];
        host.task_count += 1;
        host.starting_count += 1;
        host.reserved = host.reserved.saturating_add(footprint.reservations);
        host.ports.extend_from_slice(&footprint.host_ports);
        for (kind, demand) in &footprint.generic_resources {
            let reserved = host.generic_reserved.entry(kind.clone()).or_default();
            *reserved += u128::from(demand.0);
        }
    }

    /// Records that a starting task is running, so that another task may start.
    pub(super) fn mark_started(&mut self, slot: NodeSlot) {
        let host = &mut self.hosts[slot.index()];
        // No task waits for this start unless the limit could have stopped a service.
        if !host.may_start(host.starting_count) {
            self.freed_nodes.insert(slot);
        }
        host.starting_count -= 1;
    }

    pub(super) fn release(&mut self, slot: NodeSlot, footprint: &Footprint) {
        self.hosts[slot.index()].release(footprint);
        self.freed_nodes.insert(slot);
        self.vacate_if_empty(slot);
    }

    pub(super) fn memory_mut(&mut self, slot: NodeSlot) -> &mut MemoryLoad {
        &mut self.hosts[slot.index()].memory
    }

    /// Updates the node's expected memory after a service's task counts have changed.
    pub(super) fn charge_memory(
        &mut self,
        slot: NodeSlot,
        [before, after]: [TaskCounts; 2],
        peak: Option<Peak>,
    ) {
        self.memory_mut(slot).replace_charge(MemoryCharge::new(before, peak), MemoryCharge::new(after, peak));
    }

    pub(super) fn set_held(&mut self, id: NodeId, held: Option<(ServiceId, Resources)>) {
        let Some(slot) = self.find_slot(id) else { return };
        self.hosts[slot.index()].held = held.map(Box::new);
        self.freed_nodes.insert(slot);
    }

    pub(super) fn mark_out_of_addresses(&mut self, slot: NodeSlot) {
        self.hosts[slot.index()].out_of_addresses = true;
    }

    fn vacate_if_empty(&mut self, slot: NodeSlot) {
        let host = &self.hosts[slot.index()];
        if host.node.is_none() && host.task_count == 0 {
            self.slots.remove(&host.id);
            self.vacant_slots.push(slot);
        }
    }
}

impl NodeEntry {
    fn placeholder(id: NodeId) -> Self {
        Self {
            id,
            node: None,
            state: NodeState::Unknown,
            pressure_reason: None,
            is_disk_full: false,
            returned_at: None,
            schedulability: Schedulability::Leaving,
            capacity: Resources::default(),
            memory: MemoryLoad::default(),
            held: None,
            reserved: Resources::default(),
            task_count: 0,
            starting_count: 0,
            out_of_addresses: false,
            ports: Vec::new(),
            generic_reserved: BTreeMap::new(),
        }
    }

    pub(super) fn release(&mut self, footprint: &Footprint) {
        self.task_count -= 1;
        self.out_of_addresses = false;
        self.reserved = self.reserved.saturating_sub(footprint.reservations);
        for port in &footprint.host_ports {
            if let Some(at) = self.ports.iter().position(|held| held == port) {
                self.ports.swap_remove(at);
            }
        }
        for (kind, demand) in &footprint.generic_resources {
            if let Some(reserved) = self.generic_reserved.get_mut(kind) {
                *reserved -= u128::from(demand.0);
            }
        }
    }

    pub(super) fn free_resources(&self) -> Resources {
        self.capacity.saturating_sub(self.reserved)
    }

    pub(super) fn free_machine_resources(&self) -> Resources {
        self.node.as_ref().map(|node| node.engine.resources).unwrap_or_default().saturating_sub(self.reserved)
    }

    #[inline]
    pub(super) fn resources_free_for(&self, service: ServiceId) -> Resources {
        let free = self.free_resources();
        match self.held.as_deref() {
            Some((holder, held)) if *holder != service => free.saturating_sub(*held),
            Some(_) | None => free,
        }
    }

    pub(super) fn expected_bytes(&self, typical_bytes: u64) -> u64 {
        self.reserved.memory_bytes.saturating_add(self.memory.bytes(typical_bytes))
    }

    pub(super) fn accepts_tasks_with_data(&self) -> bool {
        let keeps = |node: &Arc<Node>| match node.spec.availability {
            Availability::DrainWithData => true,
            Availability::Active => self.is_disk_full,
            Availability::Pause | Availability::Drain => false,
        };
        self.schedulability == Schedulability::Schedulable
            || self.state == NodeState::Ready
                && self.pressure_reason.is_none()
                && self.node.as_ref().is_some_and(keeps)
    }

    pub(super) fn free_generic_units(&self, kind: &str) -> u64 {
        let reserved = self.generic_reserved.get(kind).copied().unwrap_or_default();
        self.generic_supply(kind).saturating_sub(u64::try_from(reserved).unwrap_or(u64::MAX))
    }

    pub(super) fn reserved_generics(&self) -> BTreeMap<String, u64> {
        let reserved = |(kind, amount): (&String, &u128)| match u64::try_from(*amount) {
            Ok(amount) if amount < GenericDemand::ALL.0 => (kind.clone(), amount),
            Ok(_) | Err(_) => (kind.clone(), self.generic_supply(kind)),
        };
        self.generic_reserved.iter().map(reserved).collect()
    }

    pub(super) fn needed_generic_units(&self, kind: &str, demand: GenericDemand) -> u64 {
        demand.units_for(self.generic_supply(kind))
    }

    fn generic_supply(&self, kind: &str) -> u64 {
        let supply = self.node.as_ref().and_then(|node| node.engine.generic_resources.get(kind));
        supply.map_or(0, GenericSupply::amount)
    }

    pub(super) fn uses_port(&self, port: HostPort) -> bool {
        self.ports.contains(&port)
    }

    /// Whether a service with `starting` tasks starting on this node may start another. A service may use at most about
    /// half of the remaining start limit, and always one start, so that it cannot block other services.
    pub(super) fn may_start(&self, starting: u32) -> bool {
        starting < MAX_STARTING_TASKS.saturating_sub(self.starting_count).max(1)
    }
}

impl Schedulability {
    fn for_node(node: &Node, state: NodeState, is_closed: bool) -> Self {
        match (state, node.spec.availability) {
            (NodeState::Down, _) | (_, Availability::Drain | Availability::DrainWithData) => Self::Leaving,
            (NodeState::Unknown, _) | (_, Availability::Pause) => Self::KeepOnly,
            (NodeState::Ready, Availability::Active) if is_closed => Self::KeepOnly,
            (NodeState::Ready, Availability::Active) => Self::Schedulable,
        }
    }
}
