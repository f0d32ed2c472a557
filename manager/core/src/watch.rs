//! What watchers are to be told: which objects changed in a batch, each once. [`crate::views::LeaderView`] shows them as they are at
//! its end.

use std::collections::BTreeSet;
use std::mem::take;

use crate::interface::Publication;
use crate::views::{Change, ObjectId};

#[derive(Debug, Default)]
pub(crate) struct Watch {
    sequence: u64,
    changed: BTreeSet<ObjectId>,
    /// In the order in which they went.
    removed: Vec<Change>,
}

impl Watch {
    /// Number of the last publication.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    pub fn changed(&mut self, object: impl Into<ObjectId>) {
        self.changed.insert(object.into());
    }

    /// `change` says that it is gone.
    pub fn removed(&mut self, change: Change) {
        self.changed.remove(&change.object());
        self.removed.push(change);
    }

    /// Everything since the last time.
    pub fn take(&mut self) -> (Vec<Change>, BTreeSet<ObjectId>) {
        (take(&mut self.removed), take(&mut self.changed))
    }

    /// Numbers what there is to tell; `None`: nothing.
    pub fn publication(&mut self, changes: Vec<Change>, index: u64) -> Option<Publication> {
        if changes.is_empty() {
            return None;
        }
        self.sequence += 1;
        Some(Publication { sequence: self.sequence, index, changes })
    }
}
