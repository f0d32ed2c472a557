//! The backup schedules that a stack's Compose files declare.

use std::collections::BTreeMap;

use swarm_model::{BackupLocation, BackupSchedule, FieldValue, FirstBackup, Volume};

use super::DeploymentBuilder;
use crate::admission::CommandSubject;
use crate::store::Action;
use crate::views::{ApiError, ChangeAction, FieldChange, ResourceKind, StackChange};

impl DeploymentBuilder<'_, '_> {
    /// Sets the `declared` schedules, and removes the schedules that this stack set on its other `volumes`.
    pub fn deploy_backups(
        &mut self,
        volumes: &[String],
        mut declared: BTreeMap<String, BackupSchedule>,
    ) -> Result<(), ApiError> {
        for name in volumes {
            let Some(volume) = self.store.volume(name).cloned() else { continue };
            self.deploy_schedule(&volume, declared.remove(name), false)
                .map_err(|error| error.for_object(ResourceKind::Volume, name))?;
        }
        Ok(())
    }

    /// Restores the schedules of an earlier revision. A rollback turns no backups off, leaves the schedules that an operator
    /// has set, and does not fail for a schedule.
    pub fn restore_backups(&mut self, schedules: &BTreeMap<String, BackupSchedule>) {
        for (name, schedule) in schedules {
            let is_declared =
                |it: &Volume| !it.removed && it.backups.as_ref().is_none_or(|it| it.declared_by.is_some());
            let Some(volume) = self.store.volume(name).filter(|it| is_declared(it)).cloned() else {
                continue;
            };
            // The backups that the location already has are this volume's own, if this schedule made them.
            let is_own = schedule.first_backup.is_none()
                && !schedule.is_paused
                && volume.created_at <= schedule.last_success_at;
            let wanted = keep_protection(schedule.clone(), volume.backups.as_ref());
            if let Err(error) = self.deploy_schedule(&volume, Some(wanted), is_own) {
                self.warnings.push(format!(
                    "cannot restore the backup schedule of volume {name}: {}",
                    swarm_errors::chain(&error)
                ));
            }
        }
    }

    fn deploy_schedule(
        &mut self,
        volume: &Volume,
        wanted: Option<BackupSchedule>,
        owns_location: bool,
    ) -> Result<(), ApiError> {
        let (name, current) = (&volume.name, volume.backups.as_ref());
        let author = current.and_then(|it| it.declared_by.as_ref());
        let is_ours = author == Some(&self.stack);
        match (current, &wanted) {
            (_, None) if !is_ours => return Ok(()),
            (_, None) => self.warnings.push(format!(
                "scheduled backups of volume {name} stop, because the Compose files no longer declare them; \
                 existing backups are kept"
            )),
            (Some(current), Some(wanted)) if is_ours && current.has_settings_of(wanted) => return Ok(()),
            (Some(_), Some(_)) if !is_ours => {
                if let Some(other) = author.filter(|other| self.store.stack(other).is_some()) {
                    let is_hidden = self.with_admission(|admission| {
                        admission.caller.scope().is_some_and(|scope| !scope.allows_stack(other))
                    });
                    let other = if is_hidden { "another stack".to_owned() } else { format!("stack {other}") };
                    self.warnings.push(format!("volume {name} keeps the backup schedule of {other}"));
                    return Ok(());
                }
                self.warnings.push(format!(
                    "the backup schedule in the Compose files replaces the existing schedule of volume {name}"
                ));
            }
            (_, Some(_)) => {}
        }
        if current
            .zip(wanted.as_ref())
            .is_some_and(|(old, new)| !old.recipients.is_empty() && new.recipients.is_empty())
        {
            self.warnings.push(format!(
                "new backups of volume {name} are not encrypted, because the Compose files have no encrypt_to"
            ));
        }
        let stack = self.stack.clone();
        let schedule =
            wanted.map(|it| self.with_admission(|admission| admission.declare_schedule(volume, it, stack)));
        let mut schedule = schedule.transpose()?.map(Box::new);
        if let Some(first) =
            schedule.as_mut().and_then(|it| it.first_backup.as_mut()).filter(|_| owns_location)
        {
            *first = FirstBackup::Unconditional;
        }
        self.report_schedule_change(name, current, schedule.as_deref());
        let action = Action::SetBackups { volume: name.clone(), schedule };
        self.add_action(action, &CommandSubject::Volume(name.clone()))
    }

    fn report_schedule_change(
        &mut self,
        volume: &str,
        before: Option<&BackupSchedule>,
        after: Option<&BackupSchedule>,
    ) {
        let [before, after] = [before, after].map(|it| it.map(settings).unwrap_or_default());
        let changed = SETTINGS.iter().zip(before.into_iter().zip(after)).filter(|(_, (old, new))| old != new);
        let mut fields: Vec<FieldChange> = changed
            .map(|(key, (before, after))| match FieldChange::new(&format!("backup.{key}"), before, after) {
                // The command may contain a password.
                change if *key == "pre_backup" => {
                    FieldChange { before: FieldValue::Hidden, after: FieldValue::Hidden, ..change }
                }
                change => change,
            })
            .collect();
        if fields.is_empty() {
            fields.push(FieldChange::new("backup", "", "declared in the Compose files"));
        }
        match self.changes.iter_mut().find(|it| it.kind == ResourceKind::Volume && it.name == volume) {
            Some(change) => change.fields.extend(fields),
            None => {
                let change = StackChange::new(ChangeAction::Update, ResourceKind::Volume, volume.to_owned());
                self.changes.push(StackChange { fields, ..change });
            }
        }
    }
}

/// A rollback must neither delete backups nor return to an older key or to none.
fn keep_protection(old: BackupSchedule, current: Option<&BackupSchedule>) -> BackupSchedule {
    let Some(current) = current else { return old };
    BackupSchedule {
        keep: old.keep.max(current.keep),
        keep_daily: old.keep_daily.max(current.keep_daily),
        keep_weekly: old.keep_weekly.max(current.keep_weekly),
        recipients: if current.recipients.is_empty() { old.recipients } else { current.recipients.clone() },
        ..old
    }
}

const SETTINGS: [&str; 10] = [
    "to",
    "every",
    "keep",
    "keep_daily",
    "keep_weekly",
    "encrypt_to",
    "endpoint",
    "region",
    "secret",
    "pre_backup",
];

/// Returns the values of [`SETTINGS`]. An unset value is empty.
fn settings(schedule: &BackupSchedule) -> [String; 10] {
    let count = |count: u32| if count == 0 { String::new() } else { count.to_string() };
    let every = jiff::SignedDuration::try_from(schedule.every).unwrap_or_default();
    let (endpoint, region) = match &schedule.location {
        BackupLocation::Directory { .. } => Default::default(),
        BackupLocation::Bucket { endpoint, region, .. } => {
            (endpoint.clone().unwrap_or_default(), region.clone())
        }
    };
    [
        schedule.location.to_string(),
        format!("{every:#}").replace(' ', ""),
        count(schedule.keep),
        count(schedule.keep_daily),
        count(schedule.keep_weekly),
        schedule.recipients.join(","),
        endpoint,
        region,
        schedule.location.secret().unwrap_or_default().to_owned(),
        schedule.pre_command.as_ref().map(|it| format!("{it:?}")).unwrap_or_default(),
    ]
}
