//! The queries for volumes, and for moving, backing up and restoring their data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    DataRules, FallbackFile, NodeId, OperatorRole, Principal, Timestamp, TrashAccess, UndoOptions, Volume,
};

use super::{Query, QueryInput};
use crate::placement::{DrainData, MovePlanner, RestorePlan};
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
        let is_in_use = store.services_mounting(&volume.name).any(|it| store.has_failed_over(&it.spec));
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
