//! Replays the whole Raft log of a cluster with many placed tasks, as a manager does after a crash.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_manager_core::api::{
    AdmitNode, CreateCluster, CreateService, ListTasks, NewNode, Request, TaskView,
};
use swarm_manager_core::interface::{Event, SessionId};
use swarm_model::{
    ClusterId, EngineDescription, JoinSecrets, NodeId, NodeRole, Platform, Registration, Resources,
    ServiceSpec, Task,
};
use swarm_proto::v1;

pub use super::memory_manager::MemoryManager;

const TASKS_PER_SERVICE: u32 = 1_000;

pub struct ReplayResult {
    /// The number of tasks, services and nodes. Each is written once.
    pub objects: u64,
    pub entries: usize,
    pub bytes: u64,
    pub replay_time: Duration,
}

impl ReplayResult {
    pub fn bytes_text(&self) -> String {
        format!("{:.1} MiB", self.bytes as f64 / f64::from(1 << 20))
    }
}

/// Creates a manager whose tasks are all placed, but not yet started by any agent.
pub fn populated_manager(nodes: u32, services: u32) -> anyhow::Result<MemoryManager> {
    let mut world = manager_with_nodes(&vec![engine(1).resources; nodes as usize])?;
    for number in 0..services {
        let spec = Arc::new(service(number)?);
        world.request(Request::command(CreateService { spec, request_id: None }))?;
    }
    Ok(world)
}

/// Creates a manager with a connected node of each size. Node and session IDs count from 1.
pub fn manager_with_nodes(sizes: &[Resources]) -> anyhow::Result<MemoryManager> {
    let mut world = MemoryManager::start(super::memory_manager::MemoryLog::default())?;
    world.request(Request::command(Box::new(cluster())))?;
    for number in (2..).take(sizes.len() - 1) {
        world.request(Request::command(AdmitNode(node(number))))?;
    }
    for (number, resources) in (1..).zip(sizes.iter().copied()) {
        let (node, engine) = (node(number).id, EngineDescription { resources, ..engine(number) });
        let session = SessionId(number.into());
        let registration = Registration {
            engine,
            statuses: Vec::new(),
            state_format: swarm_model::STATE_FORMAT,
            shutdown_notice: None,
            machine: None,
        };
        world.handle_event(Event::SessionOpened { session, node, registration });
    }
    Ok(world)
}

/// Fails if a task has no node, or if the rebuilt store differs from the original.
pub fn measure(nodes: u32, services: u32) -> anyhow::Result<ReplayResult> {
    let mut world = populated_manager(nodes, services)?;
    let expected = tasks(&mut world)?;
    ensure!(expected.len() as u64 == u64::from(services) * u64::from(TASKS_PER_SERVICE), "tasks are missing");
    ensure!(expected.iter().all(|task| task.node.is_some()), "a task has no node");

    let log = world.into_log();
    let (entries, bytes) = (log.entries.len(), log.bytes());
    let objects = expected.len() as u64 + u64::from(services) + u64::from(nodes);
    let started = Instant::now();
    let mut rebuilt = MemoryManager::start(log)?;
    let replay_time = started.elapsed();
    ensure!(tasks(&mut rebuilt)? == expected, "the rebuilt store differs");
    Ok(ReplayResult { objects, entries, bytes, replay_time })
}

pub fn tasks(world: &mut MemoryManager) -> anyhow::Result<Vec<Arc<Task>>> {
    let tasks: Vec<TaskView> =
        world.request(Request::query(ListTasks { service: None, node: None }))?.into_typed();
    Ok(tasks.into_iter().map(|view| view.task).collect())
}

pub(super) fn cluster() -> CreateCluster {
    CreateCluster {
        id: ClusterId::from_u128(1),
        root_certificate: String::new(),
        root_key: String::new(),
        join: JoinSecrets { worker: String::new(), manager: String::new() },
        gateway_pool: "10.192.0.0/10".parse().expect("a network"),
        data_port: swarm_model::DataPort::FOR_NEW_CLUSTERS,
        heartbeat_ms: 1_000,
        node: node(1),
    }
}

fn node(number: u32) -> NewNode {
    NewNode {
        id: NodeId::from_u128(number.into()),
        role: if number == 1 { NodeRole::Manager } else { NodeRole::Worker },
        engine: engine(number),
        manager_address: None,
    }
}

fn engine(number: u32) -> EngineDescription {
    EngineDescription {
        hostname: format!("node-{number}"),
        platform: Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
        resources: Resources { cpu_nanos: 64_000_000_000, memory_bytes: 256 << 30 },
        labels: std::collections::BTreeMap::new(),
        data_address: std::net::Ipv4Addr::from(u32::from_be_bytes([10, 0, 0, 0]) + number),
        version: "bench".to_owned(),
        generic_resources: [].into(),
        devices: [].into(),
        unsupported_limits: Default::default(),
        memory_limit_bytes: None,
        lacks_ipv6_mtu: false,
    }
}

/// Builds a service spec through the same conversion as an API request.
pub fn service(number: u32) -> anyhow::Result<ServiceSpec> {
    let image = v1::ImageRef { name: "docker.io/shop/web:1".to_owned(), ..Default::default() };
    let container = v1::ContainerSpec {
        image: Some(image),
        env: vec!["MODE=production".to_owned()],
        ..Default::default()
    };
    let replicated = v1::service_mode::Replicated { replicas: TASKS_PER_SERVICE };
    let spec = v1::ServiceSpec {
        name: format!("service-{number}"),
        mode: Some(v1::ServiceMode { mode: Some(v1::service_mode::Mode::Replicated(replicated)) }),
        task: Some(v1::TaskSpec { container: Some(container), ..Default::default() }),
        ..Default::default()
    };
    spec.try_into().context("the benchmark's own spec")
}
