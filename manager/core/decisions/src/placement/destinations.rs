//! Decides to which nodes volumes can move, with the volumes mounted alongside them and the tasks that mount them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    Availability, GenericDemand, GenericSupply, HostPort, Mount, Node, NodeId, NodeState, Resources, Service,
    ServiceId, Volume, VolumeScope,
};

use super::host_ports;
use crate::observed::volumes::ObservedVolumes;
use crate::store::{CopyGroup, Store};

mod restores;

pub use restores::RestorePlan;

/// The maximum number of volumes that move at the same time.
const MAX_CONCURRENT_MOVES: usize = 64;
/// The maximum number of nodes whose rejection reason an error lists.
const MAX_LISTED_REASONS: usize = 3;

/// One unit of data on a node that is to be drained: volumes that are mounted together, or a task's other data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainData {
    /// The volumes with the data. The set is empty if the data is not in a movable volume.
    pub volumes: BTreeSet<String>,
    /// The names of the services that mount the volumes, or `service.slot` for data outside movable volumes.
    pub services: Vec<String>,
    /// The size of the data in bytes. Volumes that have not been measured yet count as 0.
    pub bytes: u64,
    pub drain_outcome: DrainOutcome,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DrainOutcome {
    MovingTo(NodeId),
    WillMoveTo(NodeId),
    /// The data cannot move. The text is the reason, for operators.
    Stays(String),
}

pub struct MovePlanner<'a> {
    pub store: &'a Store,
    pub node_state: &'a dyn Fn(NodeId) -> NodeState,
    pub volumes: &'a ObservedVolumes,
}

/// The resources that are in use on a node, or needed there.
#[derive(Debug, Clone, Default)]
struct NodeLoad {
    resources: Resources,
    generic_resources: BTreeMap<String, GenericDemand>,
    host_ports: BTreeSet<HostPort>,
    disk_bytes: u64,
    /// The stacks whose grouped volumes are planned for the node.
    warm_groups: BTreeSet<String>,
}

impl NodeLoad {
    fn add(&mut self, other: &Self) {
        self.resources = self.resources.saturating_add(other.resources);
        self.add_generic_resources(&other.generic_resources);
        self.host_ports.extend(&other.host_ports);
        self.warm_groups.extend(other.warm_groups.iter().cloned());
        self.disk_bytes = self.disk_bytes.saturating_add(other.disk_bytes);
    }

    fn add_generic_resources(&mut self, demands: &BTreeMap<String, GenericDemand>) {
        for (kind, demand) in demands {
            let sum = self.generic_resources.entry(kind.clone()).or_insert(GenericDemand(0));
            sum.0 = sum.0.saturating_add(demand.0);
        }
    }

    fn add_task(&mut self, service: &Service, revision: u64) {
        if let Some(spec) = service.task_spec(revision) {
            self.resources = self.resources.saturating_add(spec.reservations);
            self.add_generic_resources(&spec.container.generic_resources);
        }
        self.host_ports.extend(host_ports(service, revision));
    }
}

type CheckResult = Result<(), String>;

impl<'a> MovePlanner<'a> {
    /// Checks that `volumes`, which are mounted together, and their tasks can move to node `to`. `force` allows the
    /// move even if other data of these services stays behind or `to` has an earlier copy.
    pub fn check_move(
        &self,
        volumes: &BTreeSet<String>,
        from: NodeId,
        to: &Node,
        force: bool,
    ) -> CheckResult {
        self.check_source(volumes, from)?;
        if !force {
            self.check_nested_host_paths(volumes)?;
        }
        let needs = self.required_load(volumes, from);
        let arrival = self.check_destination(volumes, &needs, to, &self.current_load(to.id), force);
        match (self.check_no_data_left(volumes, force), arrival) {
            // Report both errors, as `--force` to override the first would also override the second and delete data.
            (Err(rest), Err(arrival)) => Err(format!("{rest}. In addition, {arrival}")),
            (rest, arrival) => rest.and(arrival),
        }
    }

    /// Rejects the move if another used volume shares files with a moved one through an overlapping host path.
    fn check_nested_host_paths(&self, volumes: &BTreeSet<String>) -> CheckResult {
        for (volume, directory) in
            self.stored_volumes(volumes).filter_map(|it| Some((it, it.current_host_path()?)))
        {
            let shares_files = |other: &&Arc<Volume>| {
                !volumes.contains(&other.name)
                    && other.current_host_path().is_some_and(|other| other.overlaps(directory))
                    && !self.store.volume_users(&other.name).is_empty()
            };
            if let Some(other) = self.store.volumes().find(shares_files) {
                return Err(format!(
                    "volumes {} and {} share the files of a host path, and would be separate copies after a \
                     move; to move anyway, use volume move --force",
                    volume.name, other.name
                ));
            }
        }
        Ok(())
    }

    /// Checks that the volumes' tasks still fit on `to` after the copy, which can take hours. Ignores disk space.
    pub fn check_capacity(&self, volumes: &BTreeSet<String>, from: NodeId, to: &Node) -> CheckResult {
        let needs = NodeLoad { disk_bytes: 0, ..self.required_load(volumes, from) };
        self.check_destination(volumes, &needs, to, &self.current_load(to.id), true)
    }

    /// Checks that the volumes are all on node `from` and readable, and that no update may change the set.
    fn check_source(&self, volumes: &BTreeSet<String>, from: NodeId) -> CheckResult {
        if let Some(service) = self.store.service_blocking_move(volumes) {
            let name = &service.spec.name;
            return Err(format!(
                "service {name} is being updated, so its volumes may change; retry after the update"
            ));
        }
        if self.store.volumes().filter(|volume| volume.moving.is_some()).count() + volumes.len()
            > MAX_CONCURRENT_MOVES
        {
            return Err(format!(
                "at most {MAX_CONCURRENT_MOVES} volumes can move at the same time; retry when some moves have \
                 finished"
            ));
        }
        let elsewhere = |it: &&Arc<Volume>| it.owner.node.is_some_and(|node| node != from);
        if let Some(other) = self.stored_volumes(volumes).find(elsewhere) {
            return Err(format!(
                "volume {} must move together with this volume, but is on a different node",
                other.name
            ));
        }
        self.check_is_ready(from)?;
        self.check_has_reported(from)?;
        // Reject a volume that its owner no longer has: it would arrive empty and be mistaken for the real data.
        let is_missing = |it: &&Arc<Volume>| {
            it.owner.node.is_some()
                && it.host_path_on(from).is_none()
                && self.volumes.lacks_volume(from, &it.name)
        };
        let Some(Volume { name, stale_copies, .. }) =
            self.stored_volumes(volumes).find(is_missing).map(|it| &**it)
        else {
            return Ok(());
        };
        let has_copy = |node: &NodeId| self.volumes.has_volume(*node, name) && !stale_copies.contains(node);
        let way_out = match self.volumes.nodes_with_volume(name).find(has_copy) {
            Some(other) => format!(
                "If {0} has the correct data, e.g. after a cluster restore, use that copy: swarmctl \
                 volume move --adopt {name} {0}",
                self.hostname(other)
            ),
            None => {
                "To start on another node with an empty volume: swarmctl service relocate SERVICE".to_owned()
            }
        };
        Err(format!(
            "cannot copy volume {name}: its data was not found on {}. If a disk is not mounted \
             there, mount it. {way_out}",
            self.hostname(from)
        ))
    }

    fn check_no_data_left(&self, volumes: &BTreeSet<String>, force: bool) -> CheckResult {
        for service in self.affected_services(volumes) {
            let mounts = &service.spec.task.container.mounts;
            if let Some(mount) = mounts.iter().find(|mount| !force && self.is_immovable_data(mount)) {
                return Err(format!(
                    "service {} also has data at {}, which would stay behind on the old node: make that \
                     mount read-only if the service only reads it, or use --force to move without that \
                     data",
                    service.spec.name, mount.target
                ));
            }
        }
        Ok(())
    }

    fn check_destination(
        &self,
        volumes: &BTreeSet<String>,
        needs: &NodeLoad,
        to: &Node,
        load: &NodeLoad,
        force: bool,
    ) -> CheckResult {
        let hostname = &self.store.node_argument(to);
        self.check_is_ready(to.id)?;
        if to.spec.availability != Availability::Active {
            return Err(format!(
                "{hostname} is paused or drained; activate it first: swarmctl node update \
                 --availability active {hostname}"
            ));
        }
        let services = self.affected_services(volumes);
        for service in &services {
            let (name, placement) = (&service.spec.name, &service.spec.task.placement);
            if let Some(constraint) = placement.constraints.iter().find(|it| !it.matches(to)) {
                return Err(format!(
                    "service {name} cannot run on {hostname}: constraint {constraint} is not met"
                ));
            }
            if let Some(device) = placement.devices.iter().find(|it| !to.engine.devices.contains(*it)) {
                return Err(format!(
                    "service {name} cannot run on {hostname}: the node has no device {device}"
                ));
            }
            if !to.engine.platform.is_among(&placement.platforms) {
                return Err(format!(
                    "the image of service {name} does not support the platform of {hostname}"
                ));
            }
        }
        if let Some(port) = needs.host_ports.intersection(&load.host_ports).next() {
            return Err(format!("port {port} is already in use on {hostname}"));
        }
        for (kind, demand) in &needs.generic_resources {
            let supply = to.engine.generic_resources.get(kind).map_or(0, GenericSupply::amount);
            let taken = load.generic_resources.get(kind).map_or(0, |taken| taken.units_for(supply));
            let (free, need) = (supply.saturating_sub(taken), demand.units_for(supply));
            if free < need {
                return Err(format!(
                    "{hostname} has too little of generic resource {kind}: {free} free, \
                {need} needed"
                ));
            }
        }
        if !services.is_empty()
            && !needs.resources.saturating_add(load.resources).fits_in(to.engine.capacity())
        {
            return Err(format!(
                "{hostname} has insufficient CPU or memory for the reservations of the services \
                 that mount the volume"
            ));
        }
        let free = self.volumes.free_bytes(to.id).map(|free| free.saturating_sub(load.disk_bytes));
        if let Some(free) = free.filter(|free| *free < needs.disk_bytes) {
            let mib = |bytes: u64| bytes >> 20;
            return Err(format!(
                "{hostname} has only {} MiB of disk space free for volumes, but {} MiB are needed",
                mib(free),
                mib(needs.disk_bytes)
            ));
        }
        if force { Ok(()) } else { self.check_no_old_copy(volumes, to) }
    }

    fn check_no_old_copy(&self, volumes: &BTreeSet<String>, to: &Node) -> CheckResult {
        let hostname = &to.engine.hostname;
        // Wait for `to` to list its volumes: it may have a copy unknown to the store, which an abort would delete.
        self.check_has_reported(to.id)?;
        let is_old = |it: &&Arc<Volume>| {
            (it.nodes.contains(&to.id) || self.volumes.has_volume(to.id, &it.name))
                && !it.stale_copies.contains(&to.id)
        };
        match self.stored_volumes(volumes).find(is_old).map(|volume| &volume.name) {
            Some(name) => Err(format!(
                "{hostname} already has a copy of volume {name}, which was abandoned or predates a \
                 cluster restore; to save the copy: swarmctl volume export \
                 {name} --node {hostname}; to use it, move the volume with --adopt; to delete it, \
                 move the volume with --force"
            )),
            None => Ok(()),
        }
    }

    fn check_is_ready(&self, node: NodeId) -> CheckResult {
        match (self.node_state)(node) {
            NodeState::Ready => Ok(()),
            NodeState::Unknown | NodeState::Down => {
                Err(format!("{} is down or unreachable; see swarmctl node ls", self.hostname(node)))
            }
        }
    }

    fn check_has_reported(&self, node: NodeId) -> CheckResult {
        if self.volumes.has_reported(node) {
            return Ok(());
        }
        Err(format!("{} has not reported its volumes yet; retry in a moment", self.hostname(node)))
    }

    fn hostname(&self, node: NodeId) -> &str {
        self.store.node(node).map_or("the volume's node", |node| &node.engine.hostname)
    }

    fn stored_volumes<'b>(
        &'b self,
        names: &'b BTreeSet<String>,
    ) -> impl Iterator<Item = &'a Arc<Volume>> + 'b {
        names.iter().filter_map(|name| self.store.volume(name))
    }

    /// Returns the services that move with the volumes, sorted by ID and without duplicates.
    fn affected_services(&self, volumes: &BTreeSet<String>) -> Vec<&'a Arc<Service>> {
        let of_slots = volumes.iter().filter_map(|name| Some(self.store.slot_of_volume(name)?.0));
        let services = volumes.iter().flat_map(|name| self.store.services_mounting(name)).chain(of_slots);
        // Sidecars and their primary services move together.
        let all = services.flat_map(|service| self.store.colocated_services(&service.spec).chain([service]));
        let ids: BTreeSet<ServiceId> = all.map(|service| service.id).collect();
        ids.into_iter().filter_map(|id| self.store.service(id)).collect()
    }

    fn required_load(&self, volumes: &BTreeSet<String>, from: NodeId) -> NodeLoad {
        let sizes = volumes.iter().filter_map(|name| self.volumes.size(from, name));
        let mut needs = NodeLoad { disk_bytes: sizes.map(|size| size.bytes).sum(), ..NodeLoad::default() };
        needs.warm_groups = self
            .stored_volumes(volumes)
            .filter_map(|it| Some(it.warm_group.as_ref()?.stack.clone()))
            .collect();
        for service in self.affected_services(volumes) {
            for _ in 0..service.replicas() {
                needs.add_task(service, service.revision);
            }
        }
        needs
    }

    fn current_load(&self, node: NodeId) -> NodeLoad {
        let mut load = NodeLoad::default();
        for task in self.store.tasks_on_node(node).filter(|task| task.outcome.is_none()) {
            if let Some(service) = self.store.service(task.service) {
                load.add_task(service, task.revision);
            }
        }
        load
    }

    /// Whether the mount holds data that cannot be moved, because it is not a volume with a single owner node.
    fn is_immovable_data(&self, mount: &Mount) -> bool {
        mount.holds_data() && !self.store.is_single_node_volume(mount)
    }

    /// Lists a node's data and what a drain would do with it. Lazy, because each item needs a check of all nodes.
    pub fn data_to_drain(&self, from: &'a Node) -> impl Iterator<Item = DrainData> {
        let here = |it: &&Arc<Volume>| {
            it.scope == VolumeScope::Single && it.owner.node == Some(from.id) && !it.removed
        };
        let mut left: BTreeSet<&str> = self.store.volumes().filter(here).map(|it| it.name.as_str()).collect();
        let mut loads = BTreeMap::new();
        let volumes = std::iter::from_fn(move || {
            let volumes = self.store.with_linked_volumes(vec![left.pop_first()?.to_owned()]);
            left.retain(|name| !volumes.contains(*name));
            let needs = self.required_load(&volumes, from.id);
            let drain_outcome = match self.stored_volumes(&volumes).find_map(|it| it.moving.as_ref()) {
                Some(moving) => DrainOutcome::MovingTo(moving.to),
                None => match self.choose_destination(&volumes, &needs, from.id, &mut loads) {
                    Ok(to) => DrainOutcome::WillMoveTo(to),
                    Err(reason) => DrainOutcome::Stays(reason),
                },
            };
            let services = self.affected_services(&volumes).iter().map(|it| it.spec.name.clone()).collect();
            Some(DrainData { services, bytes: needs.disk_bytes, volumes, drain_outcome })
        });
        volumes.chain(self.immovable_slots(from.id))
    }

    /// Chooses the suitable node with the most free disk space. `loads` includes the moves planned so far.
    fn choose_destination(
        &self,
        volumes: &BTreeSet<String>,
        needs: &NodeLoad,
        from: NodeId,
        loads: &mut BTreeMap<NodeId, NodeLoad>,
    ) -> Result<NodeId, String> {
        if let Some(reason) = self.stored_volumes(volumes).find_map(|volume| volume.move_failure.as_ref()) {
            return Err(format!("the volume's last move was aborted: {reason}"));
        }
        self.check_source(volumes, from)?;
        self.check_no_data_left(volumes, false)?;
        let others = || self.store.nodes().filter(|node| node.id != from);
        let (group, members) = (self.warm_group_nodes(needs, loads), self.member_nodes(volumes));
        let with_group = others().filter(|it| group.contains(&it.id) && !members.contains(&it.id));
        let to = self
            .node_with_most_space(volumes, needs, with_group, loads, false)
            .or_else(|_| self.node_with_most_space(volumes, needs, others(), loads, false))?;
        loads.entry(to).or_default().add(needs);
        Ok(to)
    }

    /// Returns the nodes that have or will get other volumes of the same groups. Only volumes on one node share snapshots.
    fn warm_group_nodes(&self, needs: &NodeLoad, loads: &BTreeMap<NodeId, NodeLoad>) -> BTreeSet<NodeId> {
        let warm = self.stored_volumes(&self.volumes.with_warm_copies);
        let stored =
            warm.filter(|it| it.warm_group.as_ref().is_some_and(|it| needs.warm_groups.contains(&it.stack)));
        let planned = loads
            .iter()
            .filter(|(_, it)| !it.warm_groups.is_disjoint(&needs.warm_groups))
            .map(|(node, _)| *node);
        stored.filter_map(|it| it.moving.as_ref().map(|it| it.to).or(it.owner.node)).chain(planned).collect()
    }

    /// Chooses a node for another standby copy of a group, on which its tasks could run after a failover. A node that has
    /// some of the volumes comes first.
    pub fn node_for_warm_copy(&self, group: &CopyGroup<'_>, owner: NodeId) -> Result<NodeId, String> {
        let volumes = group.volumes().map(|it| it.name.clone()).collect();
        let may_store = |volume: &Volume, node: NodeId| {
            volume.moving.as_ref().is_none_or(|it| it.to != node)
                && volume.copies.get(&node).is_none_or(|it| !it.dropped)
                && !volume.stale_copies.contains(&node)
        };
        let others = || {
            self.store.nodes().filter(|it| {
                it.id != owner
                    && !group.is_whole_on(it.id)
                    && group.volumes().all(|volume| may_store(volume, it.id))
            })
        };
        let (needs, loads) = (self.required_load(&volumes, owner), &mut BTreeMap::new());
        let begun = others().filter(|it| group.copies_on(it.id).next().is_some());
        self.node_with_most_space(&volumes, &NodeLoad { disk_bytes: 0, ..needs.clone() }, begun, loads, true)
            .or_else(|_| self.node_with_most_space(&volumes, &needs, others(), loads, true))
    }

    /// Returns the node with the most free disk space among the `nodes` that can accept the volumes. Nodes without another
    /// member of the same database come first.
    fn node_with_most_space(
        &self,
        volumes: &BTreeSet<String>,
        needs: &NodeLoad,
        nodes: impl Iterator<Item = &'a Arc<Node>>,
        loads: &mut BTreeMap<NodeId, NodeLoad>,
        force: bool,
    ) -> Result<NodeId, String> {
        let (mut best, mut reasons, members) = (None, Vec::new(), self.member_nodes(volumes));
        for node in nodes {
            let load = loads.entry(node.id).or_insert_with(|| self.current_load(node.id));
            match self.check_destination(volumes, needs, node, load, force) {
                Ok(()) => {
                    let free = self.volumes.free_bytes(node.id).unwrap_or_default();
                    let member_count = members.iter().filter(|it| **it == node.id).count();
                    best = best.max(Some((
                        std::cmp::Reverse(member_count),
                        free.saturating_sub(load.disk_bytes),
                        node.id,
                    )));
                }
                Err(reason) => reasons.push(reason),
            }
        }
        let Some((.., to)) = best else {
            let more = reasons.len().saturating_sub(MAX_LISTED_REASONS);
            reasons.truncate(MAX_LISTED_REASONS);
            let more = if more > 0 { format!("; and {more} more nodes") } else { String::new() };
            return Err(if reasons.is_empty() {
                "there is no other node".to_owned()
            } else {
                reasons.join("; ") + &more
            });
        };
        Ok(to)
    }

    /// Returns the node that has, or is about to get, the data of each fellow member of the volumes' services.
    fn member_nodes(&self, volumes: &BTreeSet<String>) -> Vec<NodeId> {
        let members =
            self.affected_services(volumes).into_iter().flat_map(|it| self.store.fellow_members(it));
        let node_of = |member: &Service| {
            let moving = self.store.single_node_volumes(&member.spec).find_map(|it| it.moving.as_ref());
            moving.map(|it| it.to).or_else(|| self.store.data_node(member, member.revision, 1))
        };
        members.filter_map(node_of).collect()
    }

    /// Lists the replicas that cannot leave the node, because their data is not in a movable volume.
    fn immovable_slots(&self, node: NodeId) -> impl Iterator<Item = DrainData> {
        let bound = |service: &&Arc<Service>| {
            service.spec.keeps_data() && self.store.single_node_volumes(&service.spec).next().is_none()
        };
        self.store.services().filter(bound).flat_map(move |service| {
            let here = move |slot: &u32| service.data_node(*slot) == Some(node);
            let mount = service.spec.task.container.mounts.iter().find(|mount| mount.holds_data());
            let target = mount.map_or("", |mount| &mount.target);
            (1..=service.replicas()).filter(here).map(move |slot| DrainData {
                volumes: BTreeSet::new(),
                services: vec![format!("{}.{slot}", service.spec.name)],
                bytes: 0,
                drain_outcome: DrainOutcome::Stays(format!(
                    "the data at {target} cannot move: only named volumes can be moved, and not \
                     per-node or per-replica ones"
                )),
            })
        })
    }

    /// Returns the next volume to move off a draining node, and its destination. Moves run one at a time, but a move
    /// that waits for an operator to allow a longer pause does not block the others.
    pub fn next_move(&self, from: &'a Node) -> Option<(String, NodeId)> {
        let here = self.store.volumes().filter(|volume| volume.owner.node == Some(from.id));
        if here.filter(|volume| volume.moving.is_some()).any(|volume| !self.volumes.exceeds_max_pause(volume))
        {
            return None;
        }
        self.data_to_drain(from).find_map(|data| match data.drain_outcome {
            DrainOutcome::WillMoveTo(to) => Some((data.volumes.into_iter().next()?, to)),
            DrainOutcome::MovingTo(_) | DrainOutcome::Stays(_) => None,
        })
    }
}
