//! Converts the host paths that back volumes, the instructions for the trash, and backup locations and schedules.

use std::time::Duration;

use swarm_model as model;
use swarm_model::{SpecError, Timestamp};

use super::{ConvertError, WireField, invalid, required};
use crate::v1 as wire;

messages! {
    VolumeHostPath as VolumeDirectory { node as node_id, path, is_file }
    HostSource { path, is_file, beneath }
    ProjectRecord { paths, files, is_from_ci, deliveries, home_node, path_nodes }
    PathNodes { nodes }
    Delivery { before, after, rollback }
    FullUpload { newest_micros, bytes, digest }
    PathRecord { storage, real_path }
    UndoOptions { id: undo_id, purge }
    TrashTerms { id, at, retention as retention_micros, stack, accounts }
    TrashMetadata { terms, labels, scope, warm_copies, backups, is_old_copy }
    TrashAccess { is_admin, account, stacks }
    ProtectedPath { path, description }
    DataRules { trash, protected_paths, access, hold }
    BackupCommand { command, service }
    // Only the operator's settings are read. The managers record the results of the schedule's runs.
    BackupSchedule |it| {
        keep, keep_daily, keep_weekly, recipients, pre_command as before;
        from_wire {
            location: (&required("backup location", it.place)?).try_into()?,
            every: Duration::from_millis(it.every_ms),
            by: None,
            last_success_at: Timestamp::ZERO,
            failure: None,
            is_paused: false,
            inconsistency: None,
            declared_by: None,
            first_backup: None,
            has_images: it.images.unwrap_or(false),
        }
        to_wire {
            place: Some((&it.location).into()),
            every_ms: u64::try_from(it.every.as_millis()).unwrap_or(u64::MAX),
            made_at: it.last_backup_at().map_or(0, |at| at.as_micros()),
            declared_by: it.declared_by.to_wire(),
            failure: it.failure.as_ref().map(|failure| failure.reason.clone()).unwrap_or_default(),
            failed_at: it.failure.as_ref().map_or(0, |failure| failure.at.as_micros()),
            is_paused: it.is_paused,
            knows_format_14: true,
            images: it.has_images.then_some(true),
            inconsistency: it.inconsistency.to_wire(),
        }
    }
}

enums! {
    VolumeScope: "volume scope" { Single, PerNode };
    PathStorage: "storage of a project path" { Direct, Volume, Upload };
    TrashCause: "cause of a trash entry" { Removal, Import, Restore, Undo, Convert, Upload };
}

fn undo_id(id: String) -> Result<Option<String>, ConvertError> {
    if id.len() > model::TrashTerms::MAX_ID_BYTES || !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(invalid("undo ID", &id));
    }
    Ok(Some(id).filter(|id| !id.is_empty()))
}

impl WireField<wire::DataRules> for Box<model::DataRules> {
    fn from_wire(wire: wire::DataRules, _: &'static str) -> Result<Self, ConvertError> {
        wire.try_into().map(Self::new)
    }

    fn to_wire(&self) -> wire::DataRules {
        (&**self).into()
    }
}

impl TryFrom<&wire::BackupPlace> for model::BackupLocation {
    type Error = ConvertError;

    fn try_from(location: &wire::BackupPlace) -> Result<Self, ConvertError> {
        let wire::BackupPlace { to, endpoint, region, secret, .. } = location;
        Self::parse(to, endpoint, region, secret)
            .map_err(|reason| SpecError::Invalid { field: "backup location", reason }.into())
    }
}

impl From<&model::BackupLocation> for wire::BackupPlace {
    fn from(location: &model::BackupLocation) -> Self {
        let to = location.to_string();
        match location {
            model::BackupLocation::Directory { .. } => Self { to, ..Self::default() },
            model::BackupLocation::Bucket { endpoint, region, secret, .. } => Self {
                to,
                endpoint: endpoint.to_wire(),
                region: region.clone(),
                secret: secret.clone(),
                ..Self::default()
            },
        }
    }
}
