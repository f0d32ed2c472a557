//! Volumes that are backed by a host path. Such a volume needs the permissions of a bind mount of that path.

use std::collections::BTreeMap;

use swarm_model::{
    FallbackFile, FallbackFiles, OperatorRole, Volume, VolumeHostPath, VolumeScope, shell_quote,
};

use super::{Admission, AdmissionDecision, AdmittedCommand, Command, CommandSubject};
use crate::store::Action;
use crate::views::{ApiError, VolumeView, lookup};

/// The total size of all fallback files. Every manager holds them in memory.
const MAX_FALLBACK_BYTES: u64 = 128 << 20;

/// Backs a volume with a host path. No data is copied or deleted.
#[derive(Debug, Clone)]
pub struct SetVolumeHostPath {
    pub volume: String,
    pub host_path: VolumeHostPath,
    pub dry_run: bool,
}

impl Command for SetVolumeHostPath {
    type Response = VolumeView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { volume: name, host_path: directory, dry_run } = self;
        let volume = lookup::volume(admission.store, &name)?;
        admission.check_has_current_data(volume)?;
        let subject = CommandSubject::Volume(name.clone());
        if volume.current_host_path() == Some(&directory) {
            return Ok(AdmissionDecision::AlreadyDone(subject));
        }
        admission.check_new_host_path(&name, &directory)?;
        if let Some(reason) = admission.host_path_conflict(volume, &directory) {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot back volume {name} with {}: {reason}",
                directory.path
            )));
        }
        if dry_run {
            return Ok(AdmissionDecision::AlreadyDone(subject));
        }
        let claims = admission.claim_mounting_services(&[name.clone()].into());
        let actions = vec![Action::SetVolumeHostPath { volume: name, directory }];
        Ok(AdmissionDecision::Propose(AdmittedCommand { actions, claims, subject }))
    }
}

/// Stores a copy of a volume's host path, or removes the copy if `files` is empty. No service changes.
#[derive(Debug, Clone)]
pub struct SetFallbackFiles {
    pub volume: String,
    pub files: BTreeMap<String, FallbackFile>,
    /// Ignores `files`, and sets [`FallbackFiles::is_pinned`].
    pub pin: bool,
}

impl Command for SetFallbackFiles {
    type Response = VolumeView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { volume: name, files, pin } = self;
        let volume = lookup::volume(admission.store, &name)?;
        admission.check_not_removed(volume)?;
        let subject = CommandSubject::Volume(name.clone());
        let stored = volume.fallback_files.as_ref();
        let files = if pin { stored.map(|it| it.files.clone()).unwrap_or_default() } else { files };
        if stored.map_or(files.is_empty(), |stored| stored.files == files && stored.is_pinned == pin) {
            return Ok(AdmissionDecision::AlreadyDone(subject));
        }
        let lacks_path = volume.current_host_path().is_none() && !files.is_empty();
        let defect = lacks_path.then(|| "the volume is not backed by a host path".to_owned());
        if let Some(reason) = defect.or_else(|| FallbackFiles::defect(&files)) {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot store the fallback files of volume {name}: {reason}"
            )));
        }
        let others = admission.store.volumes().filter(|it| it.name != name);
        let stored = others.filter_map(|it| it.fallback_files.as_ref()).map(|it| &it.files);
        let size = stored.chain([&files]).map(FallbackFiles::size_bytes).sum();
        if size > MAX_FALLBACK_BYTES {
            let subject = "the total size in bytes of all fallback files";
            return Err(ApiError::TooLarge { subject, size, limit: MAX_FALLBACK_BYTES });
        }
        let claims = admission.claim_mounting_services(&[name.clone()].into());
        let actions = vec![Action::SetFallbackFiles { volume: name, files, is_pinned: pin }];
        Ok(AdmissionDecision::Propose(AdmittedCommand { actions, claims, subject }))
    }
}

impl Admission<'_> {
    fn check_new_host_path(&self, volume: &str, directory: &VolumeHostPath) -> Result<(), ApiError> {
        let path = &directory.path;
        if let Some(by) = self.caller.actor_lacking_role(OperatorRole::Admin) {
            return Err(ApiError::Denied(format!(
                "you are {by}; backing a volume with a host path requires the admin role"
            )));
        }
        if !directory.has_valid_path() {
            return Err(ApiError::FailedPrecondition(format!(
                "invalid host path {path:?}: it must be absolute, below / and without .."
            )));
        }
        lookup::node(self.store, &directory.node.to_string())?;
        let accounts = self.store.operators().accounts();
        let mut accounts =
            accounts.filter(|it| it.scope.as_ref().is_none_or(|it| self.store.owns_volume(it, volume)));
        match accounts.find(|account| account.role == OperatorRole::Deployer) {
            Some(deployer) if !self.is_open_to_deployers(directory) => {
                Err(ApiError::FailedPrecondition(format!(
                    "cannot back a volume with {path}: deployers such as {} could no longer deploy its \
                     services. First allow the path: swarmctl cluster update --bind-path-add {}",
                    deployer.name,
                    shell_quote(path)
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn host_path_conflict(&self, volume: &Volume, directory: &VolumeHostPath) -> Option<String> {
        let name = &volume.name;
        let users = self.store.volume_users(name).join(" ");
        let elsewhere =
            volume.owner.node.filter(|owner| *owner != directory.node).map(|it| self.hostname(it));
        match (volume.current_host_path(), elsewhere) {
            _ if volume.scope == VolumeScope::PerNode => Some("it is a per-node volume".to_owned()),
            _ if volume.moving.is_some() => Some("it is being moved to another node".to_owned()),
            _ if volume.warm_copies > 0 => {
                Some(format!("it has warm copies; first run: swarmctl volume update --warm-copy 0 {name}"))
            }
            (None, Some(owner)) => Some(format!(
                "its data is on {owner}; first run: swarmctl volume move {name} {}",
                self.hostname(directory.node)
            )),
            (None, None) if self.store.may_be_mounted_on(directory.node, name) => {
                Some(format!("it is in use; first run: swarmctl stop {users}"))
            }
            (Some(_), Some(owner)) if !users.is_empty() => {
                Some(format!("the services {users} use it on {owner}; first run: swarmctl down"))
            }
            (Some(_), _) | (None, None) => None,
        }
    }

    fn is_open_to_deployers(&self, directory: &VolumeHostPath) -> bool {
        self.store
            .cluster()
            .is_some_and(|cluster| directory.to_host_source(&cluster.bind_paths).beneath.is_some())
    }

    /// Checks that the caller may read or mount the host path of a volume, if it has one.
    pub(super) fn check_host_path_access(&self, directory: Option<&VolumeHostPath>) -> Result<(), ApiError> {
        match (self.caller.actor_lacking_role(OperatorRole::Admin), directory) {
            (Some(by), Some(directory)) if !self.is_open_to_deployers(directory) => {
                Err(ApiError::Denied(format!(
                    "you are {by}; a volume that is backed by the host path {} requires the admin role, as a \
                     bind mount does. An admin can allow the path for deployers: swarmctl cluster update \
                     --bind-path-add {}",
                    directory.path,
                    shell_quote(&directory.path)
                )))
            }
            _ => Ok(()),
        }
    }

    /// Requires the admin role, because a deployer's container could tamper with files while they are unpacked.
    pub(super) fn check_host_path_overwrite(
        &self,
        directory: Option<&VolumeHostPath>,
    ) -> Result<(), ApiError> {
        match (self.caller.actor_lacking_role(OperatorRole::Admin), directory) {
            (Some(by), Some(directory)) => Err(ApiError::Denied(format!(
                "you are {by}; replacing the contents of the host path {} requires the admin role",
                directory.path
            ))),
            _ => Ok(()),
        }
    }
}
