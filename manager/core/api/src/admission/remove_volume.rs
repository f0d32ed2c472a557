//! Removes volumes and their old copies, and sets how long nodes keep their data in the trash.

use std::time::Duration;

use swarm_model::{NodeState, TrashTerms, UndoOptions, Volume, VolumeScope};

use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::store::Action;
use crate::views::{ApiError, ClusterView, VolumeView, lookup};

/// Removes a volume and its data on every node. A node that is down removes the data when it returns.
#[derive(Debug, Clone)]
pub struct RemoveVolume {
    pub name: String,
    pub undo: UndoOptions,
}

impl RemoveVolume {
    pub fn new(name: String) -> Self {
        Self { name, undo: UndoOptions::default() }
    }
}

impl Command for RemoveVolume {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { name, undo } = self;
        let unregistered = admission.unregistered_volume_nodes(&name)?;
        if admission.store.volume(&name).is_some_and(|volume| volume.removed) {
            return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing));
        }
        if admission
            .store
            .volume(&name)
            .is_some_and(|it| admission.volume_reports.may_be_outdated(it, admission.store))
        {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot remove volume {name}: the cluster was restored from a backup, and another node \
                 has or may have newer data, which would be deleted too. First choose which copy to \
                 use; see swarmctl status"
            )));
        }
        let users = admission.store.volume_users(&name);
        if !users.is_empty() {
            return Err(ApiError::FailedPrecondition(format!(
                "volume {name} is used by {}; remove or update those services first. Removing a \
                 volume deletes its data",
                users.join(", ")
            )));
        }
        let trash = admission.committed_store.trash_terms(&name, admission.caller, undo, admission.now);
        let Some(nodes) = unregistered else {
            return Ok(AdmissionDecision::propose_one(
                Action::RemoveVolume { name, trash },
                CommandSubject::Nothing,
            ));
        };
        // Register the volume before removing it, so that the store tracks the deletion until all nodes confirm it.
        let mut volume = Volume { nodes, ..Volume::new(name.clone(), VolumeScope::PerNode) };
        if volume.nodes.len() == 1 {
            (volume.scope, volume.owner.node) = (VolumeScope::Single, volume.nodes.first().copied());
        }
        let claims = Claims { new_volumes: vec![(name.clone(), volume.scope)], ..Claims::default() };
        let actions = vec![Action::CreateVolume(Box::new(volume)), Action::RemoveVolume { name, trash }];
        Ok(AdmissionDecision::Propose(AdmittedCommand { actions, claims, subject: CommandSubject::Nothing }))
    }
}

/// Deletes a former owner's copy of a single-node volume. Fails unless the current owner is up and has the data.
#[derive(Debug, Clone)]
pub struct RemoveCopy {
    pub volume: String,
    pub node: String,
    pub undo: UndoOptions,
}

impl Command for RemoveCopy {
    type Response = VolumeView;
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let volume = lookup::volume(admission.store, &self.volume)?;
        let node = lookup::node(admission.store, &self.node)?;
        admission.check_not_removed(volume)?;
        let (name, hostname, subject) =
            (&volume.name, &node.engine.hostname, CommandSubject::Volume(volume.name.clone()));
        let is_intact = |owner| {
            (admission.node_state)(owner) == NodeState::Ready
                && (admission.volume_reports.has_volume(owner, name) || volume.host_path_on(owner).is_some())
        };
        let error = if volume.scope != VolumeScope::Single {
            format!(
                "cannot remove an old copy of volume {name}: it is a per-node volume, so every \
                 node has current data"
            )
        } else if volume.owner.node == Some(node.id) {
            format!(
                "cannot remove the copy of volume {name} on {hostname}: it is the current data, not \
            an old copy"
            )
        } else if !volume.nodes.contains(&node.id) {
            format!("{hostname} has no old copy of volume {name}")
        } else if volume.stale_copies.contains(&node.id) {
            return Ok(AdmissionDecision::AlreadyDone(subject));
        } else if !volume.owner.node.is_some_and(is_intact)
            || admission.volume_reports.node_with_newer_copy(volume).is_some()
        {
            format!(
                "the copy on {hostname} may be the only or the newest data of volume {name}, so it \
                 cannot be removed; see swarmctl status"
            )
        } else if volume.moving.is_some() {
            format!("volume {name} is being moved; retry when the move has finished")
        } else if volume.copies.contains_key(&node.id) {
            format!(
                "cannot remove the old copy of volume {name} on {hostname}: the warm (standby) copy on \
                 that node would be deleted too; pause the node until the warm copy has moved, or first run: \
                 swarmctl volume update --warm-copy 0 {name}"
            )
        } else {
            let trash = admission.store.trash_terms(name, admission.caller, self.undo, admission.now);
            let actions = vec![Action::DiscardCopy { volume: name.clone(), node: node.id, trash }];
            let claims = admission.claim_mounting_services(&[name.clone()].into());
            return Ok(AdmissionDecision::Propose(AdmittedCommand { actions, claims, subject }));
        };
        Err(ApiError::FailedPrecondition(error))
    }
}

/// Applies to later removals. Zero turns the trash off.
#[derive(Debug, Clone)]
pub struct SetTrashRetention(pub Duration);

impl Command for SetTrashRetention {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        if self.0 > TrashTerms::MAX_RETENTION {
            let [size, limit] = [self.0, TrashTerms::MAX_RETENTION].map(|it| it.as_secs().div_ceil(3600));
            return Err(ApiError::TooLarge { subject: "the trash retention in hours", size, limit });
        }
        admission.propose_cluster_change(Action::SetTrashRetention { retention: self.0 })
    }
}
