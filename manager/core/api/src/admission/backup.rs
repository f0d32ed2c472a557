//! Scheduled backups: setting a schedule, the permissions for its location, and recording its results.

pub(super) mod scope;

use std::path::Path;

use swarm_model::{
    BackupLocation, BackupSchedule, FileKind, FirstBackup, OperatorRole, Principal, SpecError, Volume,
    VolumeScope, check_age_recipients, check_service_name, is_normalized_path,
};

use super::{Admission, AdmissionDecision, Command, CommandSubject};
use crate::store::{Action, stack_of};
use crate::views::{ApiError, ClusterView, VolumeView, lookup};

const MAX_COMMAND_BYTES: usize = 64 << 10;
const MAX_REASON_BYTES: usize = 1_024;

#[derive(Debug, Clone)]
pub struct SetBackups {
    pub volume: String,
    /// `None` removes the schedule. Its author and last result are filled in by `admit`. Only a schedule from the trash
    /// has `declared_by`, and keeps its last result.
    pub schedule: Option<Box<BackupSchedule>>,
}

impl Command for SetBackups {
    type Response = VolumeView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let current = lookup::volume(admission.store, &self.volume)?;
        let (volume, subject) = (current.name.clone(), CommandSubject::Volume(current.name.clone()));
        let Some(mut schedule) = self.schedule else {
            return Ok(match current.backups {
                Some(_) => {
                    AdmissionDecision::propose_one(Action::SetBackups { volume, schedule: None }, subject)
                }
                None => AdmissionDecision::AlreadyDone(subject),
            });
        };
        admission.check_schedulable(current)?;
        admission.check_scope(|check| check.check_schedule(&volume, &schedule))?;
        schedule.declared_by.take_if(|it| current.backups.is_some() || stack_of(&current.labels) != Some(it));
        let recovered = schedule.declared_by.is_some().then(|| BackupSchedule {
            last_success_at: schedule.last_success_at.min(admission.now),
            ..*schedule.clone()
        });
        let before = current.backups.as_ref().or(recovered.as_ref());
        let mut schedule = admission.replace_schedule(before, *schedule)?;
        // Setting the same values again only resumes a declared schedule.
        schedule.declared_by =
            before.filter(|it| it.has_settings_of(&schedule)).and_then(|it| it.declared_by.clone());
        if schedule.first_backup == Some(FirstBackup::UnlessReplacing) {
            (schedule.first_backup, schedule.failure) = (Some(FirstBackup::Unconditional), None);
        }
        Ok(AdmissionDecision::propose_one(
            Action::SetBackups { volume, schedule: Some(Box::new(schedule)) },
            subject,
        ))
    }
}

/// Fails if the caller may not use the backups that `location` has under the name `volume`. Changes nothing.
#[derive(Debug, Clone)]
pub struct CheckBackupAccess {
    pub volume: String,
    pub location: BackupLocation,
}

impl Command for CheckBackupAccess {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        if let Some(limit) = admission.caller.scope() {
            scope::check_access(admission.store, limit, &self.volume, &self.location)?;
        }
        Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing))
    }
}

#[derive(Debug, Clone)]
pub struct RecordBackup {
    pub volume: String,
    /// The error of the backup, or `None` if the backup succeeded.
    pub failure: Option<String>,
    /// The reason why a successful backup is not consistent.
    pub inconsistency: Option<String>,
}

impl Command for RecordBackup {
    type Response = ();

    fn admit(self, _: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { volume, mut failure, mut inconsistency } = self;
        for reason in failure.iter_mut().chain(&mut inconsistency) {
            reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        }
        let action = Action::RecordBackup { volume, failure, inconsistency };
        Ok(AdmissionDecision::propose_one(action, CommandSubject::Nothing))
    }
}

/// Sets or removes the schedule on which the leader backs up the cluster state.
#[derive(Debug, Clone)]
pub struct SetClusterBackups(pub Option<Box<BackupSchedule>>);

impl Command for SetClusterBackups {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let before = admission.require_cluster()?.backups.as_deref();
        let schedule = match self.0 {
            None if before.is_none() => return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Cluster)),
            None => None,
            Some(schedule) => {
                check_cluster_backup(&schedule)?;
                Some(Box::new(admission.replace_schedule(before, *schedule)?))
            }
        };
        Ok(AdmissionDecision::propose_one(Action::SetClusterBackups { schedule }, CommandSubject::Cluster))
    }
}

/// Checks the settings for a backup of the cluster state that the leader stores.
pub fn check_cluster_backup(settings: &BackupSchedule) -> Result<(), ApiError> {
    let invalid =
        |field, reason: &str| Err(ApiError::Invalid(SpecError::Invalid { field, reason: reason.to_owned() }));
    if settings.recipients.is_empty() {
        return invalid("--encrypt-to", "a key is required, because a cluster backup contains all secrets");
    }
    if settings.pre_command.is_some() {
        return invalid("--pre-backup", "not supported for cluster backups");
    }
    check_age_recipients(&settings.recipients).or_else(|reason| invalid("--encrypt-to", &reason))
}

#[derive(Debug, Clone, Default)]
pub struct RecordClusterBackup {
    /// The error of the backup, or `None` if the backup succeeded.
    pub failure: Option<String>,
    pub missing_images: Option<String>,
}

impl Command for RecordClusterBackup {
    type Response = ();

    fn admit(self, _: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let [failure, missing_images] = [self.failure, self.missing_images]
            .map(|it| it.map(|text| text[..text.floor_char_boundary(MAX_REASON_BYTES)].to_owned()));
        Ok(AdmissionDecision::propose_one(
            Action::RecordClusterBackup { failure, missing_images },
            CommandSubject::Nothing,
        ))
    }
}

impl Admission<'_> {
    /// Returns the schedule to store for a volume whose Compose files declare `wanted`. A pause is kept.
    pub(super) fn declare_schedule(
        &self,
        volume: &Volume,
        wanted: BackupSchedule,
        stack: String,
    ) -> Result<BackupSchedule, ApiError> {
        self.check_schedulable(volume)?;
        self.check_scope(|check| check.check_schedule(&volume.name, &wanted))?;
        let before = volume.backups.as_ref();
        let mut schedule = self.replace_schedule(before, wanted)?;
        if before.is_none_or(|before| before.location != schedule.location) {
            schedule.first_backup = Some(FirstBackup::UnlessReplacing);
        }
        Ok(BackupSchedule {
            declared_by: Some(stack),
            is_paused: before.is_some_and(|it| it.is_paused),
            ..schedule
        })
    }

    /// Checks `wanted`, and makes the caller its author. If the location is unchanged, the results of `before` still count.
    fn replace_schedule(
        &self,
        before: Option<&BackupSchedule>,
        wanted: BackupSchedule,
    ) -> Result<BackupSchedule, ApiError> {
        self.check_schedule(&wanted)?;
        let before = before.filter(|before| before.location == wanted.location);
        Ok(BackupSchedule {
            by: self.caller.actor().cloned(),
            last_success_at: before.map_or(self.now, |before| before.last_success_at),
            failure: before.and_then(|before| before.failure.clone()),
            inconsistency: before.map_or(wanted.inconsistency, |before| before.inconsistency.clone()),
            first_backup: before.and_then(|before| before.first_backup),
            ..wanted
        })
    }

    fn check_schedulable(&self, volume: &Volume) -> Result<(), ApiError> {
        self.check_not_removed(volume)?;
        if volume.scope == VolumeScope::PerNode {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot schedule backups of per-node volume {0}: only single volumes support a \
                 schedule. Run this from cron or a systemd timer instead: swarmctl volume backup \
                 {0} --node NODE",
                volume.name
            )));
        }
        self.check_host_path_access(volume.host_path.as_ref())
    }

    fn check_schedule(&self, schedule: &BackupSchedule) -> Result<(), ApiError> {
        let invalid = |field, reason| Err(ApiError::Invalid(SpecError::Invalid { field, reason }));
        let BackupSchedule {
            location, every, keep, keep_daily, keep_weekly, recipients, pre_command, ..
        } = schedule;
        if !BackupSchedule::INTERVAL_RANGE.contains(every) {
            return invalid("--every", "must be between 1 second and 1 year".to_owned());
        }
        if !(1..=BackupSchedule::MAX_KEEP).contains(keep) {
            return invalid("--keep", format!("must be between 1 and {}", BackupSchedule::MAX_KEEP));
        }
        for (field, count) in [("--keep-daily", keep_daily), ("--keep-weekly", keep_weekly)] {
            if *count > BackupSchedule::MAX_KEEP {
                return invalid(field, format!("must be at most {}", BackupSchedule::MAX_KEEP));
            }
        }
        check_age_recipients(recipients).or_else(|reason| invalid("--encrypt-to", reason))?;
        if let Some(pre_command) = pre_command {
            let (bytes, limit) = (pre_command.command.to_string().len(), MAX_COMMAND_BYTES);
            if bytes > limit {
                return Err(ApiError::Invalid(SpecError::TooLong { field: "--pre-backup", bytes, limit }));
            }
            pre_command
                .service
                .as_deref()
                .map_or(Ok(()), check_service_name)
                .map_err(|it| ApiError::Invalid(SpecError::Name(it)))?;
        }
        if let BackupLocation::Bucket { secret, .. } = location
            && !self.store.awaits_secret(schedule)
        {
            lookup::file(self.store, FileKind::Secret, secret)?;
        }
        let cluster = self.require_cluster()?;
        check_backup_location(self.caller, location, &cluster.bind_paths)
    }
}

/// A host directory needs the same role as a bind mount of it, and an S3 endpoint without TLS needs the admin role.
pub fn check_backup_location(
    by: &Principal,
    place: &BackupLocation,
    bind_paths: &[String],
) -> Result<(), ApiError> {
    let path = match (place, by.actor_lacking_role(OperatorRole::Admin)) {
        (BackupLocation::Directory { path }, _) => path,
        // Over plain HTTP, a deployer could make the node call its loopback services or the cloud metadata service.
        (BackupLocation::Bucket { endpoint: Some(endpoint), .. }, Some(by))
            if !endpoint.starts_with("https://") =>
        {
            return Err(ApiError::Denied(format!(
                "you are {by}; an S3 endpoint without TLS requires the admin role: use https://"
            )));
        }
        (BackupLocation::Bucket { .. }, _) => return Ok(()),
    };
    let is_allowed =
        is_normalized_path(Path::new(path)) && bind_paths.iter().any(|it| Path::new(path).starts_with(it));
    match by.actor_lacking_role(OperatorRole::Admin).filter(|_| !is_allowed) {
        None => Ok(()),
        Some(by) => Err(ApiError::Denied(format!(
            "you are {by}; access to host path {path} requires the admin role. An admin can allow \
             the path for deployers: swarmctl cluster update --bind-path-add PATH"
        ))),
    }
}
