//! Admission of holds, which keep services away from volumes whose data is being replaced.

use std::collections::BTreeSet;

use swarm_model::{
    HeldData, HoldEvent, Holder, ServiceSpec, SpecError, TrashTerms, VolumeHold, VolumeOperation,
    check_volume_name,
};

use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::store::Action;
use crate::views::{ApiError, lookup};

const MAX_HOLDS: usize = 1_000;
const MAX_HOLD_BYTES: usize = 64 << 10;

/// Stops the services that use the volumes, until the client has finished and the volumes are all old or all new.
#[derive(Debug, Clone)]
pub struct HoldVolumes {
    pub id: String,
    pub operation: VolumeOperation,
    pub volumes: BTreeSet<String>,
    /// See [`Holder::Client`].
    pub arguments: Vec<String>,
    pub undone_ids: BTreeSet<String>,
}

impl Command for HoldVolumes {
    type Response = ();

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { id, operation, volumes, arguments, undone_ids } = self;
        let invalid = |reason: &str| {
            Err(ApiError::Invalid(SpecError::Invalid { field: "hold", reason: reason.to_owned() }))
        };
        if !(1..=TrashTerms::MAX_ID_BYTES).contains(&id.len())
            || !id.bytes().all(|it| it.is_ascii_alphanumeric())
        {
            return invalid("the ID must have 1 to 32 letters and digits");
        }
        if volumes.is_empty()
            || arguments.iter().chain(&volumes).chain(&undone_ids).map(|it| it.len() + 1).sum::<usize>()
                > MAX_HOLD_BYTES
        {
            return invalid("a volume is required, and the names and arguments must fit in 64 KiB");
        }
        if admission.store.hold(&id).is_some_and(|it| !it.volumes.keys().eq(&volumes)) {
            return invalid("the ID is already in use");
        }
        volumes
            .iter()
            .try_for_each(|it| check_volume_name(it))
            .map_err(|it| ApiError::Invalid(SpecError::Name(it)))?;
        let holder = Holder::Client { arguments, undone_ids, is_scoped: admission.caller.scope().is_some() };
        admission.create_hold(id, operation, volumes, holder).map(AdmissionDecision::Propose)
    }
}

/// Records the progress of a hold, for its client or for a node that replaces one of its volumes.
#[derive(Debug, Clone)]
pub struct UpdateHold {
    pub id: String,
    pub event: HoldEvent,
    /// Empty if the event concerns the whole hold.
    pub volume: String,
}

impl Command for UpdateHold {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { id, event, volume } = self;
        let hold =
            admission.store.hold(&id).filter(|it| it.renewal.is_some() || event == HoldEvent::Replaced);
        let hold = match (hold.filter(|it| volume.is_empty() || it.volumes.contains_key(&volume)), event) {
            (Some(hold), _) => hold,
            (None, HoldEvent::Renew | HoldEvent::Replacing) => return Err(ended_hold_error()),
            (None, HoldEvent::Replaced | HoldEvent::StreamEnded | HoldEvent::Finish) => {
                return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing));
            }
        };
        let affected =
            admission.store.holds().filter(|it| it.id == hold.id || it.volumes.contains_key(&volume));
        let volumes = affected.flat_map(|it| it.volumes.keys()).collect();
        Ok(AdmissionDecision::Propose(
            admission.change_holds(volumes, vec![Action::UpdateHold { id, event, volume }]),
        ))
    }
}

/// Ends the interrupted holds of a service, so that it runs with volumes of which only some were replaced.
#[derive(Debug, Clone)]
pub struct AcceptMixedData(pub String);

impl Command for AcceptMixedData {
    type Response = ();

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let store = admission.store;
        let service = lookup::service(store, &self.0)?;
        let holds = || store.holds().filter(|it| it.renewal.is_none() && store.is_held_by(service, it));
        let volumes: Vec<&String> = holds().flat_map(|it| it.volumes.keys()).collect();
        admission.check_scope(|check| volumes.iter().try_for_each(|name| check.check_holdable(name)))?;
        if volumes.is_empty() {
            return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing));
        }
        let actions = holds().map(|it| Action::RemoveHold { id: it.id.clone() }).collect();
        Ok(AdmissionDecision::Propose(admission.change_holds(volumes, actions)))
    }
}

pub(super) fn mixed_data_error(volume: &str) -> ApiError {
    ApiError::FailedPrecondition(format!(
        "volume {volume} is part of an unfinished restore; swarmctl status shows how to continue"
    ))
}

pub(super) fn ended_hold_error() -> ApiError {
    let text =
        "the operation lost contact with the managers for too long and was cancelled; repeat the command";
    ApiError::FailedPrecondition(text.to_owned())
}

impl Admission<'_> {
    pub(super) fn create_hold(
        &self,
        id: String,
        operation: VolumeOperation,
        volumes: BTreeSet<String>,
        holder: Holder,
    ) -> Result<AdmittedCommand, ApiError> {
        if self.store.holds().len() >= MAX_HOLDS {
            let limit = MAX_HOLDS as u64;
            return Err(ApiError::TooLarge {
                subject: "the number of unfinished restores and imports",
                size: limit + 1,
                limit,
            });
        }
        let volumes = volumes.into_iter().map(|name| (name, HeldData::Old)).collect();
        let hold = VolumeHold { id, operation, volumes, holder, since: self.now, renewal: None };
        Ok(self.change_holds(hold.volumes.keys().collect(), vec![Action::CreateHold(Box::new(hold.clone()))]))
    }

    /// No plan is made for the users of `volumes` until the actions are applied.
    fn change_holds(&self, volumes: Vec<&String>, actions: Vec<Action>) -> AdmittedCommand {
        let users = volumes.into_iter().flat_map(|name| self.store.volume_users(name));
        let services = users.filter_map(|name| Some(self.store.service_by_name(name)?.id)).collect();
        AdmittedCommand {
            actions,
            claims: Claims { services, ..Claims::default() },
            subject: CommandSubject::Nothing,
        }
    }

    /// Rejects a deployment that could not finish, because one of its volumes waits for an operator.
    pub(super) fn check_no_mixed_data(&self, services: &[ServiceSpec]) -> Result<(), ApiError> {
        let mut volumes = services.iter().flat_map(|spec| spec.task.container.volumes());
        let is_mixed = |name: &&str| self.store.mixed_hold(name).is_some_and(|hold| hold.renewal.is_none());
        volumes.find(is_mixed).map_or(Ok(()), |name| Err(mixed_data_error(name)))
    }
}
