//! Lookups of where volumes are, which services mount them, and where their tasks can therefore run.
//!
//! A single volume has one owner, and tasks may mount it only on that node. Volumes that a service mounts together must
//! be on the same node, so a volume without an owner goes to the node of any volume that it is linked to.

mod fallback;
mod ownership;
mod trash;
mod warm_groups;

pub use warm_groups::CopyGroup;

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{Mount, MountKind, NodeId, Service, ServiceSpec, Task, Volume, VolumeScope};

use super::Store;
use super::indexes::PER_TASK_VOLUME_KEY;

/// The nodes on which a spec's tasks may run, given its volumes that exist on only one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeLocation {
    /// The spec mounts no volume that is tied to one node, or fallback files stand in for those volumes.
    Anywhere,
    /// The volumes have no owner yet. The first task that mounts one of them determines the owner.
    Undecided,
    Node(NodeId),
    /// A volume is in the final stage of a move or failover, so no task may mount it now.
    Moving,
    /// The volumes are on different nodes, so no task can mount all of them.
    Split,
}

impl Store {
    /// Returns a volume, even if it is being deleted.
    pub fn volume(&self, name: &str) -> Option<&Arc<Volume>> {
        self.tables.volumes.get(name)
    }

    /// Returns all volumes, including those that are being deleted.
    pub fn volumes(&self) -> impl ExactSizeIterator<Item = &Arc<Volume>> {
        self.tables.volumes.values()
    }

    pub fn single_node_volumes<'a>(&'a self, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a Arc<Volume>> {
        let known = spec.task.container.volumes().filter_map(|name| self.volume(name));
        known.filter(|volume| volume.scope == VolumeScope::Single)
    }

    pub fn volume_location(&self, spec: &ServiceSpec) -> VolumeLocation {
        let mut volumes = self.single_node_volumes(spec).peekable();
        if volumes.peek().is_none() || self.has_failed_over(spec) {
            return VolumeLocation::Anywhere;
        }
        if self.single_node_volumes(spec).any(|volume| volume.is_in_transit()) {
            return VolumeLocation::Moving;
        }
        let mut nodes: Vec<NodeId> = volumes.filter_map(|volume| volume.owner.node).collect();
        nodes.dedup();
        match nodes[..] {
            [] => {
                let together = self.linked_volumes(spec);
                let owner = together.iter().find_map(|name| self.volume(name)?.owner.node);
                owner.map_or(VolumeLocation::Undecided, VolumeLocation::Node)
            }
            [node] => VolumeLocation::Node(node),
            _ => VolumeLocation::Split,
        }
    }

    /// Lists the data that exists on only one node, by display name: volumes (mounted or not) and other data of slots.
    pub fn data_by_node(&self) -> impl Iterator<Item = (NodeId, String)> {
        let volumes = self.volumes().filter(|volume| !volume.removed && !self.is_replaceable(volume));
        let volumes = volumes.flat_map(|volume| {
            let per_node_copies =
                volume.nodes.iter().copied().filter(|_| volume.scope != VolumeScope::Single);
            let nodes = volume.owner.node.into_iter().chain(per_node_copies);
            nodes.map(|node| (node, format!("volume {}", volume.name)))
        });
        volumes.chain(self.slots_by_data_node())
    }

    /// Returns the node and the name (`service.slot`) of each slot that stores data.
    pub fn slots_by_data_node(&self) -> impl Iterator<Item = (NodeId, String)> {
        self.services().filter(|service| service.spec.keeps_data()).flat_map(move |service| {
            service.data.keys().filter_map(move |slot| {
                Some((
                    self.data_node(service, service.revision, *slot)?,
                    format!("{}.{slot}", service.spec.name),
                ))
            })
        })
    }

    /// Returns the per-slot volumes of all slots that have ever had data, each with its service and slot.
    pub fn slot_volumes(&self) -> impl Iterator<Item = (String, &Arc<Service>, u32)> {
        self.services_using_volume(PER_TASK_VOLUME_KEY).flat_map(|service| {
            let of_slot = move |slot: &u32| {
                let slot = *slot;
                service.spec.volumes_of_slot(slot).map(move |name| (name, service, slot))
            };
            service.data.keys().flat_map(of_slot)
        })
    }

    /// Returns the service and slot that a per-replica volume belongs to, or `None` for any other volume.
    pub fn slot_of_volume(&self, name: &str) -> Option<(&Arc<Service>, u32)> {
        if self.volume(name).is_some() {
            return None;
        }
        self.slot_volumes().find(|(volume, ..)| volume == name).map(|(_, service, slot)| (service, slot))
    }

    /// Returns the node that has the slot's data, if any. The slot's tasks can run only on that node.
    pub fn data_node(&self, service: &Service, revision: u64, slot: u32) -> Option<NodeId> {
        let spec = service.revisions.get(&revision).unwrap_or(&service.spec);
        match self.volume_location(spec) {
            VolumeLocation::Node(node) => Some(node),
            VolumeLocation::Anywhere => service.data_node(slot),
            // The volumes will be created on the node that has the slot's other data.
            VolumeLocation::Undecided if self.has_data_outside_volumes(spec) => service.data_node(slot),
            VolumeLocation::Undecided | VolumeLocation::Moving | VolumeLocation::Split => None,
        }
    }

    /// Returns the node that has the data of the slot or of its sidecars.
    pub fn pinned_data_node(&self, service: &Service, revision: u64, slot: u32) -> Option<NodeId> {
        self.data_node(service, revision, slot).or_else(|| self.sidecar_data_node(service, slot))
    }

    /// Returns the only node on which the slot's tasks can run, if they are bound. In order of precedence: the node of
    /// a sidecar's primary task, a global slot's node, the node with the data, the node of the placement group.
    pub fn bound_node(&self, service: &Service, revision: u64, slot: u32) -> Option<NodeId> {
        let spec = service.revisions.get(&revision).unwrap_or(&service.spec);
        if spec.primary_service().is_some() {
            let node = self.primary_task(spec, slot)?.node?;
            // Return no node if the sidecar's data is elsewhere, because the primary task is about to move there.
            let has_data = self.data_node(service, revision, slot).is_none_or(|data| data == node);
            return has_data.then_some(node);
        }
        match service.spec.mode.is_global() {
            true => u16::try_from(slot).ok().and_then(|index| self.node_by_index(index)),
            false => self
                .pinned_data_node(service, revision, slot)
                .or_else(|| self.group_node(service.spec.task.placement.group.as_ref()?)),
        }
    }

    /// Whether a spec stores data in mounts other than single-node volumes, e.g. in bind mounts.
    fn has_data_outside_volumes(&self, spec: &ServiceSpec) -> bool {
        spec.task
            .container
            .mounts
            .iter()
            .any(|mount| mount.holds_data() && !self.is_single_node_volume(mount))
    }

    pub fn is_single_node_volume(&self, mount: &Mount) -> bool {
        match &mount.kind {
            MountKind::Volume { name, .. } => {
                self.volume(name).is_some_and(|volume| volume.scope == VolumeScope::Single)
            }
            MountKind::Bind { .. }
            | MountKind::Anonymous { .. }
            | MountKind::Nfs { .. }
            | MountKind::Tmpfs { .. } => false,
        }
    }

    /// Returns the names of the spec's single-node volumes and of all volumes that must be on the same node.
    pub fn linked_volumes(&self, spec: &ServiceSpec) -> BTreeSet<String> {
        self.with_linked_volumes(self.single_volume_names(spec))
    }

    /// Returns the named volumes and all volumes that must be on the same node, transitively.
    pub fn with_linked_volumes(&self, mut pending: Vec<String>) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        while let Some(name) = pending.pop() {
            if !found.contains(&name) {
                for service in self.services_mounting(&name) {
                    let others = self.colocated_services(&service.spec).map(|other| &other.spec);
                    pending.extend(
                        others.chain([&service.spec]).flat_map(|spec| self.single_volume_names(spec)),
                    );
                }
                found.insert(name);
            }
        }
        found
    }

    fn single_volume_names(&self, spec: &ServiceSpec) -> Vec<String> {
        self.single_node_volumes(spec).map(|volume| volume.name.clone()).collect()
    }

    pub fn volumes_of_move(&self, id: u64) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes().filter(move |volume| volume.moving.as_ref().is_some_and(|it| it.id == id))
    }

    /// Whether only some of the spec's single-node volumes are in a move, which would separate them.
    pub fn is_split_by_move(&self, spec: &ServiceSpec) -> bool {
        let derived = VolumeScope::for_service(spec);
        let names = spec.task.container.volumes().map(|name| self.volume(name));
        let single = names.filter(|it| it.map_or(derived, |volume| volume.scope) == VolumeScope::Single);
        let moves: BTreeSet<Option<u64>> =
            single.map(|volume| volume.and_then(|it| it.moving.as_ref()).map(|it| it.id)).collect();
        moves.len() > 1
    }

    /// Finds a service that uses one of `volumes` and may automatically roll back to a spec that mounts other volumes.
    pub fn service_blocking_move(&self, volumes: &BTreeSet<String>) -> Option<&Arc<Service>> {
        let may_roll_back = |service: &&Arc<Service>| {
            let spec = service.rollback_revision().and_then(|revision| service.revisions.get(&revision));
            spec.is_some_and(|spec| self.single_volume_names(spec).iter().any(|name| !volumes.contains(name)))
        };
        volumes.iter().flat_map(|name| self.services_using_volume(name)).find(may_roll_back)
    }

    /// Returns the services whose current spec mounts the volume.
    pub fn services_mounting<'a>(&'a self, volume: &'a str) -> impl Iterator<Item = &'a Arc<Service>> {
        let services = self.services_using_volume(volume);
        services.filter(move |service| spec_mounts_volume(&service.spec, volume))
    }

    /// Returns the services that mount the volume in any revision.
    fn services_using_volume(&self, volume: &str) -> impl Iterator<Item = &Arc<Service>> {
        self.indexes.services_using_volume(volume).filter_map(|id| self.service(id))
    }

    /// Names the services that need the volume for their spec, an unfinished task or a possible rollback.
    pub fn volume_users(&self, volume: &str) -> Vec<&str> {
        let known = self.services_using_volume(volume).chain(self.services_using_volume(PER_TASK_VOLUME_KEY));
        let users = known.filter(|service| self.needs_volume(service, volume));
        let mut names: Vec<&str> = users.map(|service| service.spec.name.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    pub fn needs_volume(&self, service: &Service, volume: &str) -> bool {
        let revision = |revision| service.revisions.get(&revision).is_some_and(|it| may_mount(it, volume));
        let mut unfinished = self.tasks_of_service(service.id).filter(|task| task.outcome.is_none());
        may_mount(&service.spec, volume)
            || service.rollback_revision().is_some_and(revision)
            || unfinished.any(|task| revision(task.revision))
    }

    /// Whether an unfinished task on the node mounts the volume.
    pub fn is_mounted_on(&self, node: NodeId, volume: &str) -> bool {
        self.unfinished_specs_on(node).any(|spec| spec_mounts_volume(spec, volume))
    }

    /// Like `is_mounted_on`, but also matches templated names. If true, the data must not be deleted or replaced.
    pub fn may_be_mounted_on(&self, node: NodeId, volume: &str) -> bool {
        self.possible_users_on(node, volume).next().is_some()
    }

    /// Returns the node's tasks without an outcome that mount the volume, or whose templated names could match it.
    pub fn possible_users_on(&self, node: NodeId, volume: &str) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks_on_node(node).filter(move |task| {
            task.outcome.is_none() && self.spec_of(task).is_some_and(|spec| may_mount(spec, volume))
        })
    }

    /// Whether one of the task's writable mounts is the volume, or has a templated name.
    pub fn may_write_to(&self, task: &Task, volume: &str) -> bool {
        let is_writable = |it: &Mount| {
            !it.read_only
                && matches!(&it.kind, MountKind::Volume { name, .. } if name == volume || name.contains("{{"))
        };
        self.spec_of(task).is_some_and(|spec| spec.task.container.mounts.iter().any(is_writable))
    }

    /// Returns the node's tasks that may continue to write to one of the volumes.
    pub fn writers_on<'a>(
        &'a self,
        node: NodeId,
        volumes: Vec<&'a str>,
    ) -> impl Iterator<Item = &'a Arc<Task>> {
        self.tasks_on_node(node).filter(move |task| {
            task.is_live() && volumes.iter().any(|volume| self.mounts_volume(task, volume))
        })
    }

    pub fn mounts_volume(&self, task: &Task, volume: &str) -> bool {
        self.spec_of(task).is_some_and(|spec| spec_mounts_volume(spec, volume))
    }

    fn unfinished_specs_on(&self, node: NodeId) -> impl Iterator<Item = &ServiceSpec> {
        let unfinished = self.tasks_on_node(node).filter(|task| task.outcome.is_none());
        unfinished.filter_map(|task| self.spec_of(task))
    }

    pub fn spec_of(&self, task: &Task) -> Option<&ServiceSpec> {
        let record = self.service_record(task.service)?;
        record.service.revisions.get(&task.revision).map(|spec| &**spec)
    }
}

fn spec_mounts_volume(spec: &ServiceSpec, volume: &str) -> bool {
    spec.task.container.volumes().any(|name| name == volume)
}

/// Whether the spec mounts the volume, or has a per-task name template that could expand to this name.
fn may_mount(spec: &ServiceSpec, volume: &str) -> bool {
    let could_be = |template: &str| {
        let template = template.replace("{{.Service.Name}}", &spec.name);
        let Some((start, rest)) = template.split_once("{{") else { return template == volume };
        let (derived, end) = rest.rsplit_once("}}").unwrap_or((rest, ""));
        let middle = volume.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
        // `.Task.Slot` expands to digits; other template fields may expand to any text.
        middle
            .is_some_and(|it| derived.trim() != ".Task.Slot" || it.bytes().all(|byte| byte.is_ascii_digit()))
    };
    spec_mounts_volume(spec, volume) || spec.task.container.templated_volumes().any(could_be)
}
