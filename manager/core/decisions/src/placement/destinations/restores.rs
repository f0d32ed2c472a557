//! Plans the restore of volumes whose node is down or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{Mount, MountKind, Node, NodeId, NodeState, Service, Volume};

use super::{CheckResult, MovePlanner, NodeLoad};

/// The volumes that must be restored, and their new node, before their services can start again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePlan {
    /// The lost node.
    pub from: NodeId,
    /// The lost node's hostname, or `None` if the node was removed from the cluster.
    pub from_hostname: Option<String>,
    pub to: Arc<Node>,
    /// The volumes to restore. They are mounted together; those that the operator wants empty are excluded.
    pub volumes: BTreeSet<String>,
    /// Other data of the services on the lost node, e.g. `/srv/uploads of service web`.
    pub unrestored_data: Vec<String>,
}

impl<'a> MovePlanner<'a> {
    /// Plans the restore of `volume` on `to`, or else on the eligible node with the most free space. The volumes in `empty` are not
    /// restored. The error is for the operator.
    pub fn plan_restore(
        &self,
        volume: &Volume,
        to: Option<&'a Arc<Node>>,
        empty: &BTreeSet<String>,
    ) -> Result<RestorePlan, String> {
        let name = &volume.name;
        let from = volume.owner.node.ok_or_else(|| {
            format!(
                "cannot restore volume {name} to another node: that is possible only if its data \
                 is on a down or removed node"
            )
        })?;
        let from_hostname = self.lost_node_hostname(from)?;
        let mut lost = self.store.with_linked_volumes(vec![name.clone()]);
        lost.retain(|it| self.store.volume(it).is_some_and(|it| it.owner.node == Some(from)));
        check_empty_option(&lost, empty)?;
        for volume in self.stored_volumes(&lost) {
            self.check_restorable(volume, from, empty.contains(&volume.name))?;
        }
        let to = match to {
            Some(to) => to,
            None => self.node_for_restore(&lost, from)?,
        };
        self.check_restore_target(&lost, from, to, empty)?;
        let unrestored_data = self.affected_services(&lost).into_iter().flat_map(|service| {
            let mounts = service.spec.task.container.mounts.iter().filter(|it| self.is_immovable_data(it));
            mounts.map(move |mount| format!("{} of service {}", mount.target, service.spec.name))
        });
        let unrestored_data = unrestored_data.collect();
        Ok(RestorePlan { from, from_hostname, to: Arc::clone(to), volumes: &lost - empty, unrestored_data })
    }

    /// Like [`Self::plan_restore`], for the per-slot volumes of one slot. Prefers the node with the fewest slots of the service.
    pub fn plan_slot_restore(
        &self,
        service: &Service,
        slot: u32,
        to: Option<&'a Arc<Node>>,
        empty: &BTreeSet<String>,
    ) -> Result<RestorePlan, String> {
        let name = &service.spec.name;
        if let Some(single) = self.store.single_node_volumes(&service.spec).next() {
            return Err(format!(
                "service {name} must run on the same node as volume {0}: scale the service to 0, \
                 and restore {0} first",
                single.name
            ));
        }
        let from = service.data_node(slot).ok_or_else(|| {
            format!(
                "cannot restore {name}.{slot} to another node: that is possible only if its data \
                 is on a down or removed node"
            )
        })?;
        let from_hostname = self.lost_node_hostname(from)?;
        let lost: BTreeSet<String> = service.spec.volumes_of_slot(slot).collect();
        check_empty_option(&lost, empty)?;
        let mut needs = NodeLoad::default();
        needs.add_task(service, service.revision);
        let slots_on = |node: &Node| {
            (1..=service.replicas()).filter(|it| service.data_node(*it) == Some(node.id)).count()
        };
        let check = |node: &Node, absent: &BTreeSet<String>| {
            let hostname = &node.engine.hostname;
            self.check_destination(&lost, &needs, node, &self.current_load(node.id), true)?;
            self.check_has_reported(node.id)?;
            let maximum = service.spec.task.placement.max_replicas_per_node;
            if maximum.is_some_and(|limit| slots_on(node) >= limit as usize) {
                return Err(format!("{hostname} already has the maximum number of replicas of {name}"));
            }
            match absent.iter().find(|volume| self.volumes.has_volume(node.id, volume)) {
                Some(volume) => Err(format!("{hostname} has an old copy of volume {volume}")),
                None => Ok(()),
            }
        };
        let to = if let Some(to) = to {
            check(to, empty)?;
            to
        } else {
            let eligible = self.store.nodes().filter(|node| check(node, &lost).is_ok());
            eligible.min_by_key(|node| (slots_on(node), node.id)).ok_or_else(|| {
                format!(
                    "cannot choose a node to restore {name}.{slot} to: every node is ineligible or \
                already has a copy of its volumes; specify one with --node"
                )
            })?
        };
        let is_restored = |mount: &Mount| matches!(&mount.kind, MountKind::Volume { name, .. } if name.contains(".Task.Slot") && !name.contains(".Node"));
        let others =
            service.spec.task.container.mounts.iter().filter(|it| it.holds_data() && !is_restored(it));
        let unrestored_data = others.map(|mount| format!("{} of {name}.{slot}", mount.target)).collect();
        Ok(RestorePlan { from, from_hostname, to: Arc::clone(to), volumes: &lost - empty, unrestored_data })
    }

    /// Returns the hostname of a node that is down, or `None` if the node was removed. Fails for any other node.
    fn lost_node_hostname(&self, node: NodeId) -> Result<Option<String>, String> {
        match self.store.node(node).map(|node| node.engine.hostname.clone()) {
            Some(hostname) if (self.node_state)(node) != NodeState::Down => Err(format!(
                "cannot restore the volume to another node: its data is on {hostname}, which is not down"
            )),
            hostname => Ok(hostname),
        }
    }

    fn check_restorable(&self, volume: &Volume, from: NodeId, starts_empty: bool) -> CheckResult {
        let (name, hostname) = (&volume.name, self.hostname(from));
        if let Some(newer) = self.volumes.node_with_newer_copy(volume) {
            return Err(format!(
                "{0} has the newest data of volume {name}; to use it: swarmctl volume move --adopt {name} {0}",
                self.hostname(newer)
            ));
        }
        if let Some((holder, _)) = volume.active_copies().next() {
            return Err(format!(
                "volume {name} has a warm (standby) copy on {0}, which a restore would overwrite. \
                 To use the copy: swarmctl service relocate SERVICE. If that node is lost too: \
                 swarmctl node rm --force {0}",
                self.store.node(holder).map_or_else(|| holder.to_string(), |it| self.store.node_argument(it))
            ));
        }
        if volume.moving.is_some() {
            return Err(format!(
                "volume {name} is being moved; to cancel the move: swarmctl volume move {name} {hostname}"
            ));
        }
        if starts_empty && volume.backups.is_some() {
            return Err(format!(
                "cannot use --empty for volume {name}, because scheduled backups of the empty volume \
                 would replace the backups that contain its data; first run: swarmctl volume backup \
                 {name} --stop-schedule"
            ));
        }
        Ok(())
    }

    /// Chooses the node to restore to. Excludes nodes that have a copy, because it may be newer than the backup.
    fn node_for_restore(&self, volumes: &BTreeSet<String>, from: NodeId) -> Result<&'a Arc<Node>, String> {
        let has_none = |node: &&Arc<Node>| {
            node.id != from && !self.stored_volumes(volumes).any(|volume| self.may_have_copy(node.id, volume))
        };
        let nodes = self.store.nodes().filter(has_none);
        let needs = self.required_load(volumes, from);
        let found = self.node_with_most_space(volumes, &needs, nodes, &mut BTreeMap::new(), true);
        found.and_then(|id| self.store.node(id).ok_or_else(String::new)).map_err(|reason| {
            format!(
                "cannot choose a node to restore to; it must be eligible and have no copy of the \
                 volume: {reason}. To overwrite a node's copy, add --node NODE --force"
            )
        })
    }

    fn check_restore_target(
        &self,
        volumes: &BTreeSet<String>,
        from: NodeId,
        to: &Node,
        empty: &BTreeSet<String>,
    ) -> CheckResult {
        // Ignores free disk space, which the restored data may already occupy.
        self.check_capacity(volumes, from, to)?;
        self.check_has_reported(to.id)?;
        let hostname = &to.engine.hostname;
        for volume in self.stored_volumes(volumes) {
            let name = &volume.name;
            if volume.stale_copies.contains(&to.id) || volume.copies.contains_key(&to.id) {
                return Err(format!(
                    "{hostname} has not yet deleted an old copy of volume {name}; choose another \
                     node with --node"
                ));
            }
            if empty.contains(name) && self.may_have_copy(to.id, volume) {
                return Err(format!(
                    "cannot use --empty for volume {name} on {hostname}, which has an old copy of it; \
                     choose another node with --node"
                ));
            }
        }
        Ok(())
    }

    fn may_have_copy(&self, node: NodeId, volume: &Volume) -> bool {
        volume.nodes.contains(&node) || self.volumes.has_volume(node, &volume.name)
    }
}

fn check_empty_option(lost: &BTreeSet<String>, empty: &BTreeSet<String>) -> CheckResult {
    match empty.difference(lost).next() {
        Some(other) => {
            let lost = Vec::from_iter(lost.iter().cloned()).join(", ");
            Err(format!(
                "invalid --empty {other}: not one of the lost volumes; the lost volumes to restore \
                 are {lost}"
            ))
        }
        None => Ok(()),
    }
}
