//! The last step of `volume restore` for a lost node: the node with the restored data becomes the owner.
//!
//! The lost node owns the volumes until this entry is applied, so no task can start on an incomplete restore.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{DesiredState, NewOwner, Node, RestoreRun, RestoreTarget, Service};

use super::backup::scope::owns_volume;
use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::placement::{MovePlanner, RestorePlan};
use crate::store::{Action, VolumeAccessKind};
use crate::views::{ApiError, lookup};

/// Makes `node` the owner of a lost volume and of the volumes that are mounted with it. The lost node keeps its data.
#[derive(Debug, Clone)]
pub struct FinishRestore {
    pub volume: String,
    pub node: String,
    /// The volumes that the caller has restored on `node`.
    pub restored_volumes: BTreeSet<String>,
    pub empty_volumes: BTreeSet<String>,
    /// The volume's ownership epoch when the restore started. The command fails if the epoch has changed since.
    pub epoch: u64,
}

impl Command for FinishRestore {
    type Response = ();

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        self.check_scope(admission)?;
        let to = lookup::node(admission.store, &self.node)?;
        match admission.store.slot_of_volume(&self.volume) {
            Some((service, slot)) => self.admit_slot(admission, service, slot, to),
            None => self.admit_volumes(admission, to),
        }
    }
}

impl FinishRestore {
    /// Returns the command that completes `run`, if its volumes get a new owner.
    pub fn after(run: &RestoreRun) -> Option<Self> {
        let RestoreTarget::OtherNode(NewOwner { node, volume, epoch, empty_volumes }) = run.target.clone()
        else {
            return None;
        };
        Some(Self {
            volume,
            node,
            restored_volumes: run.steps.iter().map(|it| it.volume.clone()).collect(),
            empty_volumes,
            epoch,
        })
    }

    /// A restore also moves the volumes that are mounted with this one, and stops their services.
    fn check_scope(&self, admission: &Admission<'_>) -> Result<(), ApiError> {
        let (store, Some(scope)) = (admission.store, admission.caller.scope()) else { return Ok(()) };
        let linked = store.with_linked_volumes(vec![self.volume.clone()]);
        let mut volumes = linked.iter().chain(&self.restored_volumes).chain(&self.empty_volumes);
        let is_own = |name: &String| {
            owns_volume(store, scope, name) == Some(true)
                && store.services_mounting(name).all(|service| scope.owns(&service.spec.labels))
        };
        if volumes.all(is_own) {
            return Ok(());
        }
        Err(ApiError::Denied(format!(
            "the restore of volume {} affects volumes or services outside your scope ({scope}); ask an admin to run it",
            self.volume
        )))
    }

    fn admit_volumes<'a>(
        self,
        admission: &Admission<'a>,
        to: &'a Arc<Node>,
    ) -> Result<AdmissionDecision, ApiError> {
        let (store, node) = (admission.store, to.id);
        let volume = lookup::volume(store, &self.volume)?;
        admission.check_has_current_data(volume)?;
        if volume.owner.node == Some(node) {
            return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing));
        }
        let destinations =
            MovePlanner { store, node_state: admission.node_state, volumes: admission.volume_reports };
        let plan = destinations
            .plan_restore(volume, Some(to), &self.empty_volumes)
            .map_err(ApiError::FailedPrecondition)?;
        self.check_plan(admission, &plan, volume.owner.epoch)?;
        let all = &self.restored_volumes | &self.empty_volumes;
        let mut actions = admission.stop_writers(plan.from, &all);
        actions.extend(self.empty_volumes.iter().map(|it| Action::RecordEmptyStart { volume: it.clone() }));
        actions.extend(self.empty_volumes.into_iter().map(|volume| Action::RecordCopy { volume, node }));
        actions.push(Action::AdoptVolumes { volumes: all.iter().cloned().collect(), node });
        let record_access = |volume| Action::AccessVolume { volume, node, access: VolumeAccessKind::Restore };
        actions.extend(self.restored_volumes.into_iter().map(record_access));
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions,
            claims: admission.claim_mounting_services(&all),
            subject: CommandSubject::Nothing,
        }))
    }

    fn admit_slot<'a>(
        self,
        admission: &Admission<'a>,
        service: &Service,
        slot: u32,
        to: &'a Arc<Node>,
    ) -> Result<AdmissionDecision, ApiError> {
        let store = admission.store;
        if service.data_node(slot) == Some(to.id) {
            return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing));
        }
        let destinations =
            MovePlanner { store, node_state: admission.node_state, volumes: admission.volume_reports };
        let plan = destinations.plan_slot_restore(service, slot, Some(to), &self.empty_volumes);
        let plan = plan.map_err(ApiError::FailedPrecondition)?;
        self.check_plan(admission, &plan, service.data.get(&slot).map_or(0, |owner| owner.epoch))?;
        let writers =
            store.tasks_of_slot(service.id, slot).filter(|it| it.is_live() && it.node == Some(plan.from));
        let stops = writers.map(|task| Action::SetDesired { task: task.id, desired: DesiredState::Shutdown });
        let restore = Action::RestoreSlot { service: service.id, slot, from: plan.from, to: to.id };
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: [restore].into_iter().chain(stops).collect(),
            claims: Claims { services: [service.id].into_iter().collect(), ..Claims::default() },
            subject: CommandSubject::Nothing,
        }))
    }

    /// Checks that the plan is still valid, and that the target node has every restored volume.
    fn check_plan(&self, admission: &Admission<'_>, plan: &RestorePlan, epoch: u64) -> Result<(), ApiError> {
        if epoch != self.epoch || plan.volumes != self.restored_volumes {
            let text = format!(
                "volume {} or its services changed during the restore; retry the restore",
                self.volume
            );
            return Err(ApiError::FailedPrecondition(text));
        }
        let (node, hostname) = (plan.to.id, &plan.to.engine.hostname);
        let is_reported = |name: &str| {
            admission.volume_reports.has_volume(node, name)
                && admission.store.volume(name).is_none_or(|it| it.nodes.contains(&node))
        };
        match self.restored_volumes.iter().find(|name| !is_reported(name)) {
            Some(name) => Err(ApiError::FailedPrecondition(format!(
                "cannot finish the restore: node {hostname} has not confirmed that it has the restored \
                 volume {name}"
            ))),
            None => Ok(()),
        }
    }
}
