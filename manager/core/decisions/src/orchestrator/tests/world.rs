//! A simulated cluster with one service: its records, nodes with agents, a simple scheduler and a clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    DataOwner, DesiredState, NodeId, Service, ServiceId, ServiceSpec, Task, TaskId, TaskState, TaskStatus,
    Timestamp, UpdateState, UpdateStatus,
};

use super::super::{
    DataLocation, DependencyWaits, GlobalSlot, GlobalSlots, NodeCondition, ObservedStatus, PrimaryState,
    ServiceInput, ServicePlan, SpareCapacity, TaskAction, TaskInput, reconcile,
};
use super::{checks, script};

/// The number of recent plans that a failed walk prints.
const MAX_RECENT_PLANS: usize = 12;
pub const START: Timestamp = Timestamp::from_micros(1_000_000_000_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimNodeState {
    Ready,
    Draining,
    Mismatch,
    Down(Timestamp),
    Gone,
    /// The node has not reported to the new leader.
    Unknown,
}

#[derive(Debug, Clone)]
pub struct Observation {
    pub status: TaskStatus,
    pub since: Timestamp,
    pub ran_since: Option<Timestamp>,
}

#[derive(Debug)]
pub struct World {
    pub now: Timestamp,
    /// The time of the last log entry. Entry times rise strictly.
    last_entry_at: Timestamp,
    pub service: Service,
    pub removed: bool,
    pub waits: DependencyWaits,
    pub tasks: BTreeMap<TaskId, Task>,
    pub labels: BTreeMap<TaskId, String>,
    /// The true task states on the nodes, whether reported or not.
    pub actual: BTreeMap<TaskId, TaskStatus>,
    pub observed: BTreeMap<TaskId, Observation>,
    pub nodes: BTreeMap<NodeId, SimNodeState>,
    pub has_capacity: bool,
    /// The images whose containers fail immediately, with their exit codes.
    pub failing_images: BTreeMap<String, i32>,
    pub missing_images: BTreeSet<String>,
    id_counter: u128,
    created_per_slot: BTreeMap<u32, usize>,
    pub next_wakeup: Option<Timestamp>,
    pub checks: checks::InvariantState,
    pub recent_plans: VecDeque<String>,
    /// The time since which each task is denied its lease, as observed by the leader.
    pub unleased: BTreeMap<TaskId, Timestamp>,
    /// The tasks whose desired state was ever `Running`.
    pub ever_started: BTreeSet<TaskId>,
}

impl World {
    pub fn new(spec: ServiceSpec, nodes: u128) -> Self {
        let spec = Arc::new(spec);
        let service = Service {
            id: ServiceId::from_u128(1),
            version: 1,
            created_at: START,
            updated_at: START,
            revision: 1,
            revisions: [(1, spec.clone())].into(),
            ports: spec.ports.clone(),
            spec,
            update: None,
            data: BTreeMap::new(),
            addresses: BTreeMap::new(),
            replica_addresses: BTreeMap::new(),
            kind: None,
            replaced_spec: None,
            overwritten_job_spec: None,
            is_unwritten: false,
            sleep_state: None,
            suspension: None,
        };
        Self {
            now: START,
            last_entry_at: START,
            service,
            removed: false,
            waits: DependencyWaits::default(),
            tasks: BTreeMap::new(),
            labels: BTreeMap::new(),
            actual: BTreeMap::new(),
            observed: BTreeMap::new(),
            nodes: (1..=nodes).map(|node| (NodeId::from_u128(node), SimNodeState::Ready)).collect(),
            has_capacity: true,
            failing_images: BTreeMap::new(),
            missing_images: BTreeSet::new(),
            id_counter: 0,
            unleased: BTreeMap::new(),
            ever_started: BTreeSet::new(),
            created_per_slot: BTreeMap::new(),
            next_wakeup: None,
            checks: checks::InvariantState::default(),
            recent_plans: VecDeque::new(),
        }
    }

    /// Applies a new spec as the API would.
    pub fn change_spec(&mut self, spec: ServiceSpec) {
        let task_changed = spec.task != self.service.spec.task
            || spec.ports != self.service.spec.ports
            || spec.is_fenced() != self.service.spec.is_fenced();
        let scaled = spec.mode != self.service.spec.mode;
        self.service.spec = Arc::new(spec);
        self.service.revision += u64::from(task_changed);
        let resumes = !task_changed && !scaled;
        let resumed = match self.service.update.as_ref().map(|update| update.state) {
            Some(UpdateState::Paused) if resumes => Some(UpdateState::Updating),
            Some(UpdateState::RollbackPaused) if resumes => Some(UpdateState::RollbackStarted),
            _ => None,
        };
        if let (Some(state), Some(update)) = (resumed, &mut self.service.update) {
            *update = UpdateStatus { state, started_at: self.now, ..update.clone() };
        }
        self.service.revisions.insert(self.service.revision, self.service.spec.clone());
        self.assign_data_owners();
    }

    /// Assigns data owners as the store does when a service starts to keep data.
    fn assign_data_owners(&mut self) {
        let mut newest: BTreeMap<u32, (Timestamp, NodeId)> = BTreeMap::new();
        for task in self.tasks.values().filter(|_| self.service.spec.keeps_data()) {
            if let Some(node) = task.node.filter(|_| !self.service.data.contains_key(&task.slot)) {
                let last = newest.entry(task.slot).or_insert((task.created_at, node));
                *last = (*last).max((task.created_at, node));
            }
        }
        let owners =
            newest.into_iter().map(|(slot, (_, node))| (slot, DataOwner { node: Some(node), epoch: 0 }));
        self.service.data.extend(owners);
    }

    pub fn roll_back_manually(&mut self, to: u64) {
        let status = UpdateStatus::new(
            UpdateState::RollbackStarted,
            self.now,
            format!("rolling back to revision {to}, as asked"),
            self.service.revision,
            self.service.revision + 1,
        );
        self.restore(to);
        self.service.update = Some(status);
    }

    fn restore(&mut self, to: u64) {
        let old = &self.service.revisions[&to];
        let spec = Arc::new(ServiceSpec { mode: self.service.spec.mode, ..(**old).clone() });
        self.service.revision += 1;
        self.service.revisions.insert(self.service.revision, spec.clone());
        self.service.spec = spec;
        self.assign_data_owners();
    }

    /// Computes and applies one plan. A second plan must be empty, unless abandoned data has a new node by now.
    pub fn decide(&mut self) -> ServicePlan {
        let plan = self.plan();
        let before = self.tasks.clone();
        let abandoned = self.service.data.values().filter(|owner| owner.node.is_none()).count();
        self.apply(&plan);
        self.record_plan(&plan);
        checks::check(&before, &plan, self);
        let again = self.plan();
        let has_news = self.service.data.values().filter(|owner| owner.node.is_none()).count() < abandoned;
        if !again.is_empty() && !has_news {
            self.apply(&again);
            panic!("planned on its own result: {:#?}", script::describe_plan(self, &again));
        }
        self.next_wakeup = again.next_wakeup;
        plan
    }

    /// Records the plan for the message of a failed walk.
    fn record_plan(&mut self, plan: &ServicePlan) {
        if plan.is_empty() {
            return;
        }
        let mut lines = vec![format!("at {}:", script::format_time(self.now))];
        lines.extend(script::describe_plan(self, plan));
        self.recent_plans.push_back(lines.join("\n  "));
        if self.recent_plans.len() > MAX_RECENT_PLANS {
            self.recent_plans.pop_front();
        }
    }

    /// Returns the slots of a global service, which are numbered like their nodes.
    fn global_slots(&self) -> GlobalSlots {
        let place = |(node, is): (&NodeId, &SimNodeState)| {
            let place = match is {
                SimNodeState::Ready => GlobalSlot::Eligible,
                SimNodeState::Down(_) | SimNodeState::Unknown => GlobalSlot::KeepOnly,
                SimNodeState::Draining | SimNodeState::Mismatch | SimNodeState::Gone => return None,
            };
            Some((node.as_u128() as u32, place))
        };
        let is_global = self.service.spec.mode.is_global();
        self.nodes.iter().filter(|_| is_global).filter_map(place).collect()
    }

    fn plan(&mut self) -> ServicePlan {
        let tasks = self.tasks.values().map(|task| TaskInput {
            is_bad: false,
            task,
            observed: self.observed.get(&task.id).map(|observed| ObservedStatus {
                crash: None,
                open_ports: None,
                client_ports: None,
                status: &observed.status,
                since: observed.since,
                ran_since: observed.ran_since,
            }),
            node: node_condition(&self.nodes, task),
            volume_location: DataLocation::None,
            unleased_since: self.unleased.get(&task.id).copied(),
            capacity: SpareCapacity::Enough,
            primary_state: PrimaryState::NotSidecar,
        });
        let (service, removed) = (&self.service, self.removed);
        let input = ServiceInput {
            spread_labels: BTreeMap::new(),
            service,
            removed,
            leader_since: START,
            tasks: tasks.collect(),
            clean_slots: &BTreeSet::new(),
            dependency_waits: self.waits.clone(),
            global_slots: self.global_slots(),
            has_sidecar_data: false,
            canary_sample: None,
            responses: None,
            trial: None,
        };
        // Scramble the IDs, so that they are unordered like random IDs.
        let id =
            |drawn: u128| TaskId::from_u128(drawn.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
        let decide = |input: &ServiceInput<'_>| {
            let mut drawn = self.id_counter;
            let plan = reconcile(input, self.now, &mut || {
                drawn += 1;
                id(drawn)
            });
            (plan, drawn)
        };
        let (plan, drawn) = decide(&input);
        let clean: BTreeSet<u32> = plan.clean_slots.iter().copied().collect();
        let (left_out, tasks) =
            input.tasks.iter().partition::<Vec<_>, _>(|task| clean.contains(&task.task.slot));
        if !left_out.is_empty() {
            let (partial, _) = decide(&ServiceInput { tasks, clean_slots: &clean, ..input });
            let expected = ServicePlan { clean_slots: Vec::new(), ..plan.clone() };
            assert_eq!(partial, expected, "without its clean slots");
        }
        self.id_counter = drawn;
        plan
    }

    fn apply(&mut self, plan: &ServicePlan) {
        if plan.is_empty() {
            return;
        }
        self.last_entry_at = self.now.max(self.last_entry_at + Duration::from_micros(1));
        if let Some(to) = plan.rollback_to {
            self.restore(to);
        }
        if let Some(update) = &plan.update {
            assert_eq!(update.to_revision, self.service.revision);
            self.service.update = Some(update.clone());
        }
        for action in &plan.actions {
            self.apply_action(action);
        }
        self.place();
    }

    fn apply_action(&mut self, action: &TaskAction) {
        if let TaskAction::Create { id, desired: DesiredState::Running, .. }
        | TaskAction::SetDesired { id, desired: DesiredState::Running } = action
        {
            self.ever_started.insert(*id);
        }
        match action {
            TaskAction::Create { id, slot, desired, not_before, restarts, revision } => {
                assert!(self.service.revisions.contains_key(revision));
                let task = Task {
                    id: *id,
                    service: self.service.id,
                    slot: *slot,
                    revision: *revision,
                    version: 0,
                    created_at: self.last_entry_at,
                    desired_since: self.last_entry_at,
                    desired: *desired,
                    node: None,
                    address: None,
                    not_before: *not_before,
                    restarts: *restarts,
                    lease_revoked: false,
                    outcome: None,
                    named_resources: [].into(),
                    networks: [].into(),
                    network_of: None,
                    inherited_ports: [].into(),
                    expected_ports: [].into(),
                    host_ports: Vec::new(),
                    hostname: None,
                };
                assert!(self.tasks.insert(*id, task).is_none(), "an id was drawn twice");
                let number = self.created_per_slot.entry(*slot).or_default();
                let letter = char::from(b'a' + u8::try_from(*number % 26).unwrap());
                let round = if *number < 26 { String::new() } else { (*number / 26).to_string() };
                *number += 1;
                self.labels.insert(*id, format!("{}.{slot}{letter}{round}", self.service.spec.name));
            }
            TaskAction::SetDesired { id, desired } => {
                let task = self.tasks.get_mut(id).expect("it exists");
                assert!(*desired > task.desired, "desired states only rise");
                task.desired = *desired;
                task.desired_since = self.last_entry_at;
            }
            TaskAction::SetUnleased { id, unleased } => {
                let task = self.tasks.get_mut(id).expect("it exists");
                assert!(task.outcome.is_none() && task.lease_revoked != *unleased, "it changes something");
                task.lease_revoked = *unleased;
                if *unleased {
                    self.unleased.insert(*id, self.last_entry_at);
                } else {
                    self.unleased.remove(id);
                }
            }
            TaskAction::Finish { id, outcome } => {
                let task = self.tasks.get_mut(id).expect("it exists");
                assert!(task.outcome.is_none() && outcome.state.is_final(), "a task ends once");
                task.outcome = Some(outcome.clone());
            }
            TaskAction::Forget { id } => {
                assert!(self.tasks.remove(id).is_some(), "it exists");
                self.observed.remove(id);
            }
        }
    }

    /// Places each waiting task on the node with the fewest tasks, then the lowest ID.
    pub fn place(&mut self) {
        let waiting: Vec<TaskId> =
            self.tasks.values().filter(|task| task.node.is_none() && task.is_live()).map(|t| t.id).collect();
        let mut waiting: Vec<_> = waiting.into_iter().map(|id| (self.tasks[&id].slot, id)).collect();
        waiting.sort_unstable();
        for (_, id) in waiting {
            let load = |node: NodeId| {
                self.tasks.values().filter(|task| task.node == Some(node) && task.is_live()).count()
            };
            let slot = self.tasks[&id].slot;
            let owner = match self.service.spec.mode.is_global() {
                true => Some(NodeId::from_u128(slot.into())),
                false => self.service.data_node(slot),
            };
            let fits = self.nodes.iter().filter(|(_, is)| self.has_capacity && **is == SimNodeState::Ready);
            let fits = fits.map(|(node, _)| *node).filter(|node| owner.is_none_or(|owner| owner == *node));
            let Some(node) = fits.min_by_key(|node| (load(*node), *node)) else { continue };
            self.tasks.get_mut(&id).expect("it waits").node = Some(node);
            if self.service.spec.keeps_data() {
                self.service.data.insert(slot, DataOwner { node: Some(node), epoch: 0 });
            }
        }
    }

    /// Sets a task's true status. The leader observes it only if the node is connected.
    pub fn report(&mut self, id: TaskId, status: TaskStatus) {
        let known = self.actual.insert(id, status);
        if let Some(before) = known {
            let after = &self.actual[&id];
            assert!(after.state >= before.state, "the world's agents break the order of states");
        }
        if self.tasks.get(&id).and_then(|task| task.node).is_some_and(|node| self.is_connected(node)) {
            self.observe(id);
        }
    }

    fn is_connected(&self, node: NodeId) -> bool {
        match self.nodes[&node] {
            SimNodeState::Ready | SimNodeState::Draining | SimNodeState::Mismatch => true,
            SimNodeState::Down(_) | SimNodeState::Gone | SimNodeState::Unknown => false,
        }
    }

    fn observe(&mut self, id: TaskId) {
        let Some(status) = self.actual.get(&id).cloned() else { return };
        if !self.tasks.contains_key(&id) {
            return;
        }
        let before = self.observed.get(&id);
        let since =
            before.filter(|observed| observed.status.state == status.state).map_or(self.now, |b| b.since);
        let running = (status.state == TaskState::Running).then_some(since);
        let ran_since = before.and_then(|observed| observed.ran_since).or(running);
        self.observed.insert(id, Observation { status, since, ran_since });
    }

    /// Changes a node's state. A node that reconnects reports all its tasks.
    pub fn set_node(&mut self, node: NodeId, is: SimNodeState) {
        self.nodes.insert(node, is);
        let node_tasks: Vec<TaskId> =
            self.tasks.values().filter(|task| task.node == Some(node)).map(|task| task.id).collect();
        for id in node_tasks {
            if is == SimNodeState::Unknown {
                self.observed.remove(&id);
            } else if self.is_connected(node) {
                self.observe(id);
            }
        }
    }

    pub fn change_leader(&mut self) {
        self.unleased.values_mut().for_each(|since| *since = self.now);
        for node in self.nodes.clone().into_keys() {
            match self.nodes[&node] {
                SimNodeState::Gone => {}
                SimNodeState::Ready
                | SimNodeState::Draining
                | SimNodeState::Mismatch
                | SimNodeState::Down(_)
                | SimNodeState::Unknown => self.set_node(node, SimNodeState::Unknown),
            }
        }
    }

    /// Moves the tasks of connected agents towards their desired states. Returns the changes in slot order.
    pub fn run_agents(&mut self) -> Vec<(TaskId, TaskState)> {
        let mut tasks: Vec<Task> = self.tasks.values().cloned().collect();
        tasks.sort_by_key(|task| (task.slot, task.created_at));
        let mut changed = Vec::new();
        for task in tasks {
            let state = self.actual.get(&task.id).map_or(TaskState::Assigned, |status| status.state);
            let is_reporting = task.node.is_some_and(|node| self.is_connected(node));
            if !is_reporting || state.is_final() || task.outcome.is_some() {
                continue;
            }
            let image = &self.service.revisions[&task.revision].task.container.image.name;
            let next = match task.desired {
                DesiredState::Ready | DesiredState::Running if self.missing_images.contains(image) => {
                    status(TaskState::Rejected, None, &format!("image {image} was not found"))
                }
                DesiredState::Ready => status(TaskState::Ready, None, ""),
                DesiredState::Running => match self.failing_images.get(image) {
                    Some(code) => status(TaskState::Failed, Some(*code), ""),
                    None => status(TaskState::Running, None, ""),
                },
                DesiredState::Shutdown | DesiredState::Remove => status(TaskState::Shutdown, None, ""),
            };
            if next.state > state {
                changed.push((task.id, next.state));
                self.report(task.id, next);
            }
        }
        changed
    }
}

pub fn status(state: TaskState, exit_code: Option<i32>, error: &str) -> TaskStatus {
    TaskStatus { error: error.to_owned(), exit_code, ..TaskStatus::new(state, Timestamp::ZERO) }
}

fn node_condition(nodes: &BTreeMap<NodeId, SimNodeState>, task: &Task) -> NodeCondition {
    match task.node.map(|node| nodes[&node]) {
        None => NodeCondition::Unplaced,
        Some(SimNodeState::Ready) => NodeCondition::Usable,
        Some(SimNodeState::Draining) => NodeCondition::Draining,
        Some(SimNodeState::Mismatch) => NodeCondition::Mismatch,
        Some(SimNodeState::Down(since)) => NodeCondition::Down { since },
        Some(SimNodeState::Gone) => NodeCondition::Gone,
        Some(SimNodeState::Unknown) => NodeCondition::Unknown,
    }
}
