//! The published ports of a service.

use std::net::IpAddr;

use swarm_model::{PortMode, PortSpec, Protocol};

use super::draft::{Draft, number};
use crate::error::Error;
use crate::yaml_node::Node;

/// Who may reach such a port is on the same machine; on a cluster those are the other services.
pub fn is_loopback(address: &Node) -> bool {
    address
        .text()
        .and_then(|address| address.parse().ok())
        .is_some_and(|address: IpAddr| address.is_loopback())
}

pub fn publish(it: &mut Draft, node: &Node) -> Result<(), Error> {
    if it.container().host_network {
        return Ok(());
    }
    let address: Option<IpAddr> = node.text_of("host_ip").parse().ok();
    match address {
        Some(address) if address.is_loopback() => return Ok(()),
        Some(address) if !address.is_unspecified() => {
            let error = node.error(format!("is published at {address}, which one node has at the most"));
            return Err(error.advice("leave the address out: it is published on all nodes then"));
        }
        _ => {}
    }
    let published = node.text_of("published");
    let port = PortSpec {
        protocol: match node.text_of("protocol") {
            "udp" => Protocol::Udp,
            "tcp" => Protocol::Tcp,
            other => return Err(node.error(format!("has the protocol {other}")).advice("write tcp or udp")),
        },
        mode: if node.text_of("mode") == "host" { PortMode::Host } else { PortMode::Ingress },
        target: number(node.get("target").unwrap_or(node))?,
        // Of a range, the cluster chooses; and also where none is given.
        published: published.parse().ok(),
        traffic: swarm_model::Traffic::Cluster,
        proxy_protocol: false,
        host_ips: Vec::new(),
    };
    it.member.spec.ports.push(port);
    Ok(())
}
