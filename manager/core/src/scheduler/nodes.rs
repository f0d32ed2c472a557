//! The nodes and what is taken on each. Knows nothing of services, constraints or ranks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    Availability, Demand, GenericSupply, HostPort, Node, NodeId, NodeState, Resources, ServiceId, Timestamp,
};

use super::NodeStatus;
use super::hash_map::Lookup;

/// Tasks that a node has on their way up at the same time: a second's work for one processor, so that its agent goes on
/// answering, and enough that a large node is not kept waiting for the next ones.
const MAX_STARTING: u32 = 64;

/// Number of a node's place in the table; given to another node only after the first one is gone for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct NodeSlot(pub(super) u32);

/// All known nodes.
#[derive(Debug, Default)]
pub(super) struct Nodes {
    hosts: Vec<Host>,
    vacant: Vec<NodeSlot>,
    slots: Lookup<NodeId, NodeSlot>,
    generation: u64,
    freed: BTreeSet<NodeSlot>,
}

/// One node and its load.
#[derive(Debug, Clone)]
pub(super) struct Host {
    pub(super) id: NodeId,
    /// `None`: not a member (yet, or any more), but tasks are recorded there.
    pub(super) node: Option<Arc<Node>>,
    pub(super) state: NodeState,
    /// Why it takes no new tasks although it answers.
    pub(super) pressure: Option<String>,
    /// Only tasks whose data it has may start there.
    pub(super) is_full: bool,
    /// When it was last back from being down.
    pub(super) returned_at: Option<Timestamp>,
    pub(super) standing: Standing,
    capacity: Resources,
    pub(super) reserved: Resources,
    pub(super) tasks: u32,
    /// Of these, the ones that do not run yet.
    pub(super) starting: u32,
    /// No address is left for another task; until one ends.
    pub(super) out_of_addresses: bool,
    /// Host ports in use; a port twice if two tasks hold it, which only a caller's mistake can cause.
    ports: Vec<HostPort>,
    /// By kind; what is reserved once may stay with 0. [`Demand::ALL`] is more than any node has.
    generic_reserved: BTreeMap<String, u128>,
}

/// What a node is to the scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// Gets tasks.
    Open,
    /// Keeps its tasks and gets none: paused, short of something, or not heard of yet by a new leader.
    Held,
    /// Its tasks are about to be replaced elsewhere, so they do not count for the evenness of a spread.
    Leaving,
}

/// What one task takes of its node.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Footprint {
    pub(super) service: ServiceId,
    pub(super) reservations: Resources,
    pub(super) host_ports: Box<[HostPort]>,
    pub(super) generic_resources: BTreeMap<String, Demand>,
}

impl NodeSlot {
    pub(super) fn index(self) -> usize {
        self.0 as usize
    }
}

impl Nodes {
    /// Rises whenever a node itself changes, not its load: what follows from labels and the like holds while it is the
    /// same.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Nodes that may take what they could not when this was last asked.
    pub(super) fn take_freed(&mut self) -> BTreeSet<NodeSlot> {
        std::mem::take(&mut self.freed)
    }

    /// Number of places, those of vacant slots included.
    pub(super) fn places(&self) -> u32 {
        u32::try_from(self.hosts.len()).expect("fewer nodes than 2^32")
    }

    pub(super) fn at(&self, slot: NodeSlot) -> &Host {
        &self.hosts[slot.index()]
    }

    pub(super) fn known_slot(&self, id: NodeId) -> Option<NodeSlot> {
        self.slots.get(&id).copied()
    }

    pub(super) fn find(&self, id: NodeId) -> Option<&Host> {
        self.known_slot(id).map(|slot| self.at(slot))
    }

    /// All members, in the order of their slots.
    pub(super) fn members(&self) -> impl Iterator<Item = (NodeSlot, &Host)> {
        (0..).map(NodeSlot).zip(&self.hosts).filter(|(_, host)| host.node.is_some())
    }

    /// The slot of `id`; one without a description is made for it if there is none.
    pub(super) fn slot_of(&mut self, id: NodeId) -> NodeSlot {
        if let Some(slot) = self.slots.get(&id) {
            return *slot;
        }
        let slot = self.vacant.pop().unwrap_or_else(|| {
            let slot = NodeSlot(self.places());
            self.hosts.push(Host::absent(id));
            slot
        });
        self.hosts[slot.index()] = Host::absent(id);
        self.slots.insert(id, slot);
        slot
    }

    pub(super) fn upsert(&mut self, node: &Arc<Node>, status: NodeStatus<'_>) {
        let NodeStatus { state, since, pressure, is_full } = status;
        let slot = self.slot_of(node.id);
        let host = &mut self.hosts[slot.index()];
        let same = host.node.as_ref().is_some_and(|old| Arc::ptr_eq(old, node) || old == node);
        if same && (host.state, host.pressure.as_deref(), host.is_full) == (state, pressure, is_full) {
            return;
        }
        if host.state == NodeState::Down && state != NodeState::Down {
            host.returned_at = Some(since);
        }
        host.state = state;
        host.pressure = pressure.map(str::to_owned);
        host.is_full = is_full;
        host.standing = Standing::of(node, state, pressure.is_some() || is_full);
        host.capacity = node.engine.resources;
        host.node = Some(Arc::clone(node));
        self.generation += u64::from(!same);
        self.freed.insert(slot);
    }

    /// Forgets a node as soon as its last task is.
    pub(super) fn remove(&mut self, id: NodeId) {
        let Some(slot) = self.known_slot(id) else { return };
        let host = &mut self.hosts[slot.index()];
        host.node = None;
        (host.state, host.returned_at) = (NodeState::Unknown, None);
        host.standing = Standing::Leaving;
        host.capacity = Resources::default();
        self.generation += 1;
        self.vacate_if_empty(slot);
    }

    /// Takes what a task needs that has yet to start.
    pub(super) fn occupy(&mut self, slot: NodeSlot, footprint: &Footprint) {
        let host = &mut self.hosts[slot.index()];
        host.tasks += 1;
        host.starting += 1;
        host.reserved = host.reserved.saturating_add(footprint.reservations);
        host.ports.extend_from_slice(&footprint.host_ports);
        for (kind, demand) in &footprint.generic_resources {
            let reserved = host.generic_reserved.entry(kind.clone()).or_default();
            *reserved += u128::from(demand.0);
        }
    }

    /// A task runs: the next one may start.
    pub(super) fn started(&mut self, slot: NodeSlot) {
        self.hosts[slot.index()].starting -= 1;
        self.freed.insert(slot);
    }

    /// Gives back what a task needed.
    pub(super) fn release(&mut self, slot: NodeSlot, footprint: &Footprint) {
        self.hosts[slot.index()].release(footprint);
        self.freed.insert(slot);
        self.vacate_if_empty(slot);
    }

    pub(super) fn out_of_addresses(&mut self, slot: NodeSlot) {
        self.hosts[slot.index()].out_of_addresses = true;
    }

    fn vacate_if_empty(&mut self, slot: NodeSlot) {
        let host = &self.hosts[slot.index()];
        if host.node.is_none() && host.tasks == 0 {
            self.slots.remove(&host.id);
            self.vacant.push(slot);
        }
    }
}

impl Host {
    fn absent(id: NodeId) -> Self {
        Self {
            id,
            node: None,
            state: NodeState::Unknown,
            pressure: None,
            is_full: false,
            returned_at: None,
            standing: Standing::Leaving,
            capacity: Resources::default(),
            reserved: Resources::default(),
            tasks: 0,
            starting: 0,
            out_of_addresses: false,
            ports: Vec::new(),
            generic_reserved: BTreeMap::new(),
        }
    }

    pub(super) fn release(&mut self, footprint: &Footprint) {
        self.tasks -= 1;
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

    /// What is not reserved.
    pub(super) fn free(&self) -> Resources {
        self.capacity.saturating_sub(self.reserved)
    }

    /// Whether it is open to tasks whose data it has, at least.
    pub(super) fn takes_tasks_with_data(&self) -> bool {
        let keeps = |node: &Arc<Node>| match node.spec.availability {
            Availability::DrainWithData => true,
            Availability::Active => self.is_full,
            Availability::Pause | Availability::Drain => false,
        };
        self.standing == Standing::Open
            || self.state == NodeState::Ready
                && self.pressure.is_none()
                && self.node.as_ref().is_some_and(keeps)
    }

    /// How many of a generic resource are not reserved.
    pub(super) fn free_of(&self, kind: &str) -> u64 {
        let reserved = self.generic_reserved.get(kind).copied().unwrap_or_default();
        self.supply_of(kind).saturating_sub(u64::try_from(reserved).unwrap_or(u64::MAX))
    }

    pub(super) fn reserved_generics(&self) -> BTreeMap<String, u64> {
        let reserved = |(kind, amount): (&String, &u128)| match u64::try_from(*amount) {
            Ok(amount) if amount < Demand::ALL.0 => (kind.clone(), amount),
            Ok(_) | Err(_) => (kind.clone(), self.supply_of(kind)),
        };
        self.generic_reserved.iter().map(reserved).collect()
    }

    pub(super) fn need_of(&self, kind: &str, demand: Demand) -> u64 {
        demand.of(self.supply_of(kind))
    }

    fn supply_of(&self, kind: &str) -> u64 {
        let supply = self.node.as_ref().and_then(|node| node.engine.generic_resources.get(kind));
        supply.map_or(0, GenericSupply::amount)
    }

    pub(super) fn holds(&self, port: HostPort) -> bool {
        self.ports.contains(&port)
    }

    /// Whether another task of a service may start here beside `own` of it that do not run yet. A service gets as many
    /// places as it leaves free, and always one: whoever comes next finds room, however many wait.
    pub(super) fn may_start(&self, own: u32) -> bool {
        own < MAX_STARTING.saturating_sub(self.starting).max(1)
    }
}

impl Standing {
    fn of(node: &Node, state: NodeState, is_closed: bool) -> Self {
        match (state, node.spec.availability) {
            (NodeState::Down, _) | (_, Availability::Drain | Availability::DrainWithData) => Self::Leaving,
            (NodeState::Unknown, _) | (_, Availability::Pause) => Self::Held,
            (NodeState::Ready, Availability::Active) if is_closed => Self::Held,
            (NodeState::Ready, Availability::Active) => Self::Open,
        }
    }
}
