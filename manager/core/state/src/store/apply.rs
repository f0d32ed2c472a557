//! Applies committed actions deterministically, independently and without panics. An action that conflicts with the
//! state changes nothing and returns an error to its proposer.

mod certificates;
mod clock;
mod cluster;
mod data;
mod files;
mod holds;
mod live_settings;
mod migrations;
mod moves;
mod networks;
mod nodes;
mod operators;
mod recovered;
mod released_addresses;
mod replica_addresses;
mod restores;
mod services;
mod stacks;
mod tasks;
mod transient_mounts;
mod unmounts;
mod unwritten;
mod volumes;
mod warm_copies;

use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{
    Autolock, ClusterEncryption, EventId, FileId, HostPort, Image, Node, NodeId, OperatorId, Service,
    ServiceId, Task, TaskId, Timestamp,
};

pub use self::migrations::cron::parser as cron_parser;
use super::audit::event_for_action;
use super::{Action, Payload, Store};

/// The change that an action made. The store holds the object's new state.
#[derive(Debug, Clone, PartialEq)]
pub enum StoreChange {
    Cluster,
    Node(NodeId),
    NodeRemoved(Arc<Node>),
    /// `before` is the service's previous state, or `None` if the service is new.
    Service {
        service: ServiceId,
        before: Option<Arc<Service>>,
    },
    /// The service is hidden from now on. Its record stays until its tasks are gone.
    ServiceRemoved(Arc<Service>),
    ServiceForgotten(ServiceId),
    /// The service was suspended or resumed, fell asleep, or woke or was already awake.
    Lifecycle(ServiceId),
    TaskCreated(TaskId),
    /// A task was updated. The value is its previous state.
    TaskUpdated(Arc<Task>),
    TaskForgotten(Arc<Task>),
    Image(String),
    ImageRemoved(String),
    File(FileId),
    FileRemoved,
    /// The certificate of the host with this name changed.
    Certificate(String),
    Operator(OperatorId),
    /// The volumes with these names changed.
    Volumes(Vec<String>),
    Networks,
    /// A hold started, ended or was interrupted.
    Holds,
    /// A stack changed. The list holds the changes to its services and other objects.
    Stack(Vec<StoreChange>),
    Several(Vec<StoreChange>),
    /// The action was only recorded, and changed nothing that needs a reaction.
    Nothing,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    #[error("cluster already exists")]
    ClusterExists,
    #[error("cluster is not initialized")]
    NoCluster,
    #[error("{0} with this ID already exists")]
    IdTaken(&'static str),
    #[error("another node joined at the same time and was assigned the same node number ({0})")]
    NodeIndexTaken(u16),
    #[error("{0} no longer exists")]
    NotFound(&'static str),
    #[error("update out of sequence: based on version {base_version}, but the current version is {current}")]
    VersionMismatch { base_version: u64, current: u64 },
    #[error("name {0:?} is already in use")]
    NameTaken(String),
    #[error("published port {0} is already in use")]
    PortTaken(HostPort),
    #[error("service still has tasks")]
    HasTasks,
    #[error("{0} is in use")]
    InUse(&'static str),
    #[error("the service was updated after this change was prepared")]
    RevisionChanged,
    #[error("the task's address is already in use or outside the node's subnet")]
    BadAddress,
    #[error("task is already assigned to a node or can no longer be scheduled")]
    NotPlaceable,
    #[error("the volume's data is now on another node")]
    OwnerChanged,
    #[error("the change is outdated: it would return the object to an earlier state")]
    WouldRegress,
    #[error("node is the last manager")]
    LastManager,
    #[error(
        "cannot add the node to the managers' Raft group: it does not have the manager role or is \
         already in the group"
    )]
    InvalidRaftMember,
    #[error("address {0} is already in use")]
    AddressTaken(Ipv4Addr),
    #[error("network {0} has no free address")]
    NetworkFull(String),
    #[error(
        "the limit of {} networks is reached, or all automatic subnets are in use",
        swarm_model::Network::MAX_NETWORK_NUMBER
    )]
    NoSubnet,
    #[error("the token was already used or has expired")]
    TokenUsedOrExpired,
}

/// The result of a log entry: its changes in order, and the errors of its failed actions.
#[derive(Debug, Default)]
pub struct AppliedEntry {
    pub changes: Vec<StoreChange>,
    /// The position of each failed action in the entry, with its error.
    pub errors: Vec<(usize, ApplyError)>,
}

#[derive(Clone, Copy)]
struct EntryStamp {
    index: u64,
    at: Timestamp,
}

type Result<T = StoreChange> = std::result::Result<T, ApplyError>;

fn check_version(base_version: u64, current: u64) -> Result<()> {
    if base_version == current { Ok(()) } else { Err(ApplyError::VersionMismatch { base_version, current }) }
}

impl Store {
    pub fn apply(&mut self, index: u64, payload: Payload) -> AppliedEntry {
        self.applied = index;
        self.advance_clock(payload.at);
        let stamp = EntryStamp { index, at: self.tables.clock() };
        let mut applied = AppliedEntry::default();
        let mut event = EventId { index, position: 0 };
        for (position, action) in payload.actions.into_iter().enumerate() {
            let audit_events = event_for_action(self, payload.by.as_ref(), &action);
            match self.apply_action(stamp, action) {
                Ok(changed) => {
                    if let (StoreChange::Service { service, .. }, Some(_)) = (&changed, &payload.by) {
                        self.record_manual_change(*service);
                    }
                    let unmounts = self.record_unmounts(stamp.at, payload.by.as_ref(), &changed);
                    let suspensions = self.refresh_suspensions(stamp, &changed);
                    applied.changes.push(changed);
                    applied.changes.extend(suspensions);
                    for what in audit_events.into_iter().chain(unmounts) {
                        self.record_event(event, stamp.at, what);
                        event.position += 1;
                    }
                }
                Err(error) => applied.errors.push((position, error)),
            }
        }
        applied
    }

    #[expect(clippy::too_many_lines, reason = "a line or two for each action")]
    fn apply_action(&mut self, stamp: EntryStamp, action: Action) -> Result {
        match action {
            Action::CreateCluster(cluster) => self.create_cluster(stamp, *cluster),
            Action::SetJoinSecret { role, secret } => self.set_join_secret(stamp, role, secret),
            Action::SetCertificateLife { life } => {
                self.update_cluster(stamp, |cluster| cluster.certificate_life = life)
            }
            Action::SetNodeLoss { loss } => self.update_cluster(stamp, |cluster| cluster.node_loss = loss),
            Action::SetBindPaths { paths } => {
                self.update_cluster(stamp, |cluster| cluster.bind_paths = paths)
            }
            Action::SetImageRetention { tags } => self.update_cluster(stamp, |it| it.image_retention = tags),
            Action::SetAwaitsNodes { awaits } => self.update_cluster(stamp, |it| it.awaits_nodes = awaits),
            Action::SetTrashRetention { retention } => {
                self.update_cluster(stamp, |cluster| cluster.trash_retention = Some(retention))
            }
            Action::SetHealthPort { port } => {
                self.update_cluster(stamp, |cluster| cluster.health_port = port)
            }
            Action::SetDockerSettings { settings } => self.set_docker_settings(stamp, settings),
            Action::SetProxy { settings } => self.update_cluster(stamp, |cluster| cluster.proxy = settings),
            Action::SetClusterBackups { schedule } => self.update_cluster(stamp, |it| it.backups = schedule),
            Action::RecordClusterBackup { failure, missing_images } => {
                self.record_cluster_backup(stamp, failure, missing_images)
            }
            Action::SetPrivileges { profile } => {
                self.update_cluster(stamp, |cluster| cluster.privileges = profile)
            }
            Action::SetAlertWebhook { url, format } => self.set_alert_webhook(stamp, url, format),
            Action::RecordAlertDelivery { url, format, firing, resolved, failure } => {
                self.record_alert_delivery(&url, format, firing, &resolved, failure)
            }
            Action::SetAcme { settings } => self.set_acme(stamp, settings),
            Action::RecordAcmeAccount { settings, account } => {
                self.record_acme_account(stamp, &settings, account)
            }
            Action::CreateLocalCa { certificate, key } => self.update_cluster(stamp, |cluster| {
                cluster.issuers.local_ca.get_or_insert((certificate, key));
            }),
            Action::PutCertificate(record) => Ok(self.put_certificate(*record)),
            Action::RequestCertificate { host } => Ok(self.request_certificate(host)),
            Action::RemoveCertificate { host } => {
                self.tables.certificates.remove_row(&host);
                Ok(StoreChange::Certificate(host))
            }
            Action::RenewTunnelKeys => {
                self.update_cluster(stamp, |cluster| cluster.tunnel_keys_since = Some(stamp.at))
            }
            Action::SetEncryption { encryption } => self.update_cluster(stamp, |cluster| {
                // Do not finish enabling encryption if an operator has turned it off in the meantime.
                if (cluster.encryption, encryption) != (ClusterEncryption::Off, ClusterEncryption::On) {
                    cluster.encryption = encryption;
                }
            }),
            Action::StartRootRotation { base, rotation } => self.start_root_rotation(stamp, base, rotation),
            Action::FinishRootRotation { root_digest } => self.finish_root_rotation(stamp, &root_digest),
            Action::SetAutolock { unlock_key } => self.update_cluster(stamp, |cluster| {
                cluster.autolock = Autolock { unlock_key, version: stamp.index };
            }),
            Action::RaiseFormat { to } => self.raise_format(stamp, to),
            Action::CreateNode(node) => self.create_node(stamp, *node),
            Action::UpdateNode { node, base, spec } => self.update_node(stamp, node, base, spec),
            Action::DescribeNode { node, engine } => self.set_node_description(stamp, node, engine),
            Action::SetTunnelKeys { node, keys } => self.set_tunnel_keys(node, keys),
            Action::RegisterManager { node, address, raft_id } => {
                self.register_manager(stamp, node, address, raft_id)
            }
            Action::SetManagerAddress { node, address } => self.set_manager_address(stamp, node, address),
            Action::UnregisterManager { node, raft_id } => self.unregister_manager(stamp, node, raft_id),
            Action::RemoveNode { node } => self.remove_node(stamp, node),
            Action::RecordDowntime { node, cause, running } => {
                self.record_downtime(stamp, node, cause, running)
            }
            Action::SetOutdatedSince { node, since } => {
                self.change_node(node, |it| it.outdated_since = since)
            }
            Action::RecordDeadDisk { node, is_dead } => {
                self.change_node(node, |it| it.has_dead_disk = is_dead)
            }
            Action::CreateService(service) => self.create_service(stamp, *service),
            Action::UpdateService(update) => self.update_service(stamp, *update),
            Action::ScaleService { service, base, replicas, .. } => {
                self.scale_service(stamp, service, base, replicas)
            }
            Action::SetUpdateStatus { service, revision, update } => {
                self.set_update_status(service, revision, update)
            }
            Action::SetAsleep { service, is_asleep } => Ok(self.set_asleep(stamp, service, is_asleep)),
            Action::RemoveService { service } => self.remove_service(stamp, service),
            Action::ForgetService { service } => self.forget_service(stamp, service),
            Action::AbandonData { service, slot, from } => self.abandon_data(stamp, service, slot, from),
            Action::CreateTask(task) => self.create_task(stamp, task),
            Action::PlaceTask { task, node, address } => self.place_task(stamp, task, (node, address)),
            Action::SetDesired { task, desired } => self.set_desired(stamp, task, desired),
            Action::SetUnleased { task, unleased } => self.set_unleased(stamp, task, unleased),
            Action::FinishTask { task, outcome } => self.finish_task(stamp, task, outcome),
            Action::RecordStart { task } => {
                self.mark_written(task);
                Ok(StoreChange::Nothing)
            }
            Action::ForgetTask { task } => self.forget_task(task),
            Action::RecordTaskAccess { task, .. } => {
                self.mark_written(task);
                self.task(task).map(|_| StoreChange::Nothing).ok_or(ApplyError::NotFound("task"))
            }
            Action::InviteOperator(account) => self.invite_operator(stamp, *account),
            Action::RegisterOperator { operator, registration } => {
                self.register_operator(stamp, operator, *registration)
            }
            Action::RenewOperator { operator, valid_until } => self.renew_operator(operator, valid_until),
            Action::SetOperatorScope { operator, scope } => self.set_operator_scope(operator, *scope),
            Action::RecordTokenUse { operator, job: _ } => self.record_token_use(stamp, operator),
            Action::RemoveOperator { operator, by } => self.remove_operator(stamp, operator, by),
            Action::PutImage(image) => self.put_image(stamp, image),
            Action::RecordFailedBuild { .. } | Action::RecordFailedVolumeAccess { .. } => {
                Ok(StoreChange::Nothing)
            }
            Action::RemoveImage { name } => self.remove_image(name),
            Action::CreateFile { file, content } => self.create_file(stamp, *file, content),
            Action::UpdateFile { file, base, labels, content } => {
                self.update_file(stamp, file, base, labels, content)
            }
            Action::RemoveFile { file } => self.remove_file(file),
            Action::CreateVolume(volume) => self.create_volume(stamp, *volume),
            Action::AccessVolume { volume, node, access } => {
                self.record_volume_access(stamp, volume, node, access)
            }
            Action::SetBackups { volume, schedule } => self.set_backups(volume, schedule.map(|it| *it)),
            Action::RecordBackup { volume, failure, inconsistency } => {
                self.record_backup(stamp, volume, failure, inconsistency)
            }
            Action::RemoveVolume { name, trash } => self.remove_volume(stamp, name, trash.as_ref()),
            Action::ForgetCopy { volume, node, epoch } => self.forget_volume_copy(volume, node, epoch),
            Action::RecordCopy { volume, node } => self.record_volume_copy(volume, node),
            Action::AdoptVolumes { volumes, node } => self.adopt_copies(stamp, volumes, node),
            Action::DiscardCopy { volume, node, trash } => self.discard_volume_copy(volume, node, trash),
            Action::RestoreSlot { service, slot, from, to } => {
                self.restore_slot(stamp, service, slot, from, to)
            }
            Action::StartMove { volumes, to, max_pause, max_rate_bytes } => {
                self.start_move(stamp, volumes, to, max_pause, max_rate_bytes)
            }
            Action::StopForMove { id } => self.stop_for_move(id),
            Action::FinishMove { id } => self.finish_move(stamp, id),
            Action::AbortMove { id, reason } => {
                Ok(StoreChange::Volumes(self.abort_move(stamp.index, id, &reason)))
            }
            Action::SetFallbackFiles { volume, files, is_pinned } => {
                self.set_fallback_files(stamp, volume, files, is_pinned)
            }
            Action::SetVolumeHostPath { volume, directory } => {
                self.set_volume_host_path(stamp, volume, directory)
            }
            Action::UpdateTransientMount { volume, labels, hold } => {
                self.update_transient_mount(stamp, volume, labels, hold.as_deref())
            }
            Action::SetWarmCopies { volume, copies, group } => {
                Ok(self.set_warm_copies(stamp, &volume, copies, group))
            }
            Action::AddCopy { volume, node } => Ok(self.add_warm_copy(stamp, &volume, node)),
            Action::DropCopy { volume, node } => Ok(self.drop_warm_copy(&volume, node)),
            Action::ForgetWarmCopy { volume, node, id } => Ok(self.forget_warm_copy(&volume, node, id)),
            Action::FailOverVolume { volume, to, lost_at, copied_at, lost: _ } => {
                Ok(self.fail_over_volume(stamp, &volume, to, (lost_at, copied_at)))
            }
            Action::CreateNetwork(network) => self.create_network(stamp, *network),
            Action::RemoveNetwork { network } => self.remove_network(network),
            Action::DeployStack(deployment) => self.deploy_stack(stamp, *deployment),
            Action::SetStackStatus { stack, version, status } => {
                self.set_stack_status(stack, version, status)
            }
            Action::RenewPreview { stack, expires_at } => self.renew_preview(&stack, expires_at),
            Action::ForgetStack { stack } => self.forget_stack(stack),
            Action::ExpirePreview { stack } => self.expire_preview(&stack),
            Action::RecordVerification { stack, has_passed } => {
                self.record_verification(stamp, &stack, has_passed)
            }
            Action::SetAdoption { stack, expected, adoption } => {
                self.set_adoption(stamp, stack, expected, adoption)
            }
            Action::SetRebuild { rebuild } => self
                .update_cluster(stamp, |cluster| cluster.rebuild = rebuild)
                .map(|it| StoreChange::Several(vec![it, StoreChange::Holds])),
            Action::RenewVolume { name, trash } => self.renew_volume(stamp, name, trash.as_ref()),
            Action::StartExited { service } => self.start_exited(stamp, service),
            Action::RecordEmptyStart { volume } => self.record_empty_start(stamp, volume),
            Action::StartRestore(run) => Ok(self.start_restore(*run)),
            Action::AdvanceRestore { id, finished_step, state } => {
                self.advance_restore(&id, finished_step, state)
            }
            Action::RemoveRestore { id } => Ok(self.remove_restores(|it| it.id == id)),
            Action::CreateHold(hold) => self.create_hold(stamp, *hold),
            Action::UpdateHold { id, event, volume } => self.update_hold(stamp, &id, event, &volume),
            Action::RemoveHold { id } => self.remove_hold(&id),
        }
    }

    fn put_image(&mut self, stamp: EntryStamp, image: Image) -> Result {
        let name = image.name.clone();
        self.tables.images.put(Arc::new(Image { version: stamp.index, created_at: stamp.at, ..image }));
        Ok(StoreChange::Image(name))
    }

    fn remove_image(&mut self, name: String) -> Result {
        self.tables.images.remove_row(&name).ok_or(ApplyError::NotFound("image"))?;
        Ok(StoreChange::ImageRemoved(name))
    }
}
