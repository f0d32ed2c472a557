//! Expands Compose's short syntax to the long syntax. Values in the long syntax only get their defaults added.

mod mount;
mod port;

pub use mount::{device, volume};
pub use port::{port_key, ports};

use super::{Kind, PairsKind, PathKind, Scope, key};
use crate::error::Error;
use crate::yaml_node::{Map, Node, Value};

type ExpandResult = Result<Node, Error>;

/// Builds a mapping whose entries have the source position of `node`.
fn map<'k>(node: &Node, entries: impl IntoIterator<Item = (&'k str, Value)>) -> Value {
    Value::Map(
        entries.into_iter().map(|(key, value)| (key.to_owned(), Node::new(value, &node.position))).collect(),
    )
}

fn text(text: impl Into<String>) -> Value {
    Value::Text(text.into())
}

pub fn insert_default(map: &mut Map, key: &str, place: &Node, value: Value) {
    map.entry(key.to_owned()).or_insert_with(|| Node::new(value, &place.position));
}

pub fn scalar_to_list(node: Node, _: &Scope<'_>) -> ExpandResult {
    let is_scalar = !matches!(node.value, Value::List(_) | Value::Null | Value::Map(_));
    Ok(if is_scalar { node.with_value(Value::List(vec![node.clone()])) } else { node })
}

/// Like [`scalar_to_list`], but drops empty strings, which result from unset variables.
pub fn nonempty_strings(node: Node, scope: &Scope<'_>) -> ExpandResult {
    let mut node = scalar_to_list(node, scope)?;
    if let Value::List(list) = &mut node.value {
        list.retain(|entry| entry.text() != Some(""));
    }
    Ok(node)
}

pub fn bool_to_text(node: Node, _: &Scope<'_>) -> ExpandResult {
    Ok(match node.value {
        Value::Bool(value) => node.with_value(text(value.to_string())),
        _ => node,
    })
}

fn text_to_map(node: Node, key: &str) -> Node {
    match node.text() {
        Some(value) => node.with_value(map(&node, [(key, text(value))])),
        None => node,
    }
}

pub fn expand_build(node: Node, _: &Scope<'_>) -> ExpandResult {
    Ok(text_to_map(node, "context"))
}

pub fn expand_extends(node: Node, _: &Scope<'_>) -> ExpandResult {
    Ok(text_to_map(node, "service"))
}

pub fn expand_include(node: Node, _: &Scope<'_>) -> ExpandResult {
    Ok(text_to_map(node, "path"))
}

pub fn expand_config(node: Node, _: &Scope<'_>) -> ExpandResult {
    Ok(text_to_map(node, "source"))
}

pub fn expand_secret(node: Node, _: &Scope<'_>) -> ExpandResult {
    let mut node = text_to_map(node, "source");
    let target = format!("/run/secrets/{}", node.text_of("source"));
    let place = node.clone();
    if let Some(map) = node.map_mut() {
        insert_default(map, "target", &place, text(target));
    }
    Ok(node)
}

/// Returns the mount path of a config or secret, which identifies the entry when lists are merged.
pub fn file_target(node: &Node) -> String {
    match node.text_of("target") {
        "" => format!("/{}", node.text_of("source")),
        target => target.to_owned(),
    }
}

pub fn env_file(node: Node, _: &Scope<'_>) -> ExpandResult {
    let mut node = text_to_map(node, "path");
    let place = node.clone();
    if let Some(map) = node.map_mut() {
        insert_default(map, "required", &place, Value::Bool(true));
    }
    Ok(node)
}

/// Expands a list of names to a mapping from each name to the result of `value`.
fn list_to_map(node: Node, value: impl Fn(&Node) -> Value) -> ExpandResult {
    let Value::List(list) = &node.value else { return Ok(node) };
    let mut map = Map::new();
    for entry in list {
        let name = entry.text().ok_or_else(|| {
            entry.error(format!("must be a name, but is {}", entry.describe())).advice("quote the value")
        })?;
        if map.insert(name.to_owned(), entry.with_value(value(entry))).is_some() {
            return Err(entry
                .error(format!("has the duplicate entry {name:?}"))
                .advice("remove one of them"));
        }
    }
    Ok(node.with_value(Value::Map(map)))
}

pub fn names_to_map(node: Node, _: &Scope<'_>) -> ExpandResult {
    list_to_map(node, |_| Value::Null)
}

pub fn depends_on(node: Node, _: &Scope<'_>) -> ExpandResult {
    list_to_map(node, |entry| {
        map(entry, [("condition", text("service_started")), ("required", Value::Bool(true))])
    })
}

/// Expands a one-line health check to a `CMD-SHELL` command.
pub fn health_test(node: Node, _: &Scope<'_>) -> ExpandResult {
    let Some(line) = node.text() else { return Ok(node) };
    let words = [text("CMD-SHELL"), text(line)].map(|word| node.with_value(word));
    Ok(node.with_value(Value::List(words.into())))
}

/// Converts the device count `all` to -1.
pub fn device_count(node: Node, _: &Scope<'_>) -> ExpandResult {
    let is_all = node.text().is_some_and(|word| word.eq_ignore_ascii_case("all"));
    Ok(if is_all { node.with_value(Value::Int(-1)) } else { node })
}

pub fn device_request(mut node: Node, _: &Scope<'_>) -> ExpandResult {
    let place = node.clone();
    if let Some(map) = node.map_mut() {
        if !map.contains_key("device_ids") {
            insert_default(map, "count", &place, text("all"));
        } else if map.contains_key("count") {
            return Err(place.error("cannot set both count and device_ids").advice("remove one of them"));
        }
    }
    Ok(node)
}

/// Expands `gpus: all` to one request for all devices.
pub fn gpus(node: Node, _: &Scope<'_>) -> ExpandResult {
    match node.text() {
        Some("all") => {
            Ok(node.with_value(Value::List(vec![node.with_value(map(&node, [("count", text("all"))]))])))
        }
        Some(_) => Err(node.error("must be `all` or a list").advice("use `gpus: all`")),
        None => Ok(node),
    }
}

/// Reads a ulimit: one number for both the soft and the hard limit, or a mapping with both.
pub fn ulimit(node: Node, scope: &Scope<'_>) -> ExpandResult {
    const LIMIT: Kind = Kind::Int { min: i64::MIN, max: i64::MAX };
    const LIMITS: Kind = Kind::Object(&[
        key("soft", LIMIT).print_if_set().required(),
        key("hard", LIMIT).print_if_set().required(),
    ]);
    let node = if node.map().is_some() { LIMITS.read(node, scope)? } else { LIMIT.read(node, scope)? };
    Ok(match node.value {
        Value::Int(0) => node.with_value(map(&node, [("soft", Value::Int(0)), ("hard", Value::Int(0))])),
        _ => node,
    })
}

/// Converts a mapping, or a list of `NAME=ADDRESS` or `NAME:ADDRESS`, to a list of `NAME=ADDRESS`.
pub fn expand_hosts(node: Node, scope: &Scope<'_>) -> ExpandResult {
    if node.list().iter().filter_map(Node::text).any(|line| scope.is_unexpanded(line)) {
        return Ok(node);
    }
    let mut hosts = Vec::new();
    match &node.value {
        Value::Map(map) => {
            for (host, addresses) in map {
                let one = std::slice::from_ref(addresses);
                let addresses = if let Value::List(list) = &addresses.value { list } else { one };
                hosts.extend(addresses.iter().map(|address| (host.as_str(), address.text(), address)));
            }
        }
        Value::List(list) => {
            for entry in list {
                let line = entry.text().unwrap_or_default();
                let Some((host, addresses)) = line.split_once('=').or_else(|| line.split_once(':')) else {
                    let error = entry.error(format!("has no address for {}", entry.describe()));
                    return Err(error.advice("use the format NAME=ADDRESS"));
                };
                hosts.extend(addresses.split(',').map(|address| (host, Some(address), entry)));
            }
        }
        _ => return Ok(node),
    }
    let hosts = hosts.into_iter().map(|(host, address, place)| {
        let Some(address) = address.filter(|_| !host.is_empty() && !host.contains([':', '='])) else {
            return Err(place
                .error(format!("has an invalid hostname or a missing address in the entry {host:?}"))
                .advice("use the format NAME=ADDRESS"));
        };
        let plain = address.strip_prefix('[').and_then(|address| address.strip_suffix(']'));
        Ok(place.with_value(text(format!("{host}={}", plain.unwrap_or(address)))))
    });
    Ok(node.with_value(Value::List(hosts.collect::<Result<_, _>>()?)))
}

/// Reads the SSH keys of a build, `default` or `ID=PATH`. A key with a path is printed as `ID: PATH`.
pub fn expand_ssh(node: Node, scope: &Scope<'_>) -> ExpandResult {
    let Some(keys) = PairsKind::Variables.read(&node, scope) else { return Ok(node) };
    let keys = keys?.into_iter().map(|(id, path)| match path.text() {
        Some(file) => Ok(path.with_value(text(format!("{id}: {}", scope.model_path(file))))),
        None if id == "default" || node.map().is_some() => Ok(path.with_value(text(id))),
        None => Err(path
            .error(format!("has no path for the SSH key {id:?}"))
            .advice(format!("use the format {id}=PATH"))),
    });
    Ok(node.with_value(Value::List(keys.collect::<Result<_, _>>()?)))
}

pub fn ssh_id(node: &Node) -> String {
    node.text().and_then(|key| key.split(": ").next()).unwrap_or_default().to_owned()
}

/// Reads the named `additional_contexts` of a build.
pub fn expand_contexts(node: Node, scope: &Scope<'_>) -> ExpandResult {
    let Some(contexts) = PairsKind::Variables.read(&node, scope) else { return Ok(node) };
    let contexts = contexts?.into_iter().map(|(name, context)| {
        let Some(path) = context.text() else {
            return Err(context
                .error(format!("has no path for the build context {name:?}"))
                .advice(format!("use the format {name}=PATH")));
        };
        let path = PathKind::Context.read(path, scope);
        Ok((name, context.with_value(text(path))))
    });
    Ok(node.with_value(Value::Map(contexts.collect::<Result<_, _>>()?)))
}

/// Expands a top-level resource: moves `external.name` to `name`, and reads the variable that `environment` names.
pub fn expand_resource(mut node: Node, scope: &Scope<'_>) -> ExpandResult {
    let place = node.clone();
    let Some(map) = node.map_mut() else { return Ok(node) };
    if let Some(external) = map.get_mut("external").filter(|external| external.map().is_some()) {
        let name = std::mem::replace(&mut external.value, Value::Bool(true));
        let name = Node::new(name, &place.position).get("name").cloned();
        match (name, map.get("name")) {
            (Some(name), Some(other)) if name != *other => {
                return Err(other
                    .error("has conflicting values for `name` and `external.name`")
                    .advice("remove `external.name`"));
            }
            (Some(name), None) => drop(map.insert("name".to_owned(), name)),
            _ => {}
        }
    }
    let variable = place.text_of("environment");
    if let Some(value) = scope.variables.get(variable).filter(|_| !variable.is_empty()) {
        insert_default(map, "#value", &place, text(value));
    }
    Ok(node)
}

/// Like [`resource`], and also resolves the host path that backs a bind volume of the local driver.
pub fn volume_resource(node: Node, scope: &Scope<'_>) -> ExpandResult {
    let mut node = expand_resource(node, scope)?;
    let is_bind = node.text_of("driver") == "local"
        && node.get("driver_opts").is_some_and(|opts| opts.text_of("o") == "bind");
    let options = node.map_mut().and_then(|map| map.get_mut("driver_opts")).and_then(Node::map_mut);
    if let Some(device) = options.filter(|_| is_bind).and_then(|options| options.get_mut("device"))
        && let Some(path) = device.text()
    {
        device.value = text(scope.model_path(path));
    }
    Ok(node)
}
