//! Published ports in listings and warnings.

use std::collections::BTreeSet;
use std::net::IpAddr;

use swarm_model::{PortRange, PortSpec};
use swarm_proto::v1;

use crate::connection::client::Client;

/// Converts ports from protobuf. Invalid ports are omitted, but the managers never store any.
pub fn from_wire<'a>(ports: impl IntoIterator<Item = &'a v1::PortSpec>) -> Vec<PortSpec> {
    ports.into_iter().filter_map(|port| port.clone().try_into().ok()).collect()
}

/// Formats ports like Docker, e.g. `*:8080->80/tcp, 127.0.0.1:9000-9002->90-92/udp`.
pub fn list<'a>(ports: impl IntoIterator<Item = &'a v1::PortSpec>) -> String {
    PortRange::group(&from_wire(ports)).iter().map(format_range).collect::<Vec<_>>().join(", ")
}

/// Formats one port range as in [`list`].
pub fn format_range(range: &PortRange<'_>) -> String {
    let target = format!("{}/{}", range.target_ports(), range.first.protocol);
    let mappings: Vec<_> = range.endpoints("*").iter().map(|from| format!("{from}->{target}")).collect();
    mappings.join(", ")
}

/// Warns about each host address that no node has reported. Nodes report only the addresses that the cluster uses.
pub async fn warn_of_unknown_addresses(client: &Client, specs: impl IntoIterator<Item = &v1::ServiceSpec>) {
    let mut addresses = BTreeSet::new();
    for spec in specs {
        let host_ips = spec.ports.iter().flat_map(|port| &port.host_ips).filter_map(|ip| ip.parse().ok());
        addresses.extend(host_ips.filter(|ip: &IpAddr| !ip.is_loopback()).map(|ip| (&spec.name, ip)));
    }
    if addresses.is_empty() {
        return;
    }
    let Ok(nodes) = client.nodes().list(v1::ListNodesRequest {}).await else { return };
    let engines = nodes.into_inner().nodes.into_iter().filter_map(|node| node.engine);
    let known: BTreeSet<IpAddr> = engines.filter_map(|engine| engine.data_address.parse().ok()).collect();
    for (service, ip) in addresses.iter().filter(|(_, ip)| !known.contains(ip)) {
        eprintln!(
            "warning: {service} publishes a port at {ip}, which is not the address that any node uses for container traffic (--data-path-addr); the port is reachable only on hosts that have this address"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(flags: &[&str]) -> String {
        let ports = flags.iter().flat_map(|text| crate::cli::parse::ports(text).expect("a valid port"));
        list(&ports.collect::<Vec<_>>())
    }

    #[test]
    fn consecutive_ports_with_equal_settings_are_one_range() {
        assert_eq!(listed(&["9090:90", "8080:80"]), "*:9090->90/tcp, *:8080->80/tcp");
        assert_eq!(listed(&["100:100", "98-99:98-99"]), "*:98-100->98-100/tcp");
        assert_eq!(listed(&["80:80", "81:81/udp"]), "*:80->80/tcp, *:81->81/udp");
        assert_eq!(listed(&["80:80", "82:81"]), "*:80->80/tcp, *:82->81/tcp");
        assert_eq!(listed(&["80:80", "[::1]:81-82:81-82"]), "*:80->80/tcp, [::1]:81-82->81-82/tcp");
    }
}
