//! The queries for volumes, and for moving, backing up and restoring their data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    DataRules, FallbackFile, NodeId, OperatorRole, Principal, RestoreRun, Service, Timestamp, TrashAccess,
    UndoOptions, Volume, parse_exposed_ports,
};

use super::{Query, QueryInput};
use crate::placement::{DrainData, MovePlanner, RestorePlan};
use crate::store::stack_of;
use crate::views::{ApiError, VolumeView, lookup};

#[derive(Debug, Clone)]
pub struct ListBackupSchedules;

impl Query for ListBackupSchedules {
    type Response = Vec<Arc<Volume>>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<Arc<Volume>>, ApiError> {
        Ok(input.leader()?.volumes_to_back_up())
    }
}

#[derive(Debug, Clone)]
pub struct ListVolumes;

impl Query for ListVolumes {
    type Response = Vec<VolumeView>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<VolumeView>, ApiError> {
        let view = input.leader()?;
        Ok(input.store.volumes().map(|volume| view.volume(volume)).collect())
    }
}

#[derive(Debug, Clone)]
pub struct GetVolume(pub String);

impl Query for GetVolume {
    type Response = VolumeView;

    fn execute(self, input: &QueryInput<'_>) -> Result<VolumeView, ApiError> {
        Ok(input.leader()?.volume(lookup::volume(input.store, &self.0)?))
    }
}

/// Like [`GetVolume`], but also finds volumes that exist on nodes without a record in the cluster state.
#[derive(Debug, Clone)]
pub struct GetAnyVolume(pub String);

impl Query for GetAnyVolume {
    type Response = VolumeView;

    fn execute(self, input: &QueryInput<'_>) -> Result<VolumeView, ApiError> {
        let view = input.leader()?;
        match lookup::volume(input.store, &self.0) {
            Ok(volume) => Ok(view.volume(volume)),
            Err(not_found) => view.unregistered_volumes(|name| name == self.0).pop().ok_or(not_found),
        }
    }
}

/// Lists the volumes without a record in the cluster state: per-replica volumes and others that nodes report.
#[derive(Debug, Clone)]
pub struct ListUnregisteredVolumes;

impl Query for ListUnregisteredVolumes {
    type Response = Vec<VolumeView>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<VolumeView>, ApiError> {
        Ok(input.leader()?.unregistered_volumes(|_| true))
    }
}

/// Lists the data on a node, and its fate if the node is drained with `--move-data`.
#[derive(Debug, Clone)]
pub struct ListDrainData(pub String);

impl Query for ListDrainData {
    type Response = Vec<DrainData>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<DrainData>, ApiError> {
        let observed = input.leader()?.observed;
        let node = lookup::node(input.store, &self.0)?;
        let node_state = &|node| observed.fleet.state(node);
        Ok(MovePlanner { store: input.store, node_state, volumes: &observed.volumes }
            .data_to_drain(node)
            .collect())
    }
}

/// Plans the restore of a volume whose node is down or removed.
#[derive(Debug, Clone)]
pub struct PlanRestore {
    pub volume: String,
    /// The target node; `None` lets the leader choose.
    pub node: Option<String>,
    /// The volumes that start empty instead of being restored.
    pub empty_volumes: BTreeSet<String>,
}

impl Query for PlanRestore {
    type Response = RestorePlan;

    fn execute(self, input: &QueryInput<'_>) -> Result<RestorePlan, ApiError> {
        let observed = input.leader()?.observed;
        let to = self.node.map(|node| lookup::node(input.store, &node)).transpose()?;
        let node_state = &|node| observed.fleet.state(node);
        let destinations = MovePlanner { store: input.store, node_state, volumes: &observed.volumes };
        let plan = match input.store.slot_of_volume(&self.volume) {
            Some((service, slot)) => destinations.plan_slot_restore(service, slot, to, &self.empty_volumes),
            None => {
                destinations.plan_restore(lookup::volume(input.store, &self.volume)?, to, &self.empty_volumes)
            }
        };
        plan.map_err(ApiError::FailedPrecondition)
    }
}

#[derive(Debug, Clone)]
pub struct GetRestore(pub String);

impl Query for GetRestore {
    type Response = Option<Arc<RestoreRun>>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Self::Response, ApiError> {
        input.leader().map(|_| input.store.restore_run(&self.0).cloned())
    }
}

/// Lists the stack's services with backups whose copy for a verification does not listen yet, each with the port.
#[derive(Debug, Clone)]
pub struct ListSilentCopies(pub String);

impl Query for ListSilentCopies {
    type Response = Vec<(String, u16)>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Self::Response, ApiError> {
        /// Higher ports usually change at each start.
        const FIRST_EPHEMERAL_PORT: u16 = 32_768;
        let (store, observed) = (input.store, input.leader()?.observed);
        lookup::stack(store, &self.0)?;
        let listeners = |service: &Service| {
            let task = store.tasks_of_service(service.id).find(|it| observed.serving.is_running(it.id))?;
            Some(observed.tasks.get(task.id)?.status.listening_ports().collect::<BTreeSet<_>>())
        };
        let missing_port = |original: &Service| {
            let copy = store.verification_copy(original).filter(|it| store.has_undeclared_ports(it))?;
            store.single_node_volumes(&original.spec).find(|it| it.backups.is_some())?;
            let exposed = original.spec.exposed_ports.iter().filter_map(|it| parse_exposed_ports(it));
            let exposed: BTreeSet<u16> = exposed.filter(|it| it.1 == "tcp").map(|it| *it.0.start()).collect();
            let open = listeners(copy).unwrap_or_default();
            // An exposed port may be unused, so any listener will do if the original is not running.
            let usual = listeners(original).or_else(|| open.is_empty().then(|| exposed.clone()))?;
            let port = usual.intersection(&exposed).chain(usual.range(..FIRST_EPHEMERAL_PORT)).next()?;
            (!open.contains(port)).then(|| (original.spec.name.clone(), *port))
        };
        Ok(store
            .services()
            .filter(|it| stack_of(&it.spec.labels) == Some(&self.0))
            .filter_map(|it| missing_port(it))
            .collect())
    }
}

/// Compares the files of a deployment with the fallback files that a volume has.
#[derive(Debug, Clone)]
pub struct PlanFallbackFiles {
    pub volume: String,
    pub files: BTreeMap<String, FallbackFile>,
}

#[derive(Debug, Clone, Default)]
pub struct FallbackPlan {
    /// Whether a service has failed over with different files. It may be stopped or asleep.
    pub is_outdated: bool,
    pub had_files: bool,
}

impl Query for PlanFallbackFiles {
    type Response = FallbackPlan;

    fn execute(self, input: &QueryInput<'_>) -> Result<FallbackPlan, ApiError> {
        let store = input.store;
        let volume = lookup::volume(store, &self.volume)?;
        let Some(stored) = volume.current_fallback_files() else { return Ok(FallbackPlan::default()) };
        let is_in_use = store
            .services_mounting(&volume.name)
            .any(|it| stored.is_pinned || store.has_failed_over(&it.spec));
        Ok(FallbackPlan { is_outdated: is_in_use && stored.files != self.files, had_files: true })
    }
}

/// Collects the facts with which a node replaces the data of a volume, or opens its trash, for `caller`.
#[derive(Debug, Clone)]
pub struct GetDataRules {
    pub caller: Principal,
    pub node: NodeId,
    pub now: Timestamp,
    pub replacement: Option<Replacement>,
}

#[derive(Debug, Clone, Default)]
pub struct Replacement {
    pub volume: String,
    pub undo: UndoOptions,
    /// The other volumes that the caller replaces in the same operation.
    pub together: Vec<String>,
}

impl Query for GetDataRules {
    type Response = Box<DataRules>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Box<DataRules>, ApiError> {
        let (Self { caller, node, now, replacement }, store) = (self, input.store);
        let is_admin = caller.actor_lacking_role(OperatorRole::Admin).is_none();
        let mut rules =
            DataRules { access: TrashAccess { is_admin, ..TrashAccess::default() }, ..DataRules::default() };
        if let Principal::Scoped(actor, scope) = &caller {
            let account = store.operators().by_name(&actor.name);
            let account =
                account.ok_or_else(|| ApiError::Denied(format!("operator {} was removed", actor.name)))?;
            (rules.access.account, rules.access.stacks) =
                (Some(account.id.to_string()), scope.stacks.clone());
        }
        if let Some(Replacement { volume, undo, together }) = replacement {
            rules.trash = store
                .trash_terms(&volume, &caller, undo, now)
                .map(|it| store.trash_metadata(&volume, node, it));
            // Only an admin can replace a host path.
            if is_admin {
                rules.protected_paths = store.protected_paths(&volume, &together, node);
            }
        }
        Ok(Box::new(rules))
    }
}
