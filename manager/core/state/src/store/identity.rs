//! The host name and address that a new task inherits from its slot. See [`swarm_model::ServiceSpec::keeps_identity`].

use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{
    DesiredState, NetworkId, NodeId, SINGLE_REPLICA_SLOT, Service, ServiceId, Task, TaskState, UpdateOrder,
};

use super::Store;
use super::indexes::AddressHolder;

/// The first state format in which a new task inherits the host name and address of the task that it replaces.
pub(super) const SLOT_IDENTITY_FORMAT: u32 = 14;

impl Store {
    /// Returns the slot's task that runs or ran last. If none has run, returns the task that finished last.
    pub fn last_task(&self, service: ServiceId, slot: u32) -> Option<&Arc<Task>> {
        self.tasks_of_slot(service, slot)
            .filter(|task| task.node.is_some())
            .max_by_key(|task| recency_key(task))
    }

    /// Returns the host name for a new task, or `None` if the task is named after its ID.
    pub(super) fn slot_hostname(&self, service: &Service, slot: u32, revision: u64) -> Option<String> {
        let spec = service.revisions.get(&revision)?;
        if self.state_format() < SLOT_IDENTITY_FORMAT || !spec.keeps_identity() {
            return None;
        }
        let placed = || self.tasks_of_slot(service.id, slot).filter(|task| task.node.is_some());
        // Clustered applications use the host name as a unique ID, so concurrent revisions need different names.
        let overlaps = service.spec.update_order(&service.spec.update) == UpdateOrder::StartFirst
            && placed().any(|task| task.is_live() && task.revision != revision);
        if overlaps {
            return None;
        }
        // Prefer a task whose spec kept host names, so that the name survives e.g. a temporary second replica.
        let has_identity =
            |task: &Task| service.revisions.get(&task.revision).is_some_and(|it| it.keeps_identity());
        let predecessor = placed().max_by_key(|task| (has_identity(task), recency_key(task)));
        Some(predecessor.map_or_else(|| spec.first_hostname(slot), |task| task.default_hostname()))
    }

    /// Returns the reserved address for the replica's next task on `node` (or on any node). `None` means that the task
    /// needs a free address.
    pub fn reusable_address(
        &self,
        service: &Service,
        network: NetworkId,
        node: Option<NodeId>,
    ) -> Option<Ipv4Addr> {
        let address = *service.replica_addresses.get(&network)?.last()?;
        let is_waiting = service.spec.keeps_address()
            && self.indexes.network_address_holder(network, address)
                == Some(AddressHolder::Replica(service.id));
        // A lost task may still use the address, except on `node` itself, whose agent never assigns an address twice.
        let is_in_use = |task: &Arc<Task>| {
            task.node != node && task.networks.get(&network) == Some(&address) && is_lost(task)
        };
        (is_waiting && !self.tasks_of_slot(service.id, SINGLE_REPLICA_SLOT).any(is_in_use)).then_some(address)
    }

    /// Returns the address to which the service's names resolve instead of its virtual IP. `serves` checks whether an
    /// address belongs to a task that receives connections.
    pub fn replica_address(
        &self,
        service: &Service,
        network: NetworkId,
        serves: impl Fn(&Ipv4Addr) -> bool,
    ) -> Option<Ipv4Addr> {
        if self.state_format() < SLOT_IDENTITY_FORMAT || !service.spec.keeps_address() {
            return None;
        }
        if let Some(chosen) =
            service.spec.task.container.chosen_addresses.get(&self.network(network)?.spec.name)
        {
            let holder = self.task_by_address(network, chosen.ipv4);
            return holder.filter(|it| it.service == service.id).map(|_| chosen.ipv4);
        }
        // Prefer the address that serves now: during a move, the old task serves until its replacement does.
        let reserved = service.replica_addresses.get(&network)?;
        reserved.iter().rfind(|address| serves(address)).or(reserved.last()).copied()
    }
}

/// Whether the task's container may still run on a lost node. A task whose lease has expired has stopped.
pub(super) fn is_lost(task: &Task) -> bool {
    !task.lease_revoked && task.outcome.as_ref().is_none_or(|outcome| outcome.state == TaskState::Orphaned)
}

fn recency_key(task: &Task) -> impl Ord + use<> {
    let has_started = match &task.outcome {
        Some(outcome) => outcome.ran_since.is_some() || outcome.exit_code.is_some(),
        None => task.desired >= DesiredState::Running,
    };
    let ended_at = task.outcome.as_ref().map(|outcome| outcome.at);
    (has_started, task.is_live(), ended_at.is_none(), ended_at, task.created_at, task.id)
}
