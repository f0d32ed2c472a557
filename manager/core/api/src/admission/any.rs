//! One enum of all commands, so that the I/O layer can send any command to the state machine's thread.

use derive_more::From;

use super::access_volume::{AccessVolume, RecordFailedVolumeAccess};
use super::hold::{AcceptMixedData, HoldVolumes, UpdateHold};
use super::restore_run::{EndRestore, RecordRestore, ResumeRestore, StartRestore};
use super::scope::{CheckScope, ScopeCheck, commands};
use super::{Admission, AdmissionDecision, Command};
use super::{
    adoption::ChangeAdoption, autoscale::WakeService, backup::*, canary::*, certificates::*, cluster::*,
    file::*, image::*, move_volume::*, network::*, node::*, operator::*, rebuild::*, relocate::*,
    remove_volume::*, restore_volume::*, rollback::*, service::*, stack::*, task_access::*,
    transient_mount::*, volume::*, volume_directory::*,
};
use crate::views::ApiError;

/// Defines [`AnyCommand`] with one variant per command type. `CreateCluster` is boxed because it is large. Each command
/// names its rule for scoped callers, from [`commands`].
macro_rules! any_command {
    ($($command:ident => $scope_rule:ident,)*) => {
        #[derive(Debug, Clone, From)]
        pub enum AnyCommand {
            CreateCluster(Box<CreateCluster>),
            $($command($command),)*
        }

        impl AnyCommand {
            pub(super) fn apply_scope_rule(&mut self, check: &ScopeCheck<'_, '_>) -> Result<(), ApiError> {
                match self {
                    Self::CreateCluster(command) => commands::deny(check, command),
                    $(Self::$command(command) => commands::$scope_rule(check, command),)*
                }
            }

            fn admit_within_scope(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
                match self {
                    Self::CreateCluster(command) => command.admit(admission),
                    $(Self::$command(command) => command.admit(admission),)*
                }
            }
        }
    };
}

impl AnyCommand {
    /// Returns a command that runs only this command's scope rule, and changes nothing.
    pub fn into_scope_check(self) -> impl Command<Response = ()> {
        CheckScope(Box::new(self))
    }

    pub fn admit(mut self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let verdict = admission.check_scope(|check| self.apply_scope_rule(check));
        let result = verdict.and_then(|()| self.admit_within_scope(admission));
        match admission.scope_check() {
            Some(check) => check.finish(result),
            None => result,
        }
    }
}

any_command! {
    RotateJoinSecret => deny,
    RotateRoot => deny,
    SetCertificateLife => deny,
    SetNodeLoss => deny,
    SetBindPaths => deny,
    SetHealthPort => deny,
    SetTrashRetention => deny,
    SetImageRetention => deny,
    SetDockerSettings => deny,
    SetProxy => deny,
    SetPrivileges => deny,
    SetAlertWebhook => deny,
    RecordAlertDelivery => deny,
    SetAcme => deny,
    RenewCertificate => renew_certificate,
    RecordCertificate => deny,
    RenewTunnelKeys => deny,
    SetEncryption => deny,
    SetAutolock => deny,
    AdmitNode => deny,
    UpdateNode => deny,
    RemoveNode => deny,
    RegisterManager => deny,
    SetManagerAddress => deny,
    CreateService => create_service,
    UpdateService => update_service,
    RollbackService => rollback_service,
    PromoteService => promote_service,
    WakeService => wake_service,
    RelocateService => relocate_service,
    RemoveService => remove_service,
    RecordTaskAccess => access_task,
    InviteOperator => deny,
    RegisterOperator => deny,
    RenewOperator => checked_by_command,
    RemoveOperator => deny,
    SetOperatorScope => deny,
    CreateToken => deny,
    UseToken => deny,
    PutImage => checked_by_command,
    CheckImageName => checked_by_command,
    RecordFailedBuild => checked_by_command,
    RemoveImage => checked_by_command,
    CreateFile => create_file,
    UpdateFile => update_file,
    RemoveFile => remove_file,
    CreateVolume => create_volume,
    AccessVolume => access_volume,
    RecordFailedVolumeAccess => record_failed_volume_access,
    HoldVolumes => hold_volumes,
    UpdateHold => update_hold,
    AcceptMixedData => accept_mixed_data,
    MoveVolume => move_volume,
    FinishRestore => checked_by_command,
    StartRestore => checked_by_command,
    ResumeRestore => checked_by_command,
    EndRestore => checked_by_command,
    RecordRestore => deny,
    UpdateVolume => update_volume,
    SetVolumeHostPath => deny,
    SetFallbackFiles => deny,
    UpdateTransientMount => deny,
    RemoveVolume => remove_volume,
    RemoveCopy => remove_copy,
    SetBackups => set_backups,
    CheckBackupAccess => checked_by_command,
    RecordBackup => record_backup,
    SetClusterBackups => deny,
    RecordClusterBackup => deny,
    CreateNetwork => create_network,
    RemoveNetwork => remove_network,
    DeployStack => deploy_stack,
    RollbackStack => rollback_stack,
    RemoveStack => remove_stack,
    VerifyStack => verify_stack,
    ContinueRebuild => deny,
    ChangeAdoption => deny,
    CheckScope => check_scope,
}
