//! Decides what an adoption brings and stops, and what stands in its way. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use swarm_compose::cluster::Stack;
use swarm_model::{
    AdoptedContainer, AdoptedEngine, AdoptedService, AdoptionPlan, DependencyCondition, NodeId, ServiceSpec,
};
use swarm_proto::v1;

use super::inventory::{Inventory, is_anonymous, items, text};
use super::source::{Source, not_found};
use crate::cli::{AdoptArgs, DockerFacts};
use crate::deploy::change_text::note_lines;
use crate::display::output::format_size;
use crate::failure::{Failure, Result};

#[derive(Default)]
pub struct Plan {
    /// The part that the leader runs.
    pub switch: AdoptionPlan,
    pub facts: DockerFacts,
    /// By name and Docker's ID.
    pub images: BTreeMap<(String, String), Image>,
    pub networks: Vec<v1::CreateNetworkRequest>,
    pub files: Vec<v1::CreateFileRequest>,
    pub external_volumes: Vec<v1::CreateVolumeRequest>,
    /// The cluster's volumes that Docker's data replaces.
    pub replaced_volumes: BTreeSet<String>,
    /// The nodes that get labels, with those labels.
    pub labelled_nodes: Vec<v1::Node>,
    pub mappings: BTreeSet<String>,
    pub differences: BTreeSet<String>,
    pub needed_bytes: BTreeMap<NodeId, u64>,
    /// Likely causes of an outage or of missing data, which `--force` accepts.
    pub risks: BTreeSet<String>,
    pub obstacles: BTreeSet<String>,
}

pub struct Image {
    pub node: NodeId,
    pub services: Vec<String>,
    pub registry_digests: Vec<String>,
}

impl Plan {
    pub fn new(source: &Source, args: &AdoptArgs) -> Self {
        let mut plan =
            Self { facts: source.stack_args.up.adopted.clone().unwrap_or_default(), ..Self::default() };
        plan.switch.timeout = args.timeout;
        plan.add_node_labels(source);
        plan.add_storage(source, args.node.as_deref());
        plan.add_containers(source);
        plan.add_swarm_services(source);
        for (name, member) in &source.stack.services {
            plan.add_state(source, name, &member.spec);
            plan.add_image(source, name, &member.spec);
            plan.add_files(source, &member.spec);
            plan.add_networks(source, &member.spec);
            plan.compare_service(source, name, &member.spec);
        }
        plan.check_hosts(source);
        let stack = source.cluster.has_stack.then(|| format!("stack {}", source.docker.name));
        for object in plan.replaced_volumes.iter().map(|it| format!("volume {it}")).chain(stack) {
            match args.replace {
                true => plan.differences.insert(format!("the cluster's {object} is removed first")),
                false => plan
                    .obstacles
                    .insert(format!("{object} already exists in the cluster; to remove it, add --replace")),
            };
        }
        if args.replace && !plan.replaced_volumes.is_empty() {
            plan.differences.insert(
                "after the move, the trash keeps the removed data only while a fifth of its disk is free"
                    .to_owned(),
            );
        }
        if plan.switch.engines.is_empty() && plan.obstacles.is_empty() {
            plan.obstacles.insert(not_found(&source.docker).to_one_line());
        }
        plan
    }

    pub(super) fn engine(&mut self, node: NodeId) -> &mut AdoptedEngine {
        let engines = &mut self.switch.engines;
        let at = engines.iter().position(|it| it.node == node).unwrap_or(engines.len());
        if at == engines.len() {
            engines.push(AdoptedEngine {
                node,
                containers: Vec::new(),
                services: Vec::new(),
                volumes: BTreeMap::new(),
                writers: Vec::new(),
                task_paths: BTreeSet::new(),
                task_ports: BTreeSet::new(),
            });
        }
        &mut engines[at]
    }

    fn add_containers(&mut self, Source { docker, stack, .. }: &Source) {
        let depths = dependency_depths(stack);
        for container in docker.containers() {
            let (name, node, policy) =
                (container.name(), container.engine.id, &container.json["HostConfig"]["RestartPolicy"]);
            let service = format!("{}_{}", docker.name, docker.service_of(container));
            let is_writer = container.is_working() && container.mounts().iter().any(|it| it["RW"] == true);
            self.engine(node).writers.extend(is_writer.then(|| text(&container.json["Id"]).to_owned()));
            if container.is_one_off() && container.is_running() {
                self.obstacles
                    .insert(format!("the one-off container {name} is running; wait for it, or stop it"));
            } else if container.is_task() && container.is_running() && docker.swarm().is_none() {
                self.obstacles.insert(
                    "no manager of the Swarm is a node of this cluster; see: swarmctl node add".to_owned(),
                );
            }
            if container.is_one_off() || container.is_task() {
                continue;
            }
            if *self.facts.home_node.get_or_insert(node) != node {
                self.obstacles
                    .insert("several nodes have a project of this name; select one with --node".to_owned());
            }
            let mut waits = stack.services.values().filter_map(|it| it.spec.depends_on.get(&service));
            self.engine(node).containers.push(AdoptedContainer {
                name: name.to_owned(),
                restart_policy: policy["Name"]
                    .as_str()
                    .filter(|it| !it.is_empty())
                    .unwrap_or("no")
                    .to_owned(),
                max_retries: policy["MaximumRetryCount"]
                    .as_u64()
                    .and_then(|it| it.try_into().ok())
                    .unwrap_or(0),
                was_running: container.is_running(),
                depth: depths.get(&service).copied().unwrap_or(0),
                was_failing: !container.is_working(),
                is_awaited: waits.any(|it| it.condition == DependencyCondition::Healthy),
            });
        }
    }

    fn add_swarm_services(&mut self, Source { docker, stack, .. }: &Source) {
        let Some(manager) = docker.swarm() else { return };
        let nodes = items(&manager.json["nodes"]);
        for task in items(&manager.json["tasks"]).iter().filter(|it| it["DesiredState"] == "running") {
            let node = nodes.iter().find(|it| it["ID"] == task["NodeID"]);
            if let Some(node) =
                node.filter(|_| docker.engines.iter().all(|it| task["NodeID"] != it.swarm_id()))
            {
                let host = text(&node["Description"]["Hostname"]);
                self.obstacles.insert(format!(
                    "a task runs on {host}, which is not a ready node of this cluster; see: swarmctl node add"
                ));
            }
        }
        for (name, service) in in_start_order(docker, stack) {
            self.add_host_resources(docker, name, service);
            let (containers, mode) = (docker.current(name), &service["Spec"]["Mode"]);
            let was_running = containers.iter().any(|it| it.is_running());
            if mode["Replicated"].is_null() && mode["Global"].is_null() {
                self.obstacles.extend(
                    was_running.then(|| format!("the job {name} is running; wait until it has finished")),
                );
                continue;
            }
            let first = containers.first().filter(|first| {
                mode["Global"].is_null() && containers.iter().all(|it| it.engine.id == first.engine.id)
            });
            let is_copied = |it: &&Value| {
                self.switch.engines.iter().flat_map(|it| it.volumes.values()).any(|name| it["Name"] == *name)
            };
            let copied = Vec::from_iter(first.iter().flat_map(|it| it.mounts()).filter(is_copied));
            let has_data = !copied.is_empty()
                || first.iter().flat_map(|it| it.mounts()).any(|it| it["Type"] == "bind" && it["RW"] == true);
            let anonymous = copied.iter().filter(|it| is_anonymous(text(&it["Name"])));
            self.engine(manager.id).services.push(AdoptedService {
                name: text(&service["Spec"]["Name"]).to_owned(),
                was_running: was_running && !docker.is_crashing(name),
                data_node: first
                    .filter(|_| has_data && nodes.len() > 1)
                    .map_or("", |it| it.engine.swarm_id())
                    .to_owned(),
                anonymous_volumes: anonymous
                    .map(|it| (text(&it["Destination"]).to_owned(), text(&it["Name"]).to_owned()))
                    .collect(),
            });
        }
        // Swarm may start a task on any of its nodes before it is stopped.
        for engine in
            docker.engines.iter().filter(|engine| nodes.iter().any(|it| it["ID"] == engine.swarm_id()))
        {
            self.engine(engine.id);
        }
    }

    fn add_host_resources(&mut self, docker: &Inventory, name: &str, service: &Value) {
        for task in docker.current(name).into_iter().filter(|it| it.is_running()) {
            let (engine, binds) =
                (self.engine(task.engine.id), task.mounts().iter().filter(|it| it["Type"] == "bind"));
            engine.task_paths.extend(binds.map(|it| text(&it["Source"]).to_owned()));
            let fixed =
                |it: &Value| Some(format!("{}/{}", it["PublishedPort"].as_u64()?, text(&it["Protocol"])));
            engine
                .task_ports
                .extend(items(&service["Spec"]["EndpointSpec"]["Ports"]).iter().filter_map(fixed));
        }
    }

    /// A service that Docker does not run stays stopped, unless a running one needs it or the whole project is stopped.
    fn add_state(&mut self, Source { docker, stack, .. }: &Source, name: &str, spec: &ServiceSpec) {
        let runs = |name: &str| docker.current(name).iter().any(|it| it.is_running());
        let mut needed = Vec::from_iter(stack.services.iter().filter(|it| runs(it.0)).map(|it| &it.1.spec));
        while let Some(next) = stack.services.values().map(|it| &it.spec).find(|next| {
            needed.iter().all(|it| it.name != next.name)
                && needed.iter().any(|it| it.depends_on.contains_key(&next.name))
        }) {
            needed.push(next);
        }
        let containers = docker.current(name);
        let hosts = Vec::from_iter(containers.iter().map(|it| it.engine.host.as_str())).join(", ");
        let state = if runs(name) {
            self.switch.running.extend(
                (containers.iter().all(|it| it.is_working())
                    && !docker.is_crashing(name)
                    && !spec.mode.is_job())
                .then(|| spec.name.clone()),
            );
            format!("runs in Docker on {hosts}")
        } else if needed.is_empty() || needed.iter().any(|it| it.name == spec.name) || spec.schedule.is_some()
        {
            "does not run in Docker, and starts as with up".to_owned()
        } else {
            self.facts.stopped.insert(name.to_owned());
            "does not run in Docker, and stays stopped".to_owned()
        };
        self.mappings.insert(format!("service {}: {state}", spec.name));
    }

    pub fn print(&self, Source { docker, stack, file, .. }: &Source) {
        let kind = if docker.swarm().is_some() { "Swarm stack" } else { "Compose project" };
        println!("{kind} {}, as in {file}", docker.name);
        let space = docker.engines.iter().filter_map(|it| {
            Some(format!(
                "{} on {}, of {} available",
                format_size(*self.needed_bytes.get(&it.id)?),
                it.host,
                format_size(it.facts.free_bytes)
            ))
        });
        for (title, lines) in [
            ("Moves", &self.mappings),
            ("Differs", &self.differences),
            ("Space needed", &space.collect()),
            ("Risks", &self.risks),
        ] {
            if !lines.is_empty() {
                println!("{title}:");
                lines.iter().for_each(|line| println!("  {line}"));
            }
        }
        note_lines(&stack.notes).iter().for_each(|line| println!("{line}"));
    }

    pub fn check(&self, accepts_risks: bool) -> Result<()> {
        let failure = |causes: &BTreeSet<String>| {
            Failure::failed("cannot adopt the project; Docker and the cluster are unchanged")
                .cause(Vec::from_iter(causes.clone()).join("\n       "))
        };
        match (self.obstacles.is_empty(), self.risks.is_empty() || accepts_risks) {
            (false, _) => Err(failure(&self.obstacles)),
            (true, false) => Err(failure(&self.risks).hint("fix that, or add --force")),
            (true, true) => Ok(()),
        }
    }

    /// Fails if the final request would not use a copied volume, e.g. because its image declares other volumes.
    pub fn check_mounted(&self, request: &v1::DeployStackRequest) -> Result<()> {
        let mounts =
            || request.spec.iter().flat_map(|it| &it.services).flat_map(v1::ServiceSpec::volume_mounts);
        match self.switch.volumes().find(|(_, name)| mounts().all(|it| it.1 != *name)) {
            Some((_, name)) => Err(Failure::failed(format!("no service would mount volume {name}"))
                .hint("list its path under the service's volumes")),
            None => Ok(()),
        }
    }
}

/// Services with ports come last. Stack files often lack `depends_on`, so a web port also marks the entry point.
fn in_start_order<'a>(docker: &'a Inventory, stack: &Stack) -> Vec<(&'a str, &'a Value)> {
    let (depths, mut all) = (dependency_depths(stack), Vec::from_iter(docker.swarm_services()));
    all.sort_by_key(|(_, service)| {
        let ports = items(&service["Spec"]["EndpointSpec"]["Ports"]);
        let is_web = ports.iter().any(|it| it["PublishedPort"] == 80 || it["PublishedPort"] == 443);
        (!ports.is_empty(), depths.get(text(&service["Spec"]["Name"])), is_web)
    });
    all
}

/// By full service name. The translation has rejected cycles.
fn dependency_depths(stack: &Stack) -> BTreeMap<String, u32> {
    let mut depths = BTreeMap::new();
    for spec in stack.services.values().flat_map(|_| stack.services.values()).map(|it| &it.spec) {
        let depth = spec.depends_on.keys().filter_map(|it| Some(depths.get(it)? + 1)).max().unwrap_or(0);
        depths.insert(spec.name.clone(), depth);
    }
    depths
}
