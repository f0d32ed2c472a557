//! Forwards published ports and the ports of routes from this machine's loopback to the dev cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use swarm_model::{PortMode, PortSpec, Protocol, ProxyOptions};
use swarm_network::{DevNetwork, tcp_listeners_in_netns};
use swarm_proto::v1;
use tokio_stream::StreamExt;
use tracing::warn;

use super::nodes::connect;
use super::port_proxy::{Endpoint, PortProxy};

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Keeps the forwarded ports in sync with the services and nodes. While the manager is unreachable, nothing changes.
pub async fn sync_ports(socket: &Path, network: &DevNetwork, proxy: &mut PortProxy) {
    loop {
        if let Err(status) = watch_and_forward(socket, network, proxy).await {
            warn!(
                reason = status.message(),
                "cannot watch published ports; port forwarding will not be updated until the \
                 manager responds"
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn watch_and_forward(
    socket: &Path,
    network: &DevNetwork,
    proxy: &mut PortProxy,
) -> Result<(), tonic::Status> {
    use v1::watch_event::Event;
    let request = v1::WatchRequest { services: true, nodes: true, ..Default::default() };
    let channel = connect(socket).await;
    let mut clusters = v1::clusters_client::ClustersClient::new(channel.clone());
    let mut client = v1::watch_client::WatchClient::new(channel);
    let mut events = client.watch(request).await?.into_inner();
    let mut services: BTreeMap<String, Vec<PortSpec>> = BTreeMap::new();
    let mut with_routes: BTreeSet<String> = BTreeSet::new();
    let mut nodes: BTreeMap<String, v1::Node> = BTreeMap::new();
    let mut synced = false;
    let mut warned = BTreeSet::new();
    while let Some(event) = events.next().await {
        match event?.event {
            Some(Event::Service(service)) => {
                if service.spec.as_ref().is_some_and(|spec| !spec.routes.is_empty()) {
                    with_routes.insert(service.id.clone());
                } else {
                    with_routes.remove(&service.id);
                }
                let ports = service.ports.into_iter().filter_map(|port| port.try_into().ok());
                services.insert(service.id, ports.collect());
            }
            Some(Event::RemovedServiceId(id)) => {
                services.remove(&id);
                with_routes.remove(&id);
            }
            Some(Event::Node(node)) => drop(nodes.insert(node.id.clone(), node)),
            Some(Event::RemovedNodeId(id)) => drop(nodes.remove(&id)),
            Some(Event::Synced(_)) => synced = true,
            Some(Event::Task(_) | Event::RemovedTaskId(_) | Event::Batch(_)) | None => continue,
        }
        if synced {
            let ports: BTreeSet<_> = services.values().flatten().filter_map(ingress_port).collect();
            // A change of the proxy settings arrives as an event for each service with routes.
            let (route_ports, proxy_nodes) = match with_routes.is_empty() {
                true => Default::default(),
                false => {
                    route_targets(clusters.get_proxy(v1::GetProxyRequest {}).await?.into_inner(), &mut warned)
                }
            };
            let up = nodes.values().filter(|node| node.state() != v1::NodeState::Down);
            let members: BTreeSet<Ipv4Addr> = up.filter_map(data_address).collect();
            let all = (1..=network.node_count()).map(|number| network.node_address(number));
            let node_addresses: BTreeSet<IpAddr> = all.clone().map(IpAddr::from).collect();
            let unavailable = all.filter(|address| !members.contains(address)).collect();
            if let Err(error) =
                network.publish(&ports, &unavailable).and(network.publish_routes(route_ports, proxy_nodes))
            {
                warn!(%error, "cannot forward published ports from the host's loopback interface");
            }
            let restricted = services.values().flatten().flat_map(restricted_endpoints);
            proxy.publish(
                &restricted.filter(|(_, address)| !node_addresses.contains(&address.ip())).collect(),
            );
        }
    }
    Ok(())
}

/// Returns the proxy's ports that can be forwarded, and the data addresses of the nodes that run the proxy.
fn route_targets(
    proxy: v1::ProxyStatus,
    warned: &mut BTreeSet<u16>,
) -> (BTreeSet<(Protocol, u16)>, BTreeSet<Ipv4Addr>) {
    let options = proxy.options.and_then(|it| it.try_into().ok()).unwrap_or_default();
    let nodes = proxy.nodes.iter().filter(|node| node.exclusion.is_empty());
    (free_route_ports(&options, warned), nodes.filter_map(|node| node.data_address.parse().ok()).collect())
}

/// Returns the HTTP and HTTPS ports that no local program listens on, because forwarding would steal its connections.
/// `warned` holds the ports for which a warning was already logged.
fn free_route_ports(options: &ProxyOptions, warned: &mut BTreeSet<u16>) -> BTreeSet<(Protocol, u16)> {
    let listeners = File::open("/proc/self/ns/net").and_then(|netns| tcp_listeners_in_netns(netns.as_fd()));
    let listeners = listeners.unwrap_or_default();
    let (used, free): (Vec<_>, Vec<_>) =
        options.ports().into_iter().partition(|port| listeners.contains_key(&port.published));
    for port in used.into_iter().filter(|port| warned.insert(port.published)) {
        warn!(
            "another program on this machine uses port {port}, so routes are served only at the nodes' addresses on that port"
        );
    }
    free.into_iter().map(|port| (port.protocol, port.published)).collect()
}

fn data_address(node: &v1::Node) -> Option<Ipv4Addr> {
    node.engine.as_ref()?.data_address.parse().ok()
}

/// Returns the published port if it uses ingress mode and is not restricted to specific host addresses.
fn ingress_port(port: &PortSpec) -> Option<(Protocol, u16)> {
    (port.mode == PortMode::Ingress && port.host_ips.is_empty()).then_some((port.protocol, port.published?))
}

/// Returns an endpoint for each host address to which the port is restricted.
fn restricted_endpoints(port: &PortSpec) -> impl Iterator<Item = Endpoint> {
    port.host_ips.iter().filter_map(|ip| Some((port.protocol, SocketAddr::new(*ip, port.published?))))
}
