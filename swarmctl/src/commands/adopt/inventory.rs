//! A project as the nodes' Docker Engines report it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use swarm_client::container::{ONE_OFF_LABEL, SERVICE_LABEL};
use swarm_model::NodeId;
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::failure::{Failure, Result};

const MIN_STABLE_SECONDS: i64 = 10;
const SWARM_SERVICE_LABEL: &str = "com.docker.swarm.service.name";

pub struct Engine {
    pub id: NodeId,
    pub host: String,
    pub json: Value,
    pub facts: v1::DockerInventory,
}

pub struct Inventory {
    pub name: String,
    pub engines: Vec<Engine>,
    /// Why the other nodes have no inventory.
    pub errors: Vec<String>,
}

#[derive(Clone, Copy)]
pub struct Container<'a> {
    pub engine: &'a Engine,
    pub json: &'a Value,
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

pub fn texts(value: &Value) -> BTreeMap<String, String> {
    entries(value).map(|(key, it)| (key.clone(), text(it).to_owned())).collect()
}

pub fn is_anonymous(volume: &str) -> bool {
    volume.len() == 64 && volume.bytes().all(|it| it.is_ascii_hexdigit())
}

impl<'a> Container<'a> {
    pub fn name(self) -> &'a str {
        text(&self.json["Name"]).trim_start_matches('/')
    }

    pub fn label(self, key: &str) -> &'a str {
        text(&self.json["Config"]["Labels"][key])
    }

    pub fn is_running(self) -> bool {
        self.json["State"]["Running"] == true
    }

    /// Whether the cluster's task must become ready.
    pub fn is_working(self) -> bool {
        let state = &self.json["State"];
        let uptime = self.engine.seconds_since(&state["StartedAt"]);
        let is_crashing = self.json["RestartCount"].as_u64() > Some(1) && uptime < MIN_STABLE_SECONDS;
        state["Status"] == "running" && state["Health"]["Status"] != "unhealthy" && !is_crashing
    }

    pub fn is_one_off(self) -> bool {
        self.label(ONE_OFF_LABEL) == "True"
    }

    pub fn is_task(self) -> bool {
        !self.label(SWARM_SERVICE_LABEL).is_empty()
    }

    pub fn mounts(self) -> &'a [Value] {
        items(&self.json["Mounts"])
    }

    pub fn image(self) -> &'a Value {
        &self.engine.json["images"][text(&self.json["Image"])]
    }
}

impl Engine {
    fn seconds_since(&self, time: &Value) -> i64 {
        let seconds = |it: &Value| text(it).parse::<jiff::Timestamp>().map_or(0, jiff::Timestamp::as_second);
        seconds(&self.json["info"]["SystemTime"]) - seconds(time)
    }

    pub fn swarm_id(&self) -> &str {
        text(&self.json["info"]["Swarm"]["NodeID"])
    }

    pub fn containers(&self) -> impl Iterator<Item = Container<'_>> {
        items(&self.json["containers"]).iter().map(|json| Container { engine: self, json })
    }

    pub fn image(&self, name: &str) -> Option<&Value> {
        self.json["images"].get(name)
    }

    /// Finds a volume or a network.
    pub fn find(&self, kind: &str, name: &str) -> Option<&Value> {
        items(&self.json[kind]).iter().find(|it| it["Name"] == name || it["Id"] == name)
    }
}

impl Inventory {
    /// With `node`, a Compose project of the same name on another node is left out.
    pub async fn read(
        client: &Client,
        request: v1::InspectDockerRequest,
        node: Option<&str>,
    ) -> Result<Self> {
        let (name, nodes) = (request.project.clone(), client.list_nodes().await?);
        let mut response = client.adoptions().inspect(request).await?.into_inner();
        let engines = nodes.into_iter().filter_map(|node| {
            let facts = response.engines.remove(&node.id)?;
            Some(Engine {
                id: node.id.parse().ok()?,
                host: node.engine?.hostname,
                json: serde_json::from_str(&facts.json).ok()?,
                facts,
            })
        });
        let mut all =
            Self { name, engines: engines.collect(), errors: response.errors.into_values().collect() };
        all.engines.sort_by_cached_key(|it| (Some(it.host.as_str()) != node, it.host.clone()));
        if all.engines.first().is_none_or(|first| node.is_some_and(|it| it != first.host)) {
            let failure = Failure::failed(format!("cannot reach Docker on {}", node.unwrap_or("any node")));
            return Err(failure
                .cause(all.errors.join("; "))
                .hint("start Docker there, and check: swarmctl node ls"));
        }
        // The nodes of `swarmd dev` share one engine.
        let mut seen = BTreeSet::new();
        all.engines.retain(|it| {
            seen.insert(["ID", "Name", "DockerRootDir"].map(|key| it.json["info"][key].to_string()))
        });
        if node.is_some() && all.swarm().is_none() {
            all.engines.truncate(1);
        }
        Ok(all)
    }

    /// Returns a manager of the Swarm, if the project is a stack.
    pub fn swarm(&self) -> Option<&Engine> {
        self.engines.iter().find(|it| !items(&it.json["services"]).is_empty())
    }

    fn short_name<'a>(&self, full: &'a str) -> &'a str {
        full.strip_prefix(&format!("{}_", self.name)).unwrap_or(full)
    }

    /// By their names in the stack file.
    pub fn swarm_services(&self) -> BTreeMap<&str, &Value> {
        let all = self.swarm().into_iter().flat_map(|it| items(&it.json["services"]));
        all.map(|it| (self.short_name(text(&it["Spec"]["Name"])), it)).collect()
    }

    pub fn containers(&self) -> impl Iterator<Item = Container<'_>> {
        self.engines.iter().flat_map(Engine::containers)
    }

    pub fn service_of<'a>(&self, container: Container<'a>) -> &'a str {
        match container.label(SWARM_SERVICE_LABEL) {
            "" => container.label(SERVICE_LABEL),
            full => self.short_name(full),
        }
    }

    pub fn service_names(&self) -> BTreeSet<&str> {
        let of_compose =
            self.containers().filter(|it| !it.is_one_off() && !it.is_task()).map(|it| self.service_of(it));
        of_compose.chain(self.swarm_services().into_keys()).collect()
    }

    /// Returns the containers that have the service's current data: those that run, or else the one that ran last.
    pub fn current(&self, service: &str) -> Vec<Container<'_>> {
        let own = || self.containers().filter(|it| !it.is_one_off() && self.service_of(*it) == service);
        match Vec::from_iter(own().filter(|it| it.is_running())) {
            running if running.is_empty() => {
                Vec::from_iter(own().max_by_key(|it| text(&it.json["State"]["StartedAt"])))
            }
            running => running,
        }
    }

    /// Whether Swarm keeps replacing the service's tasks. Each has a new container, so no restart is counted.
    pub fn is_crashing(&self, service: &str) -> bool {
        let Some((manager, service)) = self.swarm().zip(self.swarm_services().remove(service)) else {
            return false;
        };
        let tasks = items(&manager.json["tasks"])
            .iter()
            .filter(|it| it["ServiceID"] == service["ID"])
            .map(|it| &it["Status"]);
        let is_stable = |it: &Value| {
            it["State"] == "running" && manager.seconds_since(&it["Timestamp"]) >= MIN_STABLE_SECONDS
        };
        tasks.clone().filter(|it| it["State"] == "failed" || it["State"] == "complete").count() > 1
            && !tasks.clone().any(is_stable)
    }

    /// Returns a secret that a container has, or a config of the Swarm.
    pub fn file(&self, kind: swarm_model::FileKind, name: &str) -> Option<Vec<u8>> {
        use base64::Engine as _;
        let config = self.swarm().filter(|_| kind == swarm_model::FileKind::Config);
        match config.and_then(|it| it.json["configs"][name]["Spec"]["Data"].as_str()) {
            Some(data) => base64::engine::general_purpose::STANDARD.decode(data).ok(),
            None => self
                .engines
                .iter()
                .find_map(|it| Some(it.facts.secrets.get(&format!("{kind} {name}"))?.to_vec())),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_swarm_service_is_crashing_after_two_failures_until_a_task_keeps_running() {
        let task = |state, second| json!({"ServiceID": "s", "Status": {"State": state, "Timestamp": format!("2026-01-01T00:00:{second}Z")}});
        for (failures, started, expected) in [(0, 58, false), (1, 58, false), (2, 58, true), (2, 30, false)] {
            let tasks = [vec![task("failed", 10); failures], vec![task("running", started)]].concat();
            let json = json!({"info": {"SystemTime": "2026-01-01T00:00:59Z"}, "services": [{"ID": "s", "Spec": {"Name": "shop_db"}}], "tasks": tasks});
            let engine =
                Engine { id: NodeId::from_u128(1), host: String::new(), json, facts: Default::default() };
            let docker = Inventory { name: "shop".to_owned(), engines: vec![engine], errors: Vec::new() };
            assert_eq!(docker.is_crashing("db"), expected, "{failures} {started}");
        }
    }
}
