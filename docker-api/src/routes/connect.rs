//! Connects containers to networks and disconnects them. A running container keeps running.

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use serde_json::{Value, json};
use swarm_model::standalone::is_on_bridge;
use swarm_model::{BridgeState, SystemFields};
use swarm_proto::v1;

use super::live_changes::{apply, find_single};
use super::swarm::done_with_warnings;
use crate::call::ApiCall;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::from_docker::{self, Warnings, is_set, reject_if_set};
use crate::response::empty;
use crate::to_docker::container::run;
use crate::to_docker::{BRIDGE_NETWORK, Catalog, HOST_NETWORK, NONE_NETWORK};

/// Returns the name of the network that a name or ID refers to.
fn network_name<'a>(catalog: &'a Catalog, name: &'a str) -> Result<&'a str> {
    if [BRIDGE_NETWORK, HOST_NETWORK, NONE_NETWORK].contains(&name) {
        return Ok(name);
    }
    let network = catalog.find_network(name).map(|network| network.name.as_str());
    network.ok_or_else(|| Error::not_found(format!("network {name} not found")))
}

pub async fn connect(call: ApiCall) -> Result {
    let docker::NetworkConnectRequest { container, endpoint_config } = call.json().await?;
    let (catalog, endpoint) = (call.cluster().catalog().await?, endpoint_config.unwrap_or_default());
    let network = network_name(&catalog, &call.id)?;
    let container = find_single(call.cluster(), &container, "update --network-add").await?;
    let join = |spec: &mut v1::ServiceSpec| join(spec, &container, network, &endpoint, &catalog);
    let warnings = join(&mut container.service.spec.clone().unwrap_or_default())?;
    apply(call.cluster(), &container, |spec| join(spec).map(drop)).await?;
    done_with_warnings(warnings)
}

pub async fn disconnect(call: ApiCall) -> Result {
    // Docker's `Force` removes endpoints that outlived their containers, and there are none here.
    let docker::NetworkDisconnectRequest { container, force: _ } = call.json().await?;
    let catalog = call.cluster().catalog().await?;
    let network = network_name(&catalog, &call.id)?;
    let container = find_single(call.cluster(), &container, "update --network-rm").await?;
    apply(call.cluster(), &container, |spec| leave(spec, &container, network)).await?;
    empty(StatusCode::OK)
}

fn options(spec: &mut v1::ServiceSpec) -> &mut v1::ContainerSpec {
    spec.task.get_or_insert_default().container.get_or_insert_default()
}

fn is_connected(spec: &mut v1::ServiceSpec, network: &str) -> bool {
    let bridge = spec.labels.bridge();
    let options = options(spec);
    let has_own_network = !options.host_network && !options.no_network && options.network_of.is_empty();
    match network {
        BRIDGE_NETWORK => has_own_network && is_on_bridge(bridge, !options.networks.is_empty()),
        HOST_NETWORK => options.host_network,
        NONE_NETWORK => options.no_network,
        name => options.networks.iter().any(|it| it.name == name),
    }
}

/// Returns the network mode that `docker inspect` shows. As in Docker, it stays when the networks change.
fn network_mode(spec: &v1::ServiceSpec) -> Value {
    run::read_back(spec)["HostConfig"]["NetworkMode"].take()
}

fn set_bridge(spec: &mut v1::ServiceSpec, is_connected: bool) {
    spec.labels.set_bridge(Some(if is_connected {
        BridgeState::Connected
    } else {
        BridgeState::Disconnected
    }));
}

fn join(
    spec: &mut v1::ServiceSpec,
    container: &Container,
    network: &str,
    endpoint: &docker::EndpointSettings,
    catalog: &Catalog,
) -> Result<Warnings> {
    if network == HOST_NETWORK || options(spec).host_network || !options(spec).network_of.is_empty() {
        return Err(Error::invalid(
            "container sharing network namespace with another container or host cannot be connected to any other network",
        ));
    }
    if network == NONE_NETWORK || options(spec).no_network {
        return Err(Error::invalid(
            "container cannot be connected to multiple networks with one of the networks in private (none) mode",
        ));
    }
    if is_connected(spec, network) {
        if container.state().is_up() {
            let name = container.name();
            return Err(Error::denied(format!(
                "endpoint with name {name} already exists in network {network}"
            )));
        }
        leave(spec, container, network)?;
    }
    let mode = network_mode(spec);
    let has_bridge = network == BRIDGE_NETWORK || is_connected(spec, BRIDGE_NETWORK);
    set_bridge(spec, has_bridge);
    // A running container keeps its default route.
    if spec.stopped && !has_bridge && options(spec).networks.is_empty() {
        network.clone_into(&mut options(spec).primary_network);
    }
    let mut warnings = Warnings::default();
    match catalog.networks.get(network) {
        Some(network) => from_docker::add_endpoint(options(spec), network, endpoint, &mut warnings),
        None => check_bridge_endpoint(endpoint)?,
    }
    let mut sent = run::read_back(spec);
    sent["NetworkingConfig"]["EndpointsConfig"][network] = json!(endpoint);
    sent["HostConfig"]["NetworkMode"] = mode;
    spec.docker_as_sent = run::record(sent, spec);
    Ok(warnings)
}

fn check_bridge_endpoint(endpoint: &docker::EndpointSettings) -> Result<()> {
    let addresses = endpoint.ipam_config.clone().unwrap_or_default();
    reject_if_set(&[
        (
            "a static address on the network bridge",
            is_set(&addresses.ipv4_address) || is_set(&addresses.ipv6_address),
        ),
        ("an alias or link on the network bridge", is_set(&endpoint.aliases) || is_set(&endpoint.links)),
    ])
}

fn leave(spec: &mut v1::ServiceSpec, container: &Container, network: &str) -> Result<()> {
    if !is_connected(spec, network) {
        return Err(Error::failed(format!(
            "container {} is not connected to network {network}",
            container.id()
        )));
    }
    if network == HOST_NETWORK {
        return Err(Error::denied(
            "container cannot be disconnected from host network or connected to host network",
        ));
    }
    if network == NONE_NETWORK && !spec.stopped {
        return Err(Error::conflict(
            "cannot disconnect a running container from the network none; stop it first",
        ));
    }
    let mode = if network == NONE_NETWORK { json!("default") } else { network_mode(spec) };
    let has_bridge = network != BRIDGE_NETWORK && is_connected(spec, BRIDGE_NETWORK);
    let mut endpoints = run::read_back(spec)["NetworkingConfig"]["EndpointsConfig"].take();
    let removed = endpoints.as_object_mut().and_then(|all| all.remove(network)).unwrap_or_default();
    let remaining = || endpoints.as_object().into_iter().flat_map(|all| all.values());
    set_bridge(spec, has_bridge);
    let options = options(spec);
    options.no_network = false;
    options.networks.retain(|it| it.name != network);
    options.chosen_addresses.retain(|it| it.network != network);
    options.links.retain(|alias, _| !has_link(&removed, alias) || remaining().any(|it| has_link(it, alias)));
    if options.primary_network == network {
        options.primary_network.clear();
    }
    let mut sent = run::read_back(spec);
    sent["NetworkingConfig"]["EndpointsConfig"] = endpoints;
    sent["HostConfig"]["NetworkMode"] = mode;
    spec.docker_as_sent = run::record(sent, spec);
    Ok(())
}

/// Whether an endpoint has a link, `NAME` or `NAME:ALIAS`, with this alias.
fn has_link(endpoint: &Value, alias: &str) -> bool {
    let mut links = endpoint["Links"].as_array().into_iter().flatten().filter_map(Value::as_str);
    links.any(|link| link.rsplit([':', '/']).next() == Some(alias))
}
