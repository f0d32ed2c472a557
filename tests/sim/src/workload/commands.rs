//! The source of every command. A new command does not compile until it has a row here.

use std::collections::BTreeSet;

use swarm_manager_core::api::*;
use swarm_model::{AcmeSettings, AlertFormat, FileKind, NodeRole, PrivilegeProfile, Secret};

use self::Source::{Exempt, Sent};
use super::Feature;
use super::settings::{token, webhook_url};
use super::sites::{Draw, host_of, scope_of};

/// Returns `None` if the cluster has nothing to apply the command to.
pub(super) type Generate = fn(&mut Draw<'_>) -> Option<AnyCommand>;

pub(super) enum Source {
    Drawn(Feature, Generate),
    /// Another part of the simulator sends the command.
    Sent(&'static str),
    Exempt(#[expect(dead_code, reason = "the reason is for readers")] &'static str),
}

impl Source {
    pub fn feature(&self) -> Option<Feature> {
        if let Self::Drawn(feature, _) = self { Some(*feature) } else { None }
    }
}

/// Describes the commands that are neither exempt nor in `committed`.
pub fn missing(committed: &BTreeSet<&'static str>) -> Vec<String> {
    let missing = COMMANDS.iter().filter(|(name, _)| !committed.contains(name));
    let describe = |(name, source): &(&str, Source)| match source {
        Source::Drawn(feature, _) => Some(format!("{name} (feature {feature:?})")),
        Sent(sender) => Some(format!("{name} (sent {sender})")),
        Exempt(_) => None,
    };
    missing.filter_map(describe).collect()
}

macro_rules! drawn {
    ($feature:ident, |$draw:ident| $command:expr) => {
        Source::Drawn(Feature::$feature, |$draw| Some($command.into()))
    };
}

macro_rules! commands {
    ($($command:ident => $source:expr,)*) => {
        pub(super) const COMMANDS: &[(&str, Source)] = &[$((stringify!($command), $source),)*];

        pub(super) fn name_of(command: &AnyCommand) -> &'static str {
            match command {
                $(AnyCommand::$command(_) => stringify!($command),)*
            }
        }
    };
}

commands! {
    CreateCluster => Sent("when the cluster forms"),
    SetNodeLoss => Sent("when the cluster forms, because the checks depend on the timeouts"),
    AdmitNode => Sent("by joining hosts"),
    RegisterManager => Sent("by promoted hosts"),
    UpdateNode => Sent("by the operator"),
    RemoveNode => Sent("by the operator"),
    CreateFile => Sent("by the operator"),
    CreateNetwork => Sent("by the operator"),
    RecordCertificate => Sent("by background work"),
    UpdateHold => Sent("during restores"),
    FinishRestore => Sent("after the loss of a node"),
    StartRestore => Exempt("needs backups; tests/it/leader_restores.rs generates restores with their faults"),
    ResumeRestore => Exempt("needs backups; tests/it/leader_restores.rs generates restores with their faults"),
    EndRestore => Exempt("needs backups; tests/it/leader_restores.rs generates restores with their faults"),
    RecordRestore => Exempt("needs backups; tests/it/leader_restores.rs generates restores with their faults"),
    ContinueRebuild => Exempt("needs a state without its nodes; the tests of admission/rebuild.rs generate those"),
    ChangeAdoption => Exempt("needs Docker; tests/it/adoptions.rs generates adoptions with their faults"),
    CheckImageName => Exempt("changes nothing"),
    CheckBackupAccess => Exempt("changes nothing"),
    CheckScope => Exempt("changes nothing"),
    RotateJoinSecret => drawn!(Settings, |it| RotateJoinSecret { role: NodeRole::Worker, secret: it.text(25) }),
    RotateRoot => drawn!(Settings, |it| it.rotate_root()?),
    SetCertificateLife => drawn!(Settings, |it| SetCertificateLife { life: it.hours(), for_testing: false }),
    SetBindPaths => drawn!(Settings, |it| SetBindPaths { add: vec![it.path()], remove: Vec::new() }),
    SetHealthPort => drawn!(Settings, |it| SetHealthPort(it.pick([0, 7_100]))),
    SetImageRetention => drawn!(Settings, |it| SetImageRetention(it.pick([0, 1]))),
    SetTrashRetention => drawn!(Settings, |it| SetTrashRetention(it.hours() * it.pick([0, 1]))),
    SetDockerSettings => drawn!(Settings, |it| SetDockerSettings(it.docker_settings())),
    SetProxy => drawn!(Settings, |it| it.set_proxy()),
    SetPrivileges => drawn!(Settings, |it| SetPrivileges(it.pick([PrivilegeProfile::Strict, PrivilegeProfile::Docker]))),
    SetAlertWebhook => drawn!(Settings, |it| SetAlertWebhook { url: Some(webhook_url()), format: it.pick(AlertFormat::ALL) }),
    RecordAlertDelivery => drawn!(Settings, |it| it.test_alert()?),
    SetAcme => drawn!(Settings, |it| SetAcme(AcmeSettings { email: Some(format!("{}@app.test", it.text(4))), ..Default::default() })),
    RenewTunnelKeys => drawn!(Settings, |it| it.change_encryption([true])?),
    SetEncryption => drawn!(Settings, |it| it.change_encryption([true, false])?),
    SetAutolock => drawn!(Settings, |it| SetAutolock(it.maybe(|it| Secret::new(it.text(32))))),
    SetManagerAddress => drawn!(Settings, |it| it.set_manager_address()?),
    SetClusterBackups => drawn!(Settings, |it| SetClusterBackups(it.maybe(|it| Box::new(it.schedule())))),
    RecordClusterBackup => drawn!(Settings, |it| RecordClusterBackup { failure: it.maybe(|it| it.text(8)), missing_images: it.maybe(|it| it.text(8)) }),
    InviteOperator => drawn!(Accounts, |it| it.invite()),
    RegisterOperator => drawn!(Accounts, |it| it.next_account_step(false)),
    RenewOperator => drawn!(Accounts, |it| it.next_account_step(true)),
    RemoveOperator => drawn!(Accounts, |it| RemoveOperator(it.pick(["person", "job"]).to_owned())),
    SetOperatorScope => drawn!(Accounts, |it| SetOperatorScope { operator: "job".to_owned(), scope: scope_of(&it.text(4)) }),
    CreateToken => drawn!(Accounts, |it| token("job", &it.text(4), 2)),
    UseToken => drawn!(Accounts, |it| UseToken::Secret([it.pick([2, 3]); 32])),
    PutImage => drawn!(Images, |it| PutImage(it.image())),
    RemoveImage => drawn!(Images, |it| RemoveImage { name: it.image().name, force: it.pick([true, false]) }),
    RecordFailedBuild => drawn!(Images, |it| RecordFailedBuild { names: vec![it.image().name], reason: it.text(8) }),
    RenewCertificate => drawn!(Certificates, |it| RenewCertificate(host_of(it.site))),
    CreateService => drawn!(Containers, |it| it.run_container()),
    UpdateService => drawn!(Services, |it| it.update_service()?),
    RollbackService => drawn!(Services, |it| it.roll_back_service()?),
    RelocateService => drawn!(Services, |it| RelocateService { service: it.name("db"), slots: Vec::new() }),
    RemoveService => drawn!(Services, |it| RemoveService(it.rarely()?.service()?.id.to_string())),
    RecordTaskAccess => drawn!(Services, |it| RecordTaskAccess { task: it.task()?, verb: swarm_model::Verb::Exec, command: it.text(4) }),
    UpdateFile => drawn!(Services, |it| it.update_secret()?),
    RemoveFile => drawn!(Services, |it| RemoveFile { kind: FileKind::Secret, file: it.name("spare") }),
    RemoveNetwork => drawn!(Services, |it| RemoveNetwork(it.name("net"))),
    PromoteService => drawn!(Canaries, |it| PromoteService(it.name("web"))),
    WakeService => drawn!(Sleep, |it| WakeService(it.rarely()?.name("web"))),
    CreateVolume => drawn!(Volumes, |it| it.create_volume()),
    MoveVolume => drawn!(Volumes, |it| it.move_volume()?),
    UpdateVolume => drawn!(Volumes, |it| UpdateVolume { name: it.name("spare"), warm_copies: it.pick([0, 1]) }),
    RemoveVolume => drawn!(Volumes, |it| RemoveVolume::new(it.name("spare"))),
    RemoveCopy => drawn!(Volumes, |it| it.remove_copy()?),
    SetVolumeHostPath => drawn!(HostPaths, |it| it.set_host_path()?),
    SetFallbackFiles => drawn!(HostPaths, |it| it.set_fallback_files()),
    UpdateTransientMount => Exempt("needs the files of a checkout; tests/it/transient_mounts.rs interrupts each step"),
    AccessVolume => drawn!(Restores, |it| it.restore_volume()?),
    HoldVolumes => drawn!(Restores, |it| it.hold_volumes()),
    AcceptMixedData => drawn!(Restores, |it| it.accept_mixed_data()?),
    SetBackups => drawn!(Backups, |it| SetBackups { volume: it.name("logs"), schedule: it.maybe(|it| Box::new(it.schedule())) }),
    RecordFailedVolumeAccess => drawn!(Backups, |it| RecordFailedVolumeAccess { volume: it.name("logs"), access: VolumeAccessKind::BackUp, reason: it.text(8) }),
    RecordBackup => drawn!(Backups, |it| RecordBackup { volume: it.name("logs"), failure: it.maybe(|it| it.text(8)), inconsistency: None }),
    VerifyStack => drawn!(Verification, |it| it.verify_stack()),
    DeployStack => drawn!(Deployments, |it| it.deploy()?),
    RollbackStack => drawn!(Deployments, |it| it.roll_back_stack()),
    RemoveStack => drawn!(Deployments, |it| it.rarely()?.remove_stack()),
}
