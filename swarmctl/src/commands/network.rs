//! `network create|ls|inspect|doctor|rm|prune`.

mod connections;
pub mod doctor;
mod node_query;

use std::time::{Duration, Instant};

use swarm_docker::inspect;
use swarm_proto::v1;
use tonic::Code;

use super::{for_each_name, print_objects};
use crate::cli::{CreateNetworkArgs, ListArgs, NetworkCommand, NetworkOption, PruneArgs};
use crate::connection::client::Client;
use crate::display::output::{ANY_VALUE, Row, filter, print, rfc3339, short_id, time_ago};
use crate::display::prompt::confirm;
use crate::failure::{Failure, Result};
pub use connections::connections;

/// How long `network rm` waits for the tasks of removed or disconnected services to stop.
const TASK_STOP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub async fn run(client: &Client, command: NetworkCommand) -> Result<()> {
    match command {
        NetworkCommand::Create(args) => create(client, args).await,
        NetworkCommand::Ls(args) => list(client, &args).await,
        NetworkCommand::Inspect { networks, format, verbose: _ } => {
            let mut objects = Vec::new();
            for name in networks {
                objects.push(inspect::network(&get(client, &name).await?));
            }
            print_objects(objects, format.as_ref())
        }
        NetworkCommand::Doctor { network, format } => {
            doctor::run(client, network.as_deref(), &format.format).await
        }
        NetworkCommand::Rm { networks, force } => {
            for_each_name(&networks, async |name| remove(client, name, force).await).await
        }
        NetworkCommand::Prune(args) => prune(client, &args).await,
    }
}

async fn create(client: &Client, args: CreateNetworkArgs) -> Result<()> {
    if args.gateway.contains(':') {
        let next = "omit the IPv6 --gateway; it is derived from the IPv6 subnet and the IPv4 gateway";
        return Err(Failure::usage("setting the IPv6 gateway is not supported").hint(next));
    }
    let (ipv6, ipv4): (Vec<String>, _) = args.subnet.into_iter().partition(|subnet| subnet.contains(':'));
    let at_most_one = |subnets: Vec<String>| match subnets.as_slice() {
        [] => Ok(String::new()),
        [one] => Ok(one.clone()),
        [one, other, ..] => Err(Failure::usage(format!(
            "cannot use both {one} and {other}: a network can have only one IPv4 subnet and one \
             IPv6 subnet"
        ))),
    };
    let (mut mtu, mut encrypted) = (args.mtu, false);
    for option in args.opt {
        match option {
            NetworkOption::Encrypted(enabled) => encrypted = enabled,
            NetworkOption::Mtu(bytes) if mtu.is_none_or(|other| other == bytes) => mtu = Some(bytes),
            NetworkOption::Mtu(_) => return Err(Failure::usage("conflicting MTU values were specified")),
        }
    }
    let request = v1::CreateNetworkRequest {
        name: args.name,
        labels: args.label.into_iter().collect(),
        subnet: at_most_one(ipv4)?,
        ipv6: args.ipv6,
        ipv6_subnet: at_most_one(ipv6)?,
        gateway: args.gateway,
        mtu: mtu.unwrap_or_default(),
        encrypted,
        internal: args.internal,
        attachable: args.attachable,
        docker_as_sent: String::new(),
    };
    println!("{}", client.networks().create(request).await?.into_inner().id);
    Ok(())
}

pub(super) async fn get(client: &Client, name: &str) -> Result<v1::Network> {
    Ok(client.networks().get(v1::GetNetworkRequest { network: name.to_owned() }).await?.into_inner())
}

async fn list_networks(client: &Client) -> Result<Vec<v1::Network>> {
    Ok(client.networks().list(v1::ListNetworksRequest {}).await?.into_inner().networks)
}

async fn list(client: &Client, args: &ListArgs) -> Result<()> {
    let networks = list_networks(client).await?;
    let cluster = client.get_cluster().await?;
    let rows = networks.iter().map(|network| {
        let encrypted = match cluster.encryption() {
            _ if network.encrypted => "yes",
            v1::ClusterEncryption::Off => "no",
            v1::ClusterEncryption::Starting => "not yet",
            v1::ClusterEncryption::On => "yes",
        };
        network_row(network, args.no_trunc).column("ENCRYPTED", "Encryption", encrypted)
    });
    let rows = rows.collect();
    let keys = [
        ("id", "FullID", ANY_VALUE),
        ("name", "Name", ANY_VALUE),
        ("label", "Labels", ANY_VALUE),
        ("driver", "Driver", &["overlay"][..]),
        ("scope", "Scope", &["swarm"]),
        ("dangling", "Dangling", &["true", "false"]),
    ];
    let rows = filter(rows, &args.filter, &keys)?;
    if args.quiet {
        rows.iter().filter_map(|row| row.field_text("ID")).for_each(|id| println!("{id}"));
        return Ok(());
    }
    let headers = ["NETWORK ID", "NAME", "DRIVER", "SCOPE", "SUBNET", "SERVICES", "CREATED", "ENCRYPTED"];
    print(&rows, &args.format.format, &headers)?;
    for node in &cluster.unencrypted {
        eprintln!("{}: {}", node.hostname, node.reason);
    }
    Ok(())
}

fn service_names(network: &v1::Network) -> String {
    network.services.iter().map(|service| service.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn network_row(network: &v1::Network, full: bool) -> Row {
    let created = network.meta.map_or(0, |meta| meta.created_at);
    let subnets = [&*network.subnet, &*network.ipv6_subnet];
    let subnets: Vec<&str> = subnets.into_iter().filter(|subnet| !subnet.is_empty()).collect();
    Row::default()
        .column("NETWORK ID", "ID", short_id(&network.id, full))
        .column("NAME", "Name", network.name.clone())
        .column("DRIVER", "Driver", "overlay")
        .column("SCOPE", "Scope", "swarm")
        .column("SUBNET", "Subnet", subnets.join(", "))
        .column("SERVICES", "Services", service_names(network))
        .column("CREATED", "CreatedSince", time_ago(created))
        .field("CreatedAt", rfc3339(created))
        .field("FullID", network.id.clone())
        .field("Internal", network.internal)
        .field("Encrypted", network.encrypted)
        .field("IPv6", !network.ipv6_subnet.is_empty())
        .labels(&network.labels)
        .field("Dangling", network.services.is_empty())
}

/// Removes a network. Waits for stopping tasks, so that `service rm` followed by `network rm` succeeds.
async fn remove(client: &Client, name: &str, force: bool) -> Result<()> {
    let deadline = Instant::now() + TASK_STOP_TIMEOUT;
    loop {
        let request = v1::RemoveNetworkRequest { network: name.to_owned() };
        match client.networks().remove(request).await {
            Ok(_) => {
                println!("{name}");
                return Ok(());
            }
            Err(status) if status.code() == Code::NotFound && force => return Ok(()),
            Err(status) if status.code() == Code::FailedPrecondition && Instant::now() < deadline => {
                if !get(client, name).await?.services.is_empty() {
                    return Err(status.into());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(status) => return Err(status.into()),
        }
    }
}

async fn prune(client: &Client, args: &PruneArgs) -> Result<()> {
    let all = list_networks(client).await?;
    let unused = all.iter().filter(|network| network.services.is_empty());
    let rows = unused.map(|network| network_row(network, false)).collect();
    let rows = filter(rows, &args.filter, &[("label", "Labels", ANY_VALUE)])?;
    let names: Vec<String> = rows.iter().filter_map(|row| row.field_text("Name")).collect();
    if names.is_empty() {
        println!(
            "No unused networks found{}.",
            if args.filter.is_empty() { "" } else { " that match the filter" }
        );
        return Ok(());
    }
    println!("No service uses these networks. They will be removed:");
    names.iter().for_each(|name| println!("  {name}"));
    confirm(args.force).await?;
    for_each_name(&names, async |name| remove(client, name, true).await).await
}
