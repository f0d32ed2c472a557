//! Marks global services for reconciliation when a node joins, leaves or changes.

use super::Leader;
use crate::store::Store;

impl Leader {
    /// A node came, went or changed.
    pub(super) fn wake_global(&mut self, store: &Store) {
        for service in store.services().filter(|service| service.spec.mode.is_global()) {
            self.dirty.insert(service.id);
            // A node that joins may take the number of one that was removed, and with it the task that waits for that.
            self.plan.retry_service(service.id);
        }
    }
}
