//! Admission of the requests that read or replace a volume's data on a node.

use swarm_model::{DataOwner, Holder, NodeId, Task, Volume, VolumeHold, VolumeOperation, VolumeScope};

use super::hold::{ended_hold_error, mixed_data_error};
use super::{Admission, AdmissionDecision, AdmittedCommand, Command, CommandSubject};
use crate::store::Action;
pub use crate::store::VolumeAccessKind;
use crate::views::{ApiError, lookup};

/// The maximum length of the name and of the reason in the record of a failure.
const MAX_RECORDED_CHARS: usize = 256;

/// The ID of the hold under which a request replaces data.
#[derive(Debug, Clone)]
pub enum AccessHold {
    /// The request gets its own hold, if the state format has holds.
    New(String),
    OfClient(String),
}

/// The data that a request reads or replaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AccessTarget {
    #[default]
    Volume,
    /// The files are replaced one by one, so that tasks with a read-only mount can keep running.
    Files,
    /// The node's copy of a transient mount is replaced. The host path is only read.
    StoredCopy,
}

/// Authorizes and records an export, backup, import or restore of a volume's data on a node.
#[derive(Debug, Clone)]
pub struct AccessVolume {
    pub volume: String,
    pub node: NodeId,
    pub access: VolumeAccessKind,
    pub target: AccessTarget,
    pub hold: Option<AccessHold>,
}

/// Records that an export, backup, import or restore failed. The volume's backup schedule is not affected.
#[derive(Debug, Clone)]
pub struct RecordFailedVolumeAccess {
    pub volume: String,
    pub access: VolumeAccessKind,
    pub reason: String,
}

impl Command for RecordFailedVolumeAccess {
    type Response = ();

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.require_cluster()?;
        let truncate = |text: &str| text.chars().take(MAX_RECORDED_CHARS).collect();
        let (volume, reason) = (truncate(&self.volume), truncate(&self.reason));
        let action = Action::RecordFailedVolumeAccess { volume, access: self.access, reason };
        Ok(AdmissionDecision::propose_one(action, CommandSubject::Nothing))
    }
}

impl Command for AccessVolume {
    type Response = ();

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let mut admitted = admission.hold_for_access(&self)?;
        let Self { volume, node, access, target, hold: _ } = self;
        let store = admission.store;
        let unregistered = admission.unregistered_volume_nodes(&volume)?;
        let placeholder;
        let known = if let Some(nodes) = unregistered {
            let slot = store.slot_of_volume(&volume);
            let node = slot.and_then(|(service, slot)| store.data_node(service, service.revision, slot));
            let owner = DataOwner { node, epoch: 0 };
            placeholder = Volume { nodes, owner, ..Volume::new(volume.clone(), VolumeScope::Single) };
            &placeholder
        } else {
            &**lookup::volume(store, &volume)?
        };
        admission.check_has_current_data(known)?;
        if access == VolumeAccessKind::BackUp {
            store.mixed_hold(&volume).map_or(Ok(()), |_| Err(mixed_data_error(&volume)))?;
        }
        let overwrites = match access {
            VolumeAccessKind::Export | VolumeAccessKind::BackUp => false,
            VolumeAccessKind::Import | VolumeAccessKind::Restore => true,
        };
        if target == AccessTarget::StoredCopy {
            admission.transient_mount(&volume)?;
        }
        match overwrites && target != AccessTarget::StoredCopy {
            true => admission.check_host_path_overwrite(known.host_path_on(node))?,
            false => admission.check_host_path_access(known.host_path_on(node))?,
        }
        let allowed = match overwrites {
            // Reading is allowed on any node with a copy, including a former owner that has outdated data.
            false => known.nodes.contains(&node),
            true => known.scope == VolumeScope::PerNode || known.owner.node.is_none_or(|owner| owner == node),
        };
        if !allowed {
            let node = admission.hostname(node);
            return Err(ApiError::FailedPrecondition(format!(
                "volume {volume} is not stored on node {node}"
            )));
        }
        if overwrites && known.moving.is_some() {
            return Err(ApiError::FailedPrecondition(format!(
                "volume {volume} is being moved to another node"
            )));
        }
        // A client sees a task's exit before it is committed. A new hold, however, requires the committed outcome.
        let creates_hold = !admitted.actions.is_empty();
        let has_exited = |task: &Task| (admission.task_status)(task).is_some_and(|it| it.state.is_final());
        let is_in_use = store.possible_users_on(node, &volume).any(|task| {
            (creates_hold || !has_exited(task))
                && (target != AccessTarget::Files || store.may_write_to(task, &volume))
        });
        if overwrites && is_in_use {
            let users = store.volume_users(&volume);
            return Err(ApiError::FailedPrecondition(format!(
                "tasks of {} are using volume {volume}; stop them first: swarmctl service scale {}=0",
                users.join(", "),
                users.first().unwrap_or(&"SERVICE")
            )));
        }
        admitted.actions.push(Action::AccessVolume { volume, node, access });
        Ok(AdmissionDecision::Propose(admitted))
    }
}

impl Admission<'_> {
    fn hold_for_access(&self, request: &AccessVolume) -> Result<AdmittedCommand, ApiError> {
        let volumes = [request.volume.clone()].into();
        let covers = |it: &VolumeHold| it.renewal.is_some() && it.volumes.contains_key(&request.volume);
        match &request.hold {
            Some(AccessHold::OfClient(id)) if !self.store.hold(id).is_some_and(|it| covers(it)) => {
                Err(ended_hold_error())
            }
            Some(AccessHold::New(id)) => {
                let mut held =
                    self.store.restore_runs().filter(|it| it.is_active() && it.hold_id().is_some());
                if held.any(|run| run.volumes().any(|it| *it == request.volume)) {
                    return Err(mixed_data_error(&request.volume));
                }
                let is_restore = request.access == VolumeAccessKind::Restore;
                let operation = if is_restore { VolumeOperation::Restore } else { VolumeOperation::Import };
                self.create_hold(id.clone(), operation, volumes, Holder::Stream(request.node))
            }
            Some(AccessHold::OfClient(_)) | None => {
                let claims = self.claim_mounting_services(&volumes);
                Ok(AdmittedCommand { actions: Vec::new(), claims, subject: CommandSubject::Nothing })
            }
        }
    }
}
