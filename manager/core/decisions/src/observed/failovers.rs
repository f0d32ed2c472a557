//! Dead disks, failovers in progress, and which warm copy could take over.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{
    Availability, FaultScope, HealthReport, MoveState, Node, NodeId, OnNodeLoss, ServiceId, ShutdownNotice,
    TaskId, Timestamp, WarmGroup,
};

use super::ObservedState;
use crate::store::{CopyGroup, Store};

/// An agent needs about this long to tell a hung disk from a slow one. Nothing is written meanwhile.
const DISK_DETECTION_TIME: Duration = Duration::from_secs(18);
/// A snapshot that seems older than this when it arrives was dated by a wrong clock.
const MAX_TRANSFER_TIME: Duration = Duration::from_mins(10);

#[derive(Debug, Clone)]
pub struct DeadDisk {
    pub reported_at: Timestamp,
    pub has_containers: bool,
    pub has_volumes: bool,
    pub detail: String,
}

#[derive(Debug, Default)]
pub struct Failovers {
    /// An entry outlasts the node's session, because a daemon may exit for its disk.
    pub dead_disks: BTreeMap<NodeId, DeadDisk>,
    /// The nodes that have reported their health to this leader.
    pub reported_nodes: BTreeSet<NodeId>,
    /// The nodes in `dead_disks` that count as lost.
    pub half_dead_nodes: BTreeSet<NodeId>,
    /// The tasks that are treated as if their node were down, and since when.
    pub stranded_tasks: BTreeMap<TaskId, Timestamp>,
    /// The warm services that are failing over, each with the time until which others wait for it.
    pub recovering_services: BTreeMap<ServiceId, Timestamp>,
    /// The services whose requests the proxies hold, and until when.
    pub held_routes: BTreeMap<ServiceId, Timestamp>,
}

impl Failovers {
    pub(super) fn record_health(&mut self, node: NodeId, report: &HealthReport, now: Timestamp) {
        self.reported_nodes.insert(node);
        let reported_at = self.dead_disks.remove(&node).map_or(now, |it| it.reported_at);
        for fault in &report.faults {
            if let FaultScope::DeadDisk { has_containers, has_volumes } = fault.scope {
                self.dead_disks.insert(
                    node,
                    DeadDisk { reported_at, has_containers, has_volumes, detail: fault.detail.clone() },
                );
            }
        }
    }

    /// Returns the new value for [`Node::has_dead_disk`], if the stored one is known to be wrong.
    pub fn unrecorded_disk_state(&self, node: &Node) -> Option<bool> {
        let is_dead = self.dead_disks.get(&node.id).is_some_and(|it| it.has_containers);
        let certain = if is_dead { &self.half_dead_nodes } else { &self.reported_nodes };
        (is_dead != node.has_dead_disk && certain.contains(&node.id)).then_some(is_dead)
    }

    pub fn has_lost_volumes(&self, node: NodeId) -> bool {
        self.half_dead_nodes.contains(&node) && self.dead_disks.get(&node).is_some_and(|it| it.has_volumes)
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Standby {
    pub node: NodeId,
    /// The copy has every write before this time.
    pub copied_at: Timestamp,
    /// The time from the copy's arrival to the owner's last sign of life.
    pub lag: Duration,
}

#[derive(Debug, Clone, Copy)]
pub enum FailoverObstacle {
    NoCopy,
    Lag {
        lag: Duration,
        limit: Duration,
    },
    /// A task of this service mounts one of the volumes without a lease.
    Unfenced(ServiceId),
}

impl ObservedState {
    /// Describes a node's state. A silent node's last report of a dead disk is the likely cause.
    pub fn explain_state(&self, node: NodeId) -> String {
        let disk = self.failovers.dead_disks.get(&node).filter(|_| !self.is_responsive(node));
        disk.map_or_else(
            || self.fleet.explain_state(node),
            |it| format!("swarmd is not responding since its disk failed: {}", it.detail),
        )
    }

    /// Returns the newest complete copy of the whole group on a working node.
    pub fn newest_standby(&self, group: &CopyGroup<'_>, store: &Store) -> Option<Standby> {
        let works = |node: &NodeId| {
            self.fleet.session(*node).is_some() && !self.failovers.dead_disks.contains_key(node)
        };
        let nodes = group
            .copy_nodes()
            .into_iter()
            .filter(works)
            .filter(|it| group.is_whole_on(*it) && group.owner() != Some(*it));
        let copies = nodes.filter_map(|node| {
            let states = group.copies_on(node).map(|(it, id)| {
                self.volumes.copy_snapshot(it, node, id).zip(self.volumes.copied_at(node, id, &it.name))
            });
            let states: Vec<_> = states.collect::<Option<_>>()?;
            let &(oldest, arrived_at) = states.iter().min_by_key(|it| it.0.at)?;
            // The instants differ until a new member's first common snapshot. Only an operator may accept that.
            (group.owner().is_none() || states.iter().all(|it| it.0.at == oldest.at))
                .then_some((oldest, node, arrived_at))
        });
        let (snapshot, node, arrived_at) = copies.max()?;
        let taken_at = Some(snapshot.at).filter(|it| arrived_at.since(*it) < MAX_TRANSFER_TIME);
        let lag = group.owner().map_or(Duration::ZERO, |it| self.last_worked_at(it, store).since(arrived_at));
        Some(Standby { node, copied_at: taken_at.map_or(arrived_at, |it| it.min(arrived_at)), lag })
    }

    /// A removed node has no such time, so an operator who removes a node accepts any lag.
    fn last_worked_at(&self, node: NodeId, store: &Store) -> Timestamp {
        let down = store.node(node).and_then(|it| it.downtime.as_ref()).map(|it| it.since);
        let disk = self
            .failovers
            .dead_disks
            .get(&node)
            .filter(|it| it.has_volumes)
            .map(|it| it.reported_at - DISK_DETECTION_TIME);
        down.into_iter().chain(disk).fold(self.fleet.last_contact(node), Timestamp::min)
    }

    /// Returns the copy that takes over without an operator if the group's owner is lost.
    pub fn automatic_standby<'a>(
        &self,
        group: &CopyGroup<'a>,
        store: &'a Store,
    ) -> Result<Standby, FailoverObstacle> {
        let standby = self.newest_standby(group, store).ok_or(FailoverObstacle::NoCopy)?;
        let stated = group.volumes().filter_map(|it| Some(it.warm_group.as_ref()?.max_lag)).min();
        let for_disk = group
            .owner()
            .is_some_and(|it| !self.fleet.lacks_leases(it) && self.failovers.half_dead_nodes.contains(&it));
        if let Some(limit) =
            stated.or(for_disk.then_some(WarmGroup::DEFAULT_MAX_LAG)).filter(|it| standby.lag > *it)
        {
            return Err(FailoverObstacle::Lag { lag: standby.lag, limit });
        }
        let tasks = group.services(store).flat_map(|it| store.tasks_of_service(it.id));
        let mut placed =
            tasks.filter(|it| it.outcome.is_none() && it.node.is_some() && it.node == group.owner());
        let unfenced =
            placed.find(|it| store.spec_of(it).is_some_and(|it| it.on_node_loss() != OnNodeLoss::Warm));
        unfenced.map_or(Ok(standby), |it| Err(FailoverObstacle::Unfenced(it.service)))
    }

    /// Whether the owner of a stack's group is shutting down, and a node with a copy could take over.
    pub fn awaits_handover<'a>(&self, group: &CopyGroup<'a>, store: &'a Store) -> bool {
        group.first().warm_group.is_some()
            && group.owner().and_then(|it| self.fleet.shutdown_notice(it)) == Some(ShutdownNotice::Shutdown)
            && group.services(store).any(|it| it.spec.on_node_loss() == OnNodeLoss::Warm)
            && group.copy_nodes().into_iter().any(|it| self.stays_active(it, store))
    }

    /// Returns `None` also while the volumes' reports of one snapshot are still arriving.
    pub fn handover_standby<'a>(&self, group: &CopyGroup<'a>, store: &'a Store) -> Option<Standby> {
        let standby = self.awaits_handover(group, store).then(|| self.automatic_standby(group, store))?;
        standby.ok().filter(|it| self.stays_active(it.node, store))
    }

    fn stays_active(&self, node: NodeId, store: &Store) -> bool {
        store.node(node).is_some_and(|it| it.spec.availability == Availability::Active)
            && self.fleet.shutdown_notice(node).is_none()
            && !self.fleet.lacks_leases(node)
    }

    /// This stays true while the node's agent restarts.
    pub fn may_take_over(&self, node: NodeId) -> bool {
        !self.fleet.lacks_leases(node) && !self.failovers.dead_disks.contains_key(&node)
    }

    /// Whether a reachable node has yet to report the age of a copy, which may be the newest.
    pub fn awaits_copy_report(&self, group: &CopyGroup<'_>) -> bool {
        group.copy_nodes().into_iter().filter(|it| self.may_take_over(*it)).any(|node| {
            group.copies_on(node).any(|(it, id)| {
                !matches!(self.volumes.move_state(node, id, &it.name), Some(MoveState::HasCopy(_)))
            })
        })
    }
}
