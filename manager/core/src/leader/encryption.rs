//! Encrypted tunnels between nodes: who needs them, their keys, and the start of encryption for everything that nodes carry.
//!
//! While that starts, nodes that have agreed on a session speak through it, and the others in the clear. It is on once none is left that
//! does: from then on nothing goes in the clear any more. A node whose host is gone does not hold it up.

use swarm_model::{ClusterEncryption, Encryption, EncryptionReport, NodeId, TunnelKey};

use super::Leader;
use crate::store::Store;

impl Leader {
    /// What nodes need for encryption may be something else.
    pub(super) fn encryption_changed(&mut self, store: &Store) {
        let since = store.cluster().and_then(|cluster| cluster.tunnel_keys_since);
        let seconds = since.map_or(0, |since| since.as_micros() / 1_000_000);
        let of_all = store.cluster().map(|cluster| cluster.encryption).unwrap_or_default();
        self.mesh.set_encryption(Encryption {
            is_used: of_all != ClusterEncryption::Off || store.networks().any(|it| it.spec.encrypted),
            of_all,
            renew_before: u32::try_from(seconds).unwrap_or(u32::MAX),
        });
        if of_all == ClusterEncryption::Off {
            // They say nothing about the next start.
            for report in self.observed.facts.values_mut().filter_map(|facts| facts.encryption.as_mut()) {
                report.in_clear = None;
            }
        }
        self.encryption_dirty = true;
        let heard: Vec<NodeId> = self.observed.facts.keys().copied().collect();
        heard.into_iter().for_each(|node| self.note_cannot_encrypt(node, store));
    }

    /// Nobody would reach a task on a node that cannot encrypt while all others do.
    fn note_cannot_encrypt(&mut self, node: NodeId, store: &Store) {
        let all_encrypt = store.cluster().is_some_and(|it| it.encryption == ClusterEncryption::On);
        let report = self.observed.facts.get(&node).and_then(|facts| facts.encryption.as_ref());
        let cannot_encrypt = all_encrypt && report.is_some_and(|report| report.failure.is_some());
        if self.observed.fleet.set_cannot_encrypt(node, cannot_encrypt) {
            if let Some(node) = store.node(node) {
                self.plan.upsert_node(node, &self.observed.fleet);
            }
            self.wake_global(store);
        }
    }

    /// Others learn of them once they are replicated: a new leader has to know the keys of nodes that it does not hear yet.
    pub(super) fn hear_tunnel_keys(&mut self, node: NodeId, keys: Vec<TunnelKey>, store: &Store) {
        if store.node(node).is_some_and(|known| known.tunnel_keys == keys) {
            self.tunnel_keys.remove(&node);
        } else {
            self.tunnel_keys.insert(node, keys);
        }
    }

    pub(super) fn hear_encryption(&mut self, node: NodeId, report: EncryptionReport, store: &Store) {
        self.observed.facts.entry(node).or_default().encryption = Some(report);
        self.note_cannot_encrypt(node, store);
        self.encryption_dirty = true;
    }

    /// Whether encryption of everything has started everywhere. Answers once for each time that something moved.
    pub fn has_started_encryption(&mut self, store: &Store) -> bool {
        std::mem::take(&mut self.encryption_dirty)
            && store.cluster().is_some_and(|cluster| cluster.encryption == ClusterEncryption::Starting)
            && self.observed.unencrypted(store).next().is_none()
    }

    /// It could not be proposed.
    pub fn encryption_not_on(&mut self) {
        self.encryption_dirty = true;
    }
}
