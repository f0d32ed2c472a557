//! The published and exposed ports of a container.

use std::collections::{BTreeMap, BTreeSet};

use bollard_stubs::models as docker;
use swarm_model::parse_exposed_ports;
use swarm_proto::v1;

use super::RunRequest;
use crate::error::{Error, Result};
use crate::from_docker::service::parse_protocol;
use crate::from_docker::{Warnings, is_set, str_or_empty};
use crate::to_docker::container::run::single_ports;

/// Returns the published ports, and the exposed ports that are not published.
pub(super) fn convert(
    RunRequest { body, host, .. }: &RunRequest,
    container: &v1::ContainerSpec,
    image: &docker::ImageConfig,
    warnings: &mut Warnings,
) -> Result<(Vec<v1::PortSpec>, Vec<String>)> {
    let mut bindings: BTreeMap<String, Vec<docker::PortBinding>> = BTreeMap::new();
    for (name, list) in host.port_bindings.iter().flatten().filter(|(_, list)| is_set(list)) {
        let (ports, protocol) = parse_exposed_ports(name)
            .filter(|(ports, _)| ports.len() == 1)
            .ok_or_else(|| invalid_port(name))?;
        bindings
            .entry(format!("{}/{protocol}", ports.start()))
            .or_default()
            .extend(list.iter().flatten().cloned());
    }
    if let Some(bad) = body.exposed_ports.iter().flatten().find(|port| parse_exposed_ports(port).is_none()) {
        return Err(invalid_port(bad));
    }
    let mut exposed = single_ports(body.exposed_ports.iter().flatten());
    if is_set(&host.publish_all_ports) {
        for port in exposed.iter().cloned().chain(single_ports(image.exposed_ports.iter().flatten())) {
            bindings.entry(port).or_insert_with(|| vec![docker::PortBinding::default()]);
        }
    }
    if (container.host_network || container.no_network) && !bindings.is_empty() {
        let mode = if container.host_network { "host" } else { "none" };
        warnings.push(format!("Published ports are discarded when using {mode} network mode"));
        bindings.clear();
    }
    exposed.retain(|port| !bindings.contains_key(port));
    let mut ports = Vec::new();
    for (name, list) in &bindings {
        ports.extend(published_ports(name, list)?);
    }
    Ok((ports, exposed.into_iter().collect()))
}

/// Converts the bindings of one container port. Those with the same host port become one port with several addresses.
fn published_ports(name: &str, bindings: &[docker::PortBinding]) -> Result<Vec<v1::PortSpec>> {
    let number = |text: &str| text.parse::<u32>().map_err(|_| invalid_port(text));
    let (target, protocol) = name.split_once('/').unwrap_or((name, ""));
    let mut addresses: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for docker::PortBinding { host_ip, host_port } in bindings {
        addresses.entry(str_or_empty(host_port)).or_default().insert(str_or_empty(host_ip));
    }
    let convert = |(host_port, addresses): (&str, BTreeSet<&str>)| {
        let mut port = v1::PortSpec {
            protocol: parse_protocol(protocol)?,
            target: number(target)?,
            ..Default::default()
        };
        if !addresses.contains("") && !addresses.contains("0.0.0.0") {
            port.host_ips = addresses.into_iter().map(str::to_owned).collect();
        }
        match host_port.split_once('-') {
            Some((first, last)) => {
                port.published_range =
                    Some(v1::port_spec::Range { first: number(first)?, last: number(last)? });
            }
            None if host_port.is_empty() => {}
            None => port.published = number(host_port)?,
        }
        Ok(port)
    };
    addresses.into_iter().map(convert).collect()
}

fn invalid_port(text: &str) -> Error {
    Error::invalid(format!("invalid port specification: {text:?}"))
}
