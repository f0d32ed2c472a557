//! Volumes that are not objects of the store: per-slot volumes, copies that a failover set aside, and other data that nodes report.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{Volume, VolumeScope};

use super::LeaderView;
use crate::views::VolumeView;

impl LeaderView<'_> {
    /// Returns the volumes whose name passes `filter`, by name. A slot's volume is listed even if its node is lost.
    pub fn unregistered_volumes(&self, filter: impl Fn(&str) -> bool) -> Vec<VolumeView> {
        let is_listed = |name: &str| filter(name) && self.store.whole().volume(name).is_none();
        let mut found = BTreeMap::new();
        for (name, service, slot) in self.store.slot_volumes().filter(|(name, ..)| is_listed(name)) {
            let Some(node) = self.store.data_node(service, service.revision, slot) else { continue };
            let mut volume = Volume::new(name.clone(), VolumeScope::Single);
            volume.owner.node = Some(node);
            volume.owner.epoch = service.data.get(&slot).map_or(0, |owner| owner.epoch);
            volume.nodes.insert(node);
            found.insert(name, (volume, Some((service.spec.name.clone(), slot))));
        }
        for (node, name) in self.observed.volumes.all_copies().filter(|(_, name)| is_listed(name)) {
            // Only the data of a slot is known to belong to a stack.
            if self.store.is_limited() && !found.contains_key(name) {
                continue;
            }
            let new = || (Volume::new(name.to_owned(), VolumeScope::PerNode), None);
            found.entry(name.to_owned()).or_insert_with(new).0.nodes.insert(node);
        }
        let view =
            |(volume, slot)| VolumeView { is_unregistered: true, slot, ..self.volume(&Arc::new(volume)) };
        found.into_values().map(view).collect()
    }
}
