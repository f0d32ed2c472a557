//! `service relocate`: starts a slot's task on another node without its data, if the data's node cannot run it.

use std::collections::BTreeSet;

use swarm_model::{Availability, DesiredState, NodeId, NodeState, Service, TaskId};

use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::store::{Action, VolumeLocation};
use crate::views::{ApiError, ServiceView, lookup};

/// Abandons the data that these slots have on nodes where their tasks cannot run, so that the tasks start elsewhere.
#[derive(Debug, Clone)]
pub struct RelocateService {
    pub service: String,
    pub slots: Vec<u32>,
}

impl Command for RelocateService {
    type Response = ServiceView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let service = lookup::service(admission.store, &self.service)?;
        let name = &service.spec.name;
        if service.spec.mode.is_global() {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot relocate service {name:?}: it is a global service, so each task stays on \
                 its node"
            )));
        }
        let volumes = admission.store.volume_location(&service.spec);
        let sidecars = admission.store.sidecars_of(name);
        if let Some(sidecar) =
            sidecars.map(|it| &it.spec).find(|it| it.keeps_data() && !service.spec.keeps_data())
        {
            return Err(ApiError::FailedPrecondition(format!(
                "service {name:?} runs on the node that has the data of its sidecar {sidecar}; \
                 relocate the sidecar instead: swarmctl service relocate {sidecar}",
                sidecar = sidecar.name
            )));
        }
        if volumes == VolumeLocation::Anywhere && !service.spec.keeps_data() {
            return Err(ApiError::FailedPrecondition(format!(
                "service {name:?} has no persistent data, so its tasks are rescheduled \
                 automatically; to replace them now: swarmctl service update --force {name}"
            )));
        }
        let mut actions = Vec::with_capacity(self.slots.len());
        let mut left_behind = BTreeSet::new();
        for slot in self.slots.iter().collect::<BTreeSet<_>>() {
            let Some(from) = admission.store.data_node(service, service.revision, *slot) else {
                return Err(ApiError::FailedPrecondition(format!(
                    "{name}.{slot} has no data on any node, so there is nothing to relocate"
                )));
            };
            admission.check_data_unavailable(service, *slot, from)?;
            actions.push(Action::AbandonData { service: service.id, slot: *slot, from });
            // If the node returned before the replacements run, its tasks would continue with abandoned data. Tasks on
            // a ready node keep running until they are replaced.
            if (admission.node_state)(from) != NodeState::Ready {
                left_behind.extend(admission.tasks_with_data(service, *slot, from));
            }
        }
        let companions = if actions.is_empty() { Vec::new() } else { admission.group_companions(service) };
        for (other, from) in &companions {
            actions.push(Action::AbandonData { service: other.id, slot: 1, from: *from });
            if (admission.node_state)(*from) != NodeState::Ready {
                left_behind.extend(admission.tasks_with_data(other, 1, *from));
            }
        }
        let stop = |task| Action::SetDesired { task, desired: DesiredState::Shutdown };
        actions.extend(left_behind.into_iter().map(stop));
        // Other services that mount the same single-node volumes are relocated too, so the write claims them.
        let mut volumes = admission.store.linked_volumes(&service.spec);
        volumes.extend(companions.iter().flat_map(|(it, _)| admission.store.linked_volumes(&it.spec)));
        let sharing = volumes.iter().flat_map(|volume| admission.store.services_mounting(volume));
        let services = sharing.map(|service| service.id).chain([service.id]).collect();
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions,
            claims: Claims { services, ..Claims::default() },
            subject: CommandSubject::Service(service.id),
        }))
    }
}

impl<'a> Admission<'a> {
    /// Returns services that between them mount the other volumes of the service's warm group, with the group's node.
    /// A service that can still use its data stays.
    fn group_companions(&self, service: &'a Service) -> Vec<(&'a Service, NodeId)> {
        let store = self.store;
        let Some((from, group)) = store.copy_group_of(service).and_then(|it| Some((it.owner()?, it))) else {
            return Vec::new();
        };
        let mut left: BTreeSet<&str> = group.volumes().map(|it| it.name.as_str()).collect();
        let mut abandons =
            |it: &&Service| it.spec.task.container.volumes().filter(|name| left.remove(*name)).count() > 0;
        abandons(&service);
        group
            .services(store)
            .filter(|it| self.check_data_unavailable(it, 1, from).is_ok())
            .filter(abandons)
            .map(|it| (it, from))
            .collect()
    }

    /// Returns the node's tasks that write to the slot's data, or to volumes that are abandoned with it.
    fn tasks_with_data(&self, service: &Service, slot: u32, from: NodeId) -> Vec<TaskId> {
        let owned = self.store.single_node_volumes(&service.spec).filter(|it| it.owner.node == Some(from));
        let volumes = owned.map(|volume| &*volume.name).collect();
        let slot_tasks = self.store.tasks_of_slot(service.id, slot);
        let slot_tasks = slot_tasks.filter(|task| task.node == Some(from) && task.is_live());
        slot_tasks.chain(self.store.writers_on(from, volumes)).map(|task| task.id).collect()
    }

    fn check_data_unavailable(&self, service: &Service, slot: u32, node: NodeId) -> Result<(), ApiError> {
        let Some(node) = self.store.node(node) else { return Ok(()) };
        let (name, hostname) = (&service.spec.name, self.store.node_argument(node));
        let fits = service.spec.task.placement.constraints.iter().all(|constraint| constraint.matches(node));
        let is_paused = node.spec.availability == Availability::Pause;
        let mut node_tasks =
            self.store.tasks_of_slot(service.id, slot).filter(|task| task.node == Some(node.id));
        let is_running = is_paused && node_tasks.any(|task| task.is_live());
        if (is_paused && !is_running) || node.spec.availability == Availability::Drain || !fits {
            return Ok(());
        }
        match (self.node_state)(node.id) {
            NodeState::Down => Ok(()),
            NodeState::Unknown => Err(ApiError::FailedPrecondition(format!(
                "cannot relocate {name}.{slot} yet: it is not known whether node {hostname}, which has \
                 its data, is up or down; retry shortly"
            ))),
            NodeState::Ready => Err(ApiError::FailedPrecondition(format!(
                "cannot relocate {name}.{slot}: node {hostname}, which has its data, is up; to \
                 abandon that data anyway, first run: swarmctl node update --availability drain \
                 {hostname}"
            ))),
        }
    }
}
