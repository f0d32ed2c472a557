//! Applies the changes to a transient mount, the only kind of volume that changes its labels or drops its host path in place.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{HeldData, SystemFields};

use super::{ApplyError, EntryStamp, Result, StoreChange};
use crate::store::Store;

impl Store {
    /// An agent of an earlier format would take the request for a stored copy as an import into the host path.
    pub fn is_convertible(&self, volume: &str) -> bool {
        let volume =
            self.volume(volume).filter(|it| !it.removed && it.moving.is_none() && it.owner.node.is_some());
        self.state_format() >= 16
            && volume.is_some_and(|it| it.labels.is_transient() && it.current_host_path().is_some())
    }

    /// Whether the node has stored a copy under this hold, and the hold has kept all tasks away since.
    pub fn has_current_copy(&self, volume: &str, hold: &str) -> bool {
        self.hold(hold)
            .is_some_and(|it| it.renewal.is_some() && it.volumes.get(volume) == Some(&HeldData::New))
    }

    pub(super) fn update_transient_mount(
        &mut self,
        stamp: EntryStamp,
        name: String,
        labels: BTreeMap<String, String>,
        hold: Option<&str>,
    ) -> Result {
        if !self.is_convertible(&name) {
            return Err(ApplyError::OwnerChanged);
        }
        if hold.is_some_and(|id| !self.has_current_copy(&name, id)) {
            return Err(ApplyError::NotFound("hold"));
        }
        let volume = Arc::make_mut(self.tables.volumes.get_mut(&name).ok_or(ApplyError::NotFound("volume"))?);
        (volume.labels, volume.version) = (labels, stamp.index);
        if hold.is_some() {
            (volume.host_path, volume.host_path_since, volume.fallback_files) = (None, None, None);
        }
        Ok(StoreChange::Volumes(vec![name]))
    }
}
