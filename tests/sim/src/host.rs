//! Simulated hosts. Each runs an agent process with the real agent core, on top of a fake container runtime.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;
use std::time::Duration;

use swarm_agent_core as agent;
use swarm_agent_core::{AgentCore, Exit, Parallelism, RecoveredState};
use swarm_model::{AgentMessage, EngineDescription, HostProbe, MoveKey, NodeId, TaskId, Timestamp};

use super::clock::Clock;
use super::disk::Disk;
use super::leases::PendingStart;
use super::mutation::Mutation;
use super::rng::SimRng;
use super::runtime::{Deferred, FakeRuntime};
use super::specs;
use super::streams::ToManager;
use super::volume_moves::Transfer;
use super::world::{SimEvent, World};

const BATCH_WINDOW: Duration = Duration::from_micros(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Host {
    pub node: NodeId,
    /// The machine's real properties.
    pub engine: EngineDescription,
    /// The tasks that were on the node when its resources last shrank.
    pub tasks_before_shrink: BTreeSet<TaskId>,
    pub runtime: FakeRuntime,
    pub agent: Option<Box<AgentProcess>>,
    /// Changes whenever the agent process starts or exits, so that events for an earlier process are dropped.
    pub incarnation: u32,
    pub boot: u32,
    pub paused_until: Timestamp,
    pub isolated_until: Timestamp,
    /// Whether the host was ever off, shutting down or disconnected from another host.
    pub was_disrupted: bool,
    pub is_powered_on: bool,
    pub is_removed: bool,
    /// Whether the disk is unusable and the node has not been removed from the cluster yet.
    pub is_lost: bool,
    /// The end of a planned restart. The agent does not start before this time.
    pub away_until: Timestamp,
    /// Whether the agent has sent its final message and the host is about to power off.
    pub is_shutting_down: bool,
    /// Whether the node left the cluster by itself but is still in the node list.
    pub has_left: bool,
    pub rejoins_as_manager: bool,
    /// How far the host's clock is ahead.
    pub clock_error_micros: i64,
    pub operations_hang: bool,
    pub is_disk_dead: bool,
    tasks_before_reboot: BTreeSet<TaskId>,
    next_batch_at: Option<Timestamp>,
}

/// The in-memory state of an agent process.
#[derive(Debug)]
pub struct AgentProcess {
    pub core: AgentCore,
    pub clock: Clock,
    inbox: VecDeque<agent::Event>,
    /// The key of the current session stream in `World::streams`.
    pub stream: Option<u64>,
    /// The volumes that were last reported to the manager.
    pub reported_volumes: Option<Vec<String>>,
    /// The volume moves and warm copies in progress.
    pub transfers: BTreeMap<MoveKey, Transfer>,
    /// The tasks that wait for their first lease.
    pub pending_starts: BTreeMap<TaskId, PendingStart>,
    pub hung_operations: Vec<agent::Operation>,
}

impl Host {
    pub fn new(host: usize, seed: u64) -> Self {
        Self {
            node: specs::node_id(host),
            engine: specs::engine(host),
            tasks_before_shrink: BTreeSet::new(),
            runtime: FakeRuntime::new(SimRng::new(seed, &format!("runtime {host}"))),
            agent: None,
            incarnation: 0,
            boot: 0,
            paused_until: Timestamp::ZERO,
            isolated_until: Timestamp::ZERO,
            was_disrupted: false,
            is_powered_on: true,
            is_removed: false,
            is_lost: false,
            away_until: Timestamp::ZERO,
            is_shutting_down: false,
            has_left: false,
            rejoins_as_manager: false,
            clock_error_micros: 0,
            operations_hang: false,
            is_disk_dead: false,
            tasks_before_reboot: BTreeSet::new(),
            next_batch_at: None,
        }
    }
}

impl World {
    pub fn start_agent(&mut self, host: usize) {
        let drift = self.random_drift();
        let jitter_seed = self.rngs.get("agent cores").in_range(0..u64::MAX);
        // The manager addresses that the operator passes on a join. Afterwards the agent uses its stored list.
        let there = self.committed.nodes.values().filter_map(|node| node.manager_address.clone());
        let first = (0..self.scenario.managers).map(specs::address);
        let managers = if self.committed.nodes.is_empty() { first.collect() } else { there.collect() };
        let now = self.now;
        let it = &mut self.hosts[host];
        if it.agent.is_some() || !it.is_powered_on || it.is_removed || it.has_left || it.away_until > now {
            return;
        }
        let config = agent::CoreConfig {
            cluster: specs::CLUSTER,
            node: it.node,
            engine: it.engine.clone(),
            managers,
            jitter_seed,
            parallelism: Parallelism::default(),
        };
        it.incarnation += 1;
        it.next_batch_at = None;
        let mut recovered: RecoveredState = it.runtime.recover(std::mem::take(&mut it.tasks_before_reboot));
        if self.mutator.triggers(Mutation::ForgetContainer) {
            FakeRuntime::hide_container(&mut recovered);
        }
        let clock = Clock::start(it.clock_error_micros, drift, now);
        let core = AgentCore::new(config, recovered, clock.local(now));
        it.agent = Some(Box::new(AgentProcess {
            core,
            clock,
            inbox: VecDeque::new(),
            stream: None,
            reported_volumes: None,
            transfers: BTreeMap::new(),
            pending_starts: BTreeMap::new(),
            hung_operations: Vec::new(),
        }));
        self.log(&format!("agent {host} starts"));
        self.schedule_agent_batch(host, now);
        self.announce_local_manager(host);
        if self.hosts[host].runtime.is_disk_full {
            self.report_disk_state(host);
        }
    }

    /// Kills the agent as SIGKILL would. Its containers keep running.
    pub fn kill_agent(&mut self, host: usize) {
        if self.hosts[host].agent.is_some() {
            self.log(&format!("agent {host} is killed"));
            self.stop_agent(host);
        }
    }

    /// Acts as the operator: passes the current manager addresses to each node whose stored managers were all replaced.
    pub fn repoint_stranded_nodes(&mut self) {
        let managers: Vec<String> =
            self.committed.nodes.values().filter_map(|node| node.manager_address.clone()).collect();
        for host in 0..self.hosts.len() {
            let runtime = &mut self.hosts[host].runtime;
            let known = runtime.known_managers();
            if !known.is_empty() && !known.iter().any(|known| managers.contains(known)) {
                runtime.set_managers(&managers);
                self.kill_agent(host);
                self.start_agent(host);
            }
        }
    }

    pub fn stop_agent(&mut self, host: usize) {
        let it = &mut self.hosts[host];
        it.incarnation += 1;
        it.paused_until = Timestamp::ZERO;
        let stream = it.agent.take().and_then(|agent| agent.stream);
        if let Some(stream) = stream {
            self.queue_to_manager(stream, ToManager::Closed);
        }
        if self.hosts[host].is_shutting_down {
            self.schedule_switch_off(host);
        }
    }

    /// Cuts the host's power, without notifying any other node.
    pub fn power_off(&mut self, host: usize) {
        self.log(&format!("host {host} loses its power"));
        self.crash_manager(host);
        let it = &mut self.hosts[host];
        it.is_powered_on = false;
        it.was_disrupted = true;
        it.boot += 1;
        it.incarnation += 1;
        it.agent = None;
        it.is_shutting_down = false;
        it.paused_until = Timestamp::ZERO;
        it.tasks_before_reboot = it.runtime.reboot();
        self.streams.retain(|_, stream| stream.host != host);
    }

    pub fn power_on(&mut self, host: usize) {
        self.log(&format!("host {host} is switched on"));
        self.hosts[host].is_powered_on = true;
        self.schedule(Duration::from_millis(5), SimEvent::StartAgent { host });
        self.schedule(Duration::from_millis(5), SimEvent::StartManager { manager: host });
    }

    /// Wipes the machine of a node that has left the cluster permanently.
    pub fn wipe_host(&mut self, host: usize) {
        self.power_off(host);
        self.hosts[host].is_removed = true;
        self.hosts[host].has_left = false;
        self.hosts[host].tasks_before_reboot.clear();
        self.hosts[host].runtime.wipe();
        self.managers[host].is_member = false;
        self.managers[host].disk = Disk::default();
    }

    pub fn notify_agent(&mut self, host: usize, incarnation: u32, event: agent::Event) {
        if self.hosts[host].incarnation != incarnation {
            return;
        }
        let Some(agent) = &mut self.hosts[host].agent else { return };
        agent.inbox.push_back(event);
        let at = self.now + BATCH_WINDOW;
        self.schedule_agent_batch(host, at);
    }

    fn schedule_agent_batch(&mut self, host: usize, at: Timestamp) {
        let it = &mut self.hosts[host];
        if it.next_batch_at.is_none_or(|planned| planned > at) {
            it.next_batch_at = Some(at);
            let incarnation = it.incarnation;
            self.schedule_at(at, SimEvent::HostBatch { host, incarnation });
        }
    }

    pub fn run_agent_batch(&mut self, host: usize, incarnation: u32) {
        let now = self.now;
        let it = &mut self.hosts[host];
        if it.incarnation != incarnation || it.next_batch_at != Some(now) {
            return;
        }
        it.next_batch_at = None;
        if it.paused_until > now {
            let at = it.paused_until;
            return self.schedule_agent_batch(host, at);
        }
        let Some(agent) = &mut it.agent else { return };
        let local = agent.clock.local(now);
        let mut effects = Vec::new();
        for event in agent.inbox.drain(..).chain([agent::Event::Wakeup]) {
            agent.core.handle(local, event, &mut effects);
        }
        for effect in effects {
            self.perform_agent_effect(host, local, effect);
        }
        self.report_volumes(host);
        self.advance_shutdown(host);
        self.schedule_agent_wakeup(host);
        let violations = std::mem::take(&mut self.hosts[host].runtime.violations);
        if let Some(violation) = violations.into_iter().next().filter(|_| !self.workload.is_recovered) {
            self.fail_check("agent", format!("host {host}: {violation}"));
        }
    }

    fn schedule_agent_wakeup(&mut self, host: usize) {
        let now = self.now;
        let Some(agent) = &self.hosts[host].agent else { return };
        if let Some(due) = agent.core.next_wakeup() {
            let at = now + agent.clock.until(now, due).max(Duration::from_micros(1));
            self.schedule_agent_batch(host, at);
        }
    }

    fn perform_agent_effect(&mut self, host: usize, local: Timestamp, effect: agent::Effect) {
        let incarnation = self.hosts[host].incarnation;
        match effect {
            agent::Effect::Persist(changes) => self.hosts[host].runtime.persist(changes),
            agent::Effect::Execute(operation) => {
                if !self.workload.is_recovered {
                    self.check_operation(host, &operation);
                }
                if let agent::Operation::ProbeHosts { addresses: targets, .. } = &operation {
                    return self.probe_for_agent(host, targets);
                }
                if let agent::Operation::PollDownBackends(nodes) = &operation {
                    return self.poll_down_backends(host, nodes);
                }
                if let agent::Operation::ServeRoutes(table) = &operation {
                    let applied =
                        swarm_model::RoutesApplied { version: table.version, draining_backends: [].into() };
                    let message = swarm_model::AgentMessage::RoutesApplied(applied);
                    self.send_to_manager(host, ToManager::Message(message));
                }
                let operation = self.tamper_operation(operation);
                if let Some(operation) = self.maybe_hang(host, operation) {
                    self.perform_operation(host, local, operation);
                }
            }
            agent::Effect::Connect { session, manager } => {
                let up = self.manager_at(&manager).is_some_and(|it| self.is_connected(host, it));
                let after =
                    if up { self.network.latency() } else { self.connect_failure_delay(host, &manager) };
                let event = SimEvent::ConnectFinished { host, incarnation, session, address: manager };
                self.schedule(after, event);
            }
            agent::Effect::Register { registration, .. } => {
                let mut registration = self.tamper_registration(registration);
                registration.state_format = self.workload.format_of(host);
                self.send_to_manager(host, ToManager::Register(registration));
            }
            agent::Effect::Send { message, .. } => {
                if let Some(message) = self.tamper_to_manager(message) {
                    self.send_to_manager(host, ToManager::Message(message));
                }
            }
            agent::Effect::Disconnect { .. } => {
                self.send_to_manager(host, ToManager::Closed);
                if let Some(agent) = &mut self.hosts[host].agent {
                    agent.stream = None;
                }
            }
        }
    }

    pub fn perform_operation(&mut self, host: usize, local: Timestamp, operation: agent::Operation) {
        let Some(operation) = self.perform_volume_operation(host, operation) else { return };
        let Some(operation) = self.defer_until_leased(host, operation) else { return };
        let deferred = self.hosts[host].runtime.operate(local, operation);
        self.schedule_deferred(host, self.hosts[host].incarnation, deferred);
    }

    pub fn schedule_deferred(&mut self, host: usize, incarnation: u32, deferred: Vec<(Duration, Deferred)>) {
        let boot = self.hosts[host].boot;
        for (after, deferred) in deferred {
            let happening = match deferred {
                Deferred::Notify(event) => SimEvent::HostEvent { host, incarnation, event },
                Deferred::ContainerExit(task, exit) => SimEvent::ContainerExits { host, boot, task, exit },
            };
            self.schedule(after, happening);
        }
    }

    pub fn is_connected(&self, host: usize, manager: usize) -> bool {
        self.network.reaches(host, manager) && self.network.reaches(manager, host)
    }

    /// Returns the time until a connection attempt fails: a reachable host rejects it at once, otherwise it times out.
    fn connect_failure_delay(&self, host: usize, address: &str) -> Duration {
        let reached = specs::host_at(address)
            .is_some_and(|manager| self.hosts[manager].is_powered_on && self.is_connected(host, manager));
        if reached { Duration::from_millis(1) } else { CONNECT_TIMEOUT }
    }

    pub fn finish_connect(
        &mut self,
        host: usize,
        incarnation: u32,
        session: agent::SessionId,
        address: &str,
    ) {
        if self.hosts[host].incarnation != incarnation {
            return;
        }
        let manager = self.manager_at(address).filter(|manager| self.is_connected(host, *manager));
        let Some(manager) = manager.filter(|_| self.hosts[host].agent.is_some()) else {
            self.log(&format!("agent {host} does not reach {address}"));
            let reason = agent::CloseReason::Failed("connection refused".to_owned());
            return self.notify_agent(host, incarnation, agent::Event::SessionClosed { session, reason });
        };
        let stream = self.open_stream(host, manager, session);
        if let Some(agent) = &mut self.hosts[host].agent {
            (agent.stream, agent.reported_volumes) = (Some(stream), None);
        }
        self.notify_agent(host, incarnation, agent::Event::SessionOpened { session });
    }

    pub fn send_to_manager(&mut self, host: usize, item: ToManager) {
        if let Some(stream) = self.hosts[host].agent.as_ref().and_then(|agent| agent.stream) {
            self.queue_to_manager(stream, item);
        }
    }

    /// Polls the nodes for their down backends. Only a running agent responds.
    fn poll_down_backends(&mut self, host: usize, nodes: &BTreeSet<u16>) {
        let report = |index: &u16| {
            let node = self.committed.nodes.values().find(|node| node.index == *index)?;
            let there = self.hosts.iter().position(|it| it.node == node.id && it.agent.is_some())?;
            let responds = self.is_connected(host, there) && self.hosts[there].paused_until <= self.now;
            responds.then(|| (*index, (*self.hosts[there].runtime.down_backends).clone()))
        };
        let reports = nodes.iter().filter_map(report).collect();
        let event = agent::Event::DownBackendsPolled { polled_count: nodes.len(), reports };
        let after = self.network.latency();
        self.schedule(after, SimEvent::HostEvent { host, incarnation: self.hosts[host].incarnation, event });
    }

    /// Probes hosts on behalf of an agent that has no contact with a manager.
    fn probe_for_agent(&mut self, host: usize, targets: &BTreeMap<u16, Ipv4Addr>) {
        let responds = |index: &u16| {
            let node = self.committed.nodes.values().find(|node| node.index == *index);
            let there = self
                .hosts
                .iter()
                .position(|it| node.is_some_and(|node| it.node == node.id) && it.is_powered_on);
            there.is_some_and(|there| self.is_connected(host, there))
        };
        let unreachable: BTreeSet<u16> = targets.keys().filter(|index| !responds(index)).copied().collect();
        let after = if unreachable.is_empty() { self.network.latency() } else { agent::HOST_PROBE_TIMEOUT };
        let event = agent::Event::HostsProbed { probed_count: targets.len(), unresponsive: unreachable };
        self.schedule(after, SimEvent::HostEvent { host, incarnation: self.hosts[host].incarnation, event });
    }

    /// Probes hosts on behalf of the leader. A host's kernel responds regardless of the state of its processes.
    pub fn probe_for_leader(&mut self, host: usize, stream: u64, nodes: Vec<NodeId>, timed_out: bool) {
        let there = &self.hosts[host];
        if there.agent.as_ref().is_none_or(|it| it.stream != Some(stream)) {
            return;
        }
        if there.paused_until > self.now {
            return self
                .schedule_at(there.paused_until, SimEvent::ProbeHosts { host, stream, nodes, timed_out });
        }
        if timed_out {
            return self.queue_to_manager(stream, ToManager::Message(AgentMessage::HostsUnreachable(nodes)));
        }
        let is_ignored = self.mutator.is_active(Mutation::IgnoreHostAnswers);
        let responds = |node: &NodeId| {
            let there = self.hosts.iter().position(|it| it.node == *node && it.is_powered_on);
            !is_ignored && there.is_some_and(|there| self.is_connected(host, there))
        };
        let (reachable, nodes): (Vec<_>, Vec<_>) = nodes.into_iter().partition(responds);
        if !reachable.is_empty() {
            self.queue_to_manager(stream, ToManager::Message(AgentMessage::HostsReachable(reachable)));
        }
        if !nodes.is_empty() {
            self.schedule(HostProbe::TIMEOUT, SimEvent::ProbeHosts { host, stream, nodes, timed_out: true });
        }
    }

    pub fn exit_container(&mut self, host: usize, boot: u32, task: TaskId, exit: Exit) {
        let it = &mut self.hosts[host];
        if it.boot != boot || !it.runtime.mark_exited(task, &exit) {
            return;
        }
        let incarnation = it.incarnation;
        self.write_on_exit(host, task);
        self.notify_agent(host, incarnation, agent::Event::Exited { task, exit });
    }
}
