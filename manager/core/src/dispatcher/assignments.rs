//! Sends each agent its assignments as versioned deltas. No assignments are cached: a delta is the set of tasks that
//! changed since the last message, read from the store when the delta is sent.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use swarm_model::{
    Assignment, AssignmentsDelta, DesiredState, ManagerMessage, MountKind, NetworkId, NodeId, PortMode,
    PortSpec, Service, ServiceId, SystemFields, TableVersion, Task, TaskId, TaskNetwork, TaskSpec,
    WaivablePorts,
};

use super::image_pulls::ImagePulls;
use super::task_specs::TaskSpecs;
use super::writable_layers::keeps_writable_layer;
use super::{DrainGates, route_backends};
use crate::interface::{Effect, SessionId};
use crate::orchestrator::is_equivalent;
use crate::store::Store;

#[derive(Debug)]
struct AgentAssignments {
    session: SessionId,
    /// The table version in the last message to this agent. `None` if the agent needs the full table.
    sent_version: Option<u64>,
    changed_tasks: BTreeSet<TaskId>,
}

#[derive(Debug)]
pub(crate) struct Assignments {
    epoch: u64,
    /// The table version in the newest message to any agent.
    last_version: u64,
    agent_tables: BTreeMap<NodeId, AgentAssignments>,
    /// The agents with unsent changes.
    dirty_nodes: BTreeSet<NodeId>,
    /// The tasks that were left out of their node's table, and are sent once they may start.
    withheld_tasks: BTreeMap<TaskId, NodeId>,
    specs: TaskSpecs,
    pub image_pulls: ImagePulls,
    /// The services that sleep while they are idle.
    pub sleeping_candidates: BTreeSet<ServiceId>,
}

impl Assignments {
    pub fn new(epoch: u64) -> Self {
        Self {
            epoch,
            last_version: 0,
            agent_tables: BTreeMap::new(),
            dirty_nodes: BTreeSet::new(),
            withheld_tasks: BTreeMap::new(),
            specs: TaskSpecs::default(),
            image_pulls: ImagePulls::default(),
            sleeping_candidates: BTreeSet::new(),
        }
    }

    pub fn open(&mut self, node: NodeId, session: SessionId) {
        self.agent_tables
            .insert(node, AgentAssignments { session, sent_version: None, changed_tasks: BTreeSet::new() });
        self.dirty_nodes.insert(node);
    }

    pub fn close(&mut self, node: NodeId) {
        self.agent_tables.remove(&node);
        self.dirty_nodes.remove(&node);
    }

    pub fn resend_all(&mut self, node: NodeId) {
        if let Some(table) = self.agent_tables.get_mut(&node) {
            table.sent_version = None;
            self.dirty_nodes.insert(node);
        }
    }

    /// Marks a task for sending, because it is new on the node or its assignment changed.
    pub fn mark_changed(&mut self, node: NodeId, task: TaskId) {
        if let Some(table) = self.agent_tables.get_mut(&node) {
            table.changed_tasks.insert(task);
            self.dirty_nodes.insert(node);
        }
    }

    /// Makes `node` pull the image of `task`, using the assignment ID `id`.
    pub fn start_pull(&mut self, task: TaskId, id: TaskId, node: NodeId) {
        self.end_pull(task);
        self.image_pulls.insert(task, id, node);
        self.mark_changed(node, id);
    }

    pub fn end_pull(&mut self, task: TaskId) {
        if let Some(pull) = self.image_pulls.remove(task) {
            self.mark_changed(pull.node, pull.id);
        }
    }

    pub fn forget_service(&mut self, service: ServiceId) {
        self.specs.forget_service(service);
    }

    /// Sends the changes, except the tasks that are withheld. Returns those that it left out.
    pub fn flush(
        &mut self,
        store: &Store,
        gates: &DrainGates,
        is_withheld: impl Fn(&Task) -> bool,
        effects: &mut Vec<Effect>,
    ) -> Vec<TaskId> {
        let is_withheld = |task: TaskId, node: NodeId| {
            store.task(task).is_some_and(|it| it.node == Some(node) && is_withheld(it))
        };
        let released = self.withheld_tasks.extract_if(.., |task, node| !is_withheld(*task, *node));
        for (task, node) in Vec::from_iter(released) {
            self.mark_changed(node, task);
        }
        let mut left_out = Vec::new();
        for node in std::mem::take(&mut self.dirty_nodes) {
            let Some(table) = self.agent_tables.get_mut(&node) else { continue };
            self.last_version += 1;
            let version = |number| TableVersion { epoch: self.epoch, number };
            let changed = std::mem::take(&mut table.changed_tasks);
            let base = table.sent_version.replace(self.last_version);
            let mut delta = AssignmentsDelta {
                base: base.map(version),
                version: version(self.last_version),
                upsert: Vec::new(),
                remove: Vec::new(),
            };
            let session = table.session;
            if base.is_some() {
                for task in changed {
                    match self
                        .build_assignment(store, gates, node, task)
                        .or_else(|| self.image_pulls.build_assignment(node, task, store))
                    {
                        Some(assignment) => delta.upsert.push(assignment),
                        None => delta.remove.push(task),
                    }
                }
            } else {
                delta.upsert.extend(self.image_pulls.assignments(node, store));
                for task in store.tasks_on_node(node) {
                    match self.build_assignment(store, gates, node, task.id) {
                        Some(assignment) => delta.upsert.push(assignment),
                        // Omitting the task would remove it too, but an explicit removal gets a status even if the
                        // agent never received the task.
                        None if task.outcome.is_none() => delta.remove.push(task.id),
                        None => {}
                    }
                }
            }
            for withheld in delta.upsert.extract_if(.., |it| is_withheld(it.task, node)) {
                self.withheld_tasks.insert(withheld.task, node);
                left_out.push(withheld.task);
            }
            effects.push(Effect::Session { session, message: ManagerMessage::Assignments(delta) });
        }
        left_out
    }

    /// Builds the assignment of a task. `None` means that the agent must stop and remove the task.
    fn build_assignment(
        &mut self,
        store: &Store,
        gates: &DrainGates,
        node: NodeId,
        task: TaskId,
    ) -> Option<Assignment> {
        let task = store.task(task).filter(|task| task.node == Some(node))?;
        let desired = desired_state_to_send(task, gates)?;
        let service = &store.service_record(task.service)?.service;
        let spec = self.specs.get(service, task.revision)?;
        let spec = store.with_fallback_files(&spec, node).map_or(spec, Arc::new);
        // A sidecar has the addresses of its primary task.
        let address_owner = task.network_of.and_then(|primary| store.task(primary)).unwrap_or(task);
        let required_ports = required_ports(store, service, task);
        let file_rollbacks = file_rollbacks(store, service, &spec);
        let last_rollback = file_rollbacks.values().map(|it| it.rollback).max().unwrap_or(0);
        // The number of a rollback is a time too.
        let last_change = service.spec.labels.live_changes().map_or(0, |_| service.updated_at.as_micros());
        Some(Assignment {
            task: task.id,
            service: service.id,
            service_name: service.spec.name.clone(),
            service_labels: service.spec.labels.clone(),
            slot: task.slot,
            desired,
            address: address_owner.address?,
            bind_paths: bind_paths(store, &spec),
            volume_epochs: volume_epochs(store, &spec).chain(slot_volume_epochs(service, task)).collect(),
            volume_sources: volume_sources(store, &spec, node),
            privileges: store.cluster().map(|cluster| cluster.privileges).unwrap_or_default(),
            spec: with_hostname(spec, task),
            ports: task_ports(service, task),
            keeps_data: service.spec.keeps_data() || service.spec.is_fenced(),
            is_fenced: service.revisions.get(&task.revision).is_some_and(|spec| spec.is_fenced()),
            named_resources: task.named_resources.clone(),
            networks: task_networks(store, address_owner),
            network_of: task.network_of,
            earlier_restarts: task.restarts,
            route_ports: route_backends::proxy_target_ports(service, task, store),
            waivable_ports: waivable_ports(store, service, task, &required_ports),
            required_ports,
            reports_listeners: store.has_undeclared_ports(service),
            expected_ports: task.expected_ports.clone(),
            keeps_files: keeps_writable_layer(store, service, task),
            can_sleep: self.sleeping_candidates.contains(&service.id)
                && is_equivalent(service, task.revision),
            is_wake: service
                .sleep_state
                .is_some_and(|it| service.updated_at < it.since && it.since <= task.created_at),
            settings_version: if service.spec.is_standalone() {
                service.version
            } else {
                last_rollback.max(last_change)
            },
            file_rollbacks,
        })
    }
}

/// Sets the slot's stable host name in the spec, where agents of every version read it.
fn with_hostname(mut spec: Arc<TaskSpec>, task: &Task) -> Arc<TaskSpec> {
    if task.hostname.is_some() && spec.container.hostname.is_none() && !spec.container.host_network {
        Arc::make_mut(&mut spec).container.hostname.clone_from(&task.hostname);
    }
    spec
}

fn required_ports(store: &Store, service: &Service, task: &Task) -> BTreeSet<u16> {
    // Require no ports while the old task runs: it still has the sidecars, and a sidecar may be the listener.
    let awaits_sidecars = || {
        let is_older = |other: &Task| other.is_live() && other.created_at < task.created_at;
        store.sidecars_of(&service.spec.name).next().is_some()
            && store.tasks_of_slot(service.id, task.slot).any(|other| is_older(other))
    };
    if !service.spec.checks_ports() || awaits_sidecars() {
        return BTreeSet::new();
    }
    let mut ports = route_backends::task_route_ports(service, task);
    if !task.inherited_ports.is_empty() {
        ports.extend(&task.inherited_ports & &store.readiness_ports(&service.spec));
    }
    ports
}

/// A route that worked is never waived, and neither is a port that serves forward authentication.
fn waivable_ports(store: &Store, service: &Service, task: &Task, required: &BTreeSet<u16>) -> WaivablePorts {
    if required.is_empty() {
        return WaivablePorts::default();
    }
    // A sidecar may be the listener for the routes of its primary service.
    let primary = service.spec.primary_service().and_then(|name| store.service_by_name(name));
    let mut routed = route_backends::task_route_ports(service, task);
    routed.extend(primary.into_iter().flat_map(|primary| primary.spec.route_ports()));
    let others = required - &store.auth_ports(&primary.map_or(service, |it| it).spec.name);
    WaivablePorts { routes: &(&others & &routed) - &task.inherited_ports, published: &others - &routed }
}

fn volume_epochs(store: &Store, spec: &TaskSpec) -> impl Iterator<Item = (String, u64)> {
    let volumes = spec.container.volumes().filter_map(|name| store.volume(name));
    let single = volumes.filter(|volume| volume.scope == swarm_model::VolumeScope::Single);
    single.map(|volume| (volume.name.clone(), volume.owner.epoch))
}

fn file_rollbacks(
    store: &Store,
    service: &Service,
    spec: &TaskSpec,
) -> BTreeMap<String, swarm_model::Delivery> {
    let order = |name: &str| {
        let volume =
            store.volume(name).filter(|it| it.host_path.is_none() && !service.spec.is_standalone())?;
        Some((name.to_owned(), volume.file_rollback.filter(|_| store.is_only_read(volume))?))
    };
    spec.container.volumes().filter_map(order).collect()
}

fn volume_sources(store: &Store, spec: &TaskSpec, node: NodeId) -> BTreeMap<String, swarm_model::HostSource> {
    let source = |name: &str| Some((name.to_owned(), store.host_source(name, node)?));
    spec.container.volumes().filter_map(source).collect()
}

/// Returns the ownership epoch of each per-slot volume by name, if the task's node owns the slot's data.
fn slot_volume_epochs(service: &swarm_model::Service, task: &Task) -> impl Iterator<Item = (String, u64)> {
    let owner = service.data.get(&task.slot).filter(|owner| owner.node == task.node);
    let names = service.spec.volumes_of_slot(task.slot);
    names.filter_map(move |name| Some((name, owner?.epoch)))
}

fn task_networks(store: &Store, task: &Task) -> BTreeMap<NetworkId, TaskNetwork> {
    let service = store.service_record(task.service).map(|record| &record.service);
    let named = service.and_then(|it| it.task_spec(task.revision)).map(|spec| &spec.container.networks);
    let aliases = |id| named?.get(&store.network(id)?.spec.name).cloned();
    let networks = task.networks.iter();
    networks
        .map(|(id, address)| {
            (*id, TaskNetwork { address: *address, aliases: aliases(*id).unwrap_or_default() })
        })
        .collect()
}

fn bind_paths(store: &Store, spec: &TaskSpec) -> Vec<String> {
    let allowed = store.cluster().map_or(&[][..], |cluster| &cluster.bind_paths);
    let has_source = |allowed: &&String| {
        spec.container.mounts.iter().any(|mount| match &mount.kind {
            MountKind::Bind { source, .. } => Path::new(source).starts_with(allowed),
            MountKind::Volume { .. }
            | MountKind::Anonymous { .. }
            | MountKind::Nfs { .. }
            | MountKind::Tmpfs { .. } => false,
        })
    };
    allowed.iter().filter(has_source).cloned().collect()
}

/// Returns the service's current routing mesh ports and the host-mode ports of the task's revision.
fn task_ports(service: &Service, task: &Task) -> Vec<PortSpec> {
    let own = service.revisions.get(&task.revision).map_or(&[][..], |spec| &spec.ports);
    let host = task.with_host_ports(own).filter(|port| port.mode == PortMode::Host);
    super::ingress_ports(service, task.revision).chain(host).collect()
}

/// Returns the desired state that is sent to the agent, or `None` to remove the task. An exited task stays on its node,
/// for its logs, until the managers forget it.
fn desired_state_to_send(task: &Task, gates: &DrainGates) -> Option<DesiredState> {
    if gates.is_held(task.id) {
        return Some(DesiredState::Running);
    }
    match (task.desired, &task.outcome) {
        (DesiredState::Remove, _) => None,
        (DesiredState::Shutdown, _) | (_, Some(_)) => Some(DesiredState::Shutdown),
        (desired @ (DesiredState::Ready | DesiredState::Running), None) => Some(desired),
    }
}
