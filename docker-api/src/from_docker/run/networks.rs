//! The networks of a container, and its settings on each.

use std::collections::BTreeMap;

use bollard_stubs::models as docker;
use swarm_model::BridgeState;
use swarm_proto::v1;

use super::{RunContext, RunRequest};
use crate::error::{Error, Result};
use crate::from_docker::{Warnings, is_set, str_or_empty};
use crate::to_docker::container::parse_link;
use crate::to_docker::{BRIDGE_NETWORK, Catalog, HOST_NETWORK, NONE_NETWORK};

/// Returns the name of the network that a client identified by name or ID.
pub(super) fn network_name(target: &str, catalog: &Catalog) -> String {
    match catalog.find_network(target) {
        Some(network) => &network.name,
        None if ["", "default"].contains(&target) => BRIDGE_NETWORK,
        None => target,
    }
    .to_owned()
}

/// Returns the state that a container must record if it is on the default bridge and on other networks.
pub(super) fn add_networks(
    container: &mut v1::ContainerSpec,
    request: &RunRequest,
    context: RunContext<'_>,
    warnings: &mut Warnings,
) -> Result<Option<BridgeState>> {
    let requested =
        request.body.networking_config.iter().filter_map(|config| config.endpoints_config.as_ref());
    let mut endpoints: BTreeMap<&String, &docker::EndpointSettings> = requested.flatten().collect();
    let (primary, unset) = (
        network_name(str_or_empty(&request.host.network_mode), context.catalog),
        docker::EndpointSettings::default(),
    );
    if let Some(other) = request.network_container() {
        container.network_of =
            context.container(other)?.service.spec.iter().map(|it| it.name.as_str()).collect();
        warnings
            .ignored_if_set(&[("--mac-address with a shared network", !request.mac_address().is_empty())]);
        return Ok(None);
    }
    // With an endpoint, the default mode means that endpoint's network.
    if is_set(&request.host.network_mode) && str_or_empty(&request.host.network_mode) != "default"
        || endpoints.is_empty()
    {
        endpoints.entry(&primary).or_insert(&unset);
    }
    let (mut mac_address, mut is_on_bridge) = (request.mac_address(), false);
    for (name, endpoint) in endpoints {
        if let Some(network) = context.catalog.networks.get(name) {
            add_endpoint(container, network, endpoint, warnings);
            continue;
        }
        match name.as_str() {
            HOST_NETWORK => container.host_network = true,
            NONE_NETWORK => container.no_network = true,
            BRIDGE_NETWORK => is_on_bridge = true,
            _ => return Err(Error::not_found(format!("network {name} not found"))),
        }
        warn_built_in_endpoint(name, endpoint, warnings);
        if is_set(&endpoint.mac_address) {
            mac_address = str_or_empty(&endpoint.mac_address);
        }
    }
    container.no_network |= is_set(&request.body.network_disabled);
    if context.catalog.networks.contains_key(&primary) {
        container.primary_network.clone_from(&primary);
    }
    if is_on_bridge && container.primary_network.is_empty() && !container.no_network {
        mac_address.clone_into(&mut container.mac_address);
    } else {
        warnings.ignored_if_set(&[("--mac-address on a network other than bridge", !mac_address.is_empty())]);
    }
    Ok((is_on_bridge && !container.networks.is_empty()).then_some(BridgeState::Connected))
}

/// Attaches the container to one of the cluster's networks.
#[rustfmt::skip]
pub fn add_endpoint(
    container: &mut v1::ContainerSpec,
    network: &v1::Network,
    endpoint: &docker::EndpointSettings,
    warnings: &mut Warnings,
) {
    let docker::EndpointSettings {
        ipam_config, links, aliases, mac_address, driver_opts, gw_priority,
        // These fields describe a running container. Docker ignores them in requests too.
        network_id: _, endpoint_id: _, gateway: _, ip_address: _, ip_prefix_len: _, ipv6_gateway: _,
        global_ipv6_address: _, global_ipv6_prefix_len: _, dns_names: _,
    } = endpoint;
    let docker::EndpointIpamConfig { ipv4_address, ipv6_address, link_local_ips } = ipam_config.clone().unwrap_or_default();
    warnings.ignored_if_set(&[
        ("--mac-address on a network other than bridge", is_set(mac_address)),
        ("--link-local-ip", is_set(&link_local_ips)),
        ("a network's driver-opt", is_set(driver_opts)),
        ("a network's gw-priority", is_set(gw_priority)),
    ]);
    if is_set(&ipv4_address) || is_set(&ipv6_address) {
        let (ipv4, ipv6) = (ipv4_address.unwrap_or_default(), ipv6_address.unwrap_or_default());
        container.chosen_addresses.push(v1::ChosenAddress { network: network.name.clone(), ipv4, ipv6 });
    }
    let links = links.iter().flatten().map(|link| parse_link(link)).filter(|(name, alias)| name != alias);
    container.links.extend(links.map(|(name, alias)| (alias.to_owned(), name.to_owned())));
    container.networks.push(v1::NetworkUse { name: network.name.clone(), aliases: aliases.clone().unwrap_or_default() });
}

/// Of the settings in [`add_endpoint`], only the MAC address applies to `bridge`, `host` and `none`.
fn warn_built_in_endpoint(name: &str, endpoint: &docker::EndpointSettings, warnings: &mut Warnings) {
    let addresses = endpoint.ipam_config.clone().unwrap_or_default();
    warnings.ignored_if_set(&[
        (
            &format!("--ip on the network {name}"),
            is_set(&addresses.ipv4_address) || is_set(&addresses.ipv6_address),
        ),
        (&format!("--network-alias on the network {name}"), is_set(&endpoint.aliases)),
        (&format!("a link on the network {name}"), is_set(&endpoint.links)),
        ("--link-local-ip", is_set(&addresses.link_local_ips)),
        ("a network's driver-opt", is_set(&endpoint.driver_opts)),
        ("a network's gw-priority", is_set(&endpoint.gw_priority)),
    ]);
}
