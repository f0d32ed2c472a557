//! The store, and lookups of its nodes, services, tasks, images and files. Other modules add further lookups.

use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{
    Cluster, FileId, FileKind, FileObject, HostPort, Image, Node, NodeId, STATE_FORMAT, Service, ServiceId,
    Task, TaskId,
};

use super::indexes::Indexes;
use super::stored_object::{DecodeError, StoredObject, decode_singleton};
use super::tables::{FORMAT_TABLE, Tables};
use super::{Operators, RemovedNodes, ServiceRecord};

/// All tables at one log index. A clone is cheap, and is not affected by later changes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Store {
    /// The index of the last applied log entry.
    pub(super) applied: u64,
    pub(super) tables: Tables,
    pub(super) indexes: Indexes,
    /// Set only in the result of [`Self::limited_to`].
    pub(super) limit: Option<Arc<ScopeLimit>>,
}

#[derive(Debug, PartialEq)]
pub(super) struct ScopeLimit {
    pub(super) scope: Arc<swarm_model::Scope>,
    pub(super) whole: Store,
}

impl Store {
    /// Builds the store from a checkpoint's objects. Fails if this version cannot read an object.
    pub fn restore(applied: u64, objects: &[StoredObject]) -> Result<Self, DecodeError> {
        if let Some(format) =
            decode_singleton::<u32>(objects, FORMAT_TABLE).filter(|format| *format > STATE_FORMAT)
        {
            return Err(DecodeError::UnsupportedFormat(format));
        }
        let mut tables = Tables::default();
        for object in objects {
            tables.load(object)?;
        }
        tables.removed_services.rebuild_index();
        Ok(Self { applied, indexes: Indexes::from_tables(&tables), tables, limit: None })
    }

    pub fn applied_index(&self) -> u64 {
        self.applied
    }

    /// Advances past an internal Raft entry, which changes no state.
    pub fn skip_to(&mut self, index: u64) {
        self.applied = self.applied.max(index);
    }

    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.tables.cluster.get(&())
    }

    pub fn state_format(&self) -> u32 {
        self.tables.format()
    }

    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.tables.nodes.get(&id)
    }

    pub fn node_by_index(&self, index: u16) -> Option<NodeId> {
        self.indexes.nodes_by_index.get(&index).copied()
    }

    /// Returns the former members, whose connections are rejected.
    pub fn removed_nodes(&self) -> &RemovedNodes {
        &self.tables.removed_nodes
    }

    pub fn operators(&self) -> &Operators {
        &self.tables.operators
    }

    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Arc<Node>> {
        self.tables.nodes.values()
    }

    pub fn nodes_by_hostname<'a>(&'a self, hostname: &str) -> impl Iterator<Item = &'a Arc<Node>> {
        self.indexes.nodes_with_hostname(hostname).filter_map(|id| self.tables.nodes.get(&id))
    }

    /// Returns the nodes in ascending ID order starting at `from`, for prefix lookups.
    pub fn nodes_from_id(&self, from: NodeId) -> impl Iterator<Item = &Arc<Node>> {
        self.tables.nodes.range(from..).map(|(_, node)| node)
    }

    /// Returns the nodes that are managers, or are being promoted or demoted.
    pub fn managers(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.indexes.managers.iter().filter_map(|id| self.node(*id))
    }

    /// Returns the highest index that a current node has, or 0 if there is no node.
    pub fn highest_node_index(&self) -> u16 {
        self.indexes.nodes_by_index.get_max().map_or(0, |(index, _)| *index)
    }

    pub fn node_index_taken(&self, index: u16) -> bool {
        self.node_by_index(index).is_some()
    }

    /// Returns the service, unless it was removed.
    pub fn service(&self, id: ServiceId) -> Option<&Arc<Service>> {
        self.tables.services.get(&id).filter(|record| !record.removed).map(|record| &record.service)
    }

    /// Returns a service's record even after its removal. The record is kept until the last task is gone.
    pub fn service_record(&self, id: ServiceId) -> Option<&ServiceRecord> {
        self.tables.services.get(&id)
    }

    /// Whether the ID belonged to a service that was removed and forgotten. Such an ID must not be reused.
    pub fn is_retired_service_id(&self, id: ServiceId) -> bool {
        self.tables.removed_services.get(id).is_some()
    }

    /// Returns all services that were not removed.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.tables.services.values().filter(|record| !record.removed).map(|record| &record.service)
    }

    pub fn service_ids(&self) -> impl Iterator<Item = ServiceId> {
        self.tables.services.keys().copied()
    }

    pub fn services_from_id(&self, from: ServiceId) -> impl Iterator<Item = &Arc<Service>> {
        let records = self.tables.services.range(from..);
        records.filter(|(_, record)| !record.removed).map(|(_, record)| &record.service)
    }

    pub fn service_by_name(&self, name: &str) -> Option<&Arc<Service>> {
        self.service(*self.indexes.services_by_name.get(name)?)
    }

    pub fn service_names(&self) -> impl Iterator<Item = &str> {
        self.indexes.services_by_name.keys().map(String::as_str)
    }

    /// Returns the service that publishes a port in ingress mode.
    pub fn port_holder(&self, port: HostPort) -> Option<ServiceId> {
        self.indexes.services_by_port.get(&port).copied()
    }

    pub fn task(&self, id: TaskId) -> Option<&Arc<Task>> {
        self.tables.tasks.get(&id)
    }

    pub fn tasks(&self) -> impl ExactSizeIterator<Item = &Arc<Task>> {
        self.tables.tasks.values()
    }

    pub fn tasks_from_id(&self, from: TaskId) -> impl Iterator<Item = &Arc<Task>> {
        self.tables.tasks.range(from..).map(|(_, task)| task)
    }

    pub fn tasks_of_service(&self, id: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
        self.indexes.tasks_of_service(id).filter_map(|id| self.tables.tasks.get(&id))
    }

    pub fn tasks_of_slot(&self, id: ServiceId, slot: u32) -> impl Iterator<Item = &Arc<Task>> {
        self.indexes.tasks_of_slot(id, slot).filter_map(|id| self.tables.tasks.get(&id))
    }

    pub fn tasks_on_node(&self, id: NodeId) -> impl Iterator<Item = &Arc<Task>> {
        self.indexes.tasks_by_node.get(&id).into_iter().flatten().filter_map(|id| self.task(*id))
    }

    /// Returns the unfinished task that holds an address in the gateway network.
    pub fn address_holder(&self, address: Ipv4Addr) -> Option<TaskId> {
        self.indexes.tasks_by_address.get(&address).copied()
    }

    pub fn image(&self, name: &str) -> Option<&Arc<Image>> {
        self.tables.images.get(name)
    }

    pub fn images(&self) -> impl Iterator<Item = &Arc<Image>> {
        self.tables.images.values()
    }

    pub fn file(&self, id: FileId) -> Option<&Arc<FileObject>> {
        self.tables.files.get(&id)
    }

    pub fn file_by_name(&self, kind: FileKind, name: &str) -> Option<&Arc<FileObject>> {
        self.file(*self.indexes.files_by_name.get(&(kind, name.to_owned()))?)
    }

    /// Returns all secrets and configs.
    pub fn files(&self) -> impl Iterator<Item = &Arc<FileObject>> {
        self.tables.files.values()
    }

    /// Returns the services that use this secret or config in any stored revision.
    pub fn services_with_file(&self, kind: FileKind, name: &str) -> impl Iterator<Item = &Arc<Service>> {
        self.indexes.file_users(kind, name).filter_map(|id| self.service(id))
    }

    pub fn service_count(&self) -> usize {
        self.tables.services.len()
    }

    pub fn task_count(&self) -> usize {
        self.tables.tasks.len()
    }

    pub fn export(&self) -> Vec<StoredObject> {
        self.tables.objects().collect()
    }
}
