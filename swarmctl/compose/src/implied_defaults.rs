//! Adds the defaults that Compose implies: the default network, resource names and dependencies between services.

use crate::error::Error;
use crate::yaml_node::{Map, Node, Value};

/// Sets the project name, and removes the obsolete key `version`.
pub fn set_name(application: &mut Node, name: &str) {
    let name = Node::new(Value::text(name), &application.position);
    if let Some(root) = application.map_mut() {
        root.remove("version");
        root.insert("name".to_owned(), name);
    }
}

/// Adds the implied defaults to `application`. `name` is the project name.
pub fn normalise(application: &mut Node, name: &str) -> Result<(), Error> {
    let place = application.position.clone();
    let Some(root) = application.map_mut() else { return Ok(()) };
    let empty = || Node::new(Value::Map(Map::new()), &place);
    let mut uses_default = false;
    if let Some(services) = root.entry("services".to_owned()).or_insert_with(empty).map_mut() {
        for (name, service) in services {
            uses_default |= join_default_network(service);
            add_service_defaults(service).map_err(|error| error.under_key(name).under_key("services"))?;
        }
    }
    if uses_default && let Some(networks) = root.entry("networks".to_owned()).or_insert_with(empty).map_mut()
    {
        networks.entry("default".to_owned()).or_insert_with(|| Node::new(Value::Null, &place));
    }
    for kind in ["networks", "volumes", "configs", "secrets"] {
        let Some(resources) = root.get_mut(kind).and_then(Node::map_mut) else { continue };
        for (key, resource) in resources {
            name_resource(key, resource, name);
        }
    }
    Ok(())
}

/// Attaches the service to the default network if it lists none. Returns whether it is on that network.
fn join_default_network(service: &mut Node) -> bool {
    if service.get("provider").is_some() || service.get("network_mode").is_some() {
        return false;
    }
    let place = service.position.clone();
    let Some(map) = service.map_mut() else { return false };
    let networks =
        map.entry("networks".to_owned()).or_insert_with(|| Node::new(Value::Map(Map::new()), &place));
    let Some(networks) = networks.map_mut() else { return false };
    if networks.is_empty() {
        networks.insert("default".to_owned(), Node::new(Value::Null, &place));
    }
    networks.contains_key("default")
}

fn add_service_defaults(service: &mut Node) -> Result<(), Error> {
    let implied = implied_dependencies(service);
    let place = service.position.clone();
    let Some(map) = service.map_mut() else { return Ok(()) };
    if let Some(policy) = map.get_mut("pull_policy").filter(|policy| policy.text() == Some("if_not_present"))
    {
        policy.value = Value::text("missing");
    }
    if let Some(build) = map.get_mut("build") {
        add_build_defaults(build);
    }
    let dependencies =
        map.entry("depends_on".to_owned()).or_insert_with(|| Node::new(Value::Map(Map::new()), &place));
    let Some(dependencies) = dependencies.map_mut() else { return Ok(()) };
    for (name, dependency) in &mut *dependencies {
        if dependency.get("condition").is_none() {
            let error = dependency
                .error("is missing the required key `condition`")
                .advice("add `condition: service_started`");
            return Err(error.under_key(name).under_key("depends_on"));
        }
        let place = dependency.position.clone();
        if let Some(dependency) = dependency.map_mut() {
            dependency.entry("required".to_owned()).or_insert_with(|| Node::new(Value::Bool(true), &place));
        }
    }
    for (name, restart) in implied {
        dependencies.entry(name).or_insert_with(|| {
            let entries = [
                ("condition", Value::text("service_started")),
                ("restart", Value::Bool(restart)),
                ("required", Value::Bool(true)),
            ];
            let entries = entries.map(|(key, value)| (key.to_owned(), Node::new(value, &place)));
            Node::new(Value::Map(entries.into()), &place)
        });
    }
    Ok(())
}

/// Returns the services that `service` implicitly depends on, each with the dependency's `restart` flag.
fn implied_dependencies(service: &Node) -> Vec<(String, bool)> {
    let first = |text: &str| text.split(':').next().unwrap_or_default().to_owned();
    let linked = service
        .texts_of("links")
        .map(|link| (if link.matches(':').count() == 1 { first(link) } else { link.to_owned() }, true));
    let shared = ["network_mode", "ipc", "pid", "uts", "cgroup"].into_iter();
    let shared =
        shared.filter_map(|key| Some((service.text_of(key).strip_prefix("service:")?.to_owned(), true)));
    let mounted = service.texts_of("volumes_from").filter(|from| !from.starts_with("container:"));
    linked.chain(shared).chain(mounted.map(|from| (first(from), false))).collect()
}

fn add_build_defaults(build: &mut Node) {
    let place = build.position.clone();
    let Some(map) = build.map_mut() else { return };
    if !map.contains_key("dockerfile") && !map.contains_key("dockerfile_inline") {
        map.insert("dockerfile".to_owned(), Node::new(Value::text("Dockerfile"), &place));
    }
    // Build arguments without a value are dropped.
    if let Some(arguments) = map.get_mut("args").and_then(Node::map_mut) {
        arguments.retain(|_, value| value.value != Value::Null);
    }
}

fn name_resource(key: &str, resource: &mut Node, project: &str) {
    if resource.value == Value::Null {
        resource.value = Value::Map(Map::new());
    }
    let name = if resource.is_true("external") { key.to_owned() } else { format!("{project}_{key}") };
    let place = resource.position.clone();
    if let Some(map) = resource.map_mut() {
        map.entry("name".to_owned()).or_insert_with(|| Node::new(Value::text(name), &place));
    }
}
