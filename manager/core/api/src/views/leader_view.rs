//! Builds the views that operators see by combining the replicated state with the leader's observations.

mod backups;
mod node_health;
mod unregistered_volumes;
mod waiting_for_data;
mod waiting_for_nodes;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{
    DataOwner, EndpointMode, Lifecycle, Network, NetworkId, Node, NodeId, NodeRole, Service, ServiceSpec,
    StartDelays, Task, TaskState, TaskStatus, UpdateState, Volume, VolumeOperation,
};

use crate::observed::ObservedState;
use crate::observed::raft_membership::RaftStatus;
use crate::orchestrator::{StatusReason, count_completed_by_state, newest_per_slot};
use crate::placement::PlanState;
use crate::store::Store;
use crate::views::{
    Change, ClusterView, MoveView, NetworkAddress, NodeView, ObjectId, ServiceView, TaskView, VolumeCopy,
    VolumeView,
};

/// Returns those of the given addresses that belong to the networks in the spec.
fn network_addresses(
    store: &Store,
    held: &BTreeMap<NetworkId, Ipv4Addr>,
    spec: &ServiceSpec,
) -> Vec<NetworkAddress> {
    let address = |network: &Arc<Network>| {
        let (name, address) = (network.spec.name.clone(), *held.get(&network.id)?);
        Some(NetworkAddress { network: network.id, name, address })
    };
    store.networks_of(spec).filter_map(address).collect()
}

/// The store together with the state that only the leader holds.
pub struct LeaderView<'a> {
    pub store: &'a Store,
    pub observed: &'a ObservedState,
    pub plan_state: &'a PlanState,
    pub raft_status: &'a RaftStatus,
    pub node: NodeId,
    pub raft_id: u64,
}

impl LeaderView<'_> {
    /// Returns the current view of an object, or `None` if it no longer exists.
    pub fn object_view(&self, object: &ObjectId) -> Option<Change> {
        Some(match object {
            ObjectId::Node(id) => Change::Node(self.node(self.store.node(*id)?)),
            ObjectId::Service(id) => Change::Service(self.service(self.store.service(*id)?)),
            ObjectId::Task(id) => Change::Task(Box::new(self.task(self.store.task(*id)?))),
            ObjectId::Image(name) => Change::Image(self.store.image(name)?.clone()),
        })
    }

    pub fn cluster(&self) -> Option<ClusterView> {
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let managers = self.store.managers().filter(|node| node.spec.role == NodeRole::Manager).count();
        Some(ClusterView {
            cluster: self.store.cluster()?.clone(),
            managers: count(managers),
            nodes: count(self.store.nodes().len()),
            services: count(self.store.services().count()),
            tasks: count(self.store.task_count()),
            leader: Some(self.node),
            term: self.observed.term,
            applied_index: self.store.applied_index(),
            rotation: self.root_rotation_progress(),
            unencrypted_nodes: self.unencrypted_nodes(),
        })
    }

    pub fn node(&self, node: &Arc<Node>) -> NodeView {
        let (reserved_resources, mut tasks) = self.plan_state.reserved_on_node(node.id);
        if self.store.is_limited() {
            let unfinished = self.store.tasks_on_node(node.id).filter(|task| task.outcome.is_none());
            tasks = u32::try_from(unfinished.count()).unwrap_or(u32::MAX);
        }
        NodeView {
            node: node.clone(),
            state: self.observed.fleet.state(node.id),
            message: self.observed.explain_state(node.id),
            health: self.node_health(node.id),
            away_since: self.observed.fleet.away_since(node.id),
            state_since: self.observed.fleet.state_since(node.id),
            reserved_resources,
            generic_reserved: self.plan_state.reserved_generic_resources(node.id),
            tasks,
            is_leader: node.id == self.node,
            manager_status: self.raft_status.manager_status(node.raft_id, node.spec.role, self.raft_id),
        }
    }

    pub fn lifecycle(&self, service: &Service) -> Lifecycle {
        let mut reasons = self.plan_state.status_reasons(service.id).iter();
        let delays = StartDelays {
            is_volume_moving: self
                .store
                .single_node_volumes(&service.spec)
                .any(|volume| volume.is_in_transit()),
            awaits_dependency: reasons.any(|it| matches!(it, StatusReason::WaitsForDependency { .. })),
        };
        Lifecycle::of(service, delays)
    }

    pub fn service(&self, service: &Arc<Service>) -> ServiceView {
        ServiceView {
            service: service.clone(),
            lifecycle: self.lifecycle(service),
            running_tasks: self.running_count(service),
            desired: self.plan_state.desired_slots(service, self.store, self.observed),
            completed_slots: service.spec.mode.is_job().then(|| self.completed_slot_count(service)),
            smaller_run_slots: self.smaller_run_slots(service),
            status_reasons: self.plan_state.status_reasons(service.id).to_vec(),
            colocation_reason: self.colocation_reason(service).unwrap_or_default(),
            data_owners: self.data_owners(service),
            warnings: Vec::new(),
            addresses: match service.spec.endpoint_mode {
                EndpointMode::Vip => network_addresses(self.store, &service.addresses, &service.spec),
                EndpointMode::Dnsrr => Vec::new(),
            },
        }
    }

    /// Omits standby tasks, and includes an update's tasks that wait only for undeclared ports: a script may wait for
    /// this count before it runs the migration that they need.
    fn running_count(&self, service: &Service) -> u32 {
        let Self { observed, store, .. } = self;
        let standby =
            observed.releases.standby_tasks(service.id).filter(|it| observed.serving.is_running(*it));
        let running = observed.serving.running_count(service.id).saturating_sub(standby.map(|_| 1).sum());
        let state = service.update.as_ref().map(|it| it.state);
        if !matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted)) {
            return running;
        }
        let waiting = store.tasks_of_service(service.id).filter(|task| {
            task.is_live()
                && !task.expected_ports.is_empty()
                && observed.tasks.get(task.id).is_some_and(|it| it.status.awaits_expected_ports())
                && !store.tasks_of_slot(service.id, task.slot).any(|it| observed.serving.is_running(it.id))
        });
        running + waiting.map(|_| 1).sum::<u32>()
    }

    /// Counts a job's completed replicas, including exits that agents have reported but that are not committed yet.
    pub fn completed_slot_count(&self, service: &Service) -> u32 {
        let state = |task: &Task| match &task.outcome {
            Some(outcome) => Some(outcome.state),
            None => self.observed.tasks.state(task.id),
        };
        count_completed_by_state(service, self.store.tasks_of_service(service.id).map(|task| &**task), state)
    }

    fn smaller_run_slots(&self, service: &Service) -> Option<u32> {
        service.spec.schedule.as_ref()?;
        service.update.as_ref()?.completed_at?;
        let completed = self.completed_slot_count(service);
        let started = newest_per_slot(self.store.tasks_of_service(service.id).map(|task| &**task)).len();
        ((1..service.spec.mode.slot_count()?).contains(&completed) && started == completed as usize)
            .then_some(completed)
    }

    fn data_owners(&self, service: &Service) -> BTreeMap<u32, DataOwner> {
        match self.store.single_node_volumes(&service.spec).next() {
            Some(_) if self.store.fallback_home(&service.spec).is_some() => BTreeMap::new(),
            Some(volume) => (1..=service.replicas()).map(|slot| (slot, volume.owner)).collect(),
            None if service.spec.keeps_data() => service.data.clone(),
            None => BTreeMap::new(),
        }
    }

    fn colocation_reason(&self, service: &Service) -> Option<String> {
        let volume =
            self.store.single_node_volumes(&service.spec).next().filter(|_| service.replicas() > 1)?;
        if self.store.has_failed_over(&service.spec) {
            return None;
        }
        let node = volume.owner.node.and_then(|node| self.store.node(node));
        let location = node.map_or("one node", |node| &node.engine.hostname);
        let name = &volume.name;
        Some(format!(
            "all tasks run on {location} because they share volume {name}, which exists only on that node"
        ))
    }

    pub fn volume(&self, volume: &Arc<Volume>) -> VolumeView {
        let copy = |node: &NodeId| VolumeCopy {
            node: *node,
            hostname: self.hostname(*node),
            state: self.observed.fleet.state(*node),
            size: self.observed.volumes.size(*node, &volume.name),
        };
        let users = |store: &Store| store.volume_users(&volume.name).into_iter().map(str::to_owned).collect();
        VolumeView {
            services: self.store.user_names(users),
            unfinished_restore: self
                .store
                .mixed_hold(&volume.name)
                .filter(|it| it.operation == VolumeOperation::Restore)
                .map(|it| it.id.clone()),
            copies: volume.nodes.iter().map(copy).collect(),
            active_move: volume.moving.as_ref().map(|moving| MoveView {
                hostname: self.hostname(moving.to),
                progress: self.move_progress(volume),
                waits_for_deletion: volume.stale_copies.contains(&moving.to),
            }),
            warm_copies: self.warm_copies(volume),
            warm_copy_problem: self
                .observed
                .volumes
                .placement_errors
                .get(&volume.name)
                .cloned()
                .unwrap_or_default(),
            failed_over_from: volume
                .failover
                .and_then(|it| Some(self.hostname(it.from?)))
                .unwrap_or_default(),
            is_unregistered: false,
            slot: None,
            newer_copy_host: self
                .observed
                .volumes
                .node_with_newer_copy(volume)
                .map(|it| self.hostname(it))
                .unwrap_or_default(),
            volume: volume.clone(),
        }
    }

    /// Returns the node's host name, or an empty string if the node has left the cluster.
    pub fn hostname(&self, node: NodeId) -> String {
        self.store.node(node).map(|node| node.engine.hostname.clone()).unwrap_or_default()
    }

    pub fn task(&self, task: &Arc<Task>) -> TaskView {
        let record = self.store.service_record(task.service);
        let hostname =
            task.node.and_then(|node| self.store.node(node)).map_or("", |node| &node.engine.hostname);
        TaskView {
            status: self.with_status_reason(task, self.task_status(task)),
            service_name: record.map_or("", |record| &record.service.spec.name).into(),
            node_hostname: hostname.into(),
            spec: record.and_then(|record| record.service.revisions.get(&task.revision)).cloned(),
            networks: record.map_or_else(Vec::new, |record| {
                let spec = record.service.revisions.get(&task.revision).unwrap_or(&record.service.spec);
                network_addresses(self.store, &task.networks, spec)
            }),
            task: task.clone(),
        }
    }

    /// Whether the task's agent reports it as running.
    pub fn is_running(&self, task: &Task) -> bool {
        let observed = self.observed.tasks.get(task.id);
        task.outcome.is_none() && observed.is_some_and(|it| it.status.state == TaskState::Running)
    }

    /// If `task` is its slot's newest, appends why the slot is stalled to the task's error or status message.
    fn with_status_reason(&self, task: &Task, mut status: TaskStatus) -> TaskStatus {
        let mut reasons = self.plan_state.status_reasons(task.service).iter();
        let Some(reason) = reasons.find(|reason| reason.slot() == Some(task.slot)) else { return status };
        let of_slot = self.store.tasks_of_slot(task.service, task.slot);
        if of_slot.max_by_key(|task| (task.created_at, task.id)).is_some_and(|newest| newest.id != task.id) {
            return status;
        }
        // The agent has reported the exit code, but the task's outcome is not committed yet.
        if let Some(code) = status.exit_code.filter(|code| *code != 0 && status.error.is_empty()) {
            status.error = format!("exit code {code}");
        }
        let text = if status.state.is_final() { &mut status.error } else { &mut status.message };
        if !text.is_empty() {
            text.push_str("; ");
        }
        text.push_str(&reason.text());
        status
    }

    fn task_status(&self, task: &Task) -> TaskStatus {
        if let Some(outcome) = &task.outcome {
            return TaskStatus {
                error: outcome.reason.clone(),
                exit_code: outcome.exit_code,
                oom_killed: outcome.oom_killed,
                is_unstartable: outcome.is_unstartable,
                restarts: outcome.restarts,
                ..TaskStatus::new(outcome.state, outcome.at)
            };
        }
        let held = self.data_wait_reason(task);
        if task.node.is_none() {
            let reason = held.or_else(|| self.plan_state.unplaced_reason(task, self.store));
            let message = reason.unwrap_or_default().to_string();
            return TaskStatus { message, ..TaskStatus::new(TaskState::Pending, task.created_at) };
        }
        let observed = self.observed.tasks.get(task.id).map(|observed| observed.status.clone());
        let newest = observed.unwrap_or_else(|| TaskStatus::new(TaskState::Assigned, task.created_at));
        let about_data = || self.move_message(task).or_else(|| self.failover_message(task));
        let ejection = || self.observed.ejections.evidence(task).next().map(|it| format!("ejected: {it}"));
        let idle = || {
            let is_idle = task.is_live() && self.observed.releases.is_idle(task);
            is_idle.then(|| "gets no traffic while the release is judged by its requests".to_owned())
        };
        let held = held.map(|reason| reason.to_string());
        match held
            .or_else(|| about_data().or_else(ejection).or_else(idle).filter(|_| newest.message.is_empty()))
        {
            Some(message) => TaskStatus { message, ..newest },
            None => newest,
        }
    }
}
