//! Prints the URLs and published ports of a deployed stack.

use swarm_model::{PortMode, PortRange};
use swarm_proto::{port_address, v1};

use super::change_text::short_name;
use crate::connection::client::Client;
use crate::failure::Result;
use crate::progress::route_urls::RouteUrls;

pub async fn show_addresses(
    client: &Client,
    stack: &v1::Stack,
    services: &[v1::Service],
    urls: &RouteUrls,
) -> Result<()> {
    for service in services {
        for route in crate::cli::routes::from_service(service) {
            println!("{}  {}", short_name(&stack.name, service.name()), urls.describe(&route));
        }
    }
    let published: Vec<_> = services.iter().filter(|service| !service.ports.is_empty()).collect();
    if published.is_empty() {
        return Ok(());
    }
    let nodes = client.list_nodes().await?;
    let node = port_address::node_address(&nodes).unwrap_or("NODE");
    for service in published {
        let service_label = short_name(&stack.name, service.name());
        for range in PortRange::group(&crate::progress::published_ports::from_wire(&service.ports)) {
            println!("{service_label}  {}", format_address(node, &range));
        }
    }
    Ok(())
}

fn format_address(node: &str, range: &PortRange<'_>) -> String {
    let port = range.first;
    let reachability = match port.mode {
        PortMode::Host => "on the nodes that run its tasks",
        PortMode::Ingress if port.host_ips.is_empty() => "on any node",
        PortMode::Ingress if port.host_ips.iter().all(std::net::IpAddr::is_loopback) => {
            "only from localhost, on any node"
        }
        PortMode::Ingress => "on the nodes with that address",
    };
    let scheme = port_address::url_scheme(range);
    match range.published_ports() {
        Some(published) if port.mode == PortMode::Host && port.host_ips.is_empty() => {
            format!("port {published}, {reachability}")
        }
        _ => {
            let urls: Vec<_> = range.endpoints(node).iter().map(|it| format!("{scheme}{it}")).collect();
            format!("{}   ({reachability})", urls.join(" "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_ports_are_shown_with_a_url_scheme() {
        let shown = |text: &str| {
            let ports =
                crate::progress::published_ports::from_wire(&crate::cli::parse::ports(text).expect("a port"));
            format_address("10.0.0.1", &PortRange::group(&ports)[0])
        };
        assert_eq!(shown("[::1]:8080:80"), "http://[::1]:8080   (only from localhost, on any node)");
        assert_eq!(shown("70-79:70-79/udp"), "udp://10.0.0.1:70-79   (on any node)");
        assert_eq!(shown("8080:80"), "http://10.0.0.1:8080   (on any node)");
        assert_eq!(shown("443:443"), "https://10.0.0.1:443   (on any node)");
        assert_eq!(shown("5433:5432"), "10.0.0.1:5433   (on any node)");
        assert_eq!(
            shown("published=53,target=53,protocol=udp,mode=host"),
            "port 53, on the nodes that run its tasks"
        );
    }
}
