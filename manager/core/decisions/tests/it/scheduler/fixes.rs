//! Tests that the smallest change suggested for an unschedulable service makes one more of its tasks fit.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;
use swarm_manager_decisions::scheduler::{
    NodeStatus, PlacedTask, PlacementRequest, Scheduler, SettingChange,
};
use swarm_model::{
    Availability, Constraint, EngineDescription, GenericDemand, GenericSupply, HostPort, Node, NodeId,
    NodeRole, NodeSpec, NodeState, Placement, Platform, Protocol, Resources, ServiceId, TaskId, Timestamp,
};

const FIXES_TO_CHECK: usize = 1_000;
const LABELS: [&str; 3] = ["ssd", "zone", "pool"];
const VALUES: [&str; 3] = ["a", "b", "c d"];

struct Requirements {
    placement: Placement,
    reservations: Resources,
    host_ports: Vec<HostPort>,
    generic_resources: BTreeMap<String, GenericDemand>,
}

struct RandomCluster {
    rng: ChaCha12Rng,
    scheduler: Scheduler,
    nodes: BTreeMap<String, Node>,
    task_count: u128,
}

impl RandomCluster {
    fn new(seed: u64) -> Self {
        let rng = ChaCha12Rng::seed_from_u64(seed);
        let mut world = Self { rng, scheduler: Scheduler::new(), nodes: BTreeMap::new(), task_count: 0 };
        for number in 1..=world.roll(1..9) {
            let node = world.node(number);
            world.nodes.insert(node.engine.hostname.clone(), node.clone());
            world.upsert_node(&node);
            for _ in 0..world.roll(0..4) {
                world.add_random_task(node.id);
            }
        }
        world
    }

    fn roll(&mut self, range: std::ops::Range<u64>) -> u64 {
        self.rng.random_range(range)
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.roll(0..one_in) == 0
    }

    fn node(&mut self, number: u64) -> Node {
        let mut labels = BTreeMap::new();
        for label in LABELS {
            if self.chance(2) {
                labels.insert(label.to_owned(), VALUES[self.roll(0..3) as usize].to_owned());
            }
        }
        let availability = if self.chance(5) { Availability::Pause } else { Availability::Active };
        Node {
            id: NodeId::from_u128(number.into()),
            version: 1,
            created_at: Timestamp::ZERO,
            updated_at: Timestamp::ZERO,
            spec: NodeSpec { role: NodeRole::Worker, availability, labels },
            engine: EngineDescription {
                hostname: format!("node-{number}"),
                platform: Platform { os: "linux".into(), arch: "amd64".into() },
                resources: self.resources(9, 33),
                labels: BTreeMap::new(),
                data_address: Ipv4Addr::new(10, 0, 0, number as u8),
                version: String::new(),
                generic_resources: [("gpu".to_owned(), GenericSupply::Count(self.roll(0..4)))].into(),
                devices: [].into(),
                unsupported_limits: Default::default(),
                memory_limit_bytes: None,
                lacks_ipv6_mtu: false,
            },
            index: number as u16,
            next_address: 0,
            manager_address: None,
            raft_id: None,
            downtime: None,
            tunnel_keys: Vec::new(),
            has_dead_disk: false,
            outdated_since: None,
        }
    }

    /// Returns random resources in uneven amounts, like those of real machines.
    fn resources(&mut self, cpus: u64, gib: u64) -> Resources {
        let cpu_nanos = self.roll(0..cpus) * 1_000_000_000 + self.roll(0..4) * 250_000_000;
        Resources { cpu_nanos, memory_bytes: (self.roll(0..gib) << 30) + (self.roll(0..1_024) << 20) }
    }

    fn upsert_node(&mut self, node: &Node) {
        let (state, since) = (NodeState::Ready, Timestamp::ZERO);
        let status = NodeStatus { state, since, pressure_reason: None, is_disk_full: false };
        self.scheduler.upsert_node(&Arc::new(node.clone()), status);
    }

    fn add_random_task(&mut self, node: NodeId) {
        self.task_count += 1;
        let (id, service) =
            (TaskId::from_u128(self.task_count), ServiceId::from_u128(self.roll(1..4).into()));
        let host_ports = self.ports();
        let reservations = self.resources(3, 9);
        let none = BTreeMap::new();
        let host_ports = &host_ports;
        let task = PlacedTask { id, service, node, reservations, host_ports, generic_resources: &none };
        self.scheduler.add_task(&task);
        self.scheduler.task_started(id);
    }

    fn ports(&mut self) -> Vec<HostPort> {
        let published = 80 + self.roll(0..2) as u16;
        if self.chance(4) { vec![HostPort { protocol: Protocol::Tcp, published }] } else { Vec::new() }
    }

    fn requirements(&mut self) -> Requirements {
        let mut constraints = Vec::new();
        for label in LABELS {
            if self.chance(3) {
                let operator = if self.chance(3) { "!=" } else { "==" };
                let text = format!("node.labels.{label}{operator}{}", VALUES[self.roll(0..3) as usize]);
                constraints.push(Constraint::parse(&text).expect("a constraint"));
            }
        }
        let max_replicas_per_node = self.chance(3).then(|| self.roll(1..3) as u32);
        let gpus = if self.chance(4) { self.roll(1..4) } else { 0 };
        Requirements {
            placement: Placement { constraints, max_replicas_per_node, ..Placement::default() },
            reservations: self.resources(6, 24),
            host_ports: self.ports(),
            generic_resources: (gpus > 0)
                .then(|| ("gpu".to_owned(), GenericDemand(gpus)))
                .into_iter()
                .collect(),
        }
    }

    /// Places as many tasks as fit. Returns their number, any first suggested fix for the rest, and the rejection text.
    fn place(&mut self, needs: &Requirements, count: u128) -> (usize, Option<Vec<SettingChange>>, String) {
        let tasks: Vec<TaskId> = (1..=count).map(|task| TaskId::from_u128(self.task_count + task)).collect();
        self.task_count += count;
        let request = PlacementRequest {
            service: ServiceId::from_u128(1),
            revision: 1,
            placement: &needs.placement,
            reservations: needs.reservations,
            host_ports: &needs.host_ports,
            generic_resources: &needs.generic_resources,
            required_node: None,
            is_global: false,
            starts_first: true,
            tasks: &tasks,
        };
        let plan = self.scheduler.place_tasks(Timestamp::ZERO, &request);
        plan.placed.iter().for_each(|(task, _)| self.scheduler.task_started(*task));
        let text = plan.rejection.as_ref().map(ToString::to_string).unwrap_or_default();
        let fix = plan.rejection.and_then(|rejection| rejection.fixes.into_iter().next());
        (plan.placed.len(), fix.map(|fix| fix.0), text)
    }

    /// Applies a suggested change as the corresponding command would.
    fn apply(&mut self, change: &SettingChange, requirements: &mut Requirements) {
        let mut node = |name: &str, change: &dyn Fn(&mut NodeSpec)| {
            let node = self.nodes.get_mut(name).expect("the fix names a node");
            change(&mut node.spec);
            let node = node.clone();
            self.upsert_node(&node);
        };
        match change {
            SettingChange::LowerReservedCpu { to_nanos } => requirements.reservations.cpu_nanos = *to_nanos,
            SettingChange::LowerReservedMemory { to_bytes } => {
                requirements.reservations.memory_bytes = *to_bytes
            }
            SettingChange::LowerGeneric { kind, to } => {
                requirements.generic_resources.insert(kind.clone(), GenericDemand(*to));
            }
            SettingChange::RaiseMaxReplicas { to } => {
                requirements.placement.max_replicas_per_node = Some(*to)
            }
            SettingChange::AddLabel { node: name, key, value } => {
                node(name, &|spec| drop(spec.labels.insert(key.clone(), value.clone())));
            }
            SettingChange::RemoveLabel { node: name, key } => {
                node(name, &|spec| drop(spec.labels.remove(key)))
            }
            SettingChange::Activate { node: name } => {
                node(name, &|spec| spec.availability = Availability::Active)
            }
        }
    }
}

#[test]
fn suggested_change_makes_one_more_task_fit() {
    let (mut refused, mut with_fix) = (0, 0);
    for seed in 0..100 * FIXES_TO_CHECK as u64 {
        if with_fix == FIXES_TO_CHECK {
            break;
        }
        let mut world = RandomCluster::new(seed);
        let mut requirements = world.requirements();
        let count = 1 + u128::from(world.roll(0..20));
        let (placed, fix, text) = world.place(&requirements, count);
        if placed == count as usize {
            continue;
        }
        refused += 1;
        let Some(changes) = fix else { continue };
        with_fix += 1;
        changes.iter().for_each(|change| world.apply(change, &mut requirements));
        let (placed, _, still) = world.place(&requirements, 1);
        assert_eq!(placed, 1, "seed {seed}: {text}; after {changes:?}: {still}");
    }
    assert_eq!(with_fix, FIXES_TO_CHECK);
    // In the remaining cases no setting helps: a port is in use on every node, or there are too few GPUs.
    assert!(with_fix * 10 >= refused * 8, "only {with_fix} of {refused} got a way out");
}
