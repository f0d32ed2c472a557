//! The simulated cluster and its queue of future events. Nothing sleeps or runs concurrently. Events are ordered by
//! time, then by sequence number, so the same seed gives the same run.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use swarm_agent_core as agent;
use swarm_manager_core::interface::{Event, RequestId};
use swarm_model::{MoveKey, TaskId, Timestamp};

use super::checks::{Checks, CommittedState};
use super::generator::Generator;
use super::host::Host;
use super::leases::LeaseRequest;
use super::manager::Manager;
use super::mutation::{Mutation, Mutator};
use super::network::Network;
use super::operator::Operator;
use super::rng::{RngStreams, SimRng};
use super::scenario::Scenario;
use super::streams::SessionStream;
use super::trace::Trace;
use super::{Violation, specs};
use crate::memory_reports::MemoryReports;
use crate::workload::Workload;

#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "most events are for managers, so a box would only add allocations"
)]
pub enum SimEvent {
    /// The event is dropped if the manager's process has changed.
    ManagerEvent {
        manager: usize,
        incarnation: u32,
        event: Event,
    },
    ManagerBatch {
        manager: usize,
        incarnation: u32,
    },
    DiskDone {
        manager: usize,
        incarnation: u32,
        ready: u64,
    },
    CheckpointDone {
        manager: usize,
        incarnation: u32,
        index: u64,
    },
    StartManager {
        manager: usize,
    },
    DeliverToManager {
        stream: u64,
    },
    DeliverToAgent {
        stream: u64,
    },
    /// An agent probes the hosts of these nodes, or its probes have timed out.
    ProbeHosts {
        host: usize,
        stream: u64,
        nodes: Vec<swarm_model::NodeId>,
        timed_out: bool,
    },
    /// An agent's connection attempt succeeds or fails.
    ConnectFinished {
        host: usize,
        incarnation: u32,
        session: agent::SessionId,
        address: String,
    },
    HostEvent {
        host: usize,
        incarnation: u32,
        event: agent::Event,
    },
    HostBatch {
        host: usize,
        incarnation: u32,
    },
    StartAgent {
        host: usize,
    },
    ContainerExits {
        host: usize,
        boot: u32,
        task: TaskId,
        exit: agent::Exit,
    },
    /// The next round of a volume transfer.
    CopyRound {
        host: usize,
        incarnation: u32,
        key: MoveKey,
    },
    /// A possible fault at a host or the leader during a volume move.
    DisturbMove {
        volume: String,
    },
    RenewLeases {
        host: usize,
    },
    LeaseExpires {
        host: usize,
        boot: u32,
        task: TaskId,
    },
    Generate(Box<Generator>),
    WorkloadTick,
    ReportMemory,
    DeliverRequest {
        manager: usize,
        id: RequestId,
    },
    EndFault(Repair),
    PollMembership,
    SwitchOff {
        host: usize,
        boot: u32,
    },
    SwitchOn {
        host: usize,
        boot: u32,
    },
}

/// The repair of a temporary fault.
#[derive(Debug, Clone, Copy)]
pub enum Repair {
    Link { from: usize, to: usize },
    Network,
    Raft,
    DiskSpace { manager: usize },
    HostDiskSpace { host: usize },
    HungOperations { host: usize },
}

pub struct World {
    pub seed: u64,
    pub scenario: Scenario,
    pub start: Timestamp,
    pub now: Timestamp,
    /// One entry per host, also for hosts that run no manager.
    pub managers: Vec<Manager>,
    pub hosts: Vec<Host>,
    pub network: Network,
    pub streams: BTreeMap<u64, SessionStream>,
    pub next_stream: u64,
    /// The events are boxed, because a B-tree moves its entries.
    queue: BTreeMap<(Timestamp, u64), Box<SimEvent>>,
    event_count: u64,
    pub rngs: RngStreams,
    pub lease_requests: BTreeMap<RequestId, LeaseRequest>,
    pub operator: Operator,
    pub workload: Workload,
    pub memory: MemoryReports,
    pub dns_records: std::collections::BTreeSet<std::net::IpAddr>,
    /// Whether faults are injected and the random operator acts.
    pub faults_enabled: bool,
    /// For each term, the index and incarnation of the manager that reported itself as leader.
    pub leaders: BTreeMap<u64, (usize, u32)>,
    pub committed: Rc<CommittedState>,
    pub checks: Checks,
    pub mutator: Mutator,
    pub trace: Trace,
    pub violation: Option<Violation>,
    /// The number of nodes that ever joined or requested to join.
    pub nodes_joined: usize,
    pub entries_written: u64,
}

impl World {
    pub fn new(seed: u64, mutation: Option<Mutation>, verbose: bool) -> Self {
        Self::with_scenario(seed, Scenario::new(seed), mutation, verbose)
    }

    pub fn with_scenario(seed: u64, scenario: Scenario, mutation: Option<Mutation>, verbose: bool) -> Self {
        let start = Timestamp::from_micros(1_700_000_000_000_000);
        let hosts = scenario.managers + scenario.workers;
        Self {
            seed,
            start,
            now: start,
            managers: (0..hosts).map(Manager::new).collect(),
            hosts: (0..hosts).map(|host| Host::new(host, seed)).collect(),
            network: Network::new(seed),
            streams: BTreeMap::new(),
            next_stream: 0,
            queue: BTreeMap::new(),
            event_count: 0,
            rngs: RngStreams::new(seed),
            lease_requests: BTreeMap::new(),
            operator: Operator::default(),
            workload: Workload::new(seed),
            memory: MemoryReports::new(seed),
            dns_records: [].into(),
            faults_enabled: false,
            leaders: BTreeMap::new(),
            committed: Rc::default(),
            checks: Checks::default(),
            mutator: Mutator::new(mutation, SimRng::new(seed, "mutation")),
            trace: Trace::new(verbose),
            violation: None,
            nodes_joined: hosts,
            entries_written: 0,
            scenario,
        }
    }

    pub fn log(&mut self, line: &str) {
        self.trace.log(self.now.since(self.start), line);
    }

    /// Records a violation. Only the first violation of a run is kept.
    pub fn fail_check(&mut self, check: &'static str, text: String) {
        if self.violation.is_none() {
            self.log(&format!("VIOLATION of {check}: {text}"));
            self.violation = Some(Violation { check, text });
        }
    }

    pub fn schedule(&mut self, after: Duration, event: SimEvent) {
        self.schedule_at(self.now + after, event);
    }

    pub fn schedule_at(&mut self, at: Timestamp, event: SimEvent) {
        self.event_count += 1;
        self.queue.insert((at.max(self.now), self.event_count), Box::new(event));
    }

    /// Returns the number of events that were ever scheduled.
    pub fn event_count(&self) -> u64 {
        self.event_count
    }

    /// Returns the running manager that is the leader of the highest term.
    pub fn leader(&self) -> Option<usize> {
        let leads = |index: &usize| {
            self.managers[*index].leader_term.filter(|_| self.managers[*index].process.is_some())
        };
        let leaders = (0..self.managers.len()).filter_map(|index| Some((leads(&index)?, index)));
        leaders.max().map(|(_, index)| index)
    }

    pub fn manager_by_raft_id(&self, raft_id: u64) -> Option<usize> {
        self.managers.iter().position(|manager| manager.is_member && manager.raft_id == raft_id)
    }

    pub fn manager_at(&self, address: &str) -> Option<usize> {
        specs::host_at(address).filter(|host| self.managers.get(*host).is_some_and(|it| it.process.is_some()))
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(event) = self.next_event(end) {
            self.handle_event(event);
        }
        self.now = self.now.max(end);
    }

    /// Runs until `condition` is true. Returns `false` on a timeout or a violation.
    pub fn run_until(&mut self, limit: Duration, mut condition: impl FnMut(&mut Self) -> bool) -> bool {
        let end = self.now + limit;
        while self.violation.is_none() {
            if condition(self) {
                return true;
            }
            if self.now >= end {
                return false;
            }
            self.run_for(Duration::from_millis(20));
        }
        false
    }

    /// Advances to the next event and returns it. Returns `None` after a violation or if no event is due by `end`.
    pub fn next_event(&mut self, end: Timestamp) -> Option<SimEvent> {
        let first = self.queue.first_entry().filter(|it| self.violation.is_none() && it.key().0 <= end)?;
        let ((at, number), event) = first.remove_entry();
        self.now = self.now.max(at);
        self.trace.hash_event(at, number);
        Some(*event)
    }

    pub fn handle_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::ManagerEvent { manager, incarnation, event } => {
                self.notify_manager(manager, incarnation, event)
            }
            SimEvent::ManagerBatch { manager, incarnation } => self.run_manager_batch(manager, incarnation),
            SimEvent::DiskDone { manager, incarnation, ready } => {
                self.finish_disk_write(manager, incarnation, ready)
            }
            SimEvent::CheckpointDone { manager, incarnation, index } => {
                self.finish_checkpoint(manager, incarnation, index)
            }
            SimEvent::StartManager { manager } => self.start_manager(manager),
            SimEvent::DeliverToManager { stream } => self.deliver_to_manager(stream),
            SimEvent::DeliverToAgent { stream } => self.deliver_to_agent(stream),
            SimEvent::ConnectFinished { host, incarnation, session, address } => {
                self.finish_connect(host, incarnation, session, &address);
            }
            SimEvent::HostEvent { host, incarnation, event } => self.notify_agent(host, incarnation, event),
            SimEvent::ProbeHosts { host, stream, nodes, timed_out } => {
                self.probe_for_leader(host, stream, nodes, timed_out)
            }
            SimEvent::HostBatch { host, incarnation } => self.run_agent_batch(host, incarnation),
            SimEvent::StartAgent { host } => self.start_agent(host),
            SimEvent::ContainerExits { host, boot, task, exit } => {
                self.exit_container(host, boot, task, exit);
            }
            SimEvent::CopyRound { host, incarnation, key } => self.run_copy_round(host, incarnation, key),
            SimEvent::DisturbMove { volume } => self.disturb_move(&volume),
            SimEvent::RenewLeases { host } => self.renew_leases(host),
            SimEvent::LeaseExpires { host, boot, task } => self.expire_lease(host, boot, task),
            SimEvent::Generate(generator) => self.run_generator(generator),
            SimEvent::DeliverRequest { manager, id } => self.deliver_request(manager, id),
            SimEvent::WorkloadTick => self.tick_workload(),
            SimEvent::ReportMemory => self.report_memory(),
            SimEvent::EndFault(repair) => self.repair_fault(repair),
            SimEvent::PollMembership if self.workload.is_recovered => {}
            SimEvent::PollMembership => self.poll_membership(),
            SimEvent::SwitchOff { host, boot } => self.switch_off(host, boot),
            SimEvent::SwitchOn { host, boot } => self.switch_on(host, boot),
        }
    }
}
