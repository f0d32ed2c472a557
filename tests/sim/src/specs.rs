//! Builds the nodes of the simulated cluster and random service specs.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use swarm_manager_core::api::{CreateCluster, NewNode};
use swarm_model::{
    ClusterId, Constraint, ContainerSpec, Dependency, DependencyCondition, EngineDescription, FailureAction,
    FileKey, FileKind, FileTarget, FileUse, GenericDemand, GenericSupply, ImageRef, JoinSecrets, Limits,
    Mount, MountKind, NodeId, NodeRole, OnNodeLoss, OverlapPolicy, Placement, Platform, PortMode, PortSpec,
    Protocol, PullSource, Resources, RestartCondition, RestartPolicy, Schedule, ServiceMode, ServiceSpec,
    Stack, TaskSpec, UpdateOrder, UpdatePolicy,
};

use super::rng::SimRng;
use super::runtime::Behaviour;

pub const CLUSTER: ClusterId = ClusterId::from_u128(7);

/// Returns the ID of a node. Each node that joins gets a higher number, even on a machine that was a node before.
pub fn node_id(number: usize) -> NodeId {
    NodeId::from_u128(1 + number as u128)
}

pub fn address(host: usize) -> String {
    format!("host-{host}:2377")
}

pub fn host_at(address: &str) -> Option<usize> {
    address.strip_prefix("host-")?.strip_suffix(":2377")?.parse().ok()
}

pub fn engine(host: usize) -> EngineDescription {
    let zone = if host.is_multiple_of(2) { "even" } else { "odd" };
    EngineDescription {
        hostname: format!("host-{host}"),
        platform: Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
        resources: Resources { cpu_nanos: 4_000_000_000, memory_bytes: (4 + host as u64 % 3) << 30 },
        labels: BTreeMap::from([("zone".to_owned(), zone.to_owned())]),
        data_address: Ipv4Addr::from(u32::from(Ipv4Addr::new(192, 168, 0, 1)) + host as u32),
        version: "0.1.0".to_owned(),
        generic_resources: match host % 3 {
            0 => [("gpu".to_owned(), GenericSupply::Count(2))].into(),
            1 => [("gpu".to_owned(), GenericSupply::Names(["a", "b", "c"].map(str::to_owned).into()))].into(),
            _ => BTreeMap::new(),
        },
        devices: [].into(),
        unsupported_limits: Default::default(),
        memory_limit_bytes: None,
        lacks_ipv6_mtu: false,
    }
}

pub fn new_node(host: usize, number: usize, manager: bool) -> NewNode {
    NewNode {
        id: node_id(number),
        role: if manager { NodeRole::Manager } else { NodeRole::Worker },
        engine: engine(host),
        manager_address: manager.then(|| address(host)),
    }
}

pub fn create_cluster(node: NewNode) -> CreateCluster {
    CreateCluster {
        id: CLUSTER,
        root_certificate: "certificate".to_owned(),
        root_key: "key".to_owned(),
        join: JoinSecrets { worker: "w".repeat(25), manager: "m".repeat(25) },
        gateway_pool: "10.192.0.0/10".parse().expect("it is a block"),
        data_port: swarm_model::DataPort::FOR_NEW_CLUSTERS,
        heartbeat_ms: 1_000,
        node,
    }
}

pub const SECRET: &str = "key";

pub const NETWORKS: [&str; 2] = ["app", "small"];

/// The name prefix of well-behaved services. They run whenever they fit, and are not removed in the final phase.
pub const STEADY_PREFIX: &str = "steady";

pub fn is_steady(spec: &ServiceSpec) -> bool {
    spec.name.starts_with(STEADY_PREFIX)
}

/// Returns a random spec, either of a well-behaved service or of one whose containers may fail.
pub fn random_spec(rng: &mut SimRng, number: u32) -> ServiceSpec {
    let steady = rng.per_mille(650);
    let name = if steady { format!("{STEADY_PREFIX}-{number}") } else { format!("wild-{number}") };
    let mut spec = plain_spec(&name, rng.in_range(0..6) as u32);
    spec.task.reservations.memory_bytes = [0, 0, 256 << 20, 1 << 30][rng.below(4)];
    match rng.below(8) {
        0..=2 => spec.ports = vec![port(None, PortMode::Ingress)],
        3 => spec.ports = vec![port(Some(8_000 + rng.in_range(0..6) as u16), PortMode::Ingress)],
        4 => spec.ports = vec![port(Some(443), PortMode::Host)],
        _ => {}
    }
    spec.task.placement.constraints = match rng.below(6) {
        0 => vec![constraint("engine.labels.zone==even")],
        1 => vec![constraint("node.labels.tier!=gold")],
        2 => vec![constraint("node.role==worker")],
        _ => Vec::new(),
    };
    spec.task.placement.max_replicas_per_node = rng.per_mille(200).then(|| 1 + rng.in_range(0..2) as u32);
    if rng.per_mille(100) {
        spec.task.container.generic_resources = [("gpu".to_owned(), GenericDemand(1))].into();
    }
    if rng.per_mille(300) {
        let file = FileKey { kind: FileKind::Secret, name: SECRET.to_owned(), version: 0 };
        let path = "/run/secrets/key".to_owned();
        let target = FileTarget::Path { path, uid: 0, gid: 0, mode: 0o444, writable: false };
        spec.task.container.files = vec![FileUse { file, target }];
    }
    // Many services get a volume, because it is rare that a task with data is replaced while its host is away.
    if rng.per_mille(400) {
        // Some services share one volume.
        let name = if rng.per_mille(300) { "shared".to_owned() } else { format!("data-{number}") };
        spec.task.container.mounts = vec![mount(MountKind::volume(name), "/data")];
    }
    let networks = match rng.below(5) {
        0 => &NETWORKS[..],
        1 | 2 => &NETWORKS[..1],
        _ => &[],
    };
    spec.task.container.networks = networks.iter().map(|name| ((*name).to_owned(), [].into())).collect();
    spec.update = random_update_policy(rng);
    spec.task.restart.delay = Duration::from_millis([0, 50, 100][rng.below(3)]);
    spec.task.restart.in_place = rng.per_mille(375);
    if steady {
        spec.task.container.args = good_behaviour(rng).arguments();
    } else {
        spec.task.container.args = any_behaviour(rng).arguments();
        spec.task.restart.max_attempts = rng.in_range(0..4);
        spec.task.restart.condition =
            [RestartCondition::Any, RestartCondition::OnFailure, RestartCondition::None][rng.below(3)];
    }
    spec
}

/// Makes some services global, some jobs, and some dependent on the `earlier` service.
pub fn vary_mode(rng: &mut SimRng, spec: &mut ServiceSpec, earlier: Option<&str>) {
    let is_job = !is_steady(spec) && rng.per_mille(333);
    spec.mode = match rng.below(7) {
        3 => ServiceMode::Global,
        1 | 5 if is_job => ServiceMode::ReplicatedJob {
            completions: 1 + rng.below(4) as u32,
            max_concurrent: rng.below(3) as u32,
        },
        6 if is_job => ServiceMode::GlobalJob,
        _ => spec.mode,
    };
    if spec.mode.is_global() {
        spec.task.placement.max_replicas_per_node = None;
    }
    if spec.mode.is_job() {
        spec.task.restart.condition = RestartCondition::OnFailure;
        if rng.coin_flip() {
            spec.task.container.args =
                Behaviour::Exits { code: 0, after: Duration::from_millis(500) }.arguments();
        } else {
            let cron = "* * * * *".to_owned();
            spec.schedule = Some(Schedule { cron, time_zone: String::new(), overlap: OverlapPolicy::Queue });
        }
    }
    if let Some(earlier) = earlier.filter(|_| rng.per_mille(333)) {
        let condition =
            if rng.coin_flip() { DependencyCondition::Started } else { DependencyCondition::Healthy };
        // The dependency may be removed permanently, so it is optional for a well-behaved service.
        let dependency = Dependency { condition, restart: rng.per_mille(250), required: !is_steady(spec) };
        spec.depends_on.insert(earlier.to_owned(), dependency);
    }
}

/// Whether the service can be the primary service of a sidecar, and stays until the end of the run.
pub fn can_be_primary(spec: &ServiceSpec) -> bool {
    is_steady(spec)
        && matches!(spec.mode, ServiceMode::Replicated { .. })
        && spec.primary_service().is_none()
        && !spec.labels.contains_key(Stack::LABEL)
}

pub fn make_sidecar(spec: &mut ServiceSpec, primary: &str) {
    spec.task.container.network_of = Some(primary.to_owned());
    spec.task.container.networks.clear();
    spec.task.container.mounts.clear();
    spec.task.placement = Placement::default();
    spec.ports.clear();
}

/// Puts the service's data on storage that all hosts share, with fencing on node loss.
pub fn use_shared_storage(spec: &mut ServiceSpec) {
    let kind = MountKind::bind("/srv/shared".to_owned());
    spec.task.container.mounts = vec![mount(kind, "/data")];
    spec.on_node_loss = Some(OnNodeLoss::Fence);
}

/// Also constrains the service to workers, which are the hosts that get isolated for long.
pub fn use_warm_volume(spec: &mut ServiceSpec, volume: String) {
    let kind = MountKind::volume(volume);
    spec.task.container.mounts = vec![mount(kind, "/data")];
    spec.on_node_loss = Some(OnNodeLoss::Warm);
    spec.task.placement.constraints = vec![constraint("node.role==worker")];
}

fn random_update_policy(rng: &mut SimRng) -> UpdatePolicy {
    UpdatePolicy {
        parallelism: rng.in_range(0..4),
        delay: Duration::from_millis([0, 0, 300][rng.below(3)]),
        monitor: Duration::from_millis([50, 200, 1_000][rng.below(3)]),
        failure_action: [FailureAction::Pause, FailureAction::Continue, FailureAction::Rollback]
            [rng.below(3)],
        max_failure_ratio_millionths: [0, 0, 500_000][rng.below(3)],
        order: [None, Some(UpdateOrder::StopFirst), Some(UpdateOrder::StartFirst)][rng.below(3)],
    }
}

pub fn good_behaviour(rng: &mut SimRng) -> Behaviour {
    let warms_up = Behaviour::WarmsUp { after: rng.millis(0..1_000) };
    let all = [Behaviour::Serves, Behaviour::Serves, Behaviour::FlakyImage, Behaviour::IgnoresStop, warms_up];
    all[rng.below(all.len())]
}

fn any_behaviour(rng: &mut SimRng) -> Behaviour {
    match rng.below(7) {
        0 => Behaviour::Exits { code: 1, after: rng.millis(1..3_000) },
        1 => Behaviour::Exits { code: 0, after: rng.millis(1..3_000) },
        2 => Behaviour::MissingImage,
        3 => Behaviour::CannotStart,
        4 => Behaviour::TurnsUnhealthy { after: rng.millis(0..3_000) },
        _ => good_behaviour(rng),
    }
}

pub fn change_randomly(rng: &mut SimRng, spec: &mut ServiceSpec) {
    match rng.below(6) {
        0 | 1 => {
            let number = rng.in_range(0..7) as u32;
            match &mut spec.mode {
                ServiceMode::Replicated { replicas } => *replicas = number,
                ServiceMode::ReplicatedJob { completions, .. } => *completions = number,
                ServiceMode::Global | ServiceMode::GlobalJob => spec.task.force_update += 1,
            }
        }
        2 | 3 => spec.task.force_update += 1,
        4 => {
            let behaviour = if is_steady(spec) { good_behaviour(rng) } else { any_behaviour(rng) };
            spec.task.container.args = behaviour.arguments();
            spec.task.container.image.name = format!("docker.io/library/web:{}", rng.in_range(0..1_000));
        }
        _ => spec.update = random_update_policy(rng),
    }
}

pub fn plain_spec(name: &str, replicas: u32) -> ServiceSpec {
    let image =
        ImageRef { name: "docker.io/library/web:1".to_owned(), digest: None, source: PullSource::Cluster };
    let container = ContainerSpec { stop_grace_period: Duration::from_secs(1), ..ContainerSpec::new(image) };
    ServiceSpec {
        name: name.to_owned(),
        labels: BTreeMap::new(),
        mode: ServiceMode::Replicated { replicas },
        task: TaskSpec {
            container,
            limits: Limits::default(),
            reservations: Resources::default(),
            restart: RestartPolicy { delay: Duration::from_millis(100), ..RestartPolicy::default() },
            placement: Placement::default(),
            force_update: 0,
        },
        ports: Vec::new(),
        update: UpdatePolicy { monitor: Duration::from_millis(200), ..UpdatePolicy::default() },
        rollback: UpdatePolicy { failure_action: FailureAction::Pause, ..UpdatePolicy::default() },
        on_node_loss: None,
        follow_tag: false,
        stopped: false,
        routes: Vec::new(),
        autoscale: None,
        canary: None,
        readiness: swarm_model::ReadinessPolicy::default(),
        replace_outliers: None,
        docker_as_sent: String::new(),
        exposed_ports: Vec::new(),
        sleep: None,
        endpoint_mode: swarm_model::EndpointMode::Vip,
        session_affinity: swarm_model::SessionAffinity::None,
        depends_on: BTreeMap::new(),
        schedule: None,
    }
}

pub fn port(published: Option<u16>, mode: PortMode) -> PortSpec {
    PortSpec {
        protocol: Protocol::Tcp,
        mode,
        target: 80,
        published,
        traffic: swarm_model::TrafficPolicy::Cluster,
        proxy_protocol: false,
        host_ips: Vec::new(),
        published_range: None,
    }
}

pub fn mount(kind: MountKind, target: &str) -> Mount {
    Mount { kind, target: target.to_owned(), read_only: false }
}

pub fn constraint(text: &str) -> Constraint {
    Constraint::parse(text).expect("the constraint is valid")
}

pub fn ejection(backend: &swarm_model::RouteBackend) -> swarm_model::Ejection {
    let (address, reason) = (backend.address, swarm_model::EjectionReason::Errors);
    swarm_model::Ejection {
        address,
        reason,
        requests: 8,
        bad_requests: 7,
        peer_requests: 50,
        bad_peer_requests: 0,
    }
}
