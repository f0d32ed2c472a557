//! Runs random cluster histories and checks that the indexed scheduler places every task where a full scan would.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};

use proptest::prelude::*;
use swarm_manager_decisions::scheduler::{
    FailureSource, NodeStatus, PlacedTask, PlacementRequest, Scheduler,
};
use swarm_model::{
    Availability, Constraint, EngineDescription, GenericDemand, GenericSupply, HostPort, Node, NodeId,
    NodeRole, NodeSpec, NodeState, Placement, Platform, Protocol, Resources, ServiceId, SpreadBy, TaskId,
    Timestamp,
};

use super::reference::{Held, NodeEntry, ReferenceScheduler, matches};

const DEVICE: &str = "a.com/gpu=0";

#[derive(Debug, Clone)]
enum Step {
    Node {
        id: u8,
        zone: u8,
        rack: u8,
        ssd: bool,
        arm: bool,
        cpu: u8,
        memory: u8,
        availability: u8,
        state: u8,
    },
    RemoveNode {
        id: u8,
    },
    Plan {
        service: u8,
        shape: TaskShape,
        tasks: u8,
    },
    AddTask {
        service: u8,
        node: u8,
        cpu: u8,
        memory: u8,
        port: Option<u16>,
    },
    RemoveTask {
        nth: u16,
    },
    /// Marks the n-th task as being replaced, so that it no longer counts for spreading.
    Replace {
        nth: u16,
    },
    StartTasksOf {
        node: u8,
    },
    /// Moves the service's tasks until they are evenly spread.
    Rebalance {
        service: u8,
        shape: TaskShape,
    },
    RemoveTasksOf {
        node: u8,
    },
    Fail {
        service: u8,
        revision: u8,
        node: u8,
        times: u8,
    },
    AdvanceTime {
        seconds: u16,
    },
}

#[derive(Debug, Clone)]
struct TaskShape {
    cpu: u8,
    memory: u8,
    constraint: u8,
    spread: u8,
    arm: bool,
    port: Option<u16>,
    max: Option<u32>,
    revision: u8,
    only: Option<u8>,
}

const NODES: u8 = 12;

fn step() -> impl Strategy<Value = Step> {
    let id = || 1..=NODES;
    let node = (id(), 0..4u8, 0..3u8, any::<bool>(), prop::bool::weighted(0.1), 0..9u8, 0..9u8);
    // Most generated nodes are active and ready.
    let standing = (prop_oneof![6 => Just(0u8), 1 => 1..3u8], prop_oneof![8 => Just(0u8), 1 => 1..3u8]);
    let port = || prop::option::weighted(0.15, 80..82u16);
    let shape = || {
        (
            0..3u8,
            0..3u8,
            0..5u8,
            0..5u8,
            prop::bool::weighted(0.1),
            port(),
            prop::option::weighted(0.2, 0..4u32),
            1..3u8,
            prop::option::weighted(0.1, id()),
        )
            .prop_map(|(cpu, memory, constraint, spread, arm, port, max, revision, only)| {
                TaskShape { cpu, memory, constraint, spread, arm, port, max, revision, only }
            })
    };
    prop_oneof![
        5 => (node, standing).prop_map(|((id, zone, rack, ssd, arm, cpu, memory), (availability, state))|
            Step::Node { id, zone, rack, ssd, arm, cpu, memory, availability, state }),
        1 => id().prop_map(|id| Step::RemoveNode { id }),
        8 => (1..5u8, shape(), 1..14u8).prop_map(|(service, shape, tasks)| Step::Plan { service, shape, tasks }),
        2 => (1..5u8, 1..=NODES + 1, 0..3u8, 0..3u8, port())
            .prop_map(|(service, node, cpu, memory, port)| Step::AddTask { service, node, cpu, memory, port }),
        3 => any::<u16>().prop_map(|nth| Step::Replace { nth }),
        3 => id().prop_map(|node| Step::StartTasksOf { node }),
        2 => (1..5u8, shape()).prop_map(|(service, shape)| Step::Rebalance { service, shape }),
        4 => any::<u16>().prop_map(|nth| Step::RemoveTask { nth }),
        1 => id().prop_map(|node| Step::RemoveTasksOf { node }),
        1 => (1..5u8, 1..3u8, id(), 1..8u8)
            .prop_map(|(service, revision, node, times)| Step::Fail { service, revision, node, times }),
        1 => (0..400u16).prop_map(|seconds| Step::AdvanceTime { seconds }),
    ]
}

/// The real scheduler and the reference scheduler, fed with the same history.
#[derive(Default)]
struct SchedulerPair {
    scheduler: Scheduler,
    reference: ReferenceScheduler,
    now: Timestamp,
    tasks_created: u128,
    /// The last rejected request per (service, revision, data node), and whether it fits by now.
    rejected: BTreeMap<(u8, u8, Option<u8>), (TaskShape, bool)>,
}

impl SchedulerPair {
    fn apply(&mut self, step: Step) {
        match step {
            Step::Node { .. } => self.upsert_node(&step),
            Step::RemoveNode { id } => {
                self.scheduler.remove_node(node_id(id));
                self.reference.nodes.remove(&node_id(id));
            }
            Step::Plan { service, shape, tasks } => self.plan(service, shape, tasks),
            Step::AddTask { service, node, cpu, memory, port } => self.add(service, node, cpu, memory, port),
            Step::RemoveTask { nth } => {
                if let Some(id) = self.nth_task(nth) {
                    self.remove(id);
                }
            }
            Step::Replace { nth } => {
                if let Some(id) = self.nth_task(nth) {
                    self.set_stays(id, false);
                }
            }
            Step::StartTasksOf { node } => {
                for (id, placed_task) in self
                    .reference
                    .tasks
                    .iter_mut()
                    .filter(|(_, placed_task)| placed_task.node == node_id(node))
                {
                    self.scheduler.task_started(*id);
                    placed_task.starting = false;
                }
            }
            Step::Rebalance { service, shape } => self.rebalance(service, &shape),
            Step::RemoveTasksOf { node } => {
                let on = |placed_task: &Held| placed_task.node == node_id(node);
                let tasks = self.reference.tasks.iter().filter(|(_, placed_task)| on(placed_task));
                tasks.map(|(id, _)| *id).collect::<Vec<_>>().into_iter().for_each(|id| self.remove(id));
            }
            Step::Fail { service, revision, node, times } => {
                for _ in 0..times {
                    let fault = if times % 2 == 0 { FailureSource::Program } else { FailureSource::Node };
                    let subject = (service_id(service), u64::from(revision), node_id(node), fault, self.now);
                    self.scheduler.record_failure(subject.0, subject.1, subject.2, subject.3, subject.4);
                    self.reference.failures.push(subject);
                }
            }
            Step::AdvanceTime { seconds } => {
                self.now = self.now + std::time::Duration::from_secs(seconds.into());
            }
        }
    }

    fn nth_task(&self, nth: u16) -> Option<TaskId> {
        let count = self.reference.tasks.len().max(1);
        self.reference.tasks.keys().nth(usize::from(nth) % count).copied()
    }

    fn set_stays(&mut self, id: TaskId, stays: bool) {
        self.scheduler.set_counts_for_spread(id, stays);
        self.reference.tasks.get_mut(&id).expect("it is there").stays = stays;
    }

    /// Moves tasks while the scheduler reports a crowded node, and checks that this terminates.
    fn rebalance(&mut self, service: u8, shape: &TaskShape) {
        let (placement, host_ports) = (shape.placement(), ports(shape.port));
        for _ in 0..=self.reference.tasks.len() {
            let request = shape.request(service, &placement, &host_ports, &[]);
            let Some(node) = self.scheduler.crowded_node(self.now, &request) else { return };
            let on = |placed_task: &Held| {
                placed_task.stays && (placed_task.service, placed_task.node) == (service_id(service), node)
            };
            let task =
                self.reference.tasks.iter().find(|(_, placed_task)| on(placed_task)).map(|(id, _)| *id);
            let task = task.expect("a node is crowded by tasks that stay");
            self.set_stays(task, false);
            self.tasks_created += 1;
            let replacement = [TaskId::from_u128(self.tasks_created)];
            let request = shape.request(service, &placement, &host_ports, &replacement);
            let plan = self.scheduler.place_tasks(self.now, &request);
            assert_ne!(plan.placed.first().expect("there is room").1, node);
            self.reference.verify_placements(self.now, &request, &plan.placed);
            self.remove(task);
        }
        panic!("tasks move for ever");
    }

    fn upsert_node(&mut self, step: &Step) {
        let Step::Node { id, zone, rack, ssd, arm, cpu, memory, availability, state } = *step else { return };
        let mut labels = BTreeMap::new();
        if zone > 0 {
            labels.insert("zone".to_owned(), format!("z{zone}"));
        }
        if ssd {
            labels.insert("ssd".to_owned(), "true".to_owned());
        }
        let node = Node {
            id: node_id(id),
            version: 1,
            created_at: Timestamp::ZERO,
            updated_at: Timestamp::ZERO,
            spec: NodeSpec {
                role: if id % 5 == 0 { NodeRole::Manager } else { NodeRole::Worker },
                availability: [Availability::Active, Availability::Pause, Availability::Drain]
                    [usize::from(availability)],
                labels,
            },
            engine: EngineDescription {
                hostname: format!("node-{id}"),
                platform: Platform {
                    os: "linux".into(),
                    arch: if arm { "aarch64" } else { "x86_64" }.into(),
                },
                resources: resources(cpu, memory),
                labels: BTreeMap::from([("rack".to_owned(), format!("r{rack}"))]),
                data_address: Ipv4Addr::new(10, 0, 0, id),
                version: String::new(),
                generic_resources: [("gpu".to_owned(), GenericSupply::Count(u64::from(cpu % 3)))].into(),
                devices: if cpu % 2 == 0 { [DEVICE.to_owned()].into() } else { [].into() },
                unsupported_limits: Default::default(),
                memory_limit_bytes: None,
                lacks_ipv6_mtu: false,
            },
            index: id.into(),
            next_address: 0,
            manager_address: None,
            raft_id: None,
            downtime: None,
            tunnel_keys: Vec::new(),
            has_dead_disk: false,
            outdated_since: None,
        };
        let state = [NodeState::Ready, NodeState::Down, NodeState::Unknown][usize::from(state)];
        let node = Arc::new(node);
        self.scheduler.upsert_node(
            &node,
            NodeStatus { state, since: self.now, pressure_reason: None, is_disk_full: false },
        );
        let before = self.reference.nodes.get(&node.id);
        let returns = state != NodeState::Down && before.is_some_and(|known| known.state == NodeState::Down);
        let returned_at = if returns { Some(self.now) } else { before.and_then(|known| known.returned_at) };
        self.reference.nodes.insert(node.id, NodeEntry { node, state, returned_at });
    }

    fn add(&mut self, service: u8, node: u8, cpu: u8, memory: u8, port: Option<u16>) {
        self.tasks_created += 1;
        let id = TaskId::from_u128(self.tasks_created);
        let placed_task = Held {
            service: service_id(service),
            node: node_id(node),
            reservations: resources(cpu, memory),
            host_ports: ports(port),
            generic_resources: gpus(memory).clone(),
            stays: true,
            starting: true,
        };
        let Held { service, node, reservations, ref host_ports, ref generic_resources, .. } = placed_task;
        let task = PlacedTask { id, service, node, reservations, host_ports, generic_resources };
        self.scheduler.add_task(&task);
        self.scheduler.add_task(&task);
        self.reference.tasks.insert(id, placed_task);
    }

    fn remove(&mut self, id: TaskId) {
        self.scheduler.remove_task(id);
        self.scheduler.remove_task(id);
        self.reference.tasks.remove(&id);
    }

    fn plan(&mut self, service: u8, shape: TaskShape, count: u8) {
        let (placement, host_ports) = (shape.placement(), ports(shape.port));
        let tasks: Vec<TaskId> =
            (1..=u128::from(count)).map(|n| TaskId::from_u128(self.tasks_created + n)).collect();
        self.tasks_created += u128::from(count);
        let request = shape.request(service, &placement, &host_ports, &tasks);
        let plan = self.scheduler.place_tasks(self.now, &request);
        self.reference.verify_placements(self.now, &request, &plan.placed);
        let unplaced = tasks.len() - plan.placed.len();
        assert_eq!(plan.rejection.as_ref().map_or(0, |rejection| rejection.unplaced_count), unplaced);
        if let Some(rejection) = plan.rejection {
            let excluded: usize = rejection.excluded.iter().map(|exclusion| exclusion.node_count).sum();
            let asked = |id: &&NodeId| shape.only.is_none_or(|only| node_id(only) == **id);
            let asked = self.reference.nodes.keys().filter(asked).count();
            assert_eq!((rejection.node_count, excluded), (asked, rejection.node_count), "{rejection}");
            assert_eq!(rejection.nearest_node.is_some(), rejection.node_count > 0);
            self.rejected.insert((service, shape.revision, shape.only), (shape, false));
        }
    }

    fn check(&mut self) {
        self.check_stays();
        let mut awakened = self.scheduler.take_retryable();
        let mut fitting = BTreeSet::new();
        for ((service, _, _), (shape, fits)) in &mut self.rejected {
            let (placement, host_ports) = (shape.placement(), ports(shape.port));
            let request = shape.request(*service, &placement, &host_ports, &[]);
            let fitted = std::mem::replace(fits, self.reference.best_node(self.now, &request).is_some());
            if *fits {
                assert!(fitted || awakened.contains(&request.service), "it fits now, and waits on");
                fitting.insert(request.service);
            }
        }
        awakened.retain(|service| !fitting.contains(service));
        assert!(awakened.is_empty(), "woken for nothing");
    }

    fn check_stays(&self) {
        let shape = TaskShape {
            cpu: 0,
            memory: 0,
            constraint: 1,
            spread: 0,
            arm: false,
            port: None,
            max: None,
            revision: 1,
            only: None,
        };
        let placement = shape.placement();
        for id in (1..=NODES).map(node_id) {
            let stays = self.reference.nodes.get(&id).is_some_and(|NodeEntry { node, .. }| {
                node.spec.availability != Availability::Drain && matches(&placement, node)
            });
            assert_eq!(self.scheduler.still_fits(id, &placement), stays);
            let on = self.reference.tasks.values().filter(|placed_task| placed_task.node == id);
            let sum = on
                .clone()
                .fold(Resources::default(), |sum, placed_task| sum.saturating_add(placed_task.reservations));
            assert_eq!(self.scheduler.reserved_on_node(id), (sum, on.count() as u32));
        }
        assert_eq!(self.scheduler.task_count(), self.reference.tasks.len());
    }
}

impl TaskShape {
    fn placement(&self) -> Placement {
        let constraint = |text| vec![Constraint::parse(text).expect("a constraint")];
        let zone = || SpreadBy::NodeLabel("zone".to_owned());
        let rack = || SpreadBy::EngineLabel("rack".to_owned());
        let arm = || Platform { os: "linux".into(), arch: "arm64".into() };
        Placement {
            group: None,
            constraints: match self.constraint {
                1 => constraint("node.labels.ssd==true"),
                2 => constraint("node.role!=manager"),
                3 => constraint("node.labels.zone!=z1"),
                _ => Vec::new(),
            },
            preferences: match self.spread {
                1 => vec![zone()],
                2 => vec![zone(), rack()],
                3 => vec![rack(), zone()],
                _ => Vec::new(),
            },
            max_replicas_per_node: self.max,
            platforms: self.arm.then(arm).into_iter().collect(),
            devices: if self.memory == 1 { vec![DEVICE.to_owned()] } else { Vec::new() },
        }
    }

    fn request<'a>(
        &self,
        service: u8,
        placement: &'a Placement,
        host_ports: &'a [HostPort],
        tasks: &'a [TaskId],
    ) -> PlacementRequest<'a> {
        PlacementRequest {
            service: service_id(service),
            revision: self.revision.into(),
            placement,
            reservations: resources(self.cpu, self.memory),
            host_ports,
            required_node: self.only.map(node_id),
            is_global: false,
            starts_first: true,
            tasks,
            generic_resources: gpus(self.memory),
        }
    }
}

fn ports(port: Option<u16>) -> Vec<HostPort> {
    port.map(|published| HostPort { protocol: Protocol::Tcp, published }).into_iter().collect()
}

fn resources(cpu: u8, memory: u8) -> Resources {
    Resources { cpu_nanos: u64::from(cpu) * 1_000_000_000, memory_bytes: u64::from(memory) << 30 }
}

/// Returns the GPUs that a task reserves, derived from its memory.
fn gpus(memory: u8) -> &'static BTreeMap<String, GenericDemand> {
    static ONE: LazyLock<BTreeMap<String, GenericDemand>> =
        LazyLock::new(|| [("gpu".to_owned(), GenericDemand(1))].into());
    static ALL: LazyLock<BTreeMap<String, GenericDemand>> =
        LazyLock::new(|| [("gpu".to_owned(), GenericDemand::ALL)].into());
    static NONE: BTreeMap<String, GenericDemand> = BTreeMap::new();
    match memory {
        2 => &ONE,
        3 => &ALL,
        _ => &NONE,
    }
}

/// Returns a node ID whose sort order differs from the order of the node numbers.
fn node_id(n: u8) -> NodeId {
    NodeId::from_u128(u128::from(n.wrapping_mul(101)) << 64 | u128::from(n))
}

fn service_id(n: u8) -> ServiceId {
    ServiceId::from_u128(n.into())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn places_where_a_scan_would(steps in prop::collection::vec(step(), 1..80)) {
        let mut twins = SchedulerPair::default();
        for step in steps {
            twins.apply(step);
            twins.check();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// In a large cluster the scheduler skips nodes, but must still pick one with the fewest tasks of the service.
    #[test]
    fn places_as_evenly_as_a_scan_would(steps in prop::collection::vec(step(), 1..40)) {
        let mut twins = SchedulerPair::default();
        for id in NODES + 1..=250 {
            let (zone, rack, availability, state) = (id % 4, id % 3, 0, 0);
            let (ssd, arm, cpu, memory) = (id % 2 == 0, false, id % 9, id % 7);
            twins.apply(Step::Node { id, zone, rack, ssd, arm, cpu, memory, availability, state });
        }
        for step in steps {
            twins.apply(step);
            twins.check();
        }
    }
}
