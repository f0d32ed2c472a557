//! Checks the operations of agents. An agent starts only tasks that were placed on its node, and never stops a healthy
//! task that should run. No two containers of a host have the same address or port.

use swarm_agent_core::Operation;
use swarm_model::{Assignment, DesiredState, PortMode, PortSpec, ShutdownNotice, TaskId};

use crate::world::World;

impl World {
    pub fn check_operation(&mut self, host: usize, operation: &Operation) {
        if let Operation::Start(assignment, _) = operation
            && !self.is_stale_restart(host, assignment.task)
            && let Some(text) =
                self.check_data(host, assignment).or_else(|| self.check_writers(host, assignment))
        {
            return self.fail_check("data", text);
        }
        let violation = match operation {
            Operation::Start(assignment, _) => {
                self.unjustified_start(host, assignment).or_else(|| self.endpoint_conflict(host, assignment))
            }
            Operation::Stop(assignment) => self.unjustified_stop(host, assignment.task),
            Operation::Kill(task) | Operation::Remove(task) | Operation::DiscardFiles(task) => {
                self.unjustified_stop(host, *task)
            }
            Operation::OpenNetwork(_)
            | Operation::ProgramMesh(_)
            | Operation::ProgramNetworks(_)
            | Operation::ProbeHosts { .. }
            | Operation::ServeRoutes(_)
            | Operation::PublishDownBackends(_)
            | Operation::PollDownBackends(_)
            | Operation::SetHealthPort(_)
            | Operation::Prepare(_)
            | Operation::KeepFiles(_)
            | Operation::InheritFiles { .. }
            | Operation::RemoveFilesWith { .. }
            | Operation::CancelPrepare(_)
            | Operation::SetPorts(_)
            | Operation::ApplySettings(_)
            | Operation::Unpause(_)
            | Operation::Probe { .. }
            | Operation::FindListeners { .. }
            | Operation::CancelProbe { .. }
            | Operation::Adopt(_)
            | Operation::RefreshFiles { .. }
            | Operation::ReceiveVolume { .. }
            | Operation::SendVolume { .. }
            | Operation::HoldCopy { .. }
            | Operation::PullImages(_)
            | Operation::HoldTrash(_)
            | Operation::RecordSuccessors(_)
            | Operation::ResetConnections(_)
            | Operation::RefreshCopy { .. }
            | Operation::FailOver(_)
            | Operation::DropCopy(_)
            | Operation::FinishSending(_)
            | Operation::CancelMove(_)
            | Operation::DeleteVolume { .. }
            | Operation::CollectGarbage { .. } => None,
        };
        if let Some(text) = violation {
            self.fail_check("acts", text);
        }
    }

    /// Whether a container restarts in place on a host that has not yet learned that the task lost its data. That is no
    /// worse than a container that keeps running there.
    fn is_stale_restart(&self, host: usize, task: TaskId) -> bool {
        let has_data =
            self.committed.tasks.get(&task).filter(|it| it.is_live() && !it.lease_revoked).is_some_and(
                |task| {
                    let service = self.committed.services.get(&task.service);
                    service.is_some_and(|service| !self.committed.lacks_data(service, task, task.node))
                },
            );
        self.hosts[host].runtime.containers.contains_key(&task) && !has_data
    }

    fn unjustified_start(&self, host: usize, assignment: &Assignment) -> Option<String> {
        let task = assignment.task;
        let node = self.hosts[host].node;
        let Some((placed, desired)) = self.checks.placed_tasks.get(&task) else {
            return Some(format!("host {host} starts task {task}, which nobody decided"));
        };
        if *placed != node {
            return Some(format!("host {host} starts task {task}, which is placed on node {placed}"));
        }
        if *desired < DesiredState::Running {
            return Some(format!("host {host} starts task {task} before it is to run"));
        }
        let decided = self.committed.tasks.get(&task)?;
        if assignment.network_of.is_some() {
            // A sidecar uses the addresses of its primary task.
            return None;
        }
        let networks = assignment.networks.iter().map(|(network, place)| (network, &place.address));
        (decided.address != Some(assignment.address) || !decided.networks.iter().eq(networks))
            .then(|| format!("host {host} starts task {task} with another address than its own"))
    }

    /// Returns a violation if a healthy container that should run is stopped or removed.
    fn unjustified_stop(&self, host: usize, task: TaskId) -> Option<String> {
        let runs = self.hosts[host].runtime.containers.get(&task).is_some_and(|it| it.is_running());
        let decided = self.committed.tasks.get(&task)?;
        let wanted = decided.is_live() && decided.node == Some(self.hosts[host].node);
        // Before a host shuts down, its agent stops the tasks that could not be moved in time.
        let shutdown = self.hosts[host].agent.as_ref().and_then(|agent| agent.core.pending_shutdown());
        let shuts_down =
            shutdown.is_some_and(|it| it.is_stopping_tasks && it.notice == ShutdownNotice::Shutdown);
        let is_unhealthy = self.hosts[host].runtime.unhealthy.contains(&task);
        let follows_primary = self.hosts[host].runtime.has_lost_network(task);
        (runs && wanted && !shuts_down && !is_unhealthy && !follows_primary)
            .then(|| format!("host {host} stops task {task}, which is to run"))
    }

    fn endpoint_conflict(&self, host: usize, assignment: &Assignment) -> Option<String> {
        let own_ports = host_ports(&assignment.ports);
        self.hosts[host].runtime.running().find_map(|container| {
            let other = &container.assignment;
            let have_own_networks = other.network_of.is_none() && assignment.network_of.is_none();
            if have_own_networks && other.address == assignment.address {
                return Some(format!(
                    "{} is in use on host {host} when {} starts",
                    other.address, assignment.task
                ));
            }
            let port = host_ports(&other.ports).into_iter().find(|port| own_ports.contains(port))?;
            Some(format!("port {port:?} is in use on host {host} when {} starts", assignment.task))
        })
    }
}

fn host_ports(ports: &[PortSpec]) -> Vec<(swarm_model::Protocol, Option<u16>)> {
    let host = ports.iter().filter(|port| port.mode == PortMode::Host);
    host.map(|port| (port.protocol, port.published)).collect()
}
