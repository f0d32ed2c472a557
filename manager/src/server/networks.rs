//! The `Networks` gRPC service.

use swarm_manager_core::api::{
    CreateNetwork, GetNetwork, ListNetworks, ListRoutingTables, NetworkView, RemoveNetwork, TableProgress,
};
use swarm_model::{EndpointMode, NetworkSpec, embed_in_ipv6};
use swarm_proto::convert::WireField;
use swarm_proto::v1;
use swarm_proto::v1::networks_server::Networks;
use tonic::{Request, Response, Status};

use super::Reply;
use super::callers::{principal, split_principal};
use crate::operations::Operations;

impl Networks for Operations {
    async fn create(&self, request: Request<v1::CreateNetworkRequest>) -> Reply<v1::Network> {
        let (by, request) = split_principal(request)?;
        Ok(Response::new(wire_network(&self.command(by, CreateNetwork(network_spec(request)?)).await?)))
    }

    async fn list(&self, request: Request<v1::ListNetworksRequest>) -> Reply<v1::ListNetworksResponse> {
        let by = principal(&request)?;
        let networks = self.query(&by, ListNetworks).await?.iter().map(wire_network).collect();
        let nodes = self.query(&by, ListRoutingTables).await?.iter().map(wire_table_progress).collect();
        Ok(Response::new(v1::ListNetworksResponse { networks, nodes }))
    }

    async fn get(&self, request: Request<v1::GetNetworkRequest>) -> Reply<v1::Network> {
        let by = principal(&request)?;
        Ok(Response::new(wire_network(&self.query(&by, GetNetwork(request.into_inner().network)).await?)))
    }

    async fn remove(&self, request: Request<v1::RemoveNetworkRequest>) -> Reply<v1::RemoveNetworkResponse> {
        let (by, request) = split_principal(request)?;
        self.command(by, RemoveNetwork(request.network)).await?;
        Ok(Response::new(v1::RemoveNetworkResponse {}))
    }
}

pub(super) fn network_spec(request: v1::CreateNetworkRequest) -> Result<NetworkSpec, Status> {
    let ipv6_subnet: Option<ipnet::Ipv6Net> = parse_optional("subnet", &request.ipv6_subnet)?;
    Ok(NetworkSpec {
        ipv6: request.ipv6 || ipv6_subnet.is_some(),
        ipv6_subnet,
        subnet: parse_optional("subnet", &request.subnet)?,
        gateway: parse_optional("gateway", &request.gateway)?,
        mtu: match request.mtu {
            0 => None,
            mtu => Some(
                u16::try_from(mtu)
                    .map_err(|_| Status::invalid_argument("invalid mtu: value is too large"))?,
            ),
        },
        name: request.name,
        labels: request.labels,
        internal: request.internal,
        attachable: request.attachable,
        encrypted: request.encrypted,
        docker_as_sent: request.docker_as_sent,
    })
}

/// Parses an optional field. An empty string means that the field is absent.
fn parse_optional<T: std::str::FromStr>(field: &str, text: &str) -> Result<Option<T>, Status> {
    let parsed = (!text.is_empty()).then(|| text.parse()).transpose();
    parsed.map_err(|_| Status::invalid_argument(format!("invalid {field} {text:?}")))
}

fn wire_table_progress(&TableProgress { node, ports, networks, .. }: &TableProgress) -> v1::NodeTables {
    let networks = networks.unwrap_or_default();
    v1::NodeTables {
        node_id: node.to_string(),
        ports: ports.0,
        newest_ports: ports.1,
        networks: networks.0,
        newest_networks: networks.1,
    }
}

fn wire_network(NetworkView { network, services, tasks, free_addresses }: &NetworkView) -> v1::Network {
    let addresses = |ipv4: Option<std::net::Ipv4Addr>| {
        let ipv6 =
            network.ipv6_subnet.zip(ipv4).map(|(subnet, address)| embed_in_ipv6(subnet, address).to_string());
        (ipv4.to_wire(), ipv6.unwrap_or_default())
    };
    let service = |service: &std::sync::Arc<swarm_model::Service>| {
        let (address, ipv6_address) = addresses(match service.spec.endpoint_mode {
            EndpointMode::Vip => service.addresses.get(&network.id).copied(),
            EndpointMode::Dnsrr => None,
        });
        let (id, name) = (service.id.to_string(), service.spec.name.clone());
        v1::network::Member { id, name, address, ipv6_address, ..Default::default() }
    };
    let tasks = tasks.iter().map(|(task, name, hostname)| {
        let (address, ipv6_address) = addresses(task.networks.get(&network.id).copied());
        v1::network::Member {
            id: task.id.to_string(),
            name: name.clone(),
            address,
            service_id: task.service.to_string(),
            node_hostname: hostname.clone(),
            ipv6_address,
            node_id: task.node.to_wire(),
        }
    });
    v1::Network {
        id: network.id.to_string(),
        meta: Some(v1::Meta::new(network.version, network.created_at, network.created_at)),
        name: network.spec.name.clone(),
        labels: network.spec.labels.clone(),
        subnet: network.subnet.to_string(),
        gateway: network.gateway.to_string(),
        mtu: network.spec.mtu.unwrap_or(0).into(),
        internal: network.spec.internal,
        attachable: network.spec.attachable,
        services: services.iter().map(service).collect(),
        tasks: tasks.collect(),
        free_addresses: u32::try_from(*free_addresses).unwrap_or(u32::MAX),
        ipv6_subnet: network.ipv6_subnet.to_wire(),
        encrypted: network.spec.encrypted,
        docker_as_sent: network.spec.docker_as_sent.clone(),
    }
}
