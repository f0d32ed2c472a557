//! Writes a Compose file from a Swarm's services, or from a project's containers. It does no I/O.

mod keys;

use serde_json::{Value, json};

use super::inventory::{Container, Inventory, entries, is_anonymous, items, text};
use crate::failure::{Failure, Result};
use keys::{convert, is_unset, take};

struct Writer<'a> {
    docker: &'a Inventory,
    file: Value,
}

/// Adds the settings that the file cannot express to `omitted`.
pub fn describe(docker: &Inventory, omitted: &mut Vec<String>) -> Result<String> {
    let (mut writer, services) =
        (Writer { docker, file: json!({"name": docker.name}) }, docker.swarm_services());
    for name in docker.service_names() {
        let (mut service, rest) = match (services.get(name), docker.current(name).as_slice()) {
            (Some(service), _) => writer.swarm_service(name, service),
            (None, all @ [first, ..]) => writer.container(name, *first, all.len()),
            (None, []) => continue,
        };
        for labels in ["/labels", "/deploy/labels"] {
            service
                .pointer_mut(labels)
                .and_then(Value::as_object_mut)
                .into_iter()
                .for_each(|it| it.retain(|key, _| !key.starts_with("com.docker.")));
        }
        service.as_object_mut().into_iter().for_each(|it| it.retain(|_, value| !is_unset(value)));
        writer.file["services"][name] = service;
        omitted.extend(keys::remaining(&rest, "").into_iter().map(|key| format!("{key} of {name}")));
    }
    let options = serde_saphyr::ser_options! { compact_list_indent: false, folded_wrap_chars: usize::MAX };
    let yaml = serde_saphyr::to_string_with_options(&keys::escape(writer.file), options);
    yaml.map_err(|error| Failure::failed(format!("cannot write a Compose file: {error}")))
}

impl Writer<'_> {
    /// Declares a volume or a network, and returns its key in the file.
    fn declare(&mut self, kind: &str, name: &str) -> String {
        let found = self.docker.engines.iter().find_map(|it| it.find(kind, name)).unwrap_or(&Value::Null);
        let name = found["Name"].as_str().unwrap_or(name);
        let (key, mut object) = match name.strip_prefix(&format!("{}_", self.docker.name)) {
            Some(key) => (key.to_owned(), json!({})),
            None => (format!("external-{name}"), json!({"name": name, "external": true})),
        };
        if object.get("external").is_none() {
            object = convert(&mut found.clone(), "Internal internal, Attachable attachable");
            if kind == "volumes" && !is_unset(&found["Options"]) {
                object["driver_opts"] = found["Options"].clone();
            } else if found["Options"]["encrypted"].is_string() {
                object["driver_opts"] = json!({"encrypted": ""});
            }
        }
        self.file[kind][&key] = object;
        key
    }

    fn mount(&mut self, mut mount: Value) -> Value {
        let mut own = convert(&mut mount, keys::MOUNT);
        match (own["type"] == "volume", text(&own["source"])) {
            (true, name) if name.is_empty() || is_anonymous(name) => {
                drop(own.as_object_mut().map(|it| it.remove("source")))
            }
            (true, name) => own["source"] = self.declare("volumes", name).into(),
            (false, _) => {}
        }
        own
    }

    fn attach(
        &mut self,
        service: &mut Value,
        network: &str,
        aliases: &Value,
        is_implied: impl Fn(&str) -> bool,
    ) {
        let found = self.docker.engines.iter().find_map(|it| it.find("networks", network));
        match found.map_or(network, |it| text(&it["Name"])) {
            mode @ ("host" | "none" | "bridge") => service["network_mode"] = mode.into(),
            _ => {
                let aliases = Vec::from_iter(items(aliases).iter().filter(|it| !is_implied(text(it))));
                service["networks"][self.declare("networks", network)] =
                    convert(&mut json!({"all": aliases}), "all aliases");
            }
        }
    }

    /// Also returns the settings that were not converted.
    fn swarm_service(&mut self, name: &str, service: &Value) -> (Value, Value) {
        let mut spec = service["Spec"].clone();
        let mut container = take(&mut spec, "TaskTemplate/ContainerSpec");
        let mut own = convert(&mut container, keys::SWARM_CONTAINER);
        let tagged = text(&own["image"]).split('@').next().filter(|it| it.contains(':'));
        own["image"] = tagged.unwrap_or(text(&own["image"])).into();
        own["healthcheck"] = convert(&mut take(&mut container, "Healthcheck"), keys::HEALTH);
        own["volumes"] =
            items(&take(&mut container, "Mounts")).iter().map(|it| self.mount(it.clone())).collect();
        for (key, list, field) in [("secrets", "Secrets", "SecretName"), ("configs", "Configs", "ConfigName")]
        {
            let uses = take(&mut container, list);
            items(&uses).iter().for_each(|it| self.file[key][text(&it[field])] = json!({"external": true}));
            own[key] = items(&uses).iter().map(|it| convert(&mut it.clone(), keys::FILE)).collect();
        }
        own["logging"] =
            convert(&mut take(&mut spec, "TaskTemplate/LogDriver"), "Name driver, Options options");
        let mode = entries(&spec["Mode"]).map(|it| it.0.to_lowercase().replace("job", "-job")).next();
        own["deploy"] = convert(&mut spec, keys::DEPLOY);
        own["deploy"]["mode"] = json!(mode);
        for (key, field) in [("update_config", "UpdateConfig"), ("rollback_config", "RollbackConfig")] {
            let config = convert(&mut take(&mut spec, field), keys::UPDATE);
            if !is_unset(&config) {
                own["deploy"][key] = config;
            }
        }
        for constraint in own
            .pointer_mut("/deploy/placement/constraints")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let engines = self.docker.engines.iter().filter(|it| !it.swarm_id().is_empty());
            *constraint = engines
                .fold(text(constraint).to_owned(), |all, it| all.replace(it.swarm_id(), &it.id.to_string()))
                .into();
        }
        own["ports"] = items(&service["Endpoint"]["Ports"])
            .iter()
            .map(|it| convert(&mut it.clone(), keys::PORT))
            .collect();
        for network in
            ["Networks", "TaskTemplate/Networks"].map(|it| take(&mut spec, it)).iter().flat_map(items)
        {
            // The ID of the host network differs from the one that the engine lists.
            let is_host =
                self.docker.current(name).iter().any(|it| it.json["HostConfig"]["NetworkMode"] == "host");
            self.attach(
                &mut own,
                if is_host { "host" } else { text(&network["Target"]) },
                &network["Aliases"],
                |it| it == name,
            );
        }
        spec["ContainerSpec"] = container;
        (own, spec)
    }

    fn container(&mut self, name: &str, container: Container<'_>, replicas: usize) -> (Value, Value) {
        let (json, image) = (container.json, &container.image()["Config"]);
        let mut all = json["HostConfig"].clone();
        for (key, value) in entries(&json["Config"]) {
            let keeps_command = key == "Cmd" && json["Config"]["Entrypoint"] != image["Entrypoint"];
            all[key] = match key.as_str() {
                "Env" => items(value).iter().filter(|it| !items(&image[key]).contains(it)).cloned().collect(),
                "Labels" => entries(value)
                    .filter(|it| image[key][it.0] != *it.1)
                    .map(|it| (it.0.clone(), it.1.clone()))
                    .collect(),
                "Hostname"
                    if text(&json["Id"]).starts_with(text(value))
                        || is_unset(&json["NetworkSettings"]["Networks"]) =>
                {
                    continue;
                }
                _ if key == "Image" || keeps_command || *value != image[key] => value.clone(),
                _ => continue,
            };
        }
        let mut own = convert(&mut all, keys::CONTAINER);
        own["healthcheck"] = convert(&mut take(&mut all, "Healthcheck"), keys::HEALTH);
        let stated = take(&mut all, "Mounts");
        let mounts = container
            .mounts()
            .iter()
            .filter(|it| items(&stated).iter().all(|known| known["Target"] != it["Destination"]));
        let mounts = mounts.map(|it| {
            json!({"Type": it["Type"], "Source": it.get("Name").unwrap_or(&it["Source"]), "Target": it["Destination"], "ReadOnly": it["RW"] == false})
        });
        own["volumes"] = mounts.chain(items(&stated).iter().cloned()).map(|it| self.mount(it)).collect();
        let number = container.label("com.docker.compose.container-number");
        if ["-", "_"].iter().all(|it| container.name() != [&self.docker.name, name, number].join(it)) {
            own["container_name"] = container.name().into();
        }
        own["scale"] = json!((replicas > 1).then_some(replicas));
        for (network, it) in entries(&json["NetworkSettings"]["Networks"]) {
            let is_implied = |it: &str| {
                it == name || it == container.name() || it.len() == 12 && text(&json["Id"]).starts_with(it)
            };
            self.attach(&mut own, network, &it["Aliases"], is_implied);
            all["StaticAddress"][network] = it["IPAMConfig"].clone();
        }
        if let Some(id) = text(&take(&mut all, "NetworkMode")).strip_prefix("container:") {
            let primary =
                self.docker.containers().find(|it| it.json["Id"] == id).map(|it| self.docker.service_of(it));
            own["network_mode"] =
                primary.map_or(format!("container:{id}"), |it| format!("service:{it}")).into();
        }
        for dependency in container.label("com.docker.compose.depends_on").split(',') {
            let mut parts = dependency.split(':');
            if let Some(other) = parts.next().filter(|it| self.docker.service_names().contains(it)) {
                own["depends_on"][other] = json!({"condition": parts.next().unwrap_or("service_started"), "restart": parts.next() == Some("true")});
            }
        }
        (own, all)
    }
}
