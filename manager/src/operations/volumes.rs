//! Export, import, backup and restore of volumes: chooses the node, and requests a stream from its agent.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_manager_core::api::{
    AccessHold, AccessTarget, AccessVolume, ApiError, CheckBackupAccess, GetAnyVolume, GetDataRules, GetNode,
    GetSecrets, GetService, ListNodes, ListTasks, ListVolumes, NodeView, PlanRestore,
    RecordFailedVolumeAccess, RecordTaskAccess, Replacement, StackVolumeCounts, VolumeAccessKind, VolumeView,
    WakeService, check_backup_location,
};
use swarm_model::{
    Availability, BackupCommand, Constraint, HostSource, ManagerMessage, NodeId, NodeState, OperatorRole,
    Principal, ServiceSpec, Stack, SystemFields, TaskId, TaskState, TaskStreamCall, Verb, VolumeScope,
};
use tokio::time::{Instant, sleep};

use super::task_access::choose_volume_writer;
use super::{OperationError, Operations};

const HOST_PATH_RESTORE_DENIED: &str = "restoring to a host path requires the admin role";
/// Shorter than the time for which an agent waits for the other volumes of a backup group.
const WAKE_TIMEOUT: Duration = Duration::from_secs(15);
const WAKE_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct VolumeStreamRequest {
    pub volume: String,
    /// The node's ID or host name. If empty, the node is chosen from the volume's location.
    pub node: String,
    /// The kind of access, or `None` for a request that only lists or checks, which needs no volume.
    pub access: Option<VolumeAccessKind>,
    /// Whether the restore targets a new node because the volume's node is lost. `FinishRestore` commits it later.
    pub is_staged_restore: bool,
    /// The data that the request replaces. Without `access`, the replacement is only checked.
    pub replacement: Option<Replacement>,
    pub target: AccessTarget,
    pub hold: Option<AccessHold>,
    /// The backups that the request lists, reads or adds to.
    pub backups: Option<CheckBackupAccess>,
    pub pre_backup_command: Option<BackupCommand>,
    /// The constraints for choosing a node if the volume has no data yet.
    pub constraints: Vec<Constraint>,
    /// The services that such a node should be able to run.
    pub users: Vec<ServiceSpec>,
    /// The ID that pairs the agent's stream with the operator's waiting call.
    pub stream_id: String,
    /// The `host:port` of the manager that the operator is connected to, where the agent opens its stream.
    pub manager: String,
}

impl Operations {
    /// Requests a stream from the agent of the volume's node, and returns the node's host name.
    pub async fn request_volume_stream(
        &self,
        by: Principal,
        call: VolumeStreamRequest,
    ) -> Result<String, OperationError> {
        let VolumeStreamRequest { volume, node, access, is_staged_restore, target, .. } = call;
        let VolumeStreamRequest { replacement, hold, backups, pre_backup_command, .. } = call;
        // The permissions table also lets read-only operators make this call, so the role is checked here.
        if by.actor_lacking_role(OperatorRole::Deployer).is_some() {
            let text = "access to volume data requires the deployer or admin role";
            return Err(ApiError::Denied(text.to_owned()).into());
        }
        // Even the dry run of a file-by-file import examines the volume's files.
        if let Some(access) = access.or((target == AccessTarget::Files).then_some(VolumeAccessKind::Import)) {
            // The node is chosen below, and does not matter to the scope.
            let node = NodeId::from_u128(0);
            self.check_scope(&by, || {
                AccessVolume { volume: volume.clone(), node, access, target, hold: None }.into()
            })
            .await?;
        }
        if let Some(backups) = backups {
            self.check_backups(&by, backups).await?;
        }
        let node =
            self.node_of_volume(&by, &volume, &node, access, (&call.constraints, &call.users)).await?.node;
        let task = match pre_backup_command {
            Some(pre_backup_command) => {
                self.pre_backup_task(by.clone(), &volume, node.id, pre_backup_command).await?
            }
            None => None,
        };
        let accessed = replacement.as_ref().map(|it| &it.volume).or(access.map(|_| &volume));
        let source = match accessed {
            Some(name) => self.host_source(&by, name, node.id).await?,
            None => None,
        };
        if source.is_some()
            && (is_staged_restore || access.is_none())
            && by.actor_lacking_role(OperatorRole::Admin).is_some()
        {
            return Err(ApiError::Denied(HOST_PATH_RESTORE_DENIED.to_owned()).into());
        }
        let rules =
            GetDataRules { caller: by.clone(), node: node.id, now: self.engine.clock().now(), replacement };
        let hold_id = hold.as_ref().map(|(AccessHold::New(id) | AccessHold::OfClient(id))| id.clone());
        if is_staged_restore {
            let plan = PlanRestore {
                volume: volume.clone(),
                node: Some(node.id.to_string()),
                empty_volumes: BTreeSet::new(),
            };
            self.query(&by, plan).await?;
        } else if let Some(access) = access {
            let command = AccessVolume { volume: volume.clone(), node: node.id, access, target, hold };
            self.command(by.clone(), command).await?;
        }
        let mut rules = self.query(&Principal::Manager, rules).await?;
        rules.hold = hold_id;
        let (stream_id, manager, rules) = (call.stream_id, call.manager, Some(rules));
        let call = TaskStreamCall { stream_id, task, manager, is_read_only: false, source, rules };
        let call = ManagerMessage::OpenTaskStream(call);
        let hostname = &node.engine.hostname;
        if self.engine.send_to_node(node.id, call).await {
            return Ok(hostname.clone());
        }
        if let Some(access) = access {
            let reason = format!("{hostname} is not connected");
            // The operator gets the error below even if recording fails.
            let _ = self.command(by, RecordFailedVolumeAccess { volume, access, reason }).await;
        }
        Err(ApiError::FailedPrecondition(format!(
            "the volume is on {hostname}, which is not connected: see swarmctl node ls"
        ))
        .into())
    }

    async fn check_backups(&self, by: &Principal, backups: CheckBackupAccess) -> Result<(), OperationError> {
        let cluster = self.query(&Principal::Manager, GetSecrets).await?;
        check_backup_location(by, &backups.location, &cluster.bind_paths)?;
        match by.scope() {
            Some(_) => self.command(by.clone(), backups).await,
            None => Ok(()),
        }
    }

    async fn host_source(
        &self,
        by: &Principal,
        volume: &str,
        node: NodeId,
    ) -> Result<Option<HostSource>, OperationError> {
        let view = match self.query(by, GetAnyVolume(volume.to_owned())).await {
            // An undo is checked before it creates the volume.
            Err(OperationError::Api(ApiError::NotFound { .. })) => return Ok(None),
            view => view?,
        };
        let Some(directory) = view.volume.host_path_on(node) else { return Ok(None) };
        Ok(Some(directory.to_host_source(&self.query(&Principal::Manager, GetSecrets).await?.bind_paths)))
    }

    async fn node_of_volume(
        &self,
        by: &Principal,
        volume: &str,
        node: &str,
        access: Option<VolumeAccessKind>,
        needs: (&[Constraint], &[ServiceSpec]),
    ) -> Result<NodeView, OperationError> {
        let whereabouts = match self.query(by, GetAnyVolume(volume.to_owned())).await {
            Err(OperationError::Api(ApiError::NotFound { .. })) if access.is_none() => {
                VolumeLocation::Nowhere
            }
            view => locate_volume(&view?, access),
        };
        match (node, whereabouts) {
            ("", VolumeLocation::Node(id)) => self.query(by, GetNode(id)).await,
            ("", VolumeLocation::Several(hosts)) => Err(ApiError::FailedPrecondition(format!(
                "volume {volume} has separate data on each of {hosts}: select a node with --node"
            ))
            .into()),
            ("", VolumeLocation::Nowhere) => match access {
                Some(VolumeAccessKind::Export | VolumeAccessKind::BackUp) => {
                    let text = format!("volume {volume} has no data yet: no task has mounted it");
                    Err(ApiError::FailedPrecondition(text).into())
                }
                Some(VolumeAccessKind::Import | VolumeAccessKind::Restore) | None => {
                    self.node_for_new_data(by, volume, needs).await
                }
            },
            (named, _) => self.query(by, GetNode(named.to_owned())).await,
        }
    }

    /// Returns the task that runs the pre-backup command, or `None` if no task writes to the volume. Wakes the
    /// service if it is asleep, because its backups would otherwise never get a new dump.
    async fn pre_backup_task(
        &self,
        by: Principal,
        volume: &str,
        node: NodeId,
        pre_backup: BackupCommand,
    ) -> Result<Option<TaskId>, OperationError> {
        let VolumeView { services: users, slot, .. } =
            self.query(&by, GetAnyVolume(volume.to_owned())).await?;
        let service = match (pre_backup.service, &users[..]) {
            (Some(named), users) if users.contains(&named) => named,
            (_, []) => return Ok(None),
            (Some(named), _) => {
                let text = format!("service {named} does not mount volume {volume}");
                return Err(ApiError::FailedPrecondition(text).into());
            }
            (None, [only]) => only.clone(),
            (None, several) => {
                return Err(ApiError::FailedPrecondition(format!(
                    "services {} mount volume {volume}: select the service that runs the pre-backup \
                     command with --in SERVICE",
                    several.join(", ")
                ))
                .into());
            }
        };
        let is_asleep = self.query(&by, GetService(service.clone())).await?.service.is_asleep();
        if is_asleep {
            self.command(by.clone(), WakeService(service.clone())).await?;
        }
        let deadline = Instant::now() + WAKE_TIMEOUT;
        let tasks = loop {
            let list = ListTasks { service: Some(service.clone()), node: Some(node.to_string()) };
            let mut tasks = self.query(&by, list).await?;
            tasks.retain(|view| slot.as_ref().is_none_or(|(_, slot)| view.task.slot == *slot));
            let is_ready = tasks.iter().any(|it| it.task.is_live() && it.status.state == TaskState::Running);
            if !is_asleep || is_ready || Instant::now() >= deadline {
                break tasks;
            }
            sleep(WAKE_POLL_INTERVAL).await;
        };
        let Some(task) = choose_volume_writer(&tasks) else {
            return Ok(None);
        };
        self.command(
            by,
            RecordTaskAccess { task: task.id, verb: Verb::Exec, command: pre_backup.command.to_string() },
        )
        .await?;
        Ok(Some(task.id))
    }

    /// Chooses an eligible node that has other volumes of the same stack, or else the one with the fewest tasks.
    async fn node_for_new_data(
        &self,
        by: &Principal,
        volume: &str,
        (constraints, users): (&[Constraint], &[ServiceSpec]),
    ) -> Result<NodeView, OperationError> {
        let views = self.query(by, ListVolumes).await?;
        let volumes = || views.iter().map(|view| &*view.volume);
        let stack = volumes().find(|it| it.name == volume).and_then(|it| it.labels.get(Stack::LABEL));
        let preferred =
            stack.map(|stack| StackVolumeCounts::new(stack, volumes()).preferred_nodes()).unwrap_or_default();
        let rank = |node: NodeId| preferred.iter().position(|it| *it == node).unwrap_or(usize::MAX);
        let nodes = self.query(by, ListNodes).await?;
        let mut users = users.to_vec();
        let is_mixed = nodes.iter().any(|it| it.node.engine.platform != nodes[0].node.engine.platform);
        let images = self.images.for_caller(by).for_stack(stack.map_or("", String::as_str));
        for spec in users.iter_mut().filter(|_| is_mixed) {
            let resolved =
                images.resolve(&spec.task.container.image.name, crate::images::QueryRegistry::Yes).await;
            spec.task.placement.platforms = resolved.map(|it| it.platforms).unwrap_or_default();
        }
        let has_platforms = |view: &NodeView| {
            users
                .iter()
                .all(|it| view.node.engine.platform.is_among(it.labels.requested_platform().as_slice()))
        };
        let is_eligible = |view: &NodeView| {
            view.state == NodeState::Ready
                && view.node.spec.availability == Availability::Active
                && constraints.iter().all(|constraint| constraint.matches(&view.node))
        };
        let best = nodes.into_iter().filter(is_eligible).min_by_key(|view| {
            (!can_run(view, &users), !has_platforms(view), rank(view.node.id), view.tasks, view.node.id)
        });
        Ok(best.ok_or_else(|| {
            ApiError::FailedPrecondition(
                "no eligible node is ready to store the volume; see swarmctl node ls".to_owned(),
            )
        })?)
    }
}

/// Whether one task of each service fits on the node, beside the tasks that it has.
fn can_run(view: &NodeView, services: &[ServiceSpec]) -> bool {
    let (engine, tasks) = (&view.node.engine, || services.iter().map(|it| &it.task));
    let fits = |of: fn(&swarm_model::Resources) -> u64| {
        tasks().map(|it| of(&it.reservations)).fold(of(&view.reserved_resources), u64::saturating_add)
            <= of(&engine.capacity())
    };
    let has_resource = |(kind, demand): (&String, &swarm_model::GenericDemand)| {
        let supply = engine.generic_resources.get(kind).map_or(0, |it| it.amount());
        demand.units_for(supply)
            <= supply.saturating_sub(view.generic_reserved.get(kind).copied().unwrap_or(0))
    };
    fits(|it| it.memory_bytes)
        && fits(|it| it.cpu_nanos)
        && tasks().all(|it| {
            engine.platform.is_among(&it.placement.platforms)
                && it.placement.devices.iter().all(|it| engine.devices.contains(it))
                && it.container.generic_resources.iter().all(has_resource)
        })
}

enum VolumeLocation {
    Nowhere,
    /// The ID of the only node with the data.
    Node(String),
    /// The comma-separated host names of the nodes with data.
    Several(String),
}

fn locate_volume(view: &VolumeView, access: Option<VolumeAccessKind>) -> VolumeLocation {
    let is_single = view.volume.scope == VolumeScope::Single;
    if let Some(owner) = view.volume.owner.node.filter(|_| is_single) {
        let is_lost = view
            .copies
            .iter()
            .any(|copy| copy.node == owner && (copy.hostname.is_empty() || copy.state == NodeState::Down));
        // Listing backups needs no volume data, so any node can do it if the volume's node is lost.
        return if is_lost && access.is_none() {
            VolumeLocation::Nowhere
        } else {
            VolumeLocation::Node(owner.to_string())
        };
    }
    match &view.copies[..] {
        // A single-node volume without an owner has only abandoned copies, which must not receive new data.
        _ if is_single && !matches!(access, Some(VolumeAccessKind::Export | VolumeAccessKind::BackUp)) => {
            VolumeLocation::Nowhere
        }
        [] => VolumeLocation::Nowhere,
        [copy] => VolumeLocation::Node(copy.node.to_string()),
        copies => {
            let hosts: Vec<&str> = copies.iter().map(|copy| copy.hostname.as_str()).collect();
            VolumeLocation::Several(hosts.join(", "))
        }
    }
}
