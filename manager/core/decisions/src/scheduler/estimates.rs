//! Passes measured memory use into the scheduler, and reads the resulting estimates.

use swarm_model::{NodeId, ServiceId, TaskId};

use super::memory::{MemoryCharge, Peak, task_bytes};
use super::nodes::NodeSlot;
use super::rank::{NodeRank, Ranking};
use super::{NodeChoice, PlacementRequest, Scheduler};

impl Scheduler {
    /// Sets the recent peak of one task of the service, and charges it for all its tasks.
    pub fn set_peak(&mut self, service: ServiceId, peak: Option<Peak>) {
        let before = match peak {
            Some(peak) => self.peaks.insert(service, peak),
            None => self.peaks.remove(&service),
        };
        let locations = self.services.get(&service).filter(|_| before != peak);
        for (node, counts) in locations.into_iter().flat_map(|it| it.iter_from(NodeSlot(0))) {
            self.nodes
                .memory_mut(node)
                .replace_charge(MemoryCharge::new(counts, before), MemoryCharge::new(counts, peak));
        }
    }

    /// Sets a node's use outside tasks. `None` means that its report has expired, and keeps the last value.
    pub fn set_outside_use(&mut self, node: NodeId, bytes: Option<u64>) {
        let Some(slot) = self.nodes.find_slot(node) else { return };
        let memory = self.nodes.memory_mut(slot);
        memory.has_current_report = bytes.is_some();
        memory.outside_bytes = bytes.unwrap_or(memory.outside_bytes);
    }

    /// Sets the size of tasks with neither a reservation nor a peak. With 0, nodes are ranked by task counts.
    pub fn set_typical_task(&mut self, bytes: u64) {
        self.typical_bytes = bytes;
    }

    pub fn has_estimates(&self) -> bool {
        self.typical_bytes > 0
    }

    /// Returns the node's expected memory from reservations and measurements, without guesses.
    pub fn known_node_bytes(&self, node: NodeId) -> u64 {
        self.nodes.find(node).map_or(0, |host| host.expected_bytes(0))
    }

    /// Like [`Self::known_node_bytes`], for one task of the service.
    pub fn known_task_bytes(&self, service: ServiceId, reserved_bytes: u64) -> u64 {
        task_bytes(reserved_bytes, self.peaks.get(&service).copied(), 0)
    }

    /// Returns why the task got its node, if this scheduler placed it.
    pub fn choice(&self, task: TaskId) -> Option<NodeChoice> {
        self.tasks.get(&task)?.choice
    }

    pub fn would_overload(&self, node: NodeId, request: &PlacementRequest<'_>) -> bool {
        self.rank_of(node, request).is_some_and(|rank| rank.is_overloaded())
    }

    pub fn best_of(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        request: &PlacementRequest<'_>,
    ) -> Option<NodeId> {
        nodes.filter_map(|node| self.rank_of(node, request)).min().map(|rank| rank.id)
    }

    fn rank_of(&self, node: NodeId, request: &PlacementRequest<'_>) -> Option<NodeRank> {
        let slot = self.nodes.find_slot(node)?;
        Some(self.ranking(request).rank(
            self.nodes.entry_at(slot),
            slot,
            self.counts_on(request.service, slot),
        ))
    }

    pub(super) fn ranking(&self, request: &PlacementRequest<'_>) -> Ranking {
        let peak = self.peaks.get(&request.service).copied();
        Ranking::new(request.reservations, peak, self.typical_bytes, request.starts_first)
    }
}
