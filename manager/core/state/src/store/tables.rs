//! All replicated tables. Data outside these tables is in no backup. A new kind of object needs a field, a line in
//! [`Tables::checkpoint_tables`] and a [`Row`] implementation.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{
    Cluster, FileId, FileObject, HostCertificate, Image, Network, NetworkId, Node, NodeId, NodeRole,
    OperatorAccount, OperatorId, RestoreRun, ServiceId, ServiceSpec, Stack, Task, TaskId, Timestamp, Volume,
    VolumeHold,
};

use super::ServiceRecord;
use super::audit_trail::Audit;
use super::operators::Operators;
use super::service_record::share_spec;
use super::stored_object::{DecodeError, ObjectKey, StoredObject, decode_singleton};
use super::table::{CheckpointTable, EncodedRows, Row, Table};
use super::tombstones::{RemovedNodes, RemovedServices};

/// The replicated state. Clones are cheap and independent.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Tables {
    /// The time of the last log entry. Entries get increasing times regardless of their proposers' clocks.
    pub clock: Table<Timestamp>,
    pub cluster: Table<Arc<Cluster>>,
    /// The state format version. An older swarmd refuses to load the state, instead of dropping unknown data.
    pub format: Table<u32>,
    pub nodes: Table<Arc<Node>>,
    pub removed_nodes: RemovedNodes,
    pub operators: Operators,
    pub audit: Audit,
    pub services: Table<ServiceRecord>,
    pub removed_services: RemovedServices,
    pub tasks: Table<Arc<Task>>,
    pub images: Table<Arc<Image>>,
    /// Secrets and configs.
    pub files: Table<Arc<FileObject>>,
    pub volumes: Table<Arc<Volume>>,
    pub networks: Table<Arc<Network>>,
    /// The last assigned numeric network ID. IDs keep increasing, so that those of removed networks are reused late.
    pub last_network_number: Table<u32>,
    pub stacks: Table<Arc<Stack>>,
    pub certificates: Table<Arc<HostCertificate>>,
    pub holds: Table<Arc<VolumeHold>>,
    pub restores: Table<Arc<RestoreRun>>,
}

const CLOCK_TABLE: u8 = 0;
pub(super) const FORMAT_TABLE: u8 = 13;

impl Tables {
    /// Lists the tables in export order, each with its number (a fixed key prefix) and the first state format that has
    /// it. Earlier versions reject unknown tables.
    fn checkpoint_tables(&mut self) -> [(u8, u32, &mut dyn CheckpointTable); 22] {
        [
            (CLOCK_TABLE, 0, &mut self.clock),
            (1, 0, &mut self.cluster),
            (FORMAT_TABLE, 3, &mut self.format),
            (2, 0, &mut self.nodes),
            (6, 0, &mut self.removed_nodes.0),
            (7, 0, &mut self.operators.accounts),
            (8, 0, &mut self.operators.removed),
            (9, 0, &mut self.audit.changes),
            (10, 0, &mut self.audit.tasks),
            (12, 3, &mut self.audit.nodes),
            (3, 0, &mut self.services),
            (11, 0, &mut self.removed_services.removal_indexes),
            (4, 0, &mut self.tasks),
            (5, 0, &mut self.images),
            (15, 3, &mut self.files),
            (14, 3, &mut self.volumes),
            (16, 8, &mut self.networks),
            (17, 8, &mut self.last_network_number),
            (18, 9, &mut self.stacks),
            (19, 13, &mut self.certificates),
            (20, 15, &mut self.holds),
            (21, 16, &mut self.restores),
        ]
    }

    pub fn clock(&self) -> Timestamp {
        self.clock.get(&()).copied().unwrap_or_default()
    }

    /// Returns the format version of the replicated state, or 0 without a cluster. See [`Cluster::format`].
    pub fn format(&self) -> u32 {
        self.cluster.get(&()).map_or(0, |cluster| cluster.format)
    }

    pub fn load(&mut self, object: &StoredObject) -> Result<(), DecodeError> {
        let number = object.key.0.first();
        match self.checkpoint_tables().into_iter().find(|(known, ..)| Some(known) == number) {
            Some((_, _, table)) => table.load(object),
            None => Err(DecodeError::UnknownTable(object.key.0.to_vec())),
        }
    }

    /// Returns all objects, encoding them lazily.
    pub fn objects(&self) -> impl Iterator<Item = StoredObject> + use<> {
        let all = self.entries(|table, format| table.all_entries(format));
        all.filter_map(|(key, value)| Some(StoredObject { key, value: value? }))
    }

    /// Returns the objects that changed since the last checkpoint. `None` stands for a removed object.
    pub fn unsaved_entries(&self) -> impl Iterator<Item = (ObjectKey, Option<bytes::Bytes>)> + use<> {
        self.entries(|table, format| table.unsaved_entries(format))
    }

    pub fn mark_saved(&mut self) {
        self.checkpoint_tables().into_iter().for_each(|(_, _, table)| table.mark_saved());
    }

    fn entries(
        &self,
        encode_rows: fn(&dyn CheckpointTable, u32) -> EncodedRows,
    ) -> impl Iterator<Item = (ObjectKey, Option<bytes::Bytes>)> + use<> {
        let (format, mut tables) = (self.format(), self.clone());
        let known = tables.checkpoint_tables().into_iter().filter(|(_, since, _)| *since <= format);
        let tables: Vec<(u8, EncodedRows)> =
            known.map(|(number, _, table)| (number, encode_rows(table, format))).collect();
        let key = |number, id: Vec<u8>| ObjectKey([&[number][..], &id].concat().into());
        tables
            .into_iter()
            .flat_map(move |(number, entries)| entries.map(move |(id, value)| (key(number, id), value)))
    }
}

/// Implements [`Row`] for types that need no fix-up after loading, given the type of each ID and how to get it.
macro_rules! rows {
    ($($row:ty: $id:ty = $get_id:expr;)*) => {$(
        impl Row for $row {
            type Id = $id;

            fn id(&self) -> &$id {
                let get_id: fn(&Self) -> &$id = $get_id;
                get_id(self)
            }
        }
    )*};
}

rows! {
    Timestamp: () = |_| &();
    u32: () = |_| &();
    Arc<Cluster>: () = |_| &();
    Arc<Task>: TaskId = |task| &task.id;
    Arc<Image>: String = |image| &image.name;
    Arc<HostCertificate>: String = |certificate| &certificate.host;
    Arc<FileObject>: FileId = |file| &file.id;
    Arc<Volume>: String = |volume| &volume.name;
    Arc<Network>: NetworkId = |network| &network.id;
    Arc<OperatorAccount>: OperatorId = |account| &account.id;
    Arc<VolumeHold>: String = |hold| &hold.id;
    Arc<RestoreRun>: String = |run| &run.id;
}

impl Row for Arc<Node> {
    type Id = NodeId;

    fn id(&self) -> &NodeId {
        &self.id
    }

    /// Fills in the missing Raft ID of a manager from an early version, which derived it from the node ID.
    fn after_load(&mut self) {
        if self.spec.role == NodeRole::Manager && self.manager_address.is_some() && self.raft_id.is_none() {
            Self::make_mut(self).raft_id = Some(first_raft_id(self.id));
        }
    }
}

impl Row for ServiceRecord {
    type Id = ServiceId;

    fn id(&self) -> &ServiceId {
        &self.service.id
    }

    fn after_load(&mut self) {
        share_spec(Arc::make_mut(&mut self.service));
    }
}

impl Row for Arc<Stack> {
    type Id = String;

    fn id(&self) -> &String {
        &self.name
    }

    /// Makes service specs that are equal in consecutive revisions share one allocation again.
    fn after_load(&mut self) {
        let mut before: BTreeMap<String, Arc<ServiceSpec>> = BTreeMap::new();
        for revision in Self::make_mut(self).revisions.values_mut() {
            let services = &mut Arc::make_mut(revision).services;
            for (name, spec) in services.iter_mut() {
                if let Some(same) = before.get(name).filter(|before| *before == spec) {
                    *spec = Arc::clone(same);
                }
            }
            before.clone_from(services);
        }
    }
}

/// Returns the time of the last log entry in a checkpoint.
pub fn checkpoint_time(objects: &[StoredObject]) -> Option<Timestamp> {
    decode_singleton(objects, CLOCK_TABLE)
}

/// Derives a node's first Raft ID from its node ID, so that a new manager has the ID before it receives any state.
pub fn first_raft_id(node: NodeId) -> u64 {
    let id = node.as_u128();
    let folded = (id >> 64 ^ id) & u128::from(u64::MAX);
    u64::try_from(folded).expect("masked to 64 bits").max(1)
}

#[cfg(test)]
mod stored_tests;
