//! One enum of all commands, so that the I/O layer can send any command to the state machine's thread.

use derive_more::From;

use super::{Admission, AdmissionDecision, Command};
use super::{
    autoscale::WakeService, backup::*, canary::*, certificates::*, cluster::*, file::*, image::*,
    move_volume::*, network::*, node::*, operator::*, relocate::*, remove_copy::*, restore_volume::*,
    rollback::*, service::*, stack::*, task_access::*, volume::*, volume_directory::*,
};
use crate::views::ApiError;

/// Defines [`AnyCommand`] with one variant per command type. `CreateCluster` is boxed because it is large.
macro_rules! any_command {
    ($($command:ident,)*) => {
        #[derive(Debug, Clone, From)]
        pub enum AnyCommand {
            CreateCluster(Box<CreateCluster>),
            $($command($command),)*
        }

        impl AnyCommand {
            pub(crate) fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
                match self {
                    Self::CreateCluster(command) => command.admit(admission),
                    $(Self::$command(command) => command.admit(admission),)*
                }
            }
        }
    };
}

any_command! {
    RotateJoinSecret,
    RotateRoot,
    SetCertificateLife,
    SetNodeLoss,
    SetBindPaths,
    SetHealthPort,
    SetDockerSettings,
    SetProxy,
    SetPrivileges,
    SetAlertWebhook,
    RecordAlertDelivery,
    SetAcme,
    RenewCertificate,
    RecordCertificate,
    RenewTunnelKeys,
    SetEncryption,
    SetAutolock,
    AdmitNode,
    UpdateNode,
    RemoveNode,
    RegisterManager,
    SetManagerAddress,
    CreateService,
    UpdateService,
    RollbackService,
    PromoteService,
    WakeService,
    RelocateService,
    RemoveService,
    RecordTaskAccess,
    InviteOperator,
    RegisterOperator,
    RenewOperator,
    RemoveOperator,
    SetOperatorScope,
    CreateToken,
    UseToken,
    PutImage,
    CheckImageName,
    RecordFailedBuild,
    RemoveImage,
    CreateFile,
    UpdateFile,
    RemoveFile,
    CreateVolume,
    AccessVolume,
    MoveVolume,
    FinishRestore,
    UpdateVolume,
    SetVolumeHostPath,
    RemoveVolume,
    RemoveCopy,
    SetBackups,
    CheckBackupAccess,
    RecordBackup,
    SetClusterBackups,
    RecordClusterBackup,
    CreateNetwork,
    RemoveNetwork,
    DeployStack,
    RollbackStack,
    RemoveStack,
}
