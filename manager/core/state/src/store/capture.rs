//! An immutable snapshot of the whole state at one log index. It is cheap to take and is encoded one object at a time.

use std::fmt;
use std::sync::Arc;

use swarm_model::{
    BackupContents, Cluster, Image, ListedVolume, MountKind, Node, ServiceSpec, SystemFields, Timestamp,
    Volume, VolumeScope,
};

use super::Store;
use super::stored_object::{ObjectKey, StoredObject};
use super::tables::Tables;

/// An immutable snapshot of the store. Clones share the same data.
#[derive(Clone)]
pub struct StateCapture(Arc<CaptureData>);

struct CaptureData {
    index: u64,
    term: u64,
    tables: Tables,
}

/// The objects that changed or were removed since the last checkpoint, as of one log index.
pub struct UnsavedChanges(Tables);

impl Store {
    /// Returns the changes since the last call, which are not yet saved to disk.
    pub fn take_unsaved(&mut self) -> UnsavedChanges {
        let unsaved = UnsavedChanges(self.tables.clone());
        self.tables.mark_saved();
        unsaved
    }

    pub fn capture(&self, term: u64) -> StateCapture {
        StateCapture(Arc::new(CaptureData { index: self.applied, term, tables: self.tables.clone() }))
    }
}

impl UnsavedChanges {
    /// Returns the changed objects and the keys of the removed objects.
    pub fn encode(self) -> (Vec<StoredObject>, Vec<ObjectKey>) {
        let (mut changed, mut removed) = (Vec::new(), Vec::new());
        for (key, value) in self.0.unsaved_entries() {
            match value {
                Some(value) => changed.push(StoredObject { key, value }),
                None => removed.push(key),
            }
        }
        (changed, removed)
    }
}

impl StateCapture {
    /// Returns the index of the last log entry in the snapshot.
    pub fn index(&self) -> u64 {
        self.0.index
    }

    /// Returns the Raft term of the leader that took the snapshot.
    pub fn term(&self) -> u64 {
        self.0.term
    }

    /// Returns the time of the last log entry in the snapshot.
    pub fn timestamp(&self) -> Timestamp {
        self.0.tables.clock()
    }

    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.0.tables.cluster.get(&())
    }

    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Arc<Node>> {
        self.0.tables.nodes.values()
    }

    /// Names the volumes that `node` owns and the services that keep other data there.
    pub fn data_on_node(&self, node: swarm_model::NodeId) -> impl Iterator<Item = String> {
        let volumes =
            self.0.tables.volumes.values().filter(move |it| !it.removed && it.owner.node == Some(node));
        let services = self.0.tables.services.values().filter(move |record| {
            !record.removed && record.service.data.values().any(|owner| owner.node == Some(node))
        });
        let services = services.map(|record| format!("service {}", record.service.spec.name));
        volumes.map(|volume| format!("volume {}", volume.name)).chain(services)
    }

    /// Returns the state as it will be once `schedule` is set, so that the first backup of a schedule contains it.
    #[must_use]
    pub fn with_cluster_backups(&self, schedule: swarm_model::BackupSchedule) -> Self {
        let mut tables = self.0.tables.clone();
        if let Some(cluster) = self.cluster() {
            tables
                .cluster
                .put(Arc::new(Cluster { backups: Some(Box::new(schedule)), ..Cluster::clone(cluster) }));
        }
        Self(Arc::new(CaptureData { tables, ..*self.0 }))
    }

    pub fn contents(&self, missing_images: Vec<String>) -> BackupContents {
        let specs = || self.0.tables.services.values().filter(|it| !it.removed).map(|it| &*it.service.spec);
        let list = |volume: &Volume| {
            let is_own =
                |kind: &MountKind| matches!(kind, MountKind::Volume { name, .. } if *name == volume.name);
            let writes = |spec: &ServiceSpec| {
                spec.task.container.mounts.iter().any(|it| !it.read_only && is_own(&it.kind))
            };
            let is_data = volume.labels.project_path().is_none() || specs().any(writes);
            let users =
                specs().filter(|spec| is_data && spec.task.container.volumes().any(|it| it == volume.name));
            ListedVolume {
                name: volume.name.clone(),
                services: users.map(|it| it.name.clone()).collect(),
                is_per_node: volume.scope == VolumeScope::PerNode,
                schedule: volume.backups.as_ref().map(|it| (it.location.to_string(), it.every)),
            }
        };
        BackupContents {
            volumes: self.0.tables.volumes.values().filter(|it| !it.removed).map(|it| list(it)).collect(),
            scheduled_jobs: specs()
                .filter(|it| it.schedule.is_some() && !it.stopped)
                .map(|it| it.name.clone())
                .collect(),
            missing_images,
            image_platforms: specs()
                .map(|it| (it.task.container.image.name.clone(), it.task.placement.platforms.clone()))
                .collect(),
        }
    }

    pub fn service_count(&self) -> usize {
        self.0.tables.services.values().filter(|record| !record.removed).count()
    }

    pub fn task_count(&self) -> usize {
        self.0.tables.tasks.len()
    }

    pub fn images(&self) -> impl Iterator<Item = &Arc<Image>> {
        self.0.tables.images.values()
    }

    pub fn objects(&self) -> impl Iterator<Item = StoredObject> {
        self.0.tables.objects()
    }
}

impl fmt::Debug for UnsavedChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnsavedChanges").finish_non_exhaustive()
    }
}

impl fmt::Debug for StateCapture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateCapture").field("index", &self.index()).finish_non_exhaustive()
    }
}
