//! Direct read access to the replicated state, for tests that must check it without going through the API.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{FileObject, Image, Network, Node, NodeId, Service, ServiceId, Stack, Task, Volume};

use crate::manager_core::ManagerCore;
use crate::store::Store;

/// A read-only view of the state that a manager has applied.
#[derive(Debug, Clone, Copy)]
pub struct AppliedState<'a>(&'a Store);

impl ManagerCore {
    pub fn applied_state(&self) -> AppliedState<'_> {
        AppliedState(&self.store)
    }

    pub fn voters(&self) -> BTreeSet<u64> {
        self.consensus.membership().voters
    }

    /// How often this process found that a manager has lost part of its Raft log.
    pub fn log_rollback_count(&self) -> u64 {
        self.consensus.log_rollback_count()
    }
}

impl<'a> AppliedState<'a> {
    pub fn applied_index(self) -> u64 {
        self.0.applied_index()
    }

    pub fn nodes(self) -> impl Iterator<Item = &'a Arc<Node>> {
        self.0.nodes()
    }

    /// Returns the services, except removed services that still have tasks.
    pub fn services(self) -> impl Iterator<Item = &'a Arc<Service>> {
        self.0.services()
    }

    /// Returns a service, even if it was removed and still has tasks.
    pub fn service(self, id: ServiceId) -> Option<&'a Arc<Service>> {
        self.0.service_record(id).map(|record| &record.service)
    }

    /// Returns all tasks, including those of removed services.
    pub fn tasks(self) -> impl Iterator<Item = &'a Arc<Task>> {
        self.0.tasks()
    }

    pub fn files(self) -> impl Iterator<Item = &'a Arc<FileObject>> {
        self.0.files()
    }

    /// Returns all volumes, including those that are being deleted.
    pub fn volumes(self) -> impl Iterator<Item = &'a Arc<Volume>> {
        self.0.volumes()
    }

    pub fn networks(self) -> impl Iterator<Item = &'a Arc<Network>> {
        self.0.networks()
    }

    pub fn stacks(self) -> impl Iterator<Item = &'a Arc<Stack>> {
        self.0.stacks()
    }

    /// Returns the node that stores the slot's data. The slot's tasks can run only there.
    pub fn data_node(self, service: &Service, revision: u64, slot: u32) -> Option<NodeId> {
        self.0.data_node(service, revision, slot)
    }

    pub fn images(self) -> impl Iterator<Item = &'a Arc<Image>> {
        self.0.images()
    }

    /// Returns the state that a cluster backup would have.
    pub fn capture(self) -> crate::store::StateCapture {
        self.0.capture(0)
    }

    pub fn cluster(self) -> Option<&'a Arc<swarm_model::Cluster>> {
        self.0.cluster()
    }
}
