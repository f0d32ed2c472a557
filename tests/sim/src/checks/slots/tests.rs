//! Tests of the slot check, on a fault-free cluster with one stop-first task.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::CreateService;
use swarm_model::{Constraint, NodeId, NodeState, TaskId, TaskState};

use super::*;
use crate::checks::CommittedState;
use crate::scenario::Scenario;
use crate::specs;
use crate::world::World;

/// The limit for each wait, in simulated time.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts one manager and three workers. Also returns the task of `web.1`, which runs on a worker.
fn start_cluster() -> (World, Task) {
    let drawn = Scenario::new(1);
    let scenario =
        Scenario { managers: 1, workers: 3, max_skew_micros: 0, max_drift_ppm: 0, node_loss: None, ..drawn };
    let mut world = World::with_scenario(1, scenario, None, false);
    world.form_cluster();
    let mut spec = specs::plain_spec("web", 1);
    spec.update.order = Some(UpdateOrder::StopFirst);
    spec.task.placement.constraints = vec![Constraint::parse("node.role==worker").unwrap()];
    world.send_command(CreateService { spec: Arc::new(spec), request_id: None });
    let runs = |world: &mut World| {
        let mut tasks = world.committed.tasks.keys();
        tasks.any(|task| world.checks.leader_view.state(*task) == Some(TaskState::Running))
    };
    assert!(world.run_until(WAIT_TIMEOUT, runs), "{:?}", world.violation);
    let task = Task::clone(world.committed.tasks.values().next().unwrap());
    (world, task)
}

fn wait_for(world: &mut World, node: NodeId, state: NodeState) {
    let reached = world.run_until(WAIT_TIMEOUT, |world| world.checks.leader_view.node(node) == Some(state));
    assert!(reached, "the node is not {state:?}: {:?}", world.violation);
}

fn host_of(world: &World, node: NodeId) -> usize {
    world.hosts.iter().position(|host| host.node == node).unwrap()
}

/// The task's node goes down and returns while the manager's disk stalls, so no commit sees the node down. Returns
/// just before the replacement is committed.
fn outage_between_commits() -> World {
    let (mut world, task) = start_cluster();
    let node = task.node.unwrap();
    let (host, applied, disk_free_at) =
        (host_of(&world, node), world.committed.applied, world.now + 3 * WAIT_TIMEOUT);
    world.managers[0].disk_free_at = disk_free_at;
    world.power_off(host);
    wait_for(&mut world, node, NodeState::Down);
    world.power_on(host);
    wait_for(&mut world, node, NodeState::Ready);
    world.run_for(disk_free_at.since(world.now));
    assert_eq!(world.committed.applied, applied);
    world
}

/// Runs in steps shorter than a disk write, until two tasks are desired running.
fn commit_replacement(world: &mut World) {
    for _ in 0..1_000 {
        world.run_for(Duration::from_micros(50));
        if world.committed.tasks.values().filter(|task| should_run(task)).count() == 2 {
            return;
        }
    }
    panic!("no replacement joined the task: {:?}", world.violation);
}

#[test]
fn an_outage_between_two_commits_allows_a_replacement() {
    let mut world = outage_between_commits();
    commit_replacement(&mut world);
    assert_eq!(world.violation, None);
}

#[test]
fn the_same_replacement_is_a_violation_if_proposed_without_the_outage() {
    let mut world = outage_between_commits();
    let pending: Vec<u64> = (1..=10).map(|offset| world.committed.applied + offset).collect();
    world.record_proposals(0, &pending);
    commit_replacement(&mut world);
    assert_eq!(world.violation.map(|violation| violation.check), Some("slots"));
}

/// A synthetic log entry that adds a second task with the desired state running to the slot.
struct SecondTaskEntry {
    world: World,
    before: CommittedState,
    first: Task,
    second: Task,
}

impl SecondTaskEntry {
    fn new() -> Self {
        let (world, first) = start_cluster();
        let mut workers = world.hosts[1..].iter().map(|host| Some(host.node));
        let node = workers.find(|node| *node != first.node).unwrap();
        let second =
            Task { id: TaskId::from_u128(2), node, version: world.committed.applied + 1, ..first.clone() };
        Self { before: CommittedState::clone(&world.committed), world, first, second }
    }

    fn change_service(&mut self, change: impl FnOnce(&mut Service)) {
        change(Arc::make_mut(self.before.services.get_mut(&self.first.service).unwrap()));
    }

    fn drain(&mut self, node: Option<NodeId>) {
        Arc::make_mut(self.before.nodes.get_mut(&node.unwrap()).unwrap()).spec.availability =
            Availability::Drain;
    }

    fn add_existing_task(&mut self, task: Task) {
        self.before.tasks.insert(task.id, Arc::new(task));
    }

    fn is_allowed(&self) -> bool {
        self.is_allowed_when(|_| {})
    }

    /// Whether the check accepts the entry if the entry also makes `change`.
    fn is_allowed_when(&self, change: impl FnOnce(&mut CommittedState)) -> bool {
        let mut proposals = Proposals::default();
        proposals.record(
            &[self.second.version],
            &Rc::new(self.before.clone()),
            &self.world.checks.leader_view,
        );
        let mut after = self.before.clone();
        change(&mut after);
        after.tasks.insert(self.second.id, Arc::new(self.second.clone()));
        let step =
            Transition { before: &self.before, after: &after, hosts: &self.world.hosts, now: self.world.now };
        check(&step, &proposals).is_empty()
    }
}

#[test]
fn a_second_task_needs_a_reason() {
    let mut entry = SecondTaskEntry::new();
    assert!(!entry.is_allowed());
    entry.drain(entry.first.node);
    assert!(entry.is_allowed());
}

#[test]
fn a_third_task_is_never_allowed() {
    let mut entry = SecondTaskEntry::new();
    entry.drain(entry.first.node);
    entry.add_existing_task(Task { id: TaskId::from_u128(3), ..entry.first.clone() });
    assert!(!entry.is_allowed());
}

#[test]
fn a_task_without_a_node_is_no_reason() {
    let mut entry = SecondTaskEntry::new();
    entry.second.node = None;
    assert!(!entry.is_allowed());
}

#[test]
fn a_past_task_on_a_down_node_is_no_reason() {
    let mut entry = SecondTaskEntry::new();
    let is_free = |node: &NodeId| ![entry.first.node, entry.second.node].contains(&Some(*node));
    let node = entry.world.hosts[1..].iter().map(|host| host.node).find(is_free).unwrap();
    entry.world.power_off(host_of(&entry.world, node));
    wait_for(&mut entry.world, node, NodeState::Down);
    let past = Task { id: TaskId::from_u128(3), node: Some(node), ..entry.first.clone() };
    entry.add_existing_task(Task { desired: DesiredState::Shutdown, ..past });
    assert!(!entry.is_allowed());
    entry.add_existing_task(Task { node: Some(node), ..entry.first.clone() });
    assert!(entry.is_allowed());
}

#[test]
fn only_the_order_in_force_is_a_reason() {
    let mut entry = SecondTaskEntry::new();
    entry.change_service(|service| {
        let mut old = ServiceSpec::clone(&service.spec);
        old.update.order = Some(UpdateOrder::StartFirst);
        service.revisions.insert(0, Arc::new(old));
        Arc::make_mut(&mut service.spec).rollback.order = Some(UpdateOrder::StartFirst);
    });
    assert!(!entry.is_allowed());
    entry.change_service(|service| service.spec = Arc::clone(&service.revisions[&0]));
    assert!(entry.is_allowed());
}

#[test]
fn data_on_the_node_of_both_tasks_is_no_reason() {
    let mut entry = SecondTaskEntry::new();
    entry.change_service(|service| {
        Arc::make_mut(&mut service.spec).on_node_loss = Some(swarm_model::OnNodeLoss::Wait);
    });
    entry.second.node = entry.first.node;
    assert!(!entry.is_allowed());
}

#[test]
fn replacing_the_second_task_also_needs_a_reason() {
    let mut entry = SecondTaskEntry::new();
    let replaced = TaskId::from_u128(3);
    entry.add_existing_task(Task { id: replaced, ..entry.second.clone() });
    assert!(!entry.is_allowed_when(|after| drop(after.tasks.remove(&replaced))));
}

#[test]
fn start_first_is_no_reason_for_a_service_with_data() {
    let mut entry = SecondTaskEntry::new();
    entry.change_service(|service| {
        let spec = Arc::make_mut(&mut service.spec);
        spec.update.order = Some(UpdateOrder::StartFirst);
        spec.on_node_loss = Some(swarm_model::OnNodeLoss::Wait);
    });
    assert!(!entry.is_allowed());
}

#[test]
fn only_a_wanted_task_away_from_its_data_is_a_reason() {
    let mut entry = SecondTaskEntry::new();
    let (home, elsewhere) = (entry.second.node, entry.first.node);
    entry.change_service(|service| {
        Arc::make_mut(&mut service.spec).on_node_loss = Some(swarm_model::OnNodeLoss::Wait);
        service.data.insert(1, swarm_model::DataOwner { node: home, epoch: 1 });
    });
    assert!(entry.is_allowed());
    entry.add_existing_task(Task { node: home, ..entry.first.clone() });
    let past = Task { id: TaskId::from_u128(3), node: elsewhere, ..entry.first.clone() };
    entry.add_existing_task(Task { desired: DesiredState::Shutdown, ..past });
    assert!(!entry.is_allowed());
}
