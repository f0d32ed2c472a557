//! Confirms that a snapshot for a warm copy has every write. It relies on the order of events, not on clocks.

use swarm_model::{MoveKey, MoveOrder, Timestamp};

use super::AgentCore;

impl AgentCore {
    pub(in crate::agent) fn record_snapshot_start(&mut self, key: &MoveKey, at: Timestamp) {
        if self.is_group_unmounted(key)
            && let Some(it) = self.volumes.moves.get_mut(key)
        {
            it.unmounted_since.get_or_insert(at);
        }
    }

    pub(super) fn withdraw_final_snapshots(&mut self) {
        let confirmed = self.volumes.moves.iter().filter(|(_, it)| it.unmounted_since.is_some());
        let mounted: Vec<_> =
            confirmed.map(|(key, _)| key).filter(|it| !self.is_group_unmounted(it)).cloned().collect();
        for key in mounted {
            self.volumes.moves.entry(key).or_default().unmounted_since = None;
        }
    }

    fn is_group_unmounted(&self, key: &MoveKey) -> bool {
        let Some(MoveOrder::Refresh { others, .. }) = self.volumes.orders.get(key) else { return false };
        self.stray_containers.is_empty()
            && others.keys().chain([key]).all(|it| self.tasks_mounting(&it.volume).next().is_none())
    }
}
