//! Encrypted tunnels between nodes: who needs them, their keys, and the start of encryption for everything that nodes carry.
//!
//! While that starts, nodes that have agreed on a session speak through it, and the others in the clear. It is on once none is left that
//! does: from then on nothing goes in the clear any more. A node whose host is gone does not hold it up.

use std::collections::BTreeMap;

use swarm_model::{ClusterEncryption, Encryption, EncryptionReport, Node, NodeId, TunnelKey};

use super::Leader;
use crate::api::Waiting;
use crate::store::Store;

/// Nodes that are named to the operator, and others with which one of them has no session.
const MAX_NAMED: usize = 20;
const MAX_OTHERS: usize = 3;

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
            for report in self.facts.values_mut().filter_map(|facts| facts.encryption.as_mut()) {
                report.in_clear = None;
            }
        }
        self.encryption_dirty = true;
        let heard: Vec<NodeId> = self.facts.keys().copied().collect();
        heard.into_iter().for_each(|node| self.note_cannot_encrypt(node, store));
    }

    /// Nobody would reach a task on a node that cannot encrypt while all others do.
    fn note_cannot_encrypt(&mut self, node: NodeId, store: &Store) {
        let all_encrypt = store.cluster().is_some_and(|it| it.encryption == ClusterEncryption::On);
        let report = self.facts.get(&node).and_then(|facts| facts.encryption.as_ref());
        let cannot_encrypt = all_encrypt && report.is_some_and(|report| report.failure.is_some());
        if self.fleet.set_cannot_encrypt(node, cannot_encrypt) {
            if let Some(node) = store.node(node) {
                self.plan.upsert_node(node, &self.fleet);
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
        self.facts.entry(node).or_default().encryption = Some(report);
        self.note_cannot_encrypt(node, store);
        self.encryption_dirty = true;
    }

    /// Whether encryption of everything has started everywhere. Answers once for each time that something moved.
    pub fn has_started_encryption(&mut self, store: &Store) -> bool {
        std::mem::take(&mut self.encryption_dirty)
            && store.cluster().is_some_and(|cluster| cluster.encryption == ClusterEncryption::Starting)
            && self.unencrypted(store).next().is_none()
    }

    /// It could not be proposed.
    pub fn encryption_not_on(&mut self) {
        self.encryption_dirty = true;
    }

    /// Some of the nodes that do not encrypt what they should, each with the reason.
    pub fn unencrypted_nodes(&self, store: &Store) -> Vec<Waiting> {
        let waiting = |(node, reason): (&Node, String)| {
            let (node, hostname) = (node.id, node.engine.hostname.clone());
            Waiting { node, hostname, reason }
        };
        self.unencrypted(store).take(MAX_NAMED).map(waiting).collect()
    }

    /// One whose agent alone is gone has tasks that others speak to: it holds up the start.
    fn unencrypted<'a>(&'a self, store: &'a Store) -> impl Iterator<Item = (&'a Node, String)> {
        let there = || store.nodes().filter(|node| self.fleet.may_serve(node.id));
        let names: BTreeMap<u16, &str> =
            there().map(|node| (node.index, node.engine.hostname.as_str())).collect();
        there().filter_map(move |node| Some((&**node, self.why_unencrypted(node.id, &names, store)?)))
    }

    fn why_unencrypted(&self, node: NodeId, names: &BTreeMap<u16, &str>, store: &Store) -> Option<String> {
        let report = self.facts.get(&node).and_then(|facts| facts.encryption.as_ref());
        if let Some(failure) = report.and_then(|report| report.failure.as_ref()) {
            return Some(format!("it cannot encrypt: {failure}"));
        }
        let cluster = store.cluster().filter(|it| it.encryption == ClusterEncryption::Starting)?;
        let Some(in_clear) = report.and_then(|report| report.in_clear.as_ref()) else {
            return Some("it has not begun yet".to_owned());
        };
        let others = in_clear.iter().filter_map(|index| names.get(index).copied());
        let others: Vec<&str> = others.take(MAX_OTHERS).collect();
        let port = cluster.data_port.0;
        (!others.is_empty()).then(|| {
            format!(
                "it has no encrypted session with {} yet: UDP {} and {} have to pass between them",
                others.join(", "),
                port + 1,
                port + 2
            )
        })
    }
}
