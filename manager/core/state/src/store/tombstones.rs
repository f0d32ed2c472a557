//! Records of removed objects that must not return. Every manager rejects a removed node while one of its certificates
//! may be valid. Service IDs are kept because a client or the network may repeat a create request.

use imbl::OrdSet;
use swarm_model::{NodeId, RemovedNode, ServiceId, Timestamp};

use super::table::Table;

/// The maximum number of removed-node records. Dropping one is safe, as the leader rejects non-members anyway.
const MAX_REMOVED_NODES: usize = 65_536;

/// The records of removed nodes. Clones are cheap and independent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RemovedNodes(pub(super) Table<(NodeId, RemovedNode)>);

impl FromIterator<(NodeId, RemovedNode)> for RemovedNodes {
    fn from_iter<T: IntoIterator<Item = (NodeId, RemovedNode)>>(records: T) -> Self {
        let mut removed = Self::default();
        records.into_iter().for_each(|record| removed.0.put(record));
        removed
    }
}

impl RemovedNodes {
    pub fn get(&self, node: NodeId) -> Option<&RemovedNode> {
        self.0.get(&node).map(|(_, record)| record)
    }

    pub fn iter(&self) -> impl Iterator<Item = &(NodeId, RemovedNode)> {
        self.0.values()
    }

    /// Whether both values share the same table, which proves that nothing changed between them.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0) || self.0.is_empty() && other.0.is_empty()
    }

    pub(super) fn insert(&mut self, node: NodeId, record: RemovedNode) {
        self.0.put((node, record));
    }

    /// Drops records whose node's certificates have expired, and one more if over the limit. Returns the node IDs.
    pub(super) fn expire(&mut self, now: Timestamp) -> Vec<NodeId> {
        let expired = self.iter().filter(|(_, record)| record.until <= now).map(|(node, _)| *node);
        let mut dropped: Vec<NodeId> = expired.collect();
        if self.0.len() - dropped.len() > MAX_REMOVED_NODES {
            let first = self.iter().filter(|(_, record)| record.until > now);
            dropped.extend(first.min_by_key(|(node, record)| (record.until, *node)).map(|(node, _)| *node));
        }
        for node in &dropped {
            self.0.remove_row(node);
        }
        dropped
    }
}

/// The number of removed service IDs kept to reject repeated create requests, which arrive within seconds.
const MAX_REMOVED_SERVICES: usize = 16_384;

/// The IDs of the most recently purged services, each with the purge's log index. Clones are cheap and independent.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct RemovedServices {
    pub(super) removal_indexes: Table<(ServiceId, u64)>,
    by_index: OrdSet<(u64, ServiceId)>,
}

impl RemovedServices {
    pub fn get(&self, service: ServiceId) -> Option<u64> {
        self.removal_indexes.get(&service).map(|(_, index)| *index)
    }

    /// Rebuilds `by_index` after the table was loaded.
    pub(super) fn rebuild_index(&mut self) {
        self.by_index = self.removal_indexes.values().map(|(service, index)| (*index, *service)).collect();
    }

    /// Adds a service ID. Returns the oldest ID if that was evicted to stay within the limit.
    pub(super) fn insert(&mut self, service: ServiceId, index: u64) -> Option<ServiceId> {
        self.removal_indexes.put((service, index));
        self.by_index.insert((index, service));
        if self.removal_indexes.len() <= MAX_REMOVED_SERVICES {
            return None;
        }
        let (first, oldest) = *self.by_index.get_min()?;
        self.by_index.remove(&(first, oldest));
        self.removal_indexes.remove_row(&oldest);
        Some(oldest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_removed_service_ids_are_kept() {
        let mut removed = RemovedServices::default();
        for number in 0..MAX_REMOVED_SERVICES {
            assert_eq!(removed.insert(ServiceId::from_u128(number as u128), 5 + number as u64), None);
        }
        assert_eq!(removed.insert(ServiceId::from_u128(u128::MAX), 1 << 40), Some(ServiceId::from_u128(0)));
        assert_eq!(removed.get(ServiceId::from_u128(0)), None);
        assert_eq!(removed.get(ServiceId::from_u128(1)), Some(6));
        assert_eq!(removed.removal_indexes.len(), MAX_REMOVED_SERVICES);
    }

    #[test]
    fn records_are_dropped_on_expiry_or_above_the_limit() {
        let mut removed = RemovedNodes::default();
        let at = |micros| RemovedNode { at: Timestamp::ZERO, until: Timestamp::from_micros(micros) };
        removed.insert(NodeId::from_u128(1), at(10));
        removed.insert(NodeId::from_u128(2), at(20));
        assert_eq!(removed.expire(Timestamp::from_micros(9)), []);
        assert_eq!(removed.expire(Timestamp::from_micros(10)), [NodeId::from_u128(1)]);
        assert!(removed.get(NodeId::from_u128(1)).is_none() && removed.get(NodeId::from_u128(2)).is_some());
        for number in 0..MAX_REMOVED_NODES {
            removed.insert(NodeId::from_u128(100 + number as u128), at(30 + number as u64));
        }
        assert_eq!(removed.expire(Timestamp::from_micros(11)), [NodeId::from_u128(2)]);
    }
}
