//! Actions on the restores that the leader runs, and what a verification has covered.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{MountKind, OldDataOutcome, RestoreRun, RestoreState, Service, Verification, Volume};

use super::{ApplyError, EntryStamp, Result, StoreChange};
use crate::store::{Store, stack_of};

impl Store {
    pub fn restore_runs(&self) -> impl ExactSizeIterator<Item = &Arc<RestoreRun>> {
        self.tables.restores.values()
    }

    pub fn restore_run(&self, id: &str) -> Option<&Arc<RestoreRun>> {
        self.tables.restores.get(id)
    }

    pub(super) fn start_restore(&mut self, run: RestoreRun) -> StoreChange {
        if self.restore_run(&run.id).is_none() {
            self.remove_restores(|other| other.volumes().any(|name| run.volumes().any(|own| own == name)));
            self.tables.restores.put(Arc::new(run));
        }
        StoreChange::Nothing
    }

    pub(super) fn advance_restore(
        &mut self,
        id: &String,
        finished_step: Option<OldDataOutcome>,
        state: RestoreState,
    ) -> Result {
        let run = self.tables.restores.get_mut(id).filter(|it| it.is_active());
        let run = Arc::make_mut(run.ok_or(ApplyError::NotFound("restore"))?);
        run.outcomes.extend(finished_step);
        run.state = state;
        Ok(StoreChange::Nothing)
    }

    pub fn remove_restores(&mut self, matches: impl Fn(&RestoreRun) -> bool) -> StoreChange {
        for run in self.restore_runs().filter(|it| matches(it)).cloned().collect::<Vec<_>>() {
            self.tables.restores.remove_row(&run.id);
        }
        StoreChange::Nothing
    }

    pub(super) fn record_empty_start(&mut self, stamp: EntryStamp, name: String) -> Result {
        Arc::make_mut(self.tables.volumes.get_mut(&name).ok_or(ApplyError::NotFound("volume"))?).emptied_at =
            Some(stamp.at);
        Ok(StoreChange::Volumes(vec![name]))
    }

    /// Returns the copy that a verification of the service's stack has started.
    pub fn verification_copy(&self, service: &Service) -> Option<&Arc<Service>> {
        self.service_by_name(&Verification::copy_of_object(
            stack_of(&service.spec.labels)?,
            &service.spec.name,
        ))
    }

    /// Returns the scheduled volumes that the stack's copy uses with all their writers, apart from scheduled jobs.
    pub(super) fn verified_volumes(&self, stack: &str) -> BTreeSet<String> {
        let is_covered = |volume: &Volume| {
            let users =
                || self.services_mounting(&volume.name).filter(|it| stack_of(&it.spec.labels) == Some(stack));
            let writes = |service: &Service| {
                service.spec.task.container.mounts.iter().any(|it| {
                    !it.read_only
                        && matches!(&it.kind, MountKind::Volume { name, .. } if *name == volume.name)
                })
            };
            users().any(|it| self.verification_copy(it).is_some())
                && users()
                    .filter(|it| it.spec.schedule.is_none() && writes(it))
                    .all(|it| self.verification_copy(it).is_some())
        };
        self.volumes().filter(|it| it.backups.is_some() && is_covered(it)).map(|it| it.name.clone()).collect()
    }
}
