//! The identity that a slot passes from task to task: its host name, its writable layer and its addresses.
//!
//! It is a part of [`crate::RestartPolicy::in_place`], so no spec changes when a cluster is upgraded.

use crate::{Mount, PortMode, ServiceMode, ServiceSpec, Task, TaskId, UpdateOrder, UpdatePolicy};

pub const SINGLE_REPLICA_SLOT: u32 = 1;

impl ServiceSpec {
    /// Whether a task passes its host name and its writable layer on to the next task of its slot.
    pub fn keeps_identity(&self) -> bool {
        self.task.restart.in_place && !self.mode.is_job()
    }

    /// Whether the service has a single replica whose replacement task reuses its address in each network.
    pub fn keeps_address(&self) -> bool {
        self.keeps_identity()
            && self.mode == (ServiceMode::Replicated { replicas: 1 })
            && self.autoscale.is_none()
            && self.update_order(&self.update) == UpdateOrder::StopFirst
    }

    /// Whether the tasks use the network, programs or devices of their host, so that another node may not do.
    pub fn needs_its_host(&self) -> bool {
        let container = &self.task.container;
        container.host_network
            || !container.devices.is_empty()
            || container.hosts.iter().any(|it| it.1 == crate::ContainerSpec::HOST_GATEWAY)
    }

    /// Whether two tasks of a slot would compete for a volume, a directory or a port of their node.
    pub fn replacement_conflicts(&self) -> bool {
        self.keeps_data()
            || self.is_fenced()
            || self.primary_service().is_some()
            || self.task.container.mounts.iter().any(Mount::holds_data)
            || self.ports.iter().any(|port| port.mode == PortMode::Host)
    }

    /// The order in which `policy` replaces tasks. It is always stop-first if only one task of a slot may write its data
    /// or have its address, and for sidecars and jobs. The default is start-first, unless two tasks of a slot would compete.
    pub fn update_order(&self, policy: &UpdatePolicy) -> UpdateOrder {
        let fills_node = self.mode.is_global() && self.task.placement.max_replicas_per_node == Some(1);
        let is_alone =
            self.primary_service().is_some() || self.has_static_address() || self.mode.is_job() || fills_node;
        if is_alone || self.keeps_data() || self.is_fenced() {
            return UpdateOrder::StopFirst;
        }
        let competes = self.replacement_conflicts()
            || self.task.placement.max_replicas_per_node.is_some()
            || !self.task.container.generic_resources.is_empty();
        policy.order.unwrap_or(if competes { UpdateOrder::StopFirst } else { UpdateOrder::StartFirst })
    }

    /// The host name of a slot without earlier tasks. A service that is removed and created again gets the same one.
    /// Applications name their data after it, so this function must never change.
    pub fn first_hostname(&self, slot: u32) -> String {
        const FNV_OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
        const FNV_PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
        let step = |hash: u128, byte| (hash ^ u128::from(byte)).wrapping_mul(FNV_PRIME);
        let hash = format!("{}.{slot}", self.name).bytes().fold(FNV_OFFSET, step);
        // Reverse the bits, because the last hashed byte mostly changes low bits and the host name uses high bits.
        TaskId::from_u128(hash.reverse_bits()).hostname()
    }
}

impl Task {
    /// Returns the container's host name, which applies unless the spec sets one.
    pub fn default_hostname(&self) -> String {
        self.hostname.clone().unwrap_or_else(|| self.id.hostname())
    }
}
