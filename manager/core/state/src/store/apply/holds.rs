//! Actions on the holds of volumes, and the suspensions of services that follow from holds, expired previews and rebuilds.

use std::sync::Arc;

use swarm_model::{
    HeldData, HoldEvent, Holder, RestoredPreview, Service, Suspension, SuspensionCause, UpdateState,
    VolumeHold,
};

use super::{ApplyError, EntryStamp, Result, StoreChange};
use crate::store::{Store, stack_of};

impl Store {
    pub fn holds(&self) -> impl ExactSizeIterator<Item = &Arc<VolumeHold>> {
        self.tables.holds.values()
    }

    pub fn hold(&self, id: &str) -> Option<&Arc<VolumeHold>> {
        self.tables.holds.get(id)
    }

    /// Returns a hold of the volume whose volumes are partly old and partly new.
    pub fn mixed_hold(&self, volume: &str) -> Option<&Arc<VolumeHold>> {
        self.holds().find(|hold| hold.volumes.contains_key(volume) && !hold.is_consistent())
    }

    /// Whether the hold keeps the service from running.
    pub fn is_held_by(&self, service: &Service, hold: &VolumeHold) -> bool {
        let is_placed =
            || self.tasks_of_service(service.id).any(|task| task.is_live() && task.node.is_some());
        hold.volumes.keys().any(|name| self.needs_volume(service, name))
            && (matches!(hold.holder, Holder::Client { .. }) || !is_placed())
    }

    pub(super) fn create_hold(&mut self, stamp: EntryStamp, hold: VolumeHold) -> Result {
        if let Holder::Stream(node) = hold.holder
            && hold.volumes.keys().any(|name| self.may_be_mounted_on(node, name))
        {
            return Err(ApplyError::InUse("volume"));
        }
        self.remove_restores(|run| {
            run.hold_id().is_some() && run.volumes().any(|it| hold.volumes.contains_key(it))
        });
        // A request with the same ID continues the hold.
        let volumes = self.hold(&hold.id).map_or(hold.volumes, |it| it.volumes.clone());
        self.tables.holds.put(Arc::new(VolumeHold {
            volumes,
            since: stamp.at,
            renewal: Some(stamp.index),
            ..hold
        }));
        Ok(StoreChange::Holds)
    }

    pub(super) fn update_hold(
        &mut self,
        stamp: EntryStamp,
        id: &str,
        event: HoldEvent,
        volume: &str,
    ) -> Result {
        let hold = self.hold(id).filter(|hold| hold.renewal.is_some() || event == HoldEvent::Replaced);
        let mut hold = VolumeHold::clone(hold.ok_or(ApplyError::NotFound("hold"))?);
        let is_finished = match event {
            HoldEvent::Renew | HoldEvent::Replacing => false,
            HoldEvent::Replaced | HoldEvent::StreamEnded => matches!(hold.holder, Holder::Stream(_)),
            HoldEvent::Finish => true,
        };
        hold.renewal = hold.renewal.and((!is_finished).then_some(stamp.index));
        self.tables.holds.put(Arc::new(hold.clone()));
        // A later operation on the volume continues an interrupted one, or takes it back.
        self.edit_holds(|other| {
            let data = match event {
                HoldEvent::Replacing => HeldData::Unknown,
                HoldEvent::Replaced => other.data_after(&hold),
                HoldEvent::Renew | HoldEvent::StreamEnded | HoldEvent::Finish => return,
            };
            other.volumes.entry(volume.to_owned()).and_modify(|it| *it = data);
        });
        Ok(if event == HoldEvent::Renew { StoreChange::Nothing } else { StoreChange::Holds })
    }

    pub(super) fn remove_hold(&mut self, id: &String) -> Result {
        self.tables.holds.remove_row(id).map(|_| StoreChange::Holds).ok_or(ApplyError::NotFound("hold"))
    }

    /// Edits every hold, and ends those that have no holder and no mixed data.
    pub(super) fn edit_holds(&mut self, edit: impl Fn(&mut VolumeHold)) {
        for mut hold in self.holds().cloned().collect::<Vec<_>>() {
            edit(Arc::make_mut(&mut hold));
            if hold.renewal.is_none() && hold.is_consistent() {
                self.tables.holds.remove_row(&hold.id);
            } else {
                self.tables.holds.put(hold);
            }
        }
    }

    fn suspension_cause(&self, service: &Service) -> Option<SuspensionCause> {
        let preview = stack_of(&service.spec.labels).and_then(|name| self.stack(name)?.preview.as_ref());
        let expired = preview.filter(|it| it.restored == Some(RestoredPreview::Expired));
        let holds = self.holds().filter(|hold| self.is_held_by(service, hold));
        let rebuild = self.rebuild().filter(|it| it.holds_jobs && service.spec.schedule.is_some());
        holds
            .map(|hold| hold.cause())
            .chain(expired.map(|_| SuspensionCause::Expired))
            .chain(rebuild.map(|_| SuspensionCause::Rebuild))
            .min()
    }

    /// Suspends and resumes the services that `change` affects.
    pub(super) fn refresh_suspensions(
        &mut self,
        stamp: EntryStamp,
        change: &StoreChange,
    ) -> Vec<StoreChange> {
        let services: Vec<_> = match change {
            StoreChange::Holds | StoreChange::Stack(_) => self.services().cloned().collect(),
            StoreChange::Service { service, .. } => self.service(*service).into_iter().cloned().collect(),
            StoreChange::Several(parts) => {
                return parts.iter().flat_map(|part| self.refresh_suspensions(stamp, part)).collect();
            }
            _ => return Vec::new(),
        };
        let mut changes = Vec::new();
        for before in services {
            let cause = self.suspension_cause(&before);
            if cause != before.suspension.and_then(|it| it.cause)
                && let Some(record) = self.tables.services.get_mut(&before.id)
            {
                let service = Arc::make_mut(&mut record.service);
                service.suspension = Some(Suspension { cause, since: stamp.at });
                // An update made no progress meanwhile, so its deadlines start again.
                let is_active = |state| matches!(state, UpdateState::Updating | UpdateState::RollbackStarted);
                service
                    .update
                    .iter_mut()
                    .filter(|it| is_active(it.state))
                    .for_each(|it| it.started_at = stamp.at);
                changes.push(StoreChange::Lifecycle(before.id));
            }
        }
        changes
    }
}
