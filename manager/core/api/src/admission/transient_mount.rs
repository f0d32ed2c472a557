//! Transient mounts: volumes whose host path is in a CI job's checkout, until a lasting deployment converts them.

use std::collections::BTreeMap;

use swarm_model::{SystemFields, Volume};

use super::hold::ended_hold_error;
use super::volume::check_labels;
use super::{Admission, AdmissionDecision, AdmittedCommand, Command, CommandSubject};
use crate::store::Action;
use crate::views::{ApiError, VolumeView, lookup};

#[derive(Debug, Clone)]
pub struct UpdateTransientMount {
    pub volume: String,
    /// Describes the files of the node's stored copy, in the labels of an upload. Other labels are ignored.
    pub upload: Option<BTreeMap<String, String>>,
    pub storage: MountStorage,
}

/// Where the data of a transient mount is after the command.
#[derive(Debug, Clone)]
pub enum MountStorage {
    Unchanged,
    /// In the host path, which becomes an ordinary one.
    HostPath,
    /// In the copy that the node has stored under the hold with this ID.
    StoredCopy(String),
}

impl Command for UpdateTransientMount {
    type Response = VolumeView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { volume: name, upload, storage } = self;
        let volume = admission.transient_mount(&name)?;
        let mut labels = volume.labels.clone();
        if let Some(upload) = upload {
            labels.set_upload_hashes(upload.upload_hashes());
            labels.set_upload_stamp(upload.upload_stamp());
        }
        labels.set_transient(matches!(storage, MountStorage::Unchanged));
        let hold = match storage {
            MountStorage::Unchanged | MountStorage::HostPath => None,
            MountStorage::StoredCopy(id) => {
                labels.set_host_path_kind(None);
                labels.set_mount_point(None);
                if !admission.store.has_current_copy(&name, &id) {
                    return Err(ended_hold_error());
                }
                Some(id)
            }
        };
        check_labels(&labels)?;
        let actions = vec![Action::UpdateTransientMount { volume: name.clone(), labels, hold }];
        let claims = admission.claim_mounting_services(&[name.clone()].into());
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions,
            claims,
            subject: CommandSubject::Volume(name),
        }))
    }
}

impl Admission<'_> {
    /// Returns the volume if it is a transient mount whose directory the caller may read.
    pub(super) fn transient_mount(&self, name: &str) -> Result<&Volume, ApiError> {
        let volume = lookup::volume(self.store, name)?;
        self.check_host_path_access(volume.host_path.as_ref())?;
        match self.store.is_convertible(name) {
            true => Ok(volume),
            false => Err(ApiError::FailedPrecondition(format!(
                "volume {name} is being moved, or is not mounted from a CI job's checkout"
            ))),
        }
    }
}
