//! `stats --connections`: the number of connections per service, and how many were refused for lack of a task.

use std::collections::BTreeMap;

use swarm_proto::v1;

use super::node_query::query_nodes;
use crate::commands::doctor::hostname;
use crate::connection::client::Client;
use crate::display::output::{Format, Row, print};
use crate::failure::{Failure, Result};

/// Prints the connection counts of `services`, or of all services if the list is empty.
pub async fn connections(client: &Client, services: &[String], format: &Format) -> Result<()> {
    let all = client.services().list(v1::ListServicesRequest::default()).await?.into_inner().services;
    if let Some(unknown) = services.iter().find(|request| !all.iter().any(|it| it.name() == **request)) {
        return Err(Failure::failed(format!("service {unknown:?} not found")).hint("swarmctl service ls"));
    }
    let nodes = client.nodes().list(v1::ListNodesRequest::default()).await?.into_inner().nodes;
    let nodes = nodes.into_iter().filter(|node| node.state() == v1::NodeState::Ready).collect();
    let request = v1::ExamineNetworks { only_counts: true, ..Default::default() };
    let mut sums: BTreeMap<(String, String), v1::ConnectionCount> = BTreeMap::new();
    for (node, result) in query_nodes(client, nodes, &request).await {
        let report = result.unwrap_or_else(|reason| {
            eprintln!("connections on node {} are not counted in this table: {reason}", hostname(&node));
            v1::NodeNetworks::default()
        });
        for count in report.counts {
            let service = service_of(&count, &all);
            let is_selected = |service: &&str| services.is_empty() || services.iter().any(|it| it == service);
            let Some(service) = service.filter(is_selected) else { continue };
            let sum = sums.entry((service.to_owned(), destination_label(&count))).or_default();
            sum.backends = sum.backends.max(count.backends);
            sum.connections += count.connections;
            sum.refused += count.refused;
        }
    }
    let row = |((service, destination), sum): (&(String, String), &v1::ConnectionCount)| {
        Row::default()
            .column("SERVICE", "Service", service.clone())
            .column("AT", "At", destination.clone())
            .column("TASKS", "Tasks", sum.backends)
            .column("CONNECTIONS", "Connections", sum.connections)
            .column("REFUSED", "Refused", sum.refused)
    };
    let rows: Vec<Row> = sums.iter().map(row).collect();
    print(&rows, format, &["SERVICE", "AT", "TASKS", "CONNECTIONS", "REFUSED"])
}

/// Returns the service that `count` belongs to. Nodes do not report which service publishes a port.
fn service_of<'a>(count: &'a v1::ConnectionCount, all: &'a [v1::Service]) -> Option<&'a str> {
    if !count.network.is_empty() {
        return Some(&count.service);
    }
    let is_same_port = |port: &v1::PortSpec| (port.protocol, port.published) == (count.protocol, count.port);
    all.iter().find(|service| service.ports.iter().any(is_same_port)).map(v1::Service::name)
}

/// Returns the label of the connections' destination: a published port such as `80/tcp`, or a network name.
fn destination_label(count: &v1::ConnectionCount) -> String {
    match (count.network.as_str(), count.protocol()) {
        ("", v1::port_spec::Protocol::Udp) => format!("{}/udp", count.port),
        ("", _) => format!("{}/tcp", count.port),
        (network, _) => network.to_owned(),
    }
}
