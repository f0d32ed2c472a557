//! The volumes that are copied at the same instant and fail over together.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{NodeId, Service, Volume};

use crate::store::Store;

/// The volumes of a [`swarm_model::WarmGroup`] with one owner, in the order of their names, or a single other volume.
#[derive(Debug, Clone)]
pub struct CopyGroup<'a>(Vec<&'a Volume>);

/// A volume without an owner or a copy has no data yet. A volume leaves its group when it starts to move, because the move
/// may delete its copy.
fn group_key(volume: &Volume) -> Option<(&str, Option<NodeId>, Option<u64>)> {
    let move_id = volume.moving.as_ref().filter(|_| !volume.is_failing_over()).map(|it| it.id);
    let has_data =
        !volume.removed && (volume.owner.node.is_some() || volume.active_copies().next().is_some());
    volume.warm_group.as_ref().filter(|_| has_data).map(|it| (it.stack.as_str(), volume.owner.node, move_id))
}

impl<'a> CopyGroup<'a> {
    /// `volumes` must be sorted, and include all members of their groups.
    pub fn partition(volumes: impl IntoIterator<Item = &'a Volume>) -> Vec<Self> {
        let (mut groups, mut single) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for volume in volumes {
            match group_key(volume) {
                Some(key) => groups.entry(key).or_default().push(volume),
                None => single.push(vec![volume]),
            }
        }
        groups.into_values().chain(single).map(Self).collect()
    }

    pub fn volumes(&self) -> impl Iterator<Item = &'a Volume> + Clone {
        self.0.iter().copied()
    }

    /// Returns `None` if no volume matches.
    pub fn subset(&self, matches: impl Fn(&Volume) -> bool) -> Option<Self> {
        Some(Self(self.volumes().filter(|it| matches(it)).collect())).filter(|it| !it.0.is_empty())
    }

    pub fn first(&self) -> &'a Volume {
        self.0[0]
    }

    pub fn owner(&self) -> Option<NodeId> {
        self.first().owner.node
    }

    pub fn wanted_copies(&self) -> usize {
        self.volumes().map(|it| it.warm_copies as usize).max().unwrap_or_default()
    }

    /// Returns the nodes that store a copy of any of the volumes.
    pub fn copy_nodes(&self) -> BTreeSet<NodeId> {
        self.volumes().flat_map(Volume::active_copies).map(|(node, _)| node).collect()
    }

    /// Returns the volumes that have a copy on `node`, with the IDs of those copies.
    pub fn copies_on(&self, node: NodeId) -> impl Iterator<Item = (&'a Volume, u64)> {
        self.volumes().filter_map(move |it| Some((it, it.copies.get(&node).filter(|it| !it.dropped)?.id)))
    }

    pub fn is_whole_on(&self, node: NodeId) -> bool {
        self.copies_on(node).count() == self.0.len()
    }

    pub fn services(&self, store: &'a Store) -> impl Iterator<Item = &'a Service> {
        self.volumes().flat_map(|it| store.services_mounting(&it.name)).map(|it| &**it)
    }
}

impl Store {
    pub fn copy_group<'a>(&'a self, volume: &'a Volume) -> CopyGroup<'a> {
        let key = group_key(volume);
        let all = key.into_iter().flat_map(|_| self.volumes()).map(|it| &**it);
        let mut members: Vec<_> =
            all.filter(|it| it.name != volume.name && group_key(it) == key).chain([volume]).collect();
        members.sort_by_key(|it| &it.name);
        CopyGroup(members)
    }

    /// Returns the group of the service's warm volumes, if it has any.
    pub fn copy_group_of<'a>(&'a self, service: &'a Service) -> Option<CopyGroup<'a>> {
        self.single_node_volumes(&service.spec).find(|it| it.warm_copies > 0).map(|it| self.copy_group(it))
    }
}
