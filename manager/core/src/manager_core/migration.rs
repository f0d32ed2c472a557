//! Brings data from before the previous release to that release's state format. A Raft leader does nothing else until then.

use crate::manager_core::ManagerCore;

impl ManagerCore {
    /// Proposes the migration once per term. An older manager could not read it, so such a manager gets the leadership
    /// instead, and keeps the cluster running until it is upgraded too.
    pub(super) fn migrate_old_data(&mut self) {
        let term = self.consensus.term();
        let Some(migration) = self.store.pending_migration() else { return };
        if !self.consensus.may_change_members() || self.migration_term == term {
            return;
        }
        if let Some(older) = self.consensus.older_voter(self.now) {
            tracing::warn!(
                raft.to = older,
                "transferring leadership to a manager with an older swarmd: the cluster state is from before release {}, \
                 and can be migrated only when all running managers are upgraded",
                swarm_model::PREVIOUS_RELEASE
            );
            self.consensus.transfer_leadership(older);
        } else if self.propose(vec![migration]).is_ok() {
            tracing::info!(
                format = self.store.state_format(),
                "migrating the cluster state of an older release"
            );
            self.migration_term = term;
        }
    }
}
