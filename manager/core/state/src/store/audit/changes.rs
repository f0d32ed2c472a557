//! The audit record of each action that changes an object.
//!
//! Every manager derives the record from the same log entry, so it must not change within a released state format.

use std::collections::BTreeMap;

use swarm_model::{
    AcmeSettings, Actor, ChangeDetail as Detail, ChangeRecord, FieldChange, FileObject, HostCertificate,
    NodeId, ObjectKind, OperatorId, Service, ServiceId, StackState, UpdateState, Verb,
};

use super::spec_diff::{changed_fields, changed_file_labels, changed_node_fields, short_image_name};
use crate::store::{Action, NewContent, ServiceUpdate, StackDeployment, Store, VolumeAccessKind};

/// The maximum length of a failure reason in an event.
pub(super) const MAX_REASON_LEN: usize = 256;

/// Returns an action's audit record with `by` unset, or `None` if the action is not audited or will fail.
#[expect(clippy::too_many_lines, reason = "a table: one arm for each action")]
pub(super) fn describe_change(store: &Store, by: Option<&Actor>, action: &Action) -> Option<ChangeRecord> {
    let host = |id: &NodeId| store.node(*id).map(|it| it.engine.hostname.clone()).unwrap_or_default();
    let cluster =
        |detail| new_change_record(ObjectKind::Cluster, Verb::Update, store.cluster()?.id, "", Some(detail));
    let node = |verb, id: &NodeId, detail| new_change_record(ObjectKind::Node, verb, id, &host(id), detail);
    let service = |verb, id: &ServiceId, detail| {
        new_change_record(
            ObjectKind::Service,
            verb,
            id,
            store.service(*id).map_or("", |it| &it.spec.name),
            detail,
        )
    };
    let operator = |verb, id: &OperatorId| {
        new_change_record(
            ObjectKind::Operator,
            verb,
            id,
            store.operators().account(*id).map_or("", |it| &it.name),
            None,
        )
    };
    let file =
        |verb, it: &FileObject, detail| new_change_record(it.kind.into(), verb, it.id, &it.name, detail);
    let volume =
        |verb, name: &str, detail| new_change_record(ObjectKind::Volume, verb, "", name, Some(detail));
    let moving = |id: &u64, detail| {
        let names: Vec<&str> = store.volumes_of_move(*id).map(|it| it.name.as_str()).collect();
        volume(Verb::Move, &names.join(", "), detail).filter(|_| !names.is_empty())
    };
    let short = |reason: &str| reason.chars().take(MAX_REASON_LEN).collect::<String>();
    match action {
        Action::CreateTask(_)
        | Action::PlaceTask { .. }
        | Action::FinishTask { .. }
        | Action::RecordDowntime { .. }
        | Action::RecordDeadDisk { .. }
        | Action::SetOutdatedSince { .. }
        | Action::SetAwaitsNodes { .. }
        | Action::SetDesired { .. }
        | Action::SetUnleased { .. }
        | Action::SetAsleep { .. }
        | Action::UpdateTransientMount { hold: None, .. }
        | Action::SetFallbackFiles { .. }
        | Action::RecordStart { .. }
        | Action::CreateHold(_)
        | Action::UpdateHold { .. }
        | Action::RemoveHold { .. }
        | Action::RecordEmptyStart { .. }
        | Action::StartExited { .. }
        | Action::StartRestore(_)
        | Action::AdvanceRestore { .. }
        | Action::RemoveRestore { .. }
        | Action::ExpirePreview { .. }
        | Action::RecordVerification { .. }
        | Action::SetRebuild { rebuild: Some(_) }
        | Action::ForgetTask { .. }
        | Action::ForgetService { .. }
        | Action::ForgetStack { .. }
        | Action::RenewPreview { .. }
        | Action::ForgetCopy { .. }
        | Action::RecordCopy { .. }
        | Action::AddCopy { .. }
        | Action::DropCopy { .. }
        | Action::ForgetWarmCopy { .. }
        | Action::RecordBackup { failure: None, .. }
        | Action::RecordClusterBackup { failure: None, .. }
        | Action::DescribeNode { .. }
        | Action::SetManagerAddress { .. }
        | Action::SetTunnelKeys { .. }
        | Action::RecordAlertDelivery { .. }
        | Action::RecordAcmeAccount { .. }
        | Action::RemoveCertificate { .. }
        | Action::RecordTokenUse { job: None, .. }
        | Action::RenewOperator { .. } => None,

        Action::CreateCluster(new) => new_change_record(ObjectKind::Cluster, Verb::Create, new.id, "", None),
        Action::SetJoinSecret { role, .. } => cluster(Detail::JoinTokenRotated(*role)),
        Action::SetCertificateLife { life } => cluster(Detail::CertificateLife(*life)),
        Action::SetNodeLoss { loss } => cluster(Detail::HeartbeatTimeouts(*loss)),
        Action::SetBindPaths { paths } => cluster(Detail::BindPaths(paths.clone())),
        Action::SetDockerSettings { .. } => cluster(Detail::DockerSettings),
        Action::SetImageRetention { tags } => {
            let [before, after] =
                [store.cluster().map_or(0, |it| it.image_retention), *tags].map(|it| it.to_string());
            cluster(Detail::Options(vec![FieldChange::new("image-retention", before, after)]))
        }
        Action::SetTrashRetention { retention } => {
            let [before, after] =
                [store.trash_retention(), *retention].map(|it| format!("{}s", it.as_secs()));
            cluster(Detail::Options(vec![FieldChange::new("trash-retention", before, after)]))
        }
        Action::SetAdoption { stack, adoption, .. } => {
            let [before, after] = [store.adoption(stack), adoption.as_ref()]
                .map(|it| it.map_or("", |it| it.phase.description()));
            cluster(Detail::Options(vec![FieldChange::new(&format!("adoption of {stack}"), before, after)]))
        }
        Action::SetRebuild { rebuild: None } => cluster(Detail::Options(vec![FieldChange::new(
            "rebuild",
            "unconfirmed".to_owned(),
            "confirmed".to_owned(),
        )])),
        Action::SetHealthPort { port } => cluster(Detail::HealthPort(*port)),
        Action::SetProxy { settings } => cluster(Detail::Options(store.cluster()?.proxy.changes(settings))),
        Action::SetClusterBackups { schedule } => cluster(schedule_detail(schedule.as_deref())),
        Action::RecordClusterBackup { failure: Some(reason), .. } => {
            cluster(Detail::Message(format!("the scheduled backup failed: {}", short(reason))))
        }
        Action::SetPrivileges { profile } => cluster(Detail::Privileges(*profile)),
        Action::SetAlertWebhook { url, .. } => cluster(Detail::AlertWebhook { is_set: url.is_some() }),
        Action::SetAcme { settings } => {
            let directory = settings.directory.as_deref().unwrap_or(AcmeSettings::LETS_ENCRYPT);
            cluster(Detail::AcmeDirectory(directory.to_owned()))
        }
        Action::CreateLocalCa { .. } => cluster(Detail::LocalCaCreated),
        Action::PutCertificate(new) => cluster(certificate_change_detail(store, new)?),
        Action::RequestCertificate { host } => cluster(Detail::CertificateRequested { host: host.clone() }),
        Action::RenewTunnelKeys => cluster(Detail::TunnelKeysRenewed),
        Action::SetEncryption { encryption } => cluster(Detail::Encryption(*encryption)),
        Action::StartRootRotation { .. } => cluster(Detail::RootRotationStarted),
        Action::FinishRootRotation { .. } => cluster(Detail::RootRotationFinished),
        Action::SetAutolock { unlock_key } => cluster(Detail::Autolock { is_enabled: unlock_key.is_some() }),
        Action::RaiseFormat { to } => cluster(Detail::FormatRaised(*to)),

        Action::CreateNode(new) => {
            let detail = Detail::NodeJoined(new.spec.role);
            new_change_record(ObjectKind::Node, Verb::Join, new.id, &new.engine.hostname, Some(detail))
        }
        Action::UpdateNode { node: id, spec, .. } => {
            node(Verb::Update, id, Some(Detail::Options(changed_node_fields(&store.node(*id)?.spec, spec))))
        }
        Action::RegisterManager { node: id, .. } => node(Verb::Update, id, Some(Detail::Promoted)),
        Action::UnregisterManager { node: id, .. } => node(Verb::Update, id, Some(Detail::Demoted)),
        Action::RemoveNode { node: id } => node(Verb::Remove, id, None),

        Action::CreateService(new) => {
            let image = short_image_name(&new.spec.task.container).to_owned();
            let detail = Detail::ServiceCreated { image, mode: new.spec.mode };
            new_change_record(ObjectKind::Service, Verb::Create, new.id, &new.spec.name, Some(detail))
        }
        Action::UpdateService(update) => {
            let current = store.service(update.service)?;
            // Older managers lack the rollback checks below, and all managers must derive the same event from an entry.
            let is_current_format = store.state_format() >= 14;
            let is_instant = by.is_none() && is_current_format && is_instant_rollback(current, update);
            let is_new = !(is_current_format && continues_rollback(current, update));
            if is_instant || is_new && has_state(update, UpdateState::RollbackStarted) {
                service(Verb::Rollback, &current.id, Some(changed_options(current, update)))
            } else {
                service(Verb::Update, &current.id, Some(service_update_detail(current, by, update)))
            }
        }
        Action::ScaleService { service: id, replicas, reason, .. } => {
            let (before, reason) = (store.service(*id)?.replicas(), reason.clone());
            service(Verb::Update, id, Some(Detail::Autoscaled { before, after: *replicas, reason }))
        }
        Action::SetUpdateStatus { service: id, update, .. } => {
            let current = store.service(*id)?.update.as_ref();
            if current.is_some_and(|it| (it.state, it.canary) == (update.state, update.canary)) {
                return None;
            }
            let detail = Detail::UpdateProgress { state: update.state, message: update.message.clone() };
            service(Verb::Progress, id, Some(detail))
        }
        Action::RemoveService { service: id } => service(Verb::Remove, id, None),
        Action::AbandonData { service: id, slot, from } => {
            service(Verb::Relocate, id, Some(Detail::DataAbandoned { slot: *slot, node: host(from) }))
        }
        Action::RestoreSlot { service: id, slot, to, .. } => {
            let detail = Detail::SlotRestored { slot: *slot, node: host(to) };
            service(Verb::Restore, &store.service(*id)?.id, Some(detail))
        }
        Action::RecordTaskAccess { task, verb, command } => {
            let task = store.task(*task)?;
            let name = format!("{}.{}", store.shared_service_name(task.service), task.slot);
            let node = task.node.as_ref().map(host).unwrap_or_default();
            let detail = Detail::TaskAccessed { node, command: command.clone() };
            // The entry's own name is kept, because a newer leader may know more verbs.
            let record = new_change_record(ObjectKind::Task, Verb::Unknown, task.id, &name, Some(detail))?;
            Some(ChangeRecord { verb: verb.clone(), ..record })
        }
        Action::DeployStack(deployment) => stack_deployment_record(deployment),
        Action::SetStackStatus { stack, status, .. } => {
            let detail = Detail::StackProgress { state: status.state, message: status.message.clone() };
            new_change_record(ObjectKind::Stack, Verb::Progress, "", stack, Some(detail))
        }

        Action::InviteOperator(new) => {
            let verb = if new.token.is_some() { Verb::Create } else { Verb::Invite };
            let detail = match &new.scope {
                Some(scope) => Detail::Message(short(&format!("as {} for {scope}", new.role))),
                None => Detail::OperatorInvited(new.role),
            };
            new_change_record(ObjectKind::Operator, verb, new.id, &new.name, Some(detail))
        }
        Action::SetOperatorScope { operator: id, scope } => {
            let detail = Some(Detail::Message(short(&format!("limited to {scope}"))));
            operator(Verb::Update, id).map(|record| ChangeRecord { detail, ..record })
        }
        Action::RecordTokenUse { operator: id, job: Some(job) } => {
            let detail = Some(Detail::Message(job.to_string()));
            operator(Verb::Login, id).map(|record| ChangeRecord { detail, ..record })
        }
        Action::RegisterOperator { operator: id, .. } => operator(Verb::Register, id),
        Action::RemoveOperator { operator: id, .. } => operator(Verb::Remove, id),

        Action::PutImage(image) => {
            let verb = if store.image(&image.name).is_some() { Verb::Update } else { Verb::Create };
            new_change_record(ObjectKind::Image, verb, &image.digest, &image.name, None)
        }
        Action::RecordFailedBuild { names, reason } => new_change_record(
            ObjectKind::Image,
            Verb::BuildFailed,
            "",
            names,
            Some(Detail::Message(reason.clone())),
        ),
        Action::RemoveImage { name } => new_change_record(
            ObjectKind::Image,
            Verb::Remove,
            store.image(name).map_or("", |it| &it.digest),
            name,
            None,
        ),

        Action::CreateFile { file: new, .. } => file(Verb::Create, new, None),
        Action::UpdateFile { file: id, labels, content, .. } => {
            let current = store.file(*id)?;
            file(Verb::Update, current, Some(file_update_detail(current, labels, content.as_ref())))
        }
        Action::RemoveFile { file: id } => file(Verb::Remove, store.file(*id)?, None),

        Action::CreateNetwork(new) => {
            let detail =
                Detail::NetworkCreated { subnet: new.spec.subnet, ipv6_subnet: new.spec.ipv6_subnet };
            new_change_record(ObjectKind::Network, Verb::Create, new.id, &new.spec.name, Some(detail))
        }
        Action::RemoveNetwork { network } => new_change_record(
            ObjectKind::Network,
            Verb::Remove,
            network,
            &store.network(*network)?.spec.name,
            None,
        ),

        Action::CreateVolume(new) => new_change_record(ObjectKind::Volume, Verb::Create, "", &new.name, None),
        Action::AccessVolume { volume: name, node, access } => {
            let verb = match access {
                VolumeAccessKind::Export => Verb::Export,
                VolumeAccessKind::Import => Verb::Import,
                VolumeAccessKind::BackUp => Verb::Backup,
                VolumeAccessKind::Restore => Verb::Restore,
            };
            volume(verb, name, Detail::VolumeAccessed { node: host(node) })
        }
        Action::RecordFailedVolumeAccess { volume: name, access, reason } => {
            let verb = match access {
                VolumeAccessKind::Export => Verb::ExportFailed,
                VolumeAccessKind::Import => Verb::ImportFailed,
                VolumeAccessKind::BackUp => Verb::BackupFailed,
                VolumeAccessKind::Restore => Verb::RestoreFailed,
            };
            volume(verb, name, Detail::Message(short(reason)))
        }
        Action::RecordBackup { volume: name, failure: Some(reason), .. } => {
            volume(Verb::BackupFailed, name, Detail::Message(short(reason)))
        }
        Action::SetBackups { volume: name, schedule } => {
            volume(Verb::ScheduleBackups, name, schedule_detail(schedule.as_deref()))
        }
        Action::DiscardCopy { volume: name, node, .. } => {
            volume(Verb::RemoveCopy, name, Detail::CopyDiscarded { node: host(node) })
        }
        Action::AdoptVolumes { volumes, node } => {
            volume(Verb::Move, &volumes.join(", "), Detail::CopyAdopted { node: host(node) })
        }
        Action::StartMove { volumes, to, .. } => {
            volume(Verb::Move, &volumes.join(", "), Detail::MoveStarted { node: host(to) })
        }
        Action::StopForMove { id } => moving(id, Detail::MoveStopsTasks),
        Action::FinishMove { id } => {
            let to = store.volumes_of_move(*id).next()?.moving.as_ref()?.to;
            moving(id, Detail::MoveFinished { node: host(&to) })
        }
        Action::AbortMove { id, reason } => moving(id, Detail::MoveAborted { reason: short(reason) }),
        Action::FailOverVolume { volume: name, to, lost: Some(lost), .. } => {
            let old = store.volume(name)?;
            let old_nodes = old.old_copy_nodes(old.owner.node, *to).map(|it| host(&it)).collect();
            volume(Verb::Move, name, Detail::FailedOverWithLoss { node: host(to), old_nodes, lost: *lost })
        }
        Action::FailOverVolume { volume: name, to, lost: None, .. } => {
            volume(Verb::Move, name, Detail::FailedOver { node: host(to) })
        }
        Action::SetVolumeHostPath { volume: name, directory } => {
            let location = format!("{}:{}", host(&directory.node), directory.path);
            volume(Verb::Update, name, Detail::Options(vec![FieldChange::new("directory", "", location)]))
        }
        Action::UpdateTransientMount { volume: name, hold: Some(_), .. } => {
            let path = store.volume(name)?.host_path.as_ref()?.path.clone();
            volume(Verb::Update, name, Detail::Options(vec![FieldChange::new("directory", path, "")]))
        }
        Action::SetWarmCopies { volume: name, copies, .. } => {
            let before = store.volume(name)?.warm_copies;
            volume(Verb::Update, name, Detail::WarmCopies { before, after: *copies })
        }
        Action::RemoveVolume { name, .. } | Action::RenewVolume { name, .. } => {
            let nodes = store.volume(name)?.nodes.iter().map(host).collect();
            volume(Verb::Remove, name, Detail::VolumeRemoved { nodes })
        }
    }
}

/// Builds a record. The result is always `Some`, so that it can be the value of an arm of [`describe_change`].
fn new_change_record(
    kind: ObjectKind,
    verb: Verb,
    id: impl ToString,
    name: &str,
    detail: Option<Detail>,
) -> Option<ChangeRecord> {
    let (verb, id, name) = (verb.name().to_owned(), id.to_string(), name.to_owned());
    Some(ChangeRecord { by: None, kind, verb, id, name, difference: String::new(), detail })
}

/// Describes a new certificate or a first failure. Returns `None` for ACME order steps and repeated failures.
fn certificate_change_detail(store: &Store, new: &HostCertificate) -> Option<Detail> {
    let (host, old) = (new.host.clone(), store.certificate(&new.host));
    if let Some(issued) = new.issued.as_ref().filter(|_| old.is_none_or(|old| old.issued != new.issued)) {
        return Some(Detail::CertificateIssued { host, source: issued.source.clone() });
    }
    let failure = new.failure.as_ref().filter(|_| old.is_none_or(|old| old.failure.is_none()))?;
    Some(Detail::CertificateFailed { host, reason: failure.reason.clone() })
}

/// Describes an update. The leader's own updates that change no option are described by their purpose.
fn service_update_detail(current: &Service, by: Option<&Actor>, update: &ServiceUpdate) -> Detail {
    if by.is_none() && has_state(update, UpdateState::Updating) {
        if update.spec == current.spec && current.spec.schedule.is_some() {
            return Detail::ScheduledRun;
        }
        let follows_dependency = current.spec.depends_on.values().any(|it| it.restart);
        let fields = changed_fields(&current.spec, &update.spec);
        if follows_dependency && matches!(&fields[..], [only] if only.field == FieldChange::FORCE_FIELD) {
            return Detail::DependencyRestart;
        }
    }
    changed_options(current, update)
}

/// Lists the changed options, starting with the image, which released clients expect at the start of the text.
fn changed_options(current: &Service, update: &ServiceUpdate) -> Detail {
    let mut fields = changed_fields(&current.spec, &update.spec);
    fields.sort_by_key(|it| it.field != FieldChange::IMAGE_FIELD);
    Detail::Options(fields)
}

fn has_state(update: &ServiceUpdate, state: UpdateState) -> bool {
    update.update.as_ref().is_some_and(|status| status.state == state)
}

/// Whether a rollback was already running and keeps its target, as when an operator scales the service meanwhile.
fn continues_rollback(service: &Service, update: &ServiceUpdate) -> bool {
    let statuses = service.update.as_ref().zip(update.update.as_ref());
    statuses.is_some_and(|(old, new)| {
        old.state == UpdateState::RollbackStarted && old.to_revision == new.to_revision
    })
}

/// Whether this is an automatic rollback that replaces no task, and so finishes in the action that starts it.
fn is_instant_rollback(service: &Service, update: &ServiceUpdate) -> bool {
    update.update.as_ref().is_some_and(|status| {
        matches!(status.state, UpdateState::RollbackPaused | UpdateState::RollbackCompleted)
            && status.to_revision > service.revision
    })
}

/// Describes an update of a secret or config without revealing its content.
fn file_update_detail(
    file: &FileObject,
    labels: &BTreeMap<String, String>,
    new: Option<&NewContent>,
) -> Detail {
    let labels = changed_file_labels(&file.labels, labels);
    let Some(new) = new else { return Detail::Options(labels) };
    Detail::FileRotated { version: file.newest_version() + 1, signal: new.signal.clone(), labels }
}

fn schedule_detail(schedule: Option<&swarm_model::BackupSchedule>) -> Detail {
    schedule.map_or(Detail::BackupsUnscheduled, |it| Detail::BackupsScheduled {
        location: it.location.to_string(),
        every: it.every,
        keep: it.keep,
    })
}

fn stack_deployment_record(deployment: &StackDeployment) -> Option<ChangeRecord> {
    let (verb, detail) = match &deployment.revision {
        None => (Verb::Remove, None),
        Some(_) if deployment.status.state == StackState::RollingBack => {
            (Verb::Rollback, Some(Detail::Message(deployment.status.message.clone())))
        }
        Some(revision) => (Verb::Deploy, Some(revision.detail())),
    };
    new_change_record(ObjectKind::Stack, verb, "", &deployment.stack, detail)
}
