//! Decides what an adoption brings and stops, and what stands in its way. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use swarm_compose::cluster::Stack;
use swarm_model::{
    AdoptedContainer, AdoptedEngine, AdoptedService, AdoptionPlan, DependencyCondition, FileKind, NodeId,
    ServiceSpec,
};
use swarm_proto::v1;

use super::inventory::{Engine, entries, is_anonymous, items, text, texts};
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
            self.engine(node);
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
                is_awaited: waits.any(|it| it.condition == DependencyCondition::Healthy),
            });
        }
    }

    fn add_swarm_services(&mut self, Source { docker, .. }: &Source) {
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
        for (name, service) in docker.swarm_services() {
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
            let is_copied = |it: &&serde_json::Value| {
                self.switch.engines.iter().flat_map(|it| it.volumes.values()).any(|name| it["Name"] == *name)
            };
            let copied = Vec::from_iter(first.iter().flat_map(|it| it.mounts()).filter(is_copied));
            let has_data = !copied.is_empty()
                || first.iter().flat_map(|it| it.mounts()).any(|it| it["Type"] == "bind" && it["RW"] == true);
            let anonymous = copied.iter().filter(|it| is_anonymous(text(&it["Name"])));
            self.engine(manager.id).services.push(AdoptedService {
                name: text(&service["Spec"]["Name"]).to_owned(),
                was_running,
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
                (containers.iter().all(|it| it.is_working()) && !spec.mode.is_job())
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

    /// The service keeps the very image that it runs, even if the tag has moved.
    fn add_image(&mut self, Source { docker, .. }: &Source, service: &str, spec: &ServiceSpec) {
        let name = &spec.task.container.image.name;
        let by_name = |it| Some((it, Engine::image(it, name)?));
        let of_container =
            docker.current(service).into_iter().find(|it| super::differences::runs_image(*it, spec));
        let found = of_container.map(|it| (it.engine, it.image())).filter(|it| !it.1.is_null());
        let Some((engine, image)) =
            found.or_else(|| docker.engines.iter().find_map(by_name)).filter(|_| !name.contains('@'))
        else {
            return;
        };
        let digests =
            items(&image["RepoDigests"]).iter().filter_map(|it| Some(text(it).split_once('@')?.1.to_owned()));
        let new = Image { node: engine.id, services: Vec::new(), registry_digests: digests.collect() };
        let (key, bytes) =
            ((name.clone(), text(&image["Id"]).to_owned()), image["Size"].as_u64().unwrap_or(0));
        if !self.images.contains_key(&key) {
            if self.images.keys().any(|it| it.0 == *name) {
                self.risks.insert(format!("services run different versions of {name}, and may all get one; first run: docker compose up -d"));
            }
            let origin = if new.registry_digests.is_empty() {
                ""
            } else {
                "the same version from its registry, or else "
            };
            self.mappings.insert(format!(
                "image {name}: {}, {origin}copied from Docker on {}",
                format_size(bytes),
                engine.host
            ));
            // A node stores the layers both packed and unpacked.
            *self.needed_bytes.entry(engine.id).or_default() += 2 * bytes;
        }
        self.images.entry(key).or_insert(new).services.push(service.to_owned());
    }

    fn add_files(&mut self, Source { docker, stack, cluster, .. }: &Source, spec: &ServiceSpec) {
        for file in spec.task.container.files.iter().map(|it| &it.file) {
            let (kind, name, key) = (file.kind, &file.name, (file.kind, file.name.clone()));
            let is_external = !stack.files.contains_key(&key);
            if is_external && cluster.files.contains(&key) {
                self.mappings.insert(format!(
                    "{kind} {name}: already exists in the cluster, and is not compared with Docker's"
                ));
            } else if let Some(content) = docker.file(kind, name) {
                self.facts.files.insert(key, content.clone());
                if self.mappings.insert(format!("{kind} {name}: copied from Docker")) && is_external {
                    let config = docker
                        .swarm()
                        .filter(|_| kind == FileKind::Config)
                        .map(|it| &it.json["configs"][name]["Spec"]);
                    let is_template = config.is_some_and(|it| it["Templating"].is_object());
                    let (kind, name) = (v1::FileKind::from(kind).into(), name.clone());
                    self.files.push(v1::CreateFileRequest {
                        kind,
                        name,
                        content: content.into(),
                        is_template,
                        ..Default::default()
                    });
                }
            } else if is_external {
                self.obstacles.insert(format!(
                    "no running container has {kind} {name}; create it: swarmctl {kind} create {name} FILE"
                ));
            }
        }
    }

    fn add_networks(&mut self, Source { docker, stack, cluster, .. }: &Source, spec: &ServiceSpec) {
        for name in spec.task.container.networks.keys() {
            let is_own = |id: &serde_json::Value| docker.containers().any(|it| it.json["Id"] == *id);
            let engines = docker
                .engines
                .iter()
                .filter(|it| docker.swarm().is_some() || it.containers().next().is_some());
            let mut running = engines.flat_map(|it| items(&it.json["running"]));
            if let Some(other) =
                running.find(|it| it["NetworkSettings"]["Networks"][name].is_object() && !is_own(&it["Id"]))
            {
                let other = text(&other["Names"][0]).trim_start_matches('/');
                self.risks.insert(format!("Docker's container {other} is on network {name}, and cannot reach this project until it is adopted too"));
            }
            let is_missing =
                !cluster.networks.contains(name) && stack.networks.iter().all(|it| it.name != *name);
            let found = docker.engines.iter().find_map(|it| it.find("networks", name)).filter(|_| is_missing);
            let Some(network) = found.filter(|it| it["Driver"] != "host" && it["Driver"] != "null") else {
                continue;
            };
            if network["Driver"] != "bridge" && network["Driver"] != "overlay" {
                self.risks.insert(format!(
                    "network {name} has the driver {}, and becomes an overlay network",
                    network["Driver"]
                ));
            }
            if self.mappings.insert(format!("network {name}: created with a new subnet")) {
                let (internal, encrypted) =
                    (network["Internal"] == true, network["Options"]["encrypted"].is_string());
                self.networks.push(v1::CreateNetworkRequest {
                    name: name.clone(),
                    internal,
                    encrypted,
                    attachable: true,
                    ..Default::default()
                });
            }
        }
    }

    fn add_node_labels(&mut self, Source { docker, cluster, .. }: &Source) {
        for known in docker.swarm().iter().flat_map(|it| items(&it.json["nodes"])) {
            let Some(engine) = docker.engines.iter().find(|it| known["ID"] == it.swarm_id()) else {
                continue;
            };
            let Some(mut node) = cluster.nodes.iter().find(|it| it.id == engine.id.to_string()).cloned()
            else {
                continue;
            };
            let (labels, host) = (&mut node.spec.get_or_insert_default().labels, &engine.host);
            let has_new = entries(&known["Spec"]["Labels"]).any(|it| !labels.contains_key(it.0));
            for (key, value) in texts(&known["Spec"]["Labels"]) {
                match labels.entry(key.clone()).or_insert(value.clone()) {
                    own if *own == value => {
                        self.mappings.insert(format!("node label {key}={value} on {host}"))
                    }
                    own => self
                        .differences
                        .insert(format!("{host} keeps its label {key}={own}; in Docker it is {value}")),
                };
            }
            self.labelled_nodes.extend(has_new.then_some(node));
        }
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

/// By full service name. The translation has rejected cycles.
fn dependency_depths(stack: &Stack) -> BTreeMap<String, u32> {
    let mut depths = BTreeMap::new();
    for spec in stack.services.values().flat_map(|_| stack.services.values()).map(|it| &it.spec) {
        let depth = spec.depends_on.keys().filter_map(|it| Some(depths.get(it)? + 1)).max().unwrap_or(0);
        depths.insert(spec.name.clone(), depth);
    }
    depths
}
