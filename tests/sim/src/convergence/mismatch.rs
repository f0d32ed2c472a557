//! Finds the differences between the specs and the real state of the managers and hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::Arc;

use swarm_model::{
    Assignment, Availability, DataOwner, DesiredState, GenericDemand, Node, PortMode, Protocol, Resources,
    Service, ServiceSpec, Task, TaskState,
};

use super::{MAX_RESTART_DELAY, is_updating};
use crate::world::World;

impl World {
    /// Describes the first difference between the cluster and its desired state, if there is one.
    pub(super) fn find_mismatch(&self) -> Option<String> {
        let leader = self.leader();
        if leader.is_none_or(|leader| self.applied_index(leader) != Some(self.committed.applied)) {
            return Some("there is no leader that knows everything".to_owned());
        }
        let services = self.committed.services.values();
        let of_services = services.filter_map(|service| self.service_mismatch(service)).next();
        of_services.or_else(|| self.membership_mismatch()).or_else(|| {
            (0..self.hosts.len()).find_map(|host| {
                self.unexpected_container(host)
                    .or_else(|| self.mesh_mismatch(host))
                    .or_else(|| self.networks_mismatch(host))
                    .or_else(|| self.outdated_secret(host))
            })
        })
    }

    fn applied_index(&self, manager: usize) -> Option<u64> {
        self.managers[manager].process.as_ref().map(|process| process.core.applied_state().applied_index())
    }

    fn service_mismatch(&self, service: &Service) -> Option<String> {
        let name = &service.spec.name;
        let tasks =
            || self.committed.tasks.values().filter(|task| task.service == service.id && task.is_live());
        let slots: BTreeSet<u32> = tasks().map(|task| task.slot).collect();
        if service.spec.mode.is_global() {
            let expected = self.committed.nodes.values().filter(|node| self.needs_global_task(service, node));
            if let Some(node) = expected.into_iter().find(|node| !slots.contains(&node.index.into())) {
                return Some(format!("{name} has no task on {}", node.engine.hostname));
            }
        } else if slots.len() != service.replicas() as usize {
            // The slot numbers that remain after a scale-down depend on where the tasks were.
            return Some(format!("{name} has the slots {slots:?}, {} wanted", service.replicas()));
        }
        for slot in slots {
            let mut of_slot: Vec<_> = tasks().filter(|task| task.slot == slot).collect();
            of_slot.sort_by_key(|task| task.created_at);
            let newest = of_slot.last()?;
            if of_slot.iter().any(|task| self.is_task_running(task) && !self.committed.has_lost_primary(task))
                && of_slot.len() == 1
            {
                continue;
            }
            if self.is_backing_off(newest) || self.is_slot_node_absent(service, slot) {
                continue;
            }
            // The update reaches this slot after it has finished the earlier slots.
            if is_updating(service)
                && of_slot.len() <= 2
                && of_slot.iter().any(|task| self.is_task_running(task))
            {
                continue;
            }
            // A start-first update found no capacity for its new task next to the running task.
            let others_run =
                of_slot.iter().filter(|task| task.id != newest.id).all(|task| self.is_task_running(task));
            if newest.node.is_none() && others_run && of_slot.len() <= 2 {
                if let Some(node) =
                    self.committed.nodes.values().find(|node| self.fits_on_node(service, newest, node))
                {
                    return Some(format!("{name}.{slot} waits, but fits on {}", node.engine.hostname));
                }
                continue;
            }
            // Lists all unfinished tasks, because the slot may be waiting for a task that is no longer live.
            let open = self.committed.slot_tasks(service.id, slot).filter(|task| task.outcome.is_none());
            return Some(format!(
                "{name}.{slot} does not run: {}",
                self.describe_tasks(&open.collect::<Vec<_>>())
            ));
        }
        None
    }

    pub(super) fn describe_tasks(&self, tasks: &[&Arc<Task>]) -> String {
        let describe = |task: &&Arc<Task>| {
            format!(
                "{} revision {} desired {} unleased {} seen {:?} on {:?} outcome {:?}",
                task.id,
                task.revision,
                task.desired,
                task.lease_revoked,
                self.checks.leader_view.state(task.id),
                task.node,
                task.outcome.as_ref().map(|outcome| outcome.state),
            )
        };
        tasks.iter().map(describe).collect::<Vec<_>>().join("; ")
    }

    /// Whether the task is desired running, is reported as running, and has a running container.
    pub fn is_task_running(&self, task: &Task) -> bool {
        let host = self.hosts.iter().find(|host| Some(host.node) == task.node);
        let container = host.and_then(|host| host.runtime.containers.get(&task.id));
        task.desired == DesiredState::Running
            && self.checks.leader_view.state(task.id) == Some(TaskState::Running)
            && container.is_some_and(|container| container.is_running())
    }

    /// Whether a global service should have a task on the node.
    fn needs_global_task(&self, service: &Service, node: &Node) -> bool {
        let placement = &service.spec.task.placement;
        !self.is_slot_node_absent(service, node.index.into())
            && node.spec.availability == Availability::Active
            && placement.constraints.iter().all(|constraint| constraint.matches(node))
    }

    /// Whether the slot is a global service's and its node has no agent, e.g. because it left but is still listed.
    fn is_slot_node_absent(&self, service: &Service, slot: u32) -> bool {
        let has_agent =
            |node: &Node| self.hosts.iter().any(|host| host.node == node.id && host.agent.is_some());
        let node = self.committed.nodes.values().find(|node| u32::from(node.index) == slot);
        service.spec.mode.is_global() && !node.is_some_and(|node| has_agent(node))
    }

    /// Whether the task is in a restart backoff, which may outlast the convergence timeout. A delay of hours, caused by
    /// a clock that was ahead, does not count.
    fn is_backing_off(&self, task: &Task) -> bool {
        task.desired == DesiredState::Ready
            && task.not_before.is_some_and(|at| at > self.now && at < self.now + MAX_RESTART_DELAY)
    }

    /// Whether the task would fit on the node. This is a slow reference implementation, independent of the scheduler.
    pub(super) fn fits_on_node(&self, service: &Service, task: &Task, node: &Node) -> bool {
        let Some(spec) = self.committed.spec_of(task) else { return false };
        let on_node = || self.committed.unfinished_tasks().filter(|other| other.node == Some(node.id));
        let host_up =
            self.hosts.iter().any(|host| host.node == node.id && host.is_powered_on && !host.is_removed);
        let reserved = on_node()
            .filter_map(|other| self.committed.spec_of(other))
            .fold(Resources::default(), |sum, spec| sum.saturating_add(spec.task.reservations));
        let taken: Vec<u16> = on_node()
            .filter_map(|other| self.committed.spec_of(other))
            .flat_map(|it| host_ports(it))
            .collect();
        let has_left = |(kind, GenericDemand(need)): (&String, &GenericDemand)| {
            let others = on_node().filter_map(|other| self.committed.spec_of(other));
            let taken: u64 =
                others.filter_map(|it| it.task.container.generic_resources.get(kind)).map(|it| it.0).sum();
            node.engine.generic_resources.get(kind).is_some_and(|supply| taken + need <= supply.amount())
        };
        let placement = &spec.task.placement;
        let is_abandoned = |owner: &DataOwner| owner.node.is_none();
        let volumes = || self.committed.single_volumes(&spec.task);
        let has_data = if volumes().next().is_some() {
            volumes().all(|volume| is_abandoned(&volume.owner) || volume.owner.node == Some(node.id))
        } else {
            service.data_node(task.slot).is_none_or(|owner| owner == node.id)
        };
        let replicas_on_node =
            on_node().filter(|other| other.service == service.id && other.is_live()).count();
        let is_bound = service.spec.mode.is_global() && u32::from(node.index) != task.slot;
        // A sidecar runs next to the primary task with the same slot number, regardless of other tasks on the node.
        let is_primary = |other: &&Arc<Task>| {
            let service = self.committed.spec_of(other).map(|it| it.name.as_str());
            service == spec.primary_service() && other.slot == task.slot && self.is_task_running(other)
        };
        host_up
            && !is_bound
            && (spec.primary_service().is_none() || on_node().any(|other| is_primary(&other)))
            && self
                .committed
                .networks_of(spec)
                .all(|network| self.used_addresses(network.id) < network.address_capacity())
            && has_data
            && node.spec.availability == Availability::Active
            && placement.constraints.iter().all(|constraint| constraint.matches(node))
            && reserved.saturating_add(spec.task.reservations).fits_in(node.engine.resources)
            && host_ports(spec).iter().all(|port| !taken.contains(port))
            && spec.task.container.generic_resources.iter().all(has_left)
            && placement.max_replicas_per_node.is_none_or(|max_count| replicas_on_node < max_count as usize)
    }

    /// Describes a container or task record that the host should not have, if there is one.
    fn unexpected_container(&self, host: usize) -> Option<String> {
        let it = &self.hosts[host];
        let drained = self
            .committed
            .nodes
            .get(&it.node)
            .is_some_and(|node| node.spec.availability == Availability::Drain);
        for container in it.runtime.running() {
            let id = container.assignment.task;
            let task = self.committed.tasks.get(&id);
            if !task.is_some_and(|task| task.is_live() && task.node == Some(it.node)) {
                return Some(format!("host {host} runs task {id}, which nobody wants"));
            }
            // A task that fits on no other node stays on the drained node.
            if drained && !task.is_some_and(|task| self.fits_nowhere_else(task)) {
                return Some(format!("host {host} is drained and runs task {id}"));
            }
        }
        let known = |id| self.committed.tasks.get(id).is_some_and(|task| task.node == Some(it.node));
        let stray = it.runtime.containers.keys().find(|id| !known(id));
        let stray = stray.map(|id| format!("host {host} keeps a container of task {id}, which is forgotten"));
        stray.or_else(|| self.forgotten_record(host))
    }

    fn forgotten_record(&self, host: usize) -> Option<String> {
        // An agent pulls the image of an unplaced replacement under a task ID of its own.
        let is_pull = |it: &Assignment| {
            it.desired == DesiredState::Ready
                && self
                    .committed
                    .slot_tasks(it.service, it.slot)
                    .any(|task| task.is_live() && task.node.is_none())
        };
        let mut records = self.hosts[host]
            .runtime
            .records()
            .filter(|it| !is_pull(&it.assignment))
            .map(|it| it.assignment.task);
        let forgotten = records.find(|id| !self.committed.tasks.contains_key(id));
        forgotten.map(|id| format!("host {host} keeps the record of task {id}, which is forgotten"))
    }

    fn fits_nowhere_else(&self, task: &Task) -> bool {
        let Some(service) = self.committed.services.get(&task.service) else { return false };
        let nodes = &self.committed.nodes;
        !nodes.values().any(|node| Some(node.id) != task.node && self.fits_on_node(service, task, node))
    }

    /// Describes a container whose secrets differ from the managers' versions, if there is one.
    fn outdated_secret(&self, host: usize) -> Option<String> {
        let mut running = self.hosts[host].runtime.running();
        running.find_map(|container| {
            let Assignment { task, spec, .. } = &*container.assignment;
            let expected = spec.container.files.iter().map(|usage| {
                let secret = self.committed.secrets.get(&usage.file.name)?;
                secret.resolve_version(usage.file.version).map(|(_, version)| &version.content)
            });
            let has = container.files.iter().map(|file| Some(&file.content));
            (!has.eq(expected)).then(|| format!("host {host}: task {task} has an old secret"))
        })
    }

    /// Describes the mismatch if the host's published ports do not lead to exactly the running tasks.
    fn mesh_mismatch(&self, host: usize) -> Option<String> {
        if self.hosts[host].is_removed || self.hosts[host].agent.is_none() {
            return None;
        }
        let mut expected: BTreeMap<(Protocol, u16), BTreeSet<SocketAddrV4>> = BTreeMap::new();
        for service in self.committed.services.values() {
            for port in service.ports.iter().filter(|port| port.mode == PortMode::Ingress) {
                let tasks = self
                    .committed
                    .tasks
                    .values()
                    .filter(|task| task.service == service.id && self.is_task_running(task));
                let backends =
                    tasks.filter_map(|task| Some(SocketAddrV4::new(task.address?, port.backend_port())));
                expected.insert((port.protocol, port.published?), backends.collect());
            }
        }
        let mesh = &self.hosts[host].runtime.mesh;
        let programmed: BTreeMap<_, BTreeSet<SocketAddrV4>> =
            mesh.ports.iter().map(|(port, backends)| (*port, backends.iter().copied().collect())).collect();
        (programmed != expected)
            .then(|| format!("host {host} has the mesh {programmed:?} instead of {expected:?}"))
    }
}

fn host_ports(spec: &ServiceSpec) -> Vec<u16> {
    let host = spec.ports.iter().filter(|port| port.mode == PortMode::Host);
    host.filter_map(|port| port.published).collect()
}
