//! `volume move`: checks that the tasks which mount the volume can continue on the target node with all their data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{DesiredState, Node, NodeId, Service, Volume, VolumeScope};

use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::placement::MovePlanner;
use crate::store::Action;
use crate::views::{ApiError, VolumeView, lookup};

/// The default downtime limit of a move. It suffices whenever the kernel reports the volume's changed files.
const DEFAULT_MAX_PAUSE: Duration = Duration::from_secs(10);

/// Moves a volume, and all volumes that are mounted together with it, to another node while its tasks run. Naming the
/// current owner cancels a move in progress. Naming the target of a move in progress changes only its limits.
#[derive(Debug, Clone)]
pub struct MoveVolume {
    pub volume: String,
    pub node: String,
    /// The downtime limit: tasks are stopped only once the remaining data can be sent within this time.
    pub max_pause: Option<Duration>,
    /// The read rate limit of the first copy round, in bytes per second.
    pub max_rate_bytes: Option<u64>,
    /// Moves the volume even if other data of its services stays behind, or the target node has an older copy.
    pub force: bool,
    /// Uses the target node's existing copy as the current data. Nothing is copied or deleted.
    pub adopt_copy: bool,
}

impl MoveVolume {
    /// Makes the target node own a slot's volumes, if the current owner was removed or has an outdated copy.
    fn adopt_slot(
        self,
        admission: &Admission<'_>,
        service: &Service,
        slot: u32,
    ) -> Result<AdmissionDecision, ApiError> {
        let (store, name) = (admission.store, &self.volume);
        let (to, subject) = (lookup::node(store, &self.node)?, CommandSubject::Volume(name.clone()));
        let reports = admission.volume_reports;
        let is_outdated = reports.newer_slot_copies(store).contains_key(name)
            || service.data.get(&slot).is_some_and(|it| reports.has_lost_successor(name, *it, store));
        let from = match service.data_node(slot) {
            Some(from) if self.adopt_copy && (is_outdated || store.node(from).is_none()) => from,
            Some(from) if from == to.id => return Ok(AdmissionDecision::AlreadyDone(subject)),
            _ => {
                return Err(ApiError::FailedPrecondition(format!(
                    "volume {name} is a per-slot volume (one per replica), which cannot be moved"
                )));
            }
        };
        if let Some(missing) =
            service.spec.volumes_of_slot(slot).find(|it| !admission.volume_reports.has_volume(to.id, it))
        {
            return Err(ApiError::FailedPrecondition(format!(
                "{} has no copy of volume {missing}",
                to.engine.hostname
            )));
        }
        let writers = store
            .tasks_of_slot(service.id, slot)
            .filter(|it| it.is_live() && it.node == Some(from) && from != to.id);
        let stops = writers.map(|task| Action::SetDesired { task: task.id, desired: DesiredState::Shutdown });
        let adopt = Action::RestoreSlot { service: service.id, slot, from, to: to.id };
        let claims = Claims { services: [service.id].into_iter().collect(), ..Claims::default() };
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: [adopt].into_iter().chain(stops).collect(),
            claims,
            subject,
        }))
    }
}

impl Command for MoveVolume {
    type Response = VolumeView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let store = admission.store;
        if let Some((service, slot)) = store.slot_of_volume(&self.volume) {
            return self.adopt_slot(admission, service, slot);
        }
        let volume = lookup::volume(store, &self.volume)?;
        let to = lookup::node(store, &self.node)?;
        admission.check_has_current_data(volume)?;
        let together = store.with_linked_volumes(vec![volume.name.clone()]);
        for moved in together.iter().filter_map(|it| store.volume(it)) {
            admission.check_host_path_access(moved.host_path.as_ref())?;
        }
        let (name, subject) = (&volume.name, CommandSubject::Volume(volume.name.clone()));
        let reject = |text: String| Err(ApiError::FailedPrecondition(text));
        if volume.scope == VolumeScope::PerNode {
            return reject(format!(
                "cannot move volume {name}: it is a per-node volume, so each node has its own"
            ));
        }
        let Some(owner) = volume.owner.node else {
            if volume.moving.is_none() && volume.nodes.contains(&to.id) && store.can_adopt_abandoned_data() {
                return admission.adopt_copies(&together, to, subject);
            }
            return reject(format!(
                "cannot move volume {name}: it has no data yet, and will be created on the node \
                 where its first task runs"
            ));
        };
        if self.adopt_copy && volume.moving.is_none() && admission.is_outdated(volume) {
            return admission.choose_copy(name, owner, to, subject);
        }
        match &volume.moving {
            Some(moving) if owner == to.id => {
                let reason = "an operator cancelled the move".to_owned();
                let abort = Action::AbortMove { id: moving.id, reason };
                return Ok(AdmissionDecision::propose_one(abort, subject));
            }
            None if owner == to.id => return Ok(AdmissionDecision::AlreadyDone(subject)),
            Some(moving) if moving.to != to.id => {
                let (there, here) = (admission.hostname(moving.to), admission.hostname(owner));
                return reject(format!(
                    "volume {name} is already being moved to {there}; to cancel that move: swarmctl \
                     volume move {name} {here}"
                ));
            }
            Some(_) | None => {}
        }
        if volume.moving.is_none() && store.node(owner).is_none() {
            return admission.adopt_copies(&together, to, subject);
        }
        if self.adopt_copy || admission.owner_lacks_copy(name, owner, to.id) {
            admission.check_adoption(&together, owner, to, self.adopt_copy)?;
            return admission.adopt_copies(&together, to, subject);
        }
        if volume.moving.is_none() {
            let planner =
                MovePlanner { store, node_state: admission.node_state, volumes: admission.volume_reports };
            planner.check_move(&together, owner, to, self.force).map_err(ApiError::FailedPrecondition)?;
        }
        let claims = admission.claim_mounting_services(&together);
        let max_pause = self.max_pause.unwrap_or(DEFAULT_MAX_PAUSE);
        let start = Action::StartMove {
            volumes: together.into_iter().collect(),
            to: to.id,
            max_pause,
            max_rate_bytes: self.max_rate_bytes,
        };
        Ok(AdmissionDecision::Propose(AdmittedCommand { actions: vec![start], claims, subject }))
    }
}

impl Admission<'_> {
    fn is_outdated(&self, volume: &swarm_model::Volume) -> bool {
        self.volume_reports.node_with_newer_copy(volume).is_some()
            || self.volume_reports.has_lost_successor(&volume.name, volume.owner, self.store)
    }

    /// Whether `other` has the volume and the owner does not. Either the volume moved after the backup that restored
    /// the managers, or the owner's disk is missing and the other copy is stale. Only an operator can decide which.
    fn owner_lacks_copy(&self, name: &str, owner: NodeId, other: NodeId) -> bool {
        let is_host_path = self.store.host_source(name, owner).is_some();
        self.has_copy_on(name, other) && self.volume_reports.lacks_volume(owner, name) && !is_host_path
    }

    fn has_copy_on(&self, name: &str, node: NodeId) -> bool {
        // Check the store too, because a node's volume report may predate a move that has just finished.
        let is_found = |it: &Arc<Volume>| it.nodes.contains(&node) && !it.stale_copies.contains(&node);
        self.store.volume(name).is_some_and(|it| it.moving.is_none() && is_found(it))
            && (self.volume_reports.has_volume(node, name) || self.store.host_source(name, node).is_some())
    }

    fn check_adoption(
        &self,
        volumes: &BTreeSet<String>,
        owner: NodeId,
        to: &Node,
        is_requested: bool,
    ) -> Result<(), ApiError> {
        let (names, there, here) =
            (Vec::from_iter(volumes.iter().cloned()).join(", "), self.hostname(owner), &to.engine.hostname);
        let error = if let Some(name) = volumes.iter().find(|name| !self.has_copy_on(name, to.id)) {
            format!(
                "cannot switch to the copy of volume {names} on {here} (--adopt): that node has no copy \
                 of {name}, or has not reported one yet; see: swarmctl volume inspect {name}"
            )
        } else if !is_requested {
            format!(
                "cannot move volume {names}: its data was not found on {there}. If a disk is \
                 missing on that node, mount it. If the copy on {here} is the current data (e.g. \
                 after a cluster restore), retry with --adopt"
            )
        } else if volumes.iter().any(|name| self.store.may_be_mounted_on(owner, name)) {
            format!(
                "cannot use --adopt while a task that mounts volume {names} is running or starting on \
                 {there}; scale its service to 0, then retry"
            )
        } else {
            return Ok(());
        };
        Err(ApiError::FailedPrecondition(error))
    }

    /// Resolves a volume that two nodes have used by making `to` its owner. The other node keeps its data.
    fn choose_copy(
        &self,
        name: &str,
        owner: NodeId,
        to: &Node,
        subject: CommandSubject,
    ) -> Result<AdmissionDecision, ApiError> {
        let volumes = self.store.with_linked_volumes(vec![name.to_owned()]);
        if !volumes.iter().all(|name| self.has_copy_on(name, to.id)) {
            self.check_adoption(&volumes, owner, to, true)?;
        }
        let mut actions = self.stop_writers(owner, &volumes);
        actions.push(Action::DropCopy { volume: name.to_owned(), node: to.id });
        actions.push(Action::AdoptVolumes { volumes: volumes.iter().cloned().collect(), node: to.id });
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions,
            claims: self.claim_mounting_services(&volumes),
            subject,
        }))
    }

    pub(super) fn stop_writers(&self, node: NodeId, volumes: &BTreeSet<String>) -> Vec<Action> {
        let writers = self.store.writers_on(node, volumes.iter().map(String::as_str).collect());
        writers.map(|task| Action::SetDesired { task: task.id, desired: DesiredState::Shutdown }).collect()
    }

    /// Makes `to` the owner, using the copies it already has, because the old owner is gone or lost the data.
    fn adopt_copies(
        &self,
        volumes: &BTreeSet<String>,
        to: &Node,
        subject: CommandSubject,
    ) -> Result<AdmissionDecision, ApiError> {
        let existing = || volumes.iter().filter_map(|name| self.store.volume(name));
        if let Some(volume) = existing().find(|volume| !volume.nodes.contains(&to.id)) {
            let (name, hostname) = (&volume.name, &to.engine.hostname);
            let there = volume.nodes.iter().filter_map(|node| self.store.node(*node));
            let there: Vec<&str> = there.map(|node| node.engine.hostname.as_str()).collect();
            let advice = match there[..] {
                [] if volume.active_copies().next().is_some() => {
                    "to fail over to the volume's warm (standby) copy, run swarmctl service relocate"
                        .to_owned()
                }
                [] => "no other node has one either, so restore a backup with swarmctl volume restore"
                    .to_owned(),
                _ => format!("a copy exists on {}", there.join(", ")),
            };
            return Err(ApiError::FailedPrecondition(format!(
                "volume {name} was on a node that was removed, and {hostname} has no copy of it; \
                 {advice}"
            )));
        }
        let actions = vec![Action::AdoptVolumes { volumes: volumes.iter().cloned().collect(), node: to.id }];
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions,
            claims: self.claim_mounting_services(volumes),
            subject,
        }))
    }

    pub(super) fn claim_mounting_services(&self, volumes: &BTreeSet<String>) -> Claims {
        let services = volumes.iter().flat_map(|name| self.store.services_mounting(name));
        Claims { services: services.map(|service| service.id).collect(), ..Claims::default() }
    }
}
