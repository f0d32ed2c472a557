//! Admission of volume commands, on-demand creation of volumes, and the rules for which volumes one task can mount.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    DataOwner, LocalVolume, Mount, NodeId, NodeState, OnNodeLoss, OperatorRole, Service, ServiceSpec,
    SpecError, SystemFields, Volume, VolumeScope, WarmGroup, check_volume_name,
};

use super::{
    Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject, MAX_VOLUMES,
    concurrent_change_error, name_taken_error,
};

use crate::store::{Action, VolumeLocation};
use crate::views::{ApiError, VolumeView, lookup};

/// The limits for the number and the total size of a volume's labels.
const MAX_LABELS: usize = 256;
const MAX_LABEL_BYTES: usize = 64 << 10;

#[derive(Debug, Clone)]
pub struct CreateVolume {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub scope: VolumeScope,
    /// The number of nodes that store a copy of the volume, a few seconds old.
    pub warm_copies: u32,
    /// See [`Volume::driver_options`].
    pub driver_options: BTreeMap<String, String>,
}

impl Command for CreateVolume {
    type Response = VolumeView;

    /// Returns an existing volume that has the same options, as Docker does.
    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { name, labels, scope, warm_copies, driver_options } = self;
        admission.require_cluster()?;
        check_volume_name(&name).map_err(|error| ApiError::Invalid(SpecError::Name(error)))?;
        check_labels(&labels)?;
        check_warm_copies(scope, warm_copies)?;
        admission.check_driver_options(&driver_options)?;
        // The deletion of an earlier volume does not block the name while it only waits for nodes that are down.
        let is_replaced = |old: &Volume| {
            scope == VolumeScope::Single
                && admission.store.can_recreate(old)
                && old.nodes.iter().all(|node| (admission.node_state)(*node) == NodeState::Down)
        };
        if let Some(known) = admission.store.volume(&name).filter(|old| !is_replaced(old)) {
            admission.check_not_removed(known)?;
            if known.driver_options != driver_options {
                return Err(name_taken_error(&name, "a volume with different driver options"));
            }
            return if (known.scope, &known.labels, known.warm_copies) == (scope, &labels, warm_copies) {
                Ok(AdmissionDecision::AlreadyDone(CommandSubject::Volume(name)))
            } else {
                Err(name_taken_error(
                    &name,
                    "a volume with different labels, scope or number of warm (standby) copies",
                ))
            };
        }
        admission.check_volume_count(1)?;
        let new =
            admission.discover_volume(&name, scope)?.unwrap_or_else(|| Volume::new(name.clone(), scope));
        let volume = Volume { created_at: admission.now, labels, warm_copies, driver_options, ..new };
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: vec![Action::CreateVolume(Box::new(volume))],
            claims: Claims { new_volumes: vec![(name.clone(), scope)], ..Claims::default() },
            subject: CommandSubject::Volume(name),
        }))
    }
}

#[derive(Debug, Clone)]
pub struct UpdateVolume {
    pub name: String,
    pub warm_copies: u32,
}

impl Command for UpdateVolume {
    type Response = VolumeView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { name, warm_copies: copies } = self;
        let store = admission.store;
        let volume = lookup::volume(store, &name)?;
        admission.check_not_removed(volume)?;
        check_warm_copies(volume.scope, copies)?;
        if let Some(directory) = volume.current_host_path().filter(|_| copies > 0) {
            return Err(ApiError::FailedPrecondition(format!(
                "warm copies are not supported for volume {name}, which is backed by the host path {}; \
                 use a named volume",
                directory.path
            )));
        }
        let subject = CommandSubject::Volume(name.clone());
        if volume.warm_copies == copies {
            return Ok(AdmissionDecision::AlreadyDone(subject));
        }
        if let Some(other) = store
            .with_linked_volumes(vec![name.clone()])
            .iter()
            .find(|it| copies > 0 && volume.warm_group.is_none() && **it != name)
        {
            return Err(second_volume_error(&name, other));
        }
        let needing = |it: &&Arc<Service>| it.spec.on_node_loss() == OnNodeLoss::Warm;
        if let Some(service) = store.services_mounting(&name).find(needing).filter(|_| copies == 0) {
            let name = &service.spec.name;
            return Err(ApiError::FailedPrecondition(format!(
                "service {name} needs a warm copy (a standby copy of the volume on another node) \
                 for failover; first run: swarmctl service update --on-node-loss wait {name}"
            )));
        }
        let services = store.services_mounting(&name).map(|service| service.id).collect();
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: vec![Action::SetWarmCopies { volume: name, copies, group: None }],
            claims: Claims { services, ..Claims::default() },
            subject,
        }))
    }
}

pub(super) fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), ApiError> {
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    if labels.len() > MAX_LABELS {
        let (size, limit) = (labels.len() as u64, MAX_LABELS as u64);
        return Err(ApiError::TooLarge { subject: "the number of labels", size, limit });
    }
    if bytes > MAX_LABEL_BYTES {
        let (size, limit) = (bytes as u64, MAX_LABEL_BYTES as u64);
        return Err(ApiError::TooLarge { subject: "the total label size in bytes", size, limit });
    }
    Ok(())
}

pub(super) fn check_warm_copies(scope: VolumeScope, copies: u32) -> Result<(), ApiError> {
    match scope {
        VolumeScope::PerNode if copies > 0 => Err(ApiError::FailedPrecondition(
            "warm copies are not supported for --per-node volumes, which have different data on \
             each node; omit --warm-copy"
                .to_owned(),
        )),
        _ if copies > WarmGroup::MAX_COPIES => Err(ApiError::TooLarge {
            subject: "the number of warm copies (standby copies of a volume)",
            size: copies.into(),
            limit: WarmGroup::MAX_COPIES.into(),
        }),
        VolumeScope::Single | VolumeScope::PerNode => Ok(()),
    }
}

/// Returns the error for a task that mounts a second volume beside one with warm copies. Snapshots of two volumes are
/// from different times, so their data would be inconsistent.
fn second_volume_error(warm: &str, other: &str) -> ApiError {
    ApiError::FailedPrecondition(format!(
        "volume {warm} has warm copies (standby copies on other nodes), so it must be the task's \
         only volume and cannot be mounted together with volume {other}; keep all data in one volume \
         and mount its directories with volume-subpath, or set x-swarm.warm_copies in a Compose file"
    ))
}

impl Admission<'_> {
    /// For a volume that the store does not list, returns the nodes that have or should have it. Otherwise `None`.
    pub(super) fn unregistered_volume_nodes(&self, name: &str) -> Result<Option<BTreeSet<NodeId>>, ApiError> {
        let Err(not_found) = lookup::volume(self.store, name) else { return Ok(None) };
        let slot = self.store.slot_of_volume(name);
        let owner = slot.and_then(|(service, slot)| self.store.data_node(service, service.revision, slot));
        let holders = self
            .volume_reports
            .nodes_with_volume(name)
            .filter(|node| self.volume_reports.has_volume(*node, name));
        let nodes: BTreeSet<NodeId> = holders.chain(owner).collect();
        if nodes.is_empty() {
            return Err(not_found);
        }
        Ok(Some(nodes))
    }

    fn check_volume_count(&self, new: usize) -> Result<(), ApiError> {
        let (size, limit) = ((self.store.volumes().len() + new) as u64, MAX_VOLUMES as u64);
        if new > 0 && size > limit {
            return Err(ApiError::TooLarge { subject: "the number of volumes", size, limit });
        }
        Ok(())
    }

    /// Driver options redirect the mounts of other operators to a host path, so only an admin may set them.
    fn check_driver_options(&self, options: &BTreeMap<String, String>) -> Result<(), ApiError> {
        if let Some(by) = self.caller.actor_lacking_role(OperatorRole::Admin).filter(|_| !options.is_empty())
        {
            return Err(ApiError::Denied(format!(
                "you are {by}; a volume with driver options requires the admin role"
            )));
        }
        LocalVolume::check_options(options)
            .map_err(|reason| ApiError::Invalid(SpecError::Invalid { field: "driver options", reason }))
    }

    /// Rejects a volume whose data is being deleted, for a removal or a renewal.
    pub(super) fn check_has_current_data(&self, volume: &Volume) -> Result<(), ApiError> {
        if volume.renewed_from.is_some() {
            return Err(ApiError::FailedPrecondition(format!(
                "volume {} is being renewed; retry shortly",
                volume.name
            )));
        }
        self.check_not_removed(volume)
    }

    /// Rejects a volume that is being removed. Its name becomes free once every node has deleted the data.
    pub(super) fn check_not_removed(&self, volume: &Volume) -> Result<(), ApiError> {
        if !volume.removed {
            return Ok(());
        }
        let name = &volume.name;
        let down = volume.nodes.iter().find(|node| (self.node_state)(**node) != NodeState::Ready);
        let advice = match down {
            Some(node) => {
                let node = self.hostname(*node);
                format!(
                    "the deletion cannot finish while node {node} is down; choose another volume name, or \
                     remove that node"
                )
            }
            None => "retry shortly".to_owned(),
        };
        Err(ApiError::FailedPrecondition(format!("the data of volume {name} is being deleted; {advice}")))
    }

    /// Returns a new volume owned by the node that already has its data, if there is such a node. The data may be newer
    /// than the backup that the managers were restored from, or the node may have joined with it.
    fn discover_volume(&self, name: &str, scope: VolumeScope) -> Result<Option<Volume>, ApiError> {
        let has =
            |node: &NodeId| self.store.node(*node).is_some() && self.volume_reports.has_volume(*node, name);
        match self.volume_reports.nodes_with_volume(name).filter(has).collect::<Vec<_>>()[..] {
            _ if scope == VolumeScope::PerNode || self.store.volume(name).is_some() => Ok(None),
            [] => Ok(None),
            [node] => {
                let owner = DataOwner { node: Some(node), epoch: self.store.applied_index() };
                Ok(Some(Volume { owner, nodes: [node].into(), ..Volume::new(name.to_owned(), scope) }))
            }
            [one, other, ..] => Err(ApiError::FailedPrecondition(format!(
                "nodes {} and {} both have an unregistered volume {name} (on disk, but not in the \
                 cluster state), but only one can be used. Move the unwanted copy out of volumes/ in \
                 its node's data directory, or choose another name",
                self.hostname(one),
                self.hostname(other)
            ))),
        }
    }

    /// Returns actions that register a new service's volumes whose data already exists on some node.
    pub(super) fn adopt_existing_volumes(&self, spec: &ServiceSpec) -> Result<Vec<Action>, ApiError> {
        let mut actions = Vec::new();
        for (name, scope) in self.new_volumes(spec) {
            actions.extend(
                self.discover_volume(&name, scope)?.map(|volume| Action::CreateVolume(Box::new(volume))),
            );
        }
        Ok(actions)
    }

    pub(super) fn new_volumes(&self, spec: &ServiceSpec) -> Vec<(String, VolumeScope)> {
        let new: BTreeSet<&str> =
            spec.task.container.volumes().filter(|name| self.store.volume(name).is_none()).collect();
        new.into_iter().map(|name| (name.to_owned(), VolumeScope::for_service(spec))).collect()
    }

    /// Checks that one task can mount all volumes of the spec without leaving existing data behind on another node.
    pub(super) fn check_volumes(
        &self,
        spec: &ServiceSpec,
        current: Option<&Service>,
    ) -> Result<(), ApiError> {
        self.check_anonymous_volumes(spec)?;
        super::data_rule::check_rewritten_spec(self.store, spec, current.map(|service| &*service.spec))?;
        let (mounts, on_node_loss) = (&spec.task.container.mounts, spec.on_node_loss);
        let before = current.map(|service| &service.spec);
        if before.is_some_and(|it| (&it.task.container.mounts, it.on_node_loss) == (mounts, on_node_loss)) {
            return Ok(());
        }
        let volumes: Vec<&str> = spec.task.container.volumes().collect();
        if let (Some(OnNodeLoss::Fence), [volume, ..]) = (on_node_loss, &volumes[..]) {
            return Err(ApiError::FailedPrecondition(format!(
                "--on-node-loss fence requires shared storage, but volume {volume} is on one node's \
                 local disk; mount the shared directory with --mount type=bind"
            )));
        }
        let new = self.new_volumes(spec);
        self.check_volume_count(new.len())?;
        // If a pending command creates the volume with another scope, the checks below would use the wrong scope.
        let has_scope_conflict = |(name, scope): &&(String, VolumeScope)| {
            let mut others = [VolumeScope::Single, VolumeScope::PerNode].into_iter().filter(|it| it != scope);
            others.any(|other| self.claims.creates_volume(name, other))
        };
        if let Some((name, _)) = new.iter().find(has_scope_conflict) {
            return Err(concurrent_change_error(&format!("volume {name}")));
        }
        for volume in volumes.iter().filter_map(|name| self.store.volume(name)) {
            self.check_not_removed(volume)?;
            check_no_driver_options(volume)?;
        }
        self.check_warm_failover(spec)?;
        let Some(single) = self.store.single_node_volumes(spec).next() else { return Ok(()) };
        if spec.mode.is_global() {
            return Err(ApiError::FailedPrecondition(format!(
                "volume {} exists on only one node, but a {} service runs a task on every node; \
                 mount a volume created with --per-node",
                single.name,
                spec.mode.name()
            )));
        }
        if on_node_loss == Some(OnNodeLoss::Replace) {
            return Err(ApiError::FailedPrecondition(format!(
                "--on-node-loss replace cannot be used with volume {}: the volume exists on only \
                 one node, so a replacement task on another node could not mount it; omit the \
                 option, or mount a volume created with --per-node",
                single.name
            )));
        }
        if self.store.is_split_by_move(spec) {
            return Err(ApiError::FailedPrecondition(format!(
                "one of the volumes of service {} is being moved to another node; retry when the \
                 move has finished",
                spec.name
            )));
        }
        match self.store.volume_location(spec) {
            VolumeLocation::Split => Err(self.split_volumes_error(spec)),
            VolumeLocation::Node(home) => {
                current.map_or(Ok(()), |service| self.check_data_elsewhere(service, spec, home))
            }
            // The volume will be placed on the node of the service's first slot, so all slots must be on that node.
            VolumeLocation::Undecided => {
                match current.map(|service| (service, service.data.values().find_map(|it| it.node))) {
                    Some((service, Some(home))) => self.check_data_elsewhere(service, spec, home),
                    Some((_, None)) | None => Ok(()),
                }
            }
            VolumeLocation::Anywhere | VolumeLocation::Moving => Ok(()),
        }
    }

    /// Rejects replicas that would share the named volume that replaces an anonymous volume of their service.
    fn check_anonymous_volumes(&self, spec: &ServiceSpec) -> Result<(), ApiError> {
        let is_own = |volume: &&Arc<Volume>| volume.labels.anonymous_owner() == Some(&spec.name);
        match self.store.single_node_volumes(spec).find(is_own) {
            Some(volume) if self.max_concurrent_tasks(spec) > 1 => {
                Err(ApiError::FailedPrecondition(format!(
                    "cannot scale service {}: its replicas would share the anonymous volume {}. Set deploy.replicas in the \
                 Compose file, or run: swarmctl up --scale SERVICE=N",
                    spec.name, volume.name
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that a warm copy could replace the data that the service mounts, if warm copies or failover are used.
    fn check_warm_failover(&self, spec: &ServiceSpec) -> Result<(), ApiError> {
        let volumes: Vec<&Arc<Volume>> = self.store.single_node_volumes(spec).collect();
        let warm = volumes.iter().find(|volume| volume.warm_copies > 0);
        let reject = |text: String| Err(ApiError::FailedPrecondition(text));
        let is_warm = spec.on_node_loss() == OnNodeLoss::Warm;
        let group = |volume: &Volume| volume.warm_group.as_ref().map(|it| it.stack.clone());
        let is_grouped = warm.is_some_and(|it| it.warm_group.is_some());
        if is_grouped && !is_warm {
            // E.g. a one-off container. It delays a failover only while it runs.
            return Ok(());
        }
        if let Some(warm) = warm
            && let Some(other) =
                volumes.iter().find(|it| warm.name != it.name && !(is_grouped && group(it) == group(warm)))
        {
            return Err(second_volume_error(&warm.name, &other.name));
        }
        let Some(volume) = warm else {
            return if is_warm {
                reject(
                    "--on-node-loss warm requires a volume with warm copies (standby copies on \
                     other nodes); first run: swarmctl volume create --warm-copy 1 NAME, or swarmctl \
                     volume update --warm-copy 1 NAME"
                        .to_owned(),
                )
            } else {
                Ok(())
            };
        };
        let mounts = &spec.task.container.mounts;
        if let Some(mount) =
            mounts.iter().find(|it| is_warm && it.holds_data() && !self.store.is_single_node_volume(it))
        {
            return reject(format!(
                "with --on-node-loss warm, only volume {} fails over, and the data in {} would be \
                 left behind; make that mount read-only, or move its data into the volume",
                volume.name, mount.target
            ));
        }
        let differs = |it: &&Arc<Service>| {
            it.spec.name != spec.name && (it.spec.on_node_loss() == OnNodeLoss::Warm) != is_warm
        };
        match self.store.services_mounting(&volume.name).find(differs).filter(|_| !is_grouped) {
            Some(other) => reject(format!(
                "{} also mounts volume {}; --on-node-loss warm must be set on both services or on neither",
                self.describe_service(other),
                volume.name
            )),
            None => Ok(()),
        }
    }

    /// Rejects a spec if a slot has other data on a node other than `home`, the node of its single-node volumes.
    fn check_data_elsewhere(
        &self,
        service: &Service,
        spec: &ServiceSpec,
        home: NodeId,
    ) -> Result<(), ApiError> {
        let before = &service.spec.task.container.mounts;
        let kept = |mount: &&Mount| {
            mount.holds_data() && before.contains(mount) && !self.store.is_single_node_volume(mount)
        };
        let elsewhere = service.data.iter().filter(|(slot, _)| **slot <= service.replicas());
        let elsewhere = elsewhere.filter_map(|(slot, owner)| Some((slot, owner.node?)));
        let Some((slot, node)) = elsewhere.into_iter().find(|(_, node)| *node != home) else { return Ok(()) };
        match spec.task.container.mounts.iter().find(kept) {
            Some(mount) => Err(ApiError::FailedPrecondition(format!(
                "task {}.{slot} cannot use data on two nodes: its existing mount {} is on node {}, but \
                 the service's other volumes are on node {}",
                service.spec.name,
                mount.target,
                self.hostname(node),
                self.hostname(home)
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn hostname(&self, node: NodeId) -> String {
        let known = self.store.node(node).map(|node| node.engine.hostname.clone());
        known.unwrap_or_else(|| "a removed node".to_owned())
    }
}

fn check_no_driver_options(volume: &Volume) -> Result<(), ApiError> {
    if !volume.driver_options.is_empty() {
        return Err(ApiError::FailedPrecondition(format!(
            "volume {} has driver options, so only the Docker API can mount it by name; repeat its \
                     options with --mount volume-opt=KEY=VALUE, or with driver_opts in a Compose file",
            volume.name
        )));
    }
    Ok(())
}
