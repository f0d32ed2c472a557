//! The leader: what exists only while this manager decides. It keeps what agents report, marks services dirty, runs the
//! deciders over them once per batch, and sends agents their differences.
//!
//! Nothing here is needed after a change of leader: the next one builds it anew from the store and from the agents'
//! reports. Decisions themselves are functions of values, in `orchestrator` and `scheduler`.

mod certificates;
mod committed_changes;
mod departures;
mod dependencies;
mod dirty_slots;
mod encryption;
mod format_negotiation;
mod global;
mod guests;
mod lost_nodes;
mod manager_addresses;
mod moves;
mod networks;
mod plan;
mod registrations;
mod serving;
mod sessions;
mod stacks;
mod timers;
mod volumes;
mod warm_copies;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    Certificate, EncryptionReport, EngineDescription, HostPort, NodeId, NodeRole, NodeState, Registration,
    Resources, Service, ServiceId, Task, TaskId, Timestamp, TunnelKey,
};

use crate::dispatcher::{Assignments, Files, Gates, Mesh, Need, Networks};
use crate::fleet::{Fleet, Observations, heartbeat_interval, return_time};
use crate::interface::{Config, Effect, SessionId};
use crate::orchestrator::Remark;
use crate::reason::Reason;
use crate::store::{Action, Store};
use crate::volume_destinations::Destinations;
use crate::watch::Watch;
use departures::Departures;
use dependencies::Awaited;
use dirty_slots::DirtySlots;
pub(crate) use plan::host_ports;
use plan::{FIRST_SPREAD, PlanState, SPREAD_INTERVAL};
use serving::Serving;
pub(crate) use stacks::StackStep;
use timers::{Timer, Timers};
pub(crate) use volumes::Volumes;

/// A node that has not said what runs there holds up the routing mesh for so long. Then its tasks are taken to run, as the leader
/// before may have had it: their host lives, or nobody is sent there.
const MESH_PATIENCE: Duration = Duration::from_secs(3);
/// A leader ends a batch at least this often.
const LOOK: Duration = Duration::from_millis(250);
/// Longer between two batches: it was stopped, starved or paused. With a heartbeat that was due just then this is still
/// less than the silence of which a node is lost.
const GAP: Duration = Duration::from_millis(600);

pub(crate) struct Leader {
    term: u64,
    /// The node that this manager runs on.
    own_node: NodeId,
    pub(crate) fleet: Fleet,
    pub(crate) observations: Observations,
    assignments: Assignments,
    files: Files,
    mesh: Mesh,
    networks: Networks,
    gates: Gates,
    serving: Serving,
    plan: PlanState,
    /// Tasks that get no lease, and since when.
    unleased: BTreeMap<TaskId, Timestamp>,
    /// Services to reconcile at the end of the batch.
    dirty: BTreeSet<ServiceId>,
    /// And which slots of them.
    dirty_slots: DirtySlots,
    awaited: Awaited,
    departures: Departures,
    pub(crate) volumes: Volumes,
    timers: Timers,
    /// When it began to lead.
    since: Timestamp,
    /// Whether tasks on nodes that were not heard of are taken to run.
    presumes: bool,
    /// When the last batch ended.
    looked_at: Timestamp,
    sweep: Duration,
    facts: BTreeMap<NodeId, NodeFacts>,
    /// Registrations that may be out of date: one of each node at the most.
    unconfirmed: BTreeMap<SessionId, (NodeId, Registration)>,
    /// `host:port` of the managers, as every node with a session was told.
    managers: BTreeMap<NodeId, String>,
    /// What nodes said about themselves that the store does not know yet.
    descriptions: BTreeMap<NodeId, EngineDescription>,
    /// Nodes with other keys of encrypted tunnels than the store says.
    tunnel_keys: BTreeMap<NodeId, Vec<TunnelKey>>,
    /// Whether another format may be written by now.
    formats_dirty: bool,
    /// Root certificates that nodes were told to believe.
    told_roots: Arc<str>,
    /// Whether a rotation of the root may have ended.
    rotation_dirty: bool,
    /// Whether everything may be encrypted by now.
    encryption_dirty: bool,
    /// Whether it is time to look at stacks.
    stacks_dirty: bool,
}

/// What a node reported of itself since this manager leads, beside its tasks and volumes.
#[derive(Default)]
struct NodeFacts {
    /// What it was told to be, on the session that is open.
    told_role: Option<NodeRole>,
    certificate: Option<Certificate>,
    /// Newest format of the replicated state that its swarmd reads.
    reads_format: Option<u32>,
    /// Programs of its own that have ports there.
    programs: BTreeMap<HostPort, String>,
    encryption: Option<EncryptionReport>,
    /// As it describes itself: not all of it may have been noted yet.
    engine: Option<EngineDescription>,
}

impl Leader {
    /// Everything is dirty, and nothing is known of any node yet.
    pub fn new(term: u64, store: &Store, config: &Config, now: Timestamp) -> Self {
        let mut leader = Self {
            term,
            own_node: config.node_id,
            fleet: Fleet::default(),
            observations: Observations::default(),
            assignments: Assignments::new(term),
            files: Files::new(term),
            mesh: Mesh::new(term),
            networks: Networks::new(term),
            gates: Gates::default(),
            serving: Serving::default(),
            plan: PlanState::default(),
            // The leader before may have taken them away a moment ago.
            unleased: store.tasks().filter(|task| task.unleased).map(|task| (task.id, now)).collect(),
            dirty: store.service_ids().collect(),
            dirty_slots: DirtySlots::default(),
            awaited: Awaited::default(),
            departures: Departures::default(),
            volumes: Volumes::of(store),
            timers: Timers::default(),
            since: now,
            presumes: false,
            looked_at: now,
            sweep: config.sweep,
            facts: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            managers: BTreeMap::new(),
            descriptions: BTreeMap::new(),
            tunnel_keys: BTreeMap::new(),
            formats_dirty: true,
            told_roots: Arc::from(""),
            rotation_dirty: true,
            encryption_dirty: true,
            stacks_dirty: true,
        };
        leader.know_managers(store);
        leader.fleet.set_loss(store.cluster().map(|cluster| cluster.node_loss).unwrap_or_default());
        leader.mesh.set_health_port(store.cluster().map_or(0, |cluster| cluster.health_port));
        leader.encryption_changed(store);
        let interval = leader.interval(store);
        for node in store.nodes() {
            leader.fleet.add(node.id, now, interval, return_time(store.nodes().len()));
            if let Some(absence) = &node.absence {
                leader.fleet.remember(node.id, absence, now);
            }
            leader.mesh.set_node(node.index, node.engine.data_address, &node.tunnel_keys);
            leader.plan.upsert_node(node, &leader.fleet);
        }
        for service in store.services() {
            leader.mesh.set_service(service.id, &service.ports, service.spec.session_affinity, &[]);
        }
        for task in store.tasks() {
            leader.plan.add_task(task, store);
            leader.networks.set_task(task, task.outcome.is_none());
        }
        leader.presume_running(store, now);
        leader.timers.set(Timer::Sweep, Some(now + config.sweep));
        leader.timers.set(Timer::Spread, Some(now + FIRST_SPREAD));
        leader.timers.set(Timer::Look, Some(now + LOOK));
        leader.arm_timers();
        leader
    }

    /// Has everything looked at anew.
    pub fn sweep_at(&mut self, time: Timestamp) {
        self.timers.set(Timer::Sweep, Some(time));
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    /// When it began to lead.
    pub fn since(&self) -> Timestamp {
        self.since
    }

    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.fleet.sessions().chain(self.farewells()).chain(self.unconfirmed.keys().copied())
    }

    /// What listens on ready nodes.
    pub fn programs(&self) -> impl Iterator<Item = (NodeId, HostPort, &str)> {
        let ready = self.facts.iter().filter(|(node, _)| self.node_state(**node) == NodeState::Ready);
        ready
            .flat_map(|(node, facts)| facts.programs.iter().map(|(port, name)| (*node, *port, name.as_str())))
    }

    /// Which program of which ready node has a port, for the operator.
    pub fn program_on(&self, port: HostPort, store: &Store) -> Option<String> {
        let (node, program) = self.facts.iter().find_map(|(node, facts)| {
            let program = facts.programs.get(&port).filter(|_| self.node_state(*node) == NodeState::Ready)?;
            Some((store.node(*node)?, program))
        })?;
        Some(format!("{program} on node {}", node.engine.hostname))
    }

    pub fn destinations<'a>(
        &'a self,
        store: &'a Store,
        node_state: &'a dyn Fn(NodeId) -> NodeState,
    ) -> Destinations<'a> {
        Destinations { store, node_state, volumes: &self.volumes }
    }

    pub fn running(&self, service: ServiceId) -> u32 {
        self.serving.running(service)
    }

    /// What the tasks on a node reserve together, and how many they are.
    pub fn reserved(&self, node: NodeId) -> (Resources, u32) {
        self.plan.reserved(node)
    }

    /// The same for generic resources, by kind.
    pub fn generic_reserved(&self, node: NodeId) -> BTreeMap<String, u64> {
        self.plan.generic_reserved(node)
    }

    /// Why tasks of a service wait for a node.
    pub fn refusal(&self, service: &Service) -> Option<Reason> {
        self.plan.refusal(service)
    }

    /// Why the service is not as one might expect.
    pub fn remarks(&self, service: ServiceId) -> &[Remark] {
        self.plan.remarks(service)
    }

    /// Nodes that described themselves anew, as actions.
    pub fn descriptions(&self) -> Vec<Action> {
        let described = self.descriptions.iter();
        let described =
            described.map(|(node, engine)| Action::DescribeNode { node: *node, engine: engine.clone() });
        let keys = self.tunnel_keys.iter();
        let keys = keys.map(|(node, keys)| Action::SetTunnelKeys { node: *node, keys: keys.clone() });
        described.chain(keys).collect()
    }

    pub fn descriptions_proposed(&mut self) {
        self.descriptions.clear();
        self.tunnel_keys.clear();
    }

    fn interval(&self, store: &Store) -> Duration {
        let base = store.cluster().map_or(1_000, |cluster| cluster.heartbeat_ms);
        heartbeat_interval(base, store.nodes().len())
    }

    pub fn next_wakeup(&self) -> Option<Timestamp> {
        self.timers.next()
    }

    pub fn run_timers(
        &mut self,
        store: &Store,
        now: Timestamp,
        watch: &mut Watch,
        effects: &mut Vec<Effect>,
    ) {
        self.look(store, now);
        if !self.mesh.is_open() && !self.presumes && now.since(self.since) >= MESH_PATIENCE {
            self.presume_rest(store, watch);
        }
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                Timer::Fleet => self.judge_silences(store, now, watch, effects),
                // That it wakes is all.
                Timer::Look => {}
                // Both are looked at in every flush.
                Timer::Gates | Timer::Mesh => {}
                Timer::Sweep => {
                    self.dirty.extend(store.service_ids());
                    self.dirty_slots.forget_all();
                    self.plan.retry_all();
                    self.volumes.look_again();
                    self.stacks_dirty = true;
                    self.timers.set(Timer::Sweep, Some(now + self.sweep));
                }
                Timer::Spread => {
                    self.spread_again(store, now);
                    self.timers.set(Timer::Spread, Some(now + SPREAD_INTERVAL));
                }
                Timer::Stacks => self.stacks_dirty = true,
                Timer::Service(service) => {
                    self.dirty.insert(service);
                }
            }
        }
    }

    /// Sends what changed in this batch. The mesh goes first: stops wait for it.
    pub fn flush(&mut self, store: &Store, now: Timestamp, effects: &mut Vec<Effect>) {
        if !self.mesh.is_open() && (self.presumes || self.truth_is_known(store)) {
            self.mesh.open_up();
            // Nobody could hear of the successors until now.
            self.gates.wait_again(now);
        }
        self.mesh.flush(now, effects);
        if self.mesh.is_open() {
            self.flush_networks(store, now, effects);
            let acknowledged = [self.mesh.acknowledged_by_all(), self.networks.acknowledged_by_all()];
            for task in self.gates.open(acknowledged, now) {
                self.mark_assignment(task, store);
            }
        }
        // Before a task comes that mounts one of them.
        self.order_volumes(store, now, effects);
        self.files.flush(store, effects);
        self.assignments.flush(store, &self.gates, effects);
        self.answer_departures(store, effects);
        self.arm_timers();
    }

    fn arm_timers(&mut self) {
        self.timers.set(Timer::Fleet, self.fleet.next_deadline());
        self.timers.set(Timer::Gates, self.gates.next_deadline().filter(|_| self.mesh.is_open()));
        let networks = self.networks.next_flush().filter(|_| self.mesh.is_open());
        self.timers.set(Timer::Mesh, self.mesh.next_flush().into_iter().chain(networks).min());
    }

    /// Every node that has tasks has reported them, or is past its grace period.
    fn truth_is_known(&self, store: &Store) -> bool {
        self.fleet.unknown().all(|node| store.tasks_on_node(node).all(|task| task.outcome.is_some()))
    }

    fn mark_assignment(&mut self, task: TaskId, store: &Store) {
        if let Some(task) = store.task(task)
            && let Some(node) = task.node
        {
            self.assignments.mark(node, task.id);
            self.files.set(node, Need::of(task, store));
        }
    }

    /// What the task's slot needs is decided anew.
    fn mark_dirty(&mut self, task: &Task) {
        self.dirty_slots.note(task);
        self.dirty.insert(task.service);
    }
}
