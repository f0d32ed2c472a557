//! Actions on services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{PortSpec, Service, ServiceId, SleepState, UpdateStatus};

use super::live_settings::amend_revisions;
use super::tasks::combine_changes;
use super::{ApplyError, EntryStamp, Result, StoreChange, check_version};
use crate::store::action::ServiceUpdate;
use crate::store::indexes::ingress_ports;
use crate::store::service_record::prune_revisions;
use crate::store::{ServiceRecord, Store};

impl Store {
    pub(super) fn create_service(&mut self, stamp: EntryStamp, service: Service) -> Result {
        if self.tables.services.contains_key(&service.id) || self.is_retired_service_id(service.id) {
            return Err(ApplyError::IdTaken("service"));
        }
        if self.indexes.services_by_name.contains_key(&service.spec.name) {
            return Err(ApplyError::NameTaken(service.spec.name.clone()));
        }
        self.check_ports(service.id, &service.ports)?;
        self.check_mounts(&service.spec)?;
        self.check_static_addresses(service.id, &service.spec)?;
        let id = service.id;
        let addresses = self.allocate_virtual_ips(&service.spec, &BTreeMap::new())?;
        let service = Arc::new(Service {
            addresses,
            version: stamp.index,
            created_at: stamp.at,
            updated_at: stamp.at,
            is_unwritten: self.tracks_unwritten_storage()
                && service.spec.keeps_data()
                && service.data.is_empty(),
            revisions: [(service.revision, service.spec.clone())].into(),
            ..service
        });
        self.indexes.add_service(&service);
        self.create_missing_volumes(stamp, &service.spec);
        self.tables.services.put(ServiceRecord { service, removed: false });
        self.record_kinds(id);
        self.reserve_replica_addresses(id);
        Ok(combine_changes(
            self.release_unwritten(stamp.index, id),
            StoreChange::Service { service: id, before: None },
        ))
    }

    fn check_ports(&self, service: ServiceId, ports: &[PortSpec]) -> Result<()> {
        let mut seen = BTreeSet::new();
        for port in ingress_ports(ports) {
            let taken = self.port_holder(port).is_some_and(|holder| holder != service);
            if taken || !seen.insert(port) {
                return Err(ApplyError::PortTaken(port));
            }
        }
        Ok(())
    }

    pub(super) fn update_service(&mut self, stamp: EntryStamp, update: ServiceUpdate) -> Result {
        let id = update.service;
        let current = self.service(id).ok_or(ApplyError::NotFound("service"))?;
        check_version(update.base, current.version)?;
        // A rollback may restore a higher count of live changes.
        let is_live_change = self.changes_live(&current.spec, &update.spec)
            && (current.spec.is_standalone() || update.revision == current.revision);
        if is_live_change && self.service_by_name(&update.spec.name).is_some_and(|holder| holder.id != id) {
            return Err(ApplyError::NameTaken(update.spec.name.clone()));
        }
        self.check_ports(id, &update.ports)?;
        self.check_mounts(&update.spec)?;
        self.check_static_addresses(id, &update.spec)?;
        let before = current.clone();
        let addresses = self.allocate_virtual_ips(&update.spec, &before.addresses)?;
        let outdated = self.slots_with_stale_owner(&before, &update.spec);
        let mut service = before.clone();
        self.indexes.remove_service(&service);
        let changed = Arc::make_mut(&mut service);
        if is_live_change {
            amend_revisions(changed, &update.spec);
        }
        changed.version = stamp.index;
        changed.updated_at = stamp.at;
        if changed.is_asleep() {
            changed.sleep_state = Some(SleepState { is_asleep: false, since: stamp.at });
        }
        let overwrites_revision = update.revision == before.revision && self.state_format() >= 14;
        changed.replaced_spec = overwrites_revision.then(|| before.spec.clone());
        if !(overwrites_revision && update.spec.mode.is_job() && self.state_format() >= 16) {
            changed.overwritten_job_spec = None;
        } else if before.spec.differs_for_rollback(&update.spec) {
            changed.overwritten_job_spec = Some(before.spec.clone());
        }
        changed.spec = update.spec.clone();
        changed.revision = update.revision;
        changed.revisions.insert(update.revision, update.spec);
        changed.ports = update.ports;
        changed.update = update.update;
        let is_job = changed.spec.mode.is_job();
        if is_job || changed.revisions.len() > Service::MAX_REVISIONS {
            let mut in_use: BTreeSet<u64> = self.tasks_of_service(id).map(|task| task.revision).collect();
            if self.state_format() >= 9 {
                // Keep the revision that `service rollback` restores.
                in_use.extend(changed.update.as_ref().map(|update| update.from_revision));
            }
            if is_job {
                // Each job run adds a revision. Drop unused ones with the same spec, as rolling back to them changes
                // nothing.
                let (revision, spec) = (changed.revision, changed.spec.clone());
                changed
                    .revisions
                    .retain(|at, other| *at == revision || in_use.contains(at) || *other != spec);
            }
            prune_revisions(changed, &in_use);
        }
        changed.data.retain(|slot, _| !outdated.contains(slot));
        changed.addresses.extend(addresses);
        self.drop_unused_addresses(changed);
        self.indexes.add_service(&service);
        self.create_missing_volumes(stamp, &service.spec);
        self.tables.services.put(ServiceRecord { service, removed: false });
        self.record_kinds(id);
        self.assign_data_owners(stamp.index, id);
        self.reserve_replica_addresses(id);
        let mut changes = if is_live_change { self.update_task_networks(stamp, id) } else { Vec::new() };
        changes.extend(self.release_unwritten(stamp.index, id));
        Ok(combine_changes(changes, StoreChange::Service { service: id, before: Some(before) }))
    }

    pub(super) fn scale_service(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        base: u64,
        replicas: u32,
    ) -> Result {
        let current = self.service(id).ok_or(ApplyError::NotFound("service"))?;
        let mut spec = Arc::clone(&current.spec);
        Arc::make_mut(&mut spec).set_autoscaled_replicas(replicas);
        let (revision, ports, update) = (current.revision, current.ports.clone(), current.update.clone());
        self.update_service(stamp, ServiceUpdate { service: id, base, spec, revision, ports, update })
    }

    /// Records an update's progress. Keeps the version, so that an operator's update never conflicts with it.
    pub(super) fn set_update_status(&mut self, id: ServiceId, revision: u64, update: UpdateStatus) -> Result {
        let record = self.tables.services.get_mut(&id).filter(|record| !record.removed);
        let service = &mut record.ok_or(ApplyError::NotFound("service"))?.service;
        if service.revision != revision {
            return Err(ApplyError::RevisionChanged);
        }
        let before = service.clone();
        Arc::make_mut(service).update = Some(update);
        Ok(StoreChange::Service { service: id, before: Some(before) })
    }

    /// Reports a wake of an awake service too, because it restarts the idle period.
    pub(super) fn set_asleep(&mut self, stamp: EntryStamp, id: ServiceId, is_asleep: bool) -> StoreChange {
        let Some(service) = self.service(id).filter(|it| !it.spec.stopped) else {
            return StoreChange::Nothing;
        };
        if service.is_asleep() != is_asleep
            && let Some(record) = self.tables.services.get_mut(&id)
        {
            Arc::make_mut(&mut record.service).sleep_state = Some(SleepState { is_asleep, since: stamp.at });
        }
        StoreChange::Lifecycle(id)
    }

    pub(super) fn remove_service(&mut self, stamp: EntryStamp, id: ServiceId) -> Result {
        let record = self.tables.services.get_mut(&id).filter(|record| !record.removed);
        let record = record.ok_or(ApplyError::NotFound("service"))?;
        record.removed = true;
        let service = Arc::make_mut(&mut record.service);
        service.version = stamp.index;
        service.updated_at = stamp.at;
        let service = record.service.clone();
        self.indexes.remove_service(&service);
        Ok(StoreChange::ServiceRemoved(service))
    }

    pub(super) fn forget_service(&mut self, stamp: EntryStamp, id: ServiceId) -> Result {
        if self.tables.services.get(&id).is_none_or(|record| !record.removed) {
            return Err(ApplyError::NotFound("removed service"));
        }
        if self.indexes.tasks_by_service.contains_key(&id) {
            return Err(ApplyError::HasTasks);
        }
        self.tables.services.remove_row(&id);
        self.tables.removed_services.insert(id, stamp.index);
        Ok(StoreChange::ServiceForgotten(id))
    }
}
