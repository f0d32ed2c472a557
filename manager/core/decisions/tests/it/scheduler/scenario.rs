//! Runs the scenarios in `tests/data/scheduler/*.txt`, which map a cluster and requests to placements and rejections.
//!
//! A line that starts with `=` is the expected result of the line above. All other lines are commands, described in
//! `tests/data/scheduler/README.md`. With `UPDATE_SCENARIOS=1`, the results are written to the files instead of
//! compared.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use swarm_manager_decisions::scheduler::{
    FailureSource, NodeStatus, PlacedTask, PlacementRejection, PlacementRequest, Scheduler,
};
use swarm_model::{
    Availability, Constraint, EngineDescription, GenericDemand, GenericSupply, HostPort, Node, NodeId,
    NodeRole, NodeSpec, NodeState, Placement, Platform, Protocol, Resources, ServiceId, SpreadBy, TaskId,
    Timestamp,
};

#[test]
#[expect(clippy::disallowed_methods, reason = "a test reads its data")]
fn scenarios_produce_their_expected_results() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/scheduler");
    let update = std::env::var_os("UPDATE_SCENARIOS").is_some();
    let mut run = 0;
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "txt") {
            continue;
        }
        let expected = std::fs::read_to_string(&path).unwrap();
        let actual = run_scenario(&expected);
        if update {
            std::fs::write(&path, &actual).unwrap();
        }
        assert!(update || actual == expected, "{}: the answers are now\n{actual}", path.display());
        run += 1;
    }
    assert!(run > 5, "only {run} scenarios found");
}

fn run_scenario(text: &str) -> String {
    let mut scenario = Scenario::default();
    let mut out = String::new();
    for line in text.lines().filter(|line| !line.starts_with('=')) {
        out.push_str(line);
        out.push('\n');
        let command = line.split('#').next().unwrap_or_default();
        for answer in scenario.run(&command.split_whitespace().collect::<Vec<_>>()) {
            out.push_str(&format!("= {answer}\n"));
        }
    }
    out
}

#[derive(Default)]
struct Scenario {
    scheduler: Scheduler,
    now: Timestamp,
    nodes: BTreeMap<String, NodeId>,
    services: BTreeMap<String, ServiceId>,
    /// Task IDs by name (`service.number`).
    tasks: BTreeMap<String, TaskId>,
}

#[derive(Default)]
struct CommandArgs {
    amount: Resources,
    labels: BTreeMap<String, String>,
    engine_labels: BTreeMap<String, String>,
    placement: Placement,
    ports: Vec<HostPort>,
    /// The generic resources of a node. `generic_need` holds those of a task.
    generic: BTreeMap<String, GenericSupply>,
    generic_need: BTreeMap<String, GenericDemand>,
    times: u32,
    revision: u64,
    role: Option<NodeRole>,
    availability: Option<Availability>,
    state: Option<NodeState>,
    pressure: Option<String>,
    is_full: bool,
    data_node: Option<String>,
}

impl Scenario {
    fn run(&mut self, words: &[&str]) -> Vec<String> {
        match words {
            [] => {}
            ["node", name, rest @ ..] => self.node(name, &CommandArgs::parse(rest)),
            ["remove", name] => self.scheduler.remove_node(self.nodes[*name]),
            ["now", seconds] => self.now = Timestamp::from_micros(number(seconds) * 1_000_000),
            ["task", task, "on", node, rest @ ..] => self.task(task, node, &CommandArgs::parse(rest)),
            ["end", task] => self.scheduler.remove_task(self.tasks[*task]),
            ["replace", task] => self.scheduler.set_counts_for_spread(self.tasks[*task], false),
            ["start"] => self.tasks.values().for_each(|task| self.scheduler.task_started(*task)),
            ["waiting"] => return self.awakened(),
            ["crowded", service, rest @ ..] => return self.crowded(service, &CommandArgs::parse(rest)),
            ["fail", service, "on", node, rest @ ..] => {
                let (service, words) = (self.service(service), CommandArgs::parse(rest));
                for _ in 0..words.times {
                    self.scheduler.record_failure(
                        service,
                        words.revision,
                        self.nodes[*node],
                        FailureSource::Program,
                        self.now,
                    );
                }
            }
            ["place", service, rest @ ..] => return self.place(service, &CommandArgs::parse(rest)),
            ["stay", node, rest @ ..] => {
                let misfit =
                    self.scheduler.eviction_cause(self.nodes[*node], &CommandArgs::parse(rest).placement);
                return vec![misfit.map_or("yes".to_owned(), |cause| format!("no: {cause}"))];
            }
            other => panic!("unknown command {other:?}"),
        }
        Vec::new()
    }

    fn node(&mut self, name: &str, words: &CommandArgs) {
        let count = self.nodes.len() as u8 + 1;
        let id = *self.nodes.entry(name.to_owned()).or_insert_with(|| NodeId::from_u128(u128::from(count)));
        let engine = EngineDescription {
            hostname: name.to_owned(),
            platform: words
                .placement
                .platforms
                .first()
                .cloned()
                .unwrap_or(Platform { os: "linux".to_owned(), arch: "amd64".to_owned() }),
            resources: words.amount,
            labels: words.engine_labels.clone(),
            data_address: Ipv4Addr::new(10, 0, 0, count),
            version: String::new(),
            generic_resources: words.generic.clone(),
            devices: words.placement.devices.iter().cloned().collect(),
            unsupported_limits: Default::default(),
            memory_limit_bytes: None,
            lacks_ipv6_mtu: false,
        };
        let node = Node {
            id,
            version: 1,
            created_at: Timestamp::ZERO,
            updated_at: Timestamp::ZERO,
            spec: NodeSpec {
                role: words.role.unwrap_or(NodeRole::Worker),
                availability: words.availability.unwrap_or(Availability::Active),
                labels: words.labels.clone(),
            },
            engine,
            index: count.into(),
            next_address: 0,
            manager_address: None,
            raft_id: None,
            downtime: None,
            tunnel_keys: Vec::new(),
            has_dead_disk: false,
            outdated_since: None,
        };
        let state = words.state.unwrap_or(NodeState::Ready);
        let status = NodeStatus {
            state,
            since: self.now,
            pressure_reason: words.pressure.as_deref(),
            is_disk_full: words.is_full,
        };
        self.scheduler.upsert_node(&Arc::new(node), status);
    }

    fn service(&mut self, name: &str) -> ServiceId {
        let count = self.services.len() as u128 + 1;
        *self.services.entry(name.to_owned()).or_insert_with(|| ServiceId::from_u128(count))
    }

    fn new_task(&mut self, name: String) -> TaskId {
        let id = TaskId::from_u128(self.tasks.len() as u128 + 1);
        assert!(self.tasks.insert(name, id).is_none(), "a task's name is used twice");
        id
    }

    fn task(&mut self, task: &str, node: &str, words: &CommandArgs) {
        let id = self.new_task(task.to_owned());
        let service = self.service(task.split('.').next().unwrap_or_default());
        let (node, reservations) = (self.nodes[node], words.amount);
        let (host_ports, generic_resources) = (&words.ports, &words.generic_need);
        let placed = PlacedTask { id, service, node, reservations, host_ports, generic_resources };
        self.scheduler.add_task(&placed);
    }

    fn place(&mut self, name: &str, words: &CommandArgs) -> Vec<String> {
        let service = self.service(name);
        let first = (1..).find(|n| !self.tasks.contains_key(&format!("{name}.{n}"))).expect("numbers go on");
        let tasks: Vec<TaskId> =
            (first..first + words.times).map(|n| self.new_task(format!("{name}.{n}"))).collect();
        let request = words.request(service, &self.nodes, &tasks);
        let plan = self.scheduler.place_tasks(self.now, &request);
        let placed: Vec<&str> = plan.placed.iter().map(|(_, node)| self.name_of(*node)).collect();
        let mut lines = Vec::new();
        if !placed.is_empty() {
            lines.push(placed.join(" "));
        }
        lines.extend(plan.rejection.iter().flat_map(format_rejection));
        lines
    }
}

impl Scenario {
    fn name_of(&self, node: NodeId) -> &str {
        self.nodes.iter().find(|(_, known)| **known == node).expect("known").0
    }

    fn awakened(&mut self) -> Vec<String> {
        let awake = self.scheduler.take_retryable();
        let names = self.services.iter().filter(|(_, id)| awake.contains(id)).map(|(name, _)| name.as_str());
        vec![format!("awake: {:?}", names.collect::<Vec<_>>())]
    }

    fn crowded(&mut self, name: &str, words: &CommandArgs) -> Vec<String> {
        let service = self.service(name);
        let node = self.scheduler.crowded_node(self.now, &words.request(service, &self.nodes, &[]));
        vec![node.map_or("no", |node| self.name_of(node)).to_owned()]
    }
}

fn format_rejection(rejection: &PlacementRejection) -> Vec<String> {
    let mut lines = vec![format!("refused {}: {rejection}", rejection.unplaced_count)];
    lines.extend(rejection.nearest_node.iter().map(|nearest| {
        let lacks: Vec<String> = nearest.causes.iter().map(ToString::to_string).collect();
        format!("nearest {}: {}", nearest.name, lacks.join(", "))
    }));
    lines.extend(rejection.fixes.iter().map(|fix| format!("fix: {}", fix.command("SERVICE"))));
    lines
}

impl CommandArgs {
    fn parse(words: &[&str]) -> Self {
        let mut read = Self { times: 1, revision: 1, ..Self::default() };
        let mut rest = words.iter().copied();
        while let Some(word) = rest.next() {
            let mut value = || rest.next().unwrap_or_else(|| panic!("{word} has no value"));
            match word {
                "label" => insert_label(&mut read.labels, value()),
                "engine-label" => insert_label(&mut read.engine_labels, value()),
                "constraint" => {
                    read.placement.constraints.push(Constraint::parse(value()).expect("a constraint"))
                }
                "spread" => {
                    let by = SpreadBy::parse(&format!("spread={}", value())).expect("a preference");
                    read.placement.preferences.push(by);
                }
                "max" => read.placement.max_replicas_per_node = Some(number(value()) as u32),
                "platform" => {
                    let (os, arch) = value().split_once('/').expect("os/arch");
                    read.placement.platforms.push(Platform { os: os.into(), arch: arch.into() });
                }
                "port" => read.ports.push(host_port(value())),
                "generic" => {
                    read.generic = GenericSupply::parse([value()]).expect("kinds");
                    let all = GenericSupply::Names(["all".to_owned()].into());
                    let demand = |supply: &GenericSupply| match *supply == all {
                        true => GenericDemand::ALL,
                        false => GenericDemand(supply.amount()),
                    };
                    let demands = read.generic.iter().map(|(kind, supply)| (kind.clone(), demand(supply)));
                    read.generic_need = demands.collect();
                }
                "device" => read.placement.devices.push(value().to_owned()),
                "pressure" => read.pressure = Some(value().replace('_', " ")),
                "full" => read.is_full = true,
                "only" => read.data_node = Some(value().to_owned()),
                "revision" => read.revision = number(value()),
                "manager" => read.role = Some(NodeRole::Manager),
                "pause" => read.availability = Some(Availability::Pause),
                "drain" => read.availability = Some(Availability::Drain),
                "down" => read.state = Some(NodeState::Down),
                "unknown" => read.state = Some(NodeState::Unknown),
                amount => read.amount(amount),
            }
        }
        read
    }

    fn request<'a>(
        &'a self,
        service: ServiceId,
        nodes: &BTreeMap<String, NodeId>,
        tasks: &'a [TaskId],
    ) -> PlacementRequest<'a> {
        PlacementRequest {
            service,
            revision: self.revision,
            placement: &self.placement,
            reservations: self.amount,
            host_ports: &self.ports,
            required_node: self.data_node.as_ref().map(|node| nodes[node]),
            is_global: false,
            starts_first: true,
            tasks,
            generic_resources: &self.generic_need,
        }
    }

    fn amount(&mut self, word: &str) {
        if let Some(times) = word.strip_prefix('x') {
            self.times = number(times) as u32;
        } else if let Some(cpu) = word.strip_suffix("cpu") {
            self.amount.cpu_nanos = (cpu.parse::<f64>().expect("a number of CPUs") * 1e9) as u64;
        } else if let Some(gib) = word.strip_suffix('G') {
            self.amount.memory_bytes =
                (gib.parse::<f64>().expect("a number of GiB") * (1u64 << 30) as f64) as u64;
        } else {
            panic!("unknown word {word:?}");
        }
    }
}

fn insert_label(labels: &mut BTreeMap<String, String>, text: &str) {
    let (key, value) = text.split_once('=').expect("key=value");
    labels.insert(key.to_owned(), value.to_owned());
}

fn host_port(text: &str) -> HostPort {
    let (port, protocol) = text.split_once('/').expect("port/protocol");
    let protocol = if protocol == "udp" { Protocol::Udp } else { Protocol::Tcp };
    HostPort { protocol, published: number(port) as u16 }
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("{text:?} is not a number"))
}
