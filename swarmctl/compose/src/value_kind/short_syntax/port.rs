//! The short syntax of ports: `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`. Both ports may be ranges.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::{ExpandResult, Scope, insert_default, map, text};
use crate::error::Error;
use crate::yaml_node::{Node, Value};

/// How many YAML nodes each expanded port counts as, towards the project's size limit.
const YAML_NODES_PER_PORT: usize = 6;

pub fn ports(node: Node, scope: &Scope<'_>) -> ExpandResult {
    let Value::List(list) = &node.value else { return Ok(node) };
    let mut ports = Vec::new();
    for entry in list {
        match &entry.value {
            Value::Map(_) => ports.push(read_long_syntax(entry.clone())?),
            Value::Text(line) if scope.is_unexpanded(line) => ports.push(entry.clone()),
            Value::Int(_) | Value::Text(_) => {
                let line = entry.scalar_text().unwrap_or_default();
                let invalid = |reason: String| {
                    entry
                        .error(format!("{line:?} {reason}"))
                        .advice("use the format PUBLISHED:TARGET, e.g. \"8080:80\"")
                };
                ports.extend(expand_short_syntax(&line, entry, scope).map_err(invalid)?);
            }
            _ => {
                let error = entry.error(format!("must be a port, but is {}", entry.describe()));
                return Err(error.advice("use the format PUBLISHED:TARGET, e.g. \"8080:80\""));
            }
        }
    }
    Ok(node.with_value(Value::List(ports)))
}

/// Returns the key by which duplicate ports are detected: address, published port, target port and protocol.
pub fn port_key(node: &Node) -> String {
    let part = |key: &str| node.get(key).and_then(Node::scalar_text);
    let address = part("host_ip").unwrap_or_else(|| "0.0.0.0".to_owned());
    let [published, target, protocol] =
        ["published", "target", "protocol"].map(|key| part(key).unwrap_or_default());
    format!("{address}:{published}:{target}/{protocol}")
}

fn read_long_syntax(mut node: Node) -> Result<Node, Error> {
    let place = node.clone();
    if let Some(address) = node.get("host_ip")
        && address.text().is_some_and(|address| address.parse::<IpAddr>().is_err())
    {
        return Err(address
            .error(format!("has the invalid host IP {}", address.describe()))
            .advice("use an IP address, e.g. 127.0.0.1"));
    }
    if let Some(map) = node.map_mut() {
        insert_default(map, "protocol", &place, text("tcp"));
        insert_default(map, "mode", &place, text("ingress"));
    }
    Ok(node)
}

/// Expands the short syntax of a port. An error completes a sentence about `line`, e.g. "has no container port".
fn expand_short_syntax(line: &str, place: &Node, scope: &Scope<'_>) -> Result<Vec<Node>, String> {
    let mut parts = line.rsplitn(3, ':');
    let (target, published, address) = (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    );
    let (target, protocol) = target.split_once('/').unwrap_or((target, ""));
    if target.is_empty() {
        return Err("has no container port".to_owned());
    }
    let protocol = if protocol.is_empty() { "tcp".to_owned() } else { protocol.to_lowercase() };
    if !["tcp", "udp", "sctp"].contains(&protocol.as_str()) {
        return Err("has an invalid protocol: must be tcp, udp or sctp".to_owned());
    }
    let address = address.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(address);
    if !address.is_empty() && address.parse::<IpAddr>().is_err() {
        return Err(format!("has the invalid host IP {address:?}"));
    }
    let no_port = || "has an invalid port number".to_owned();
    let targets = parse_range(target).filter(|targets| *targets.start() > 0).ok_or_else(no_port)?;
    let hosts = if published.is_empty() { None } else { Some(parse_range(published).ok_or_else(no_port)?) };
    if hosts.as_ref().is_some_and(|hosts| targets.len() != 1 && hosts.len() != targets.len()) {
        return Err("has published and target port ranges of different lengths".to_owned());
    }
    scope.budget.charge_yaml_nodes(targets.len() * YAML_NODES_PER_PORT).map_err(|error| error.reason)?;
    let mut ports: Vec<(String, Node)> = Vec::new();
    for (offset, target) in targets.clone().enumerate() {
        let published = match &hosts {
            None => String::new(),
            Some(hosts) if targets.len() == 1 && hosts.len() > 1 => published.to_owned(),
            Some(hosts) => (usize::from(*hosts.start()) + offset).to_string(),
        };
        let entries = [
            ("mode", text("ingress")),
            ("target", Value::Int(target.into())),
            ("protocol", text(&protocol)),
            ("host_ip", text(address)),
            ("published", text(published)),
        ];
        let mut port = place.with_value(map(place, entries));
        if let Some(map) = port.map_mut() {
            map.retain(|_, node| node.text() != Some(""));
        }
        ports.push((target.to_string(), port));
    }
    // Compose sorts the target ports as strings, not as numbers.
    ports.sort_by(|(one, _), (other, _)| one.cmp(other));
    Ok(ports.into_iter().map(|(_, port)| port).collect())
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let port = |text: &str| text.parse::<u16>().ok().filter(|_| !text.starts_with('+'));
    let range = port(first)?..=port(last)?;
    (!range.is_empty()).then_some(range)
}
