//! Raises the state format, and migrates the stored objects to it.
//!
//! Managers replay these steps from their logs, so the steps of a released format must not change.

pub mod cron;
mod stack_history;

use std::sync::Arc;

use swarm_model::{PREVIOUS_FORMAT, ServiceId, ServiceSpec, Stack};

pub(super) use self::stack_history::infer_history;
use super::{EntryStamp, Result};
use crate::store::{Action, Store};

impl Store {
    /// Returns the action that must be applied before code outside the store may use this state.
    pub fn pending_migration(&self) -> Option<Action> {
        (self.cluster()?.format < PREVIOUS_FORMAT).then_some(Action::RaiseFormat { to: PREVIOUS_FORMAT })
    }

    pub(super) fn raise_format(&mut self, stamp: EntryStamp, to: u32) -> Result {
        let before = self.state_format();
        let reaches = |format: u32| before < format && format <= to;
        let changed = self.update_cluster(stamp, |cluster| {
            cluster.format = cluster.format.max(to);
            if reaches(17) {
                cluster.memory_placement_since = None;
            } else if reaches(15) {
                cluster.memory_placement_since = Some(stamp.at);
            }
        })?;
        let services: Vec<ServiceId> = self.service_ids().collect();
        if before < 2 {
            services.iter().for_each(|service| self.assign_data_owners(stamp.index, *service));
        }
        if reaches(3) {
            self.register_mounted_volumes(stamp);
        }
        if reaches(17) {
            services.iter().for_each(|service| self.migrate_schedules(*service));
            self.update_stacks(migrate_stack_to_17);
        } else if reaches(15) || reaches(16) {
            self.update_stacks(|stack| record_client_formats(stack, before));
        }
        self.record_kinds_where(|it| it.kind.is_none());
        Ok(changed)
    }

    fn migrate_schedules(&mut self, id: ServiceId) {
        let is_job = self.service(id).is_some_and(|it| it.spec.mode.is_job());
        if let Some(record) = is_job.then(|| self.tables.services.get_mut(&id)).flatten() {
            let service = Arc::make_mut(&mut record.service);
            let specs = service
                .revisions
                .values_mut()
                .chain(&mut service.replaced_spec)
                .chain(&mut service.overwritten_job_spec);
            specs.chain([&mut service.spec]).for_each(migrate_schedule);
        }
    }

    fn update_stacks(&mut self, update: impl Fn(&mut Stack)) {
        for mut stack in self.stacks().cloned().collect::<Vec<_>>() {
            update(Arc::make_mut(&mut stack));
            self.tables.stacks.put(stack);
        }
    }
}

/// Records that the release of `format`, from which the cluster was upgraded, deployed all services so far.
fn record_client_formats(stack: &mut Stack, format: u32) {
    for revision in stack.revisions.values_mut().map(Arc::make_mut) {
        for service in revision.services.keys() {
            revision.client_formats.entry(service.clone()).or_insert(format);
        }
    }
}

fn migrate_stack_to_17(stack: &mut Stack) {
    infer_history(stack);
    for revision in stack.revisions.values_mut().map(Arc::make_mut) {
        revision.client_formats.clear();
        revision.services.values_mut().for_each(migrate_schedule);
    }
}

fn migrate_schedule(spec: &mut Arc<ServiceSpec>) {
    if let Some(regular) = spec.schedule.as_ref().and_then(|it| cron::regular_form(&it.cron))
        && let Some(schedule) = &mut Arc::make_mut(spec).schedule
    {
        schedule.cron = regular;
    }
}
