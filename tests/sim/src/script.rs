//! Lets a test script the simulated world. The event loop, managers, disks, network and invariants are those of the
//! seeded runs, but there are no random faults, and the agents are models that a test can inspect and control.

mod agent;
mod api;
mod hosts;
mod proxy;
pub mod specs;
mod task;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::ManagerCore;
use swarm_manager_core::api::AdmitNode;
use swarm_manager_core::background::{Work, WorkId, WorkResult};
use swarm_manager_core::interface::{Event, RecoveredState};
use swarm_manager_core::recovery::{SalvagedState, SoleManager};
use swarm_model::{Node, NodeState, Principal, Timestamp};

use crate::disk::Disk;
use crate::host::Host;
use crate::manager::Manager;
use crate::rng::SimRng;
use crate::scenario::Scenario;
use crate::world::{SimEvent, World};

pub use crate::checks::LeaderView;
pub use agent::Agent;
pub use proxy::Clients;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A world under the control of a test. Its methods panic if an invariant is violated.
pub struct TestWorld {
    sim: World,
    /// The agents, by host.
    pub agents: Vec<Agent>,
    /// The caller of API requests.
    pub caller: Principal,
    /// The manager that exchanges no Raft messages with the others.
    partitioned: Option<usize>,
    rng: SimRng,
}

impl TestWorld {
    fn new(seed: u64) -> Self {
        let sim = World::with_scenario(seed, Scenario::scripted(), None, false);
        let rng = SimRng::new(seed, "script");
        Self { sim, agents: Vec::new(), caller: Principal::Manager, partitioned: None, rng }
    }

    /// Creates one manager that starts from `disk`, and no agents.
    pub fn with_disk(seed: u64, disk: RecoveredState) -> Self {
        let mut world = Self::new(seed);
        world.add_hosts_up_to(0);
        world.sim.managers[0].disk = Disk::with_content(disk);
        world.start(0);
        world
    }

    /// Starts the managers of a real cluster from their `disks`, and an agent for each of `nodes`. The managers' nodes
    /// must come first.
    pub fn with_recorded_cluster(disks: &[RecoveredState], nodes: &[Arc<Node>]) -> Self {
        let mut world = Self::new(1);
        world.sim.now =
            disks.iter().filter_map(RecoveredState::latest_timestamp).max().expect("a log has an entry");
        world.add_hosts_up_to(nodes.len() - 1);
        for ((manager, node), disk) in world.sim.managers.iter_mut().zip(nodes).zip(disks) {
            (manager.node, manager.raft_id) = (node.id, node.raft_id.expect("the node is a manager"));
            manager.disk = Disk::with_content(disk.clone());
        }
        (0..disks.len()).for_each(|manager| world.start(manager));
        nodes
            .iter()
            .enumerate()
            .for_each(|(host, node)| world.start_agent(host, node.id, node.engine.clone()));
        world
    }

    /// Creates a cluster through the API. The first `managers` hosts run a manager, and the first `agents` an agent.
    pub fn with_agents(seed: u64, managers: usize, agents: usize) -> Self {
        let mut world = Self::new(seed);
        (0..managers).for_each(|host| world.start(host));
        let create = crate::specs::create_cluster(specs::new_node(0, true));
        world.command(Box::new(create)).expect("the cluster is created");
        for host in 1..managers {
            world.command(AdmitNode(specs::new_node(host, true))).expect("the manager is admitted");
        }
        world.run_until("all managers vote", |world| world.voter_count() == managers);
        (0..agents).for_each(|host| world.join(host));
        world.run_until("all nodes are ready", |world| {
            world.nodes().iter().filter(|view| view.state == NodeState::Ready).count() == agents
        });
        world
    }

    fn add_hosts_up_to(&mut self, last: usize) {
        for host in self.sim.hosts.len()..=last {
            self.sim.hosts.push(Host::new(host, self.sim.seed));
            self.sim.managers.push(Manager::new(host));
        }
    }

    pub fn seed(&self) -> u64 {
        self.sim.seed
    }

    pub fn now(&self) -> Timestamp {
        self.sim.now
    }

    pub fn random(&mut self, range: Range<u64>) -> u64 {
        self.rng.in_range(range)
    }

    pub fn entries_written(&self) -> u64 {
        self.sim.entries_written
    }

    /// Returns the state that a watcher of the current leader has.
    pub fn published(&self) -> &LeaderView {
        &self.sim.checks.leader_view
    }

    /// Returns the most recent events and the current state of the cluster, for failure messages.
    pub fn history(&self) -> String {
        let lines = self.sim.trace.last_lines().into_iter().chain(self.published().describe());
        lines.collect::<Vec<_>>().join("\n")
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.now() + time;
        while let Some(event) = self.sim.next_event(end) {
            match event {
                SimEvent::DeliverToAgent { stream } => self.deliver_to_agent(stream),
                SimEvent::HostBatch { host, .. } => self.step_agent(host),
                event => self.sim.handle_event(event),
            }
        }
        if let Some(violation) = &self.sim.violation {
            panic!("seed {}: {violation:?}\n{}", self.seed(), self.history());
        }
        self.sim.now = end;
    }

    /// Runs until `holds` returns true, and returns the elapsed time. Panics after one simulated minute.
    pub fn run_until(&mut self, description: &str, mut holds: impl FnMut(&mut Self) -> bool) -> Duration {
        let start = self.now();
        while !holds(self) {
            let has_time = self.now().since(start) < WAIT_TIMEOUT;
            assert!(
                has_time,
                "seed {}: timed out waiting until {description}\n{}",
                self.seed(),
                self.history()
            );
            self.run_for(POLL_INTERVAL);
        }
        self.now().since(start)
    }

    /// Starts the host's manager, unless it is running. Its disk is empty at the first start.
    pub fn start(&mut self, manager: usize) {
        self.add_hosts_up_to(manager);
        self.sim.managers[manager].is_member = true;
        self.sim.start_manager(manager);
    }

    /// Kills the manager, whose unsynced writes may be lost. The host's agent keeps running.
    pub fn crash(&mut self, manager: usize) {
        self.sim.crash_manager(manager);
    }

    /// Restarts the only manager from a recovery of its own state.
    pub fn recover(&mut self) {
        self.crash(0);
        let salvaged = SalvagedState::from_disk(&self.disk(0)).expect("the state is readable");
        let survivor = SoleManager::Existing(self.sim.managers[0].node);
        let new = salvaged.force_new_cluster(&survivor, self.now()).expect("the node is a manager");
        self.sim.managers[0].disk = Disk::with_content(RecoveredState {
            checkpoint: Some(new.state),
            hard_state: Some(new.hard_state),
            entries: Vec::new(),
        });
        self.start(0);
    }

    /// Makes the manager transfer leadership, as it does before a graceful shutdown.
    pub fn step_down(&mut self, manager: usize) {
        self.sim.notify_manager_at_once(manager, Event::StepDown);
    }

    /// Takes a step of a restore that the leader has ordered, and returns it with the leader's index.
    pub fn take_restore_work(&mut self) -> Option<(usize, WorkId, Arc<Work>)> {
        let (manager, incarnation, id, work) = self.sim.workload.restore_work.pop()?;
        (self.leader() == Some(manager) && self.sim.managers[manager].incarnation == incarnation)
            .then_some((manager, id, work))
    }

    pub fn finish_work(&mut self, manager: usize, id: WorkId, result: WorkResult) {
        self.sim.notify_manager_at_once(manager, Event::WorkFinished { id, result });
    }

    /// Simulates SIGSTOP, and SIGCONT after `time`.
    pub fn pause(&mut self, manager: usize, time: Duration) {
        self.sim.managers[manager].paused_until = self.now() + time;
    }

    /// Drops the Raft messages to the manager.
    pub fn drop_inbound(&mut self, manager: usize) {
        (0..self.sim.hosts.len()).for_each(|peer| self.sim.network.block_raft(peer, manager));
    }

    /// Drops the Raft messages to and from the manager.
    pub fn partition(&mut self, manager: usize) {
        self.drop_inbound(manager);
        (0..self.sim.hosts.len()).for_each(|peer| self.sim.network.block_raft(manager, peer));
        self.partitioned = Some(manager);
    }

    pub fn repair_network(&mut self) {
        self.sim.network.unblock_raft();
        self.partitioned = None;
    }

    /// Returns the leader of the highest term, unless it is partitioned.
    pub fn leader(&self) -> Option<usize> {
        self.sim.leader().filter(|leader| Some(*leader) != self.partitioned)
    }

    /// Waits until a manager other than `old` leads, and returns the elapsed time.
    pub fn wait_new_leader(&mut self, old: usize) -> Duration {
        self.run_until("another manager leads", |world| world.leader().is_some_and(|it| it != old))
    }

    /// Kills the leader and returns its index.
    pub fn crash_leader(&mut self) -> usize {
        let leader = self.leader().expect("the cluster has a leader");
        self.crash(leader);
        leader
    }

    /// Kills the leader, and restarts it once another manager leads.
    pub fn change_leader(&mut self) {
        let old = self.crash_leader();
        self.wait_new_leader(old);
        self.start(old);
    }

    pub fn core(&mut self, manager: usize) -> &mut ManagerCore {
        &mut self.sim.managers[manager].process.as_mut().expect("the manager is running").core
    }

    /// Returns the state that the manager would read at a restart.
    pub fn disk(&mut self, manager: usize) -> RecoveredState {
        self.sim.managers[manager].disk.recover().expect("the disk is intact")
    }

    /// Lets the followers catch up, then checks that managers at the same log index have equal stores.
    pub fn assert_stores_converge(&mut self) {
        self.run_for(Duration::from_secs(2));
        for (index, manager) in self.sim.managers.iter().enumerate() {
            let Some(process) = &manager.process else { continue };
            assert_eq!(self.sim.checks.compare_stores(index, &process.core), None, "seed {}", self.sim.seed);
        }
    }
}
