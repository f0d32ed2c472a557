//! Plans the restore of volumes whose node is down or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{Node, NodeId, NodeState, Volume};

use super::{Check, Destinations};

/// Which volumes must be restored, and on which node, before their services can start again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePlan {
    /// The lost node.
    pub from: NodeId,
    /// `None` if the node was removed.
    pub from_hostname: Option<String>,
    pub to: Arc<Node>,
    /// The volumes that are mounted together, without those that start empty.
    pub volumes: BTreeSet<String>,
    /// Other data of the services on the lost node, e.g. `/srv/uploads of service web`.
    pub left_behind: Vec<String>,
}

impl<'a> Destinations<'a> {
    /// Plans the restore of `volume` on `to`, or else on the eligible node with the most free space. The volumes in `empty` are not
    /// restored. The error is for the operator.
    pub fn plan_restore(
        &self,
        volume: &Volume,
        to: Option<&'a Arc<Node>>,
        empty: &BTreeSet<String>,
    ) -> Result<RestorePlan, String> {
        let name = &volume.name;
        let from = volume.owner.node.ok_or_else(|| format!("volume {name} has no data on a lost node"))?;
        let from_hostname = self.store.node(from).map(|node| node.engine.hostname.clone());
        if let Some(hostname) = from_hostname.as_ref().filter(|_| (self.node_state)(from) != NodeState::Down)
        {
            return Err(format!("volume {name} stays on {hostname}, because that node is not down"));
        }
        let mut lost = self.store.together_with(vec![name.clone()]);
        lost.retain(|it| self.store.volume(it).is_some_and(|it| it.owner.node == Some(from)));
        if let Some(other) = empty.iter().find(|it| *it == name || !lost.contains(*it)) {
            return Err(format!(
                "invalid --empty {other}: not a lost volume that is mounted together with {name}"
            ));
        }
        for volume in self.known(&lost) {
            self.check_restorable(volume, from, empty.contains(&volume.name))?;
        }
        let to = match to {
            Some(to) => to,
            None => self.node_for_restore(&lost, from)?,
        };
        self.check_target(&lost, from, to, empty)?;
        let left_behind = self.services(&lost).into_iter().flat_map(|service| {
            let mounts = service.spec.task.container.mounts.iter().filter(|it| self.stays_behind(it));
            mounts.map(move |mount| format!("{} of service {}", mount.target, service.spec.name))
        });
        let left_behind = left_behind.collect();
        Ok(RestorePlan { from, from_hostname, to: Arc::clone(to), volumes: &lost - empty, left_behind })
    }

    fn check_restorable(&self, volume: &Volume, from: NodeId, starts_empty: bool) -> Check {
        let (name, hostname) = (&volume.name, self.hostname(from));
        if volume.kept_copies().next().is_some() {
            return Err(format!(
                "volume {name} has a warm copy, which a restore would overwrite. To use the copy: swarmctl service relocate \
                 SERVICE. To delete it: swarmctl volume update --warm-copy 0 {name}"
            ));
        }
        if volume.moving.is_some() {
            return Err(format!(
                "volume {name} is being moved; to cancel the move: swarmctl volume move {name} {hostname}"
            ));
        }
        if starts_empty && volume.backups.is_some() {
            return Err(format!(
                "volume {name} cannot start empty, because new scheduled backups would replace those with its data; first: \
                 swarmctl volume backup {name} --stop-schedule"
            ));
        }
        if self.store.format() < 13 && self.store.may_be_mounted_on(from, name) {
            return Err(format!(
                "volume {name} may still be mounted on {hostname}; upgrade all nodes or remove that node first"
            ));
        }
        Ok(())
    }

    /// Never chooses a node that has a copy, because the copy may be newer than the backup.
    fn node_for_restore(&self, volumes: &BTreeSet<String>, from: NodeId) -> Result<&'a Arc<Node>, String> {
        let has_none = |node: &&Arc<Node>| {
            node.id != from && !self.known(volumes).any(|volume| self.may_have_copy(node.id, volume))
        };
        let nodes = self.store.nodes().filter(has_none);
        let found = self.emptiest(volumes, &self.needs(volumes, from), nodes, &mut BTreeMap::new(), true);
        found.and_then(|id| self.store.node(id).ok_or_else(String::new)).map_err(|reason| {
            format!(
                "found no eligible node without a copy of the volume: {reason}. To overwrite a node's copy, add --node NODE \
                 --force"
            )
        })
    }

    fn check_target(
        &self,
        volumes: &BTreeSet<String>,
        from: NodeId,
        to: &Node,
        empty: &BTreeSet<String>,
    ) -> Check {
        // Ignores free disk space, which the restored data may already occupy.
        self.check_room(volumes, from, to)?;
        self.check_has_said(to.id)?;
        let hostname = &to.engine.hostname;
        for volume in self.known(volumes) {
            let name = &volume.name;
            if volume.leftovers.contains(&to.id) || volume.copies.contains_key(&to.id) {
                return Err(format!(
                    "{hostname} has yet to delete an old copy of volume {name}; choose another node with --node"
                ));
            }
            if empty.contains(name) && self.may_have_copy(to.id, volume) {
                return Err(format!(
                    "volume {name} cannot start empty on {hostname}, which has an old copy; choose another node with --node"
                ));
            }
        }
        Ok(())
    }

    fn may_have_copy(&self, node: NodeId, volume: &Volume) -> bool {
        volume.nodes.contains(&node) || self.volumes.has(node, &volume.name)
    }
}
