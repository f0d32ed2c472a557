//! The proxy settings in `cluster update` and `cluster info`.

use swarm_model::ProxyOptions;
use swarm_proto::v1;
use swarm_proto::v1::set_proxy_request::{List, Ports};

use crate::cli::{AcmeArgs, ProxyArgs};
use crate::connection::client::Client;
use crate::failure::Result;
use crate::progress::route_urls::ProxyNodes;

fn list(mut items: Vec<String>) -> List {
    items.retain(|item| !item.trim().is_empty());
    List { items }
}

/// Sets the DNS names last, because they need the provider that `acme` may set.
pub async fn update(client: &Client, mut args: ProxyArgs, acme: AcmeArgs) -> Result<()> {
    let names = args.dns_names.take();
    set_options(client, args).await?;
    super::route::set_acme(client, acme).await?;
    if names.is_some() {
        client
            .clusters()
            .set_proxy(v1::SetProxyRequest { dns_names: names.map(list), ..Default::default() })
            .await?;
    }
    Ok(())
}

async fn set_options(client: &Client, args: ProxyArgs) -> Result<()> {
    let request = v1::SetProxyRequest {
        trusted_proxies: args.trusted_proxies.map(list),
        proxy_protocol: args.proxy_protocol,
        ports: args.proxy_ports.map(|[http, https]| Ports { http: http.into(), https: https.into() }),
        constraints: args.proxy_constraint.map(list),
        dns_names: None,
    };
    if request == v1::SetProxyRequest::default() {
        return Ok(());
    }
    let moves = request.ports.is_some() || request.constraints.is_some();
    let options = options_of(client.clusters().set_proxy(request).await?.get_ref());
    for range in options.trusted_proxies.iter().filter(|range| range.prefix_len() == 0) {
        eprintln!(
            "warning: {range} trusts every client, so anyone who can connect to a node can forge an address and bypass \
             allow lists and rate limits"
        );
    }
    if args.proxy_ports.is_some() && options.http_port != 80 {
        eprintln!(
            "warning: an ACME CA validates HTTP-01 challenges on port 80; to get and renew such certificates, forward \
             /.well-known/acme-challenge/ from port 80 to port {}",
            options.http_port
        );
    }
    if moves {
        ProxyNodes::fetch(client).await?.print_summary();
    }
    Ok(())
}

pub fn info_fields(cluster: &v1::Cluster) -> [(&'static str, String); 5] {
    let options = options_of(cluster);
    let trusted: Vec<String> = options.trusted_proxies.iter().map(ToString::to_string).collect();
    [
        ("ProxyPorts", format!("{},{}", options.http_port, options.https_port)),
        ("ProxyConstraints", cluster.proxy_constraints.join(", ")),
        ("TrustedProxies", trusted.join(", ")),
        ("ProxyProtocol", options.proxy_protocol.to_string()),
        ("DNSNames", cluster.dns_names.join(", ")),
    ]
}

fn options_of(cluster: &v1::Cluster) -> ProxyOptions {
    cluster.proxy_options.clone().and_then(|it| it.try_into().ok()).unwrap_or_default()
}
