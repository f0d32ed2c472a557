//! Plans the images, secrets, configs, networks and node labels that an adoption brings.

use swarm_compose::cluster::Content;
use swarm_model::{FileKind, ServiceSpec};
use swarm_proto::v1;

use super::inventory::{Engine, entries, items, text, texts};
use super::plan::{Image, Plan};
use super::source::Source;
use crate::display::output::format_size;

impl Plan {
    /// The service keeps the very image that it runs, even if the tag has moved.
    pub(super) fn add_image(&mut self, Source { docker, .. }: &Source, service: &str, spec: &ServiceSpec) {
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

    pub(super) fn add_files(&mut self, Source { docker, stack, cluster, .. }: &Source, spec: &ServiceSpec) {
        for file in spec.task.container.files.iter().map(|it| &it.file) {
            let (kind, name, key) = (file.kind, &file.name, (file.kind, file.name.clone()));
            let is_external = !stack.files.contains_key(&key);
            if is_external && cluster.files.contains(&key) {
                self.mappings.insert(format!(
                    "{kind} {name}: already exists in the cluster, and is not compared with Docker's"
                ));
            } else if let Some(content) = docker.file(kind, name) {
                if let Some(Content::Path(path)) = stack.files.get(&key).map(|it| &it.content)
                    && std::fs::read(path).is_ok_and(|local| local != content)
                {
                    self.differences.insert(format!(
                        "{path} differs from Docker's {kind} {name}, and replaces it at the next up"
                    ));
                }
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

    pub(super) fn add_networks(
        &mut self,
        Source { docker, stack, cluster, .. }: &Source,
        spec: &ServiceSpec,
    ) {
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

    pub(super) fn add_node_labels(&mut self, Source { docker, cluster, .. }: &Source) {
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
}
