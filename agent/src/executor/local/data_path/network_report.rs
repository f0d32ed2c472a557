//! Diagnoses this node's published ports and networks for an operator. Checks the kernel's configuration, the
//! reachability of tasks on other nodes and DNS, and collects connection counts. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use swarm_dns::resolve_in_netns;
use swarm_errors::chain;
use swarm_model::{Endpoint, NetworkTable, Protocol};
use swarm_network::{ConnectionCounters, NodeNetwork, OverlayReport, tcp_socket_within};
use swarm_proto::v1 as wire;
use tokio::net::TcpSocket;

use super::DataPath;
use crate::host_checks::{Host, ReportKind};

/// The probe limit per network. Each node probes different nodes first, so together they cover all tasks.
const MAX_PROBED_TASKS: usize = 256;
const MAX_CONCURRENT_PROBES: usize = 32;
const MAX_CONCURRENT_NETWORKS: usize = 32;
const CHECK_LOG_ADVICE: &str = "check the log on that node: journalctl -u swarmd";
/// The timeout allows for one lost packet, which the kernel retransmits after a second.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The discard port, which usually has no listener. A refused connection also proves that the task is reachable.
const PROBE_PORT: u16 = 9;
/// The maximum number of unreachable tasks listed per node.
const MAX_LISTED_TASKS: usize = 5;

pub async fn examine(data_path: Arc<DataPath>, request: wire::ExamineNetworks) -> wire::NodeNetworks {
    let _guard = data_path.examine_lock.lock().await;
    let mut report = wire::NodeNetworks::default();
    let network = match data_path.ready_network().await {
        Ok(network) => network,
        Err(error) => {
            report.findings.push(failure_finding(FindingSubject::PublishedPorts, error, CHECK_LOG_ADVICE));
            return report;
        }
    };
    let is_wanted = |table: &NetworkTable| request.network.is_empty() || table.name == request.network;
    let tables: Vec<Arc<NetworkTable>> = {
        let programmed = data_path.networks.programmed.lock();
        programmed.values().filter(|table| is_wanted(table)).cloned().collect()
    };
    for (table, reason) in data_path.networks.rejected.lock().values().filter(|(table, _)| is_wanted(table)) {
        let found = format!(
            "cannot configure the network in the kernel, so its tasks cannot start (retrying \
                 automatically): {reason}"
        );
        let advice = "check on that node whether another interface uses the same VXLAN ID: ip -d link show \
             type vxlan";
        report.findings.push(failure_finding(FindingSubject::Network(table), found, advice));
    }
    let host = data_path.node.host();
    // The closure drops the network handle, so that slow probes below do not block a network reconfiguration.
    let examination = tokio::task::spawn_blocking(move || {
        report.counts = examine_ports(&host, &network, &mut report);
        let probes = tables.into_iter().filter_map(|table| examine_network(&network, table, &mut report));
        let probes: Vec<NetworkProbe> = probes.collect();
        (report, probes)
    });
    let Ok((mut report, probes)) = examination.await else { return wire::NodeNetworks::default() };
    if request.only_counts {
        report.findings.clear();
        return report;
    }
    let run_probe = |probes: NetworkProbe| async move {
        let NetworkProbe { table, netns, node_index, targets } = probes;
        futures_util::join!(probe_tasks(&table, &netns, targets), check_dns(&table, &netns, node_index))
    };
    let mut results =
        futures_util::stream::iter(probes).map(run_probe).buffer_unordered(MAX_CONCURRENT_NETWORKS);
    while let Some((unreached, names)) = results.next().await {
        report.unreached.extend(unreached);
        report.findings.extend(names);
    }
    report
}

/// A network with a local task, from whose namespace other tasks are probed.
struct NetworkProbe {
    table: Arc<NetworkTable>,
    /// The local task's network namespace.
    netns: Arc<OwnedFd>,
    node_index: u16,
    targets: Vec<RemoteTask>,
}

struct RemoteTask {
    node_address: Ipv4Addr,
    address: Ipv4Addr,
    name: String,
}

fn examine_ports(
    host: &Host,
    network: &NodeNetwork,
    report: &mut wire::NodeNetworks,
) -> Vec<wire::ConnectionCount> {
    match network.describe_drift() {
        Ok(differences) => {
            report.findings.extend(drift_finding(FindingSubject::PublishedPorts, &differences))
        }
        Err(error) => report.findings.push(unreadable_finding(FindingSubject::PublishedPorts, &error)),
    }
    for failure in host.failures(ReportKind::NetworkDoctor) {
        let finding = failure_finding(FindingSubject::PublishedPorts, failure.description, &failure.advice);
        report.findings.push(finding);
    }
    let metrics = network.port_stats().unwrap_or_else(|error| {
        report.findings.push(unreadable_finding(FindingSubject::PublishedPorts, &error));
        Vec::new()
    });
    let count = |it: swarm_network::PortStats| wire::ConnectionCount {
        protocol: match it.protocol {
            Protocol::Tcp => wire::port_spec::Protocol::Tcp as i32,
            Protocol::Udp => wire::port_spec::Protocol::Udp as i32,
        },
        port: it.published.into(),
        ..connection_count(it.backends, it.counters)
    };
    metrics.into_iter().map(count).collect()
}

fn connection_count(backends: usize, counted: ConnectionCounters) -> wire::ConnectionCount {
    wire::ConnectionCount {
        backends: u32::try_from(backends).unwrap_or(u32::MAX),
        connections: counted.connections,
        refused: counted.refused,
        ..Default::default()
    }
}

/// Adds a network's findings and counts to the report. Returns `None` if it has no local task or cannot be examined.
fn examine_network(
    network: &NodeNetwork,
    table: Arc<NetworkTable>,
    report: &mut wire::NodeNetworks,
) -> Option<NetworkProbe> {
    let found = network.inspect_overlay(table.number);
    let OverlayReport { drift, nodes_without_key, task_netns, connection_counts } = found
        .map_err(|error| report.findings.push(unreadable_finding(FindingSubject::Network(&table), &error)))
        .ok()?;
    report.findings.extend(drift_finding(FindingSubject::Network(&table), &drift));
    report.findings.extend(nodes_without_key.iter().map(|node| {
        let found = format!("tasks on {node} are unreachable: that node has no key for encrypted networks");
        failure_finding(FindingSubject::Network(&table), found, CHECK_LOG_ADVICE)
    }));
    for service in table.services.values() {
        let Some(address) = service.address else { continue };
        report.counts.push(wire::ConnectionCount {
            service: service.name.clone(),
            network: table.name.clone(),
            ..connection_count(
                service.backends.len(),
                connection_counts.get(&address).copied().unwrap_or_default(),
            )
        });
    }
    let targets = select_probe_targets(&table, network.node_index()).into_iter();
    let targets = targets.filter_map(|(address, endpoint)| {
        let node_address = network.data_address(endpoint.node)?;
        Some(RemoteTask { node_address, address, name: endpoint.name.clone() })
    });
    let targets = targets.collect();
    Some(NetworkProbe { targets, netns: Arc::new(task_netns?), node_index: network.node_index(), table })
}

/// Selects tasks to probe: one per other node, then a second and so on, starting at the next node index.
fn select_probe_targets(table: &NetworkTable, local_node: u16) -> Vec<(Ipv4Addr, &Endpoint)> {
    let serving: BTreeSet<Ipv4Addr> =
        table.services.values().flat_map(|service| &service.backends).copied().collect();
    let mut tasks_before: BTreeMap<u16, usize> = BTreeMap::new();
    let mut targets: Vec<_> = serving
        .into_iter()
        .filter_map(|address| Some((address, table.endpoints.get(&address)?)))
        .filter(|(_, endpoint)| endpoint.node != local_node)
        .map(|(address, endpoint)| {
            let rank = tasks_before.entry(endpoint.node).or_default();
            *rank += 1;
            ((*rank, endpoint.node < local_node, endpoint.node), (address, endpoint))
        })
        .collect();
    targets.sort_by_key(|(order, _)| *order);
    targets.into_iter().take(MAX_PROBED_TASKS).map(|(_, other)| other).collect()
}

/// Probes the tasks, and returns the nodes that have unreachable tasks.
async fn probe_tasks(
    table: &NetworkTable,
    netns: &Arc<OwnedFd>,
    targets: Vec<RemoteTask>,
) -> Vec<wire::Unreached> {
    let run_probe = |remote: RemoteTask| {
        let netns = Arc::clone(netns);
        async move { (is_reachable(netns, remote.address).await, remote) }
    };
    let responses =
        futures_util::stream::iter(targets).map(run_probe).buffer_unordered(MAX_CONCURRENT_PROBES);
    let responses: Vec<(bool, RemoteTask)> = responses.collect().await;
    let mut unreached: BTreeMap<Ipv4Addr, Vec<String>> = BTreeMap::new();
    for (_, remote) in responses.iter().filter(|(is_reachable, _)| !is_reachable) {
        unreached.entry(remote.node_address).or_default().push(remote.name.clone());
    }
    let unreached = unreached.into_iter().map(|(node, mut tasks)| {
        tasks.sort_unstable();
        tasks.truncate(MAX_LISTED_TASKS);
        wire::Unreached {
            network: table.name.clone(),
            data_address: node.to_string(),
            tasks,
            others_answer: responses
                .iter()
                .any(|(is_reachable, remote)| *is_reachable && remote.node_address == node),
        }
    });
    unreached.collect()
}

async fn is_reachable(netns: Arc<OwnedFd>, address: Ipv4Addr) -> bool {
    let open = move || tcp_socket_within(netns.as_fd(), address.into());
    let Ok(Ok(socket)) = tokio::task::spawn_blocking(open).await else { return false };
    let connect = TcpSocket::from_std_stream(socket.into()).connect((address, PROBE_PORT).into());
    match tokio::time::timeout(PROBE_TIMEOUT, connect).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}

/// Resolves a service of the network as a task would, and returns a finding if the result is wrong.
async fn check_dns(table: &NetworkTable, netns: &Arc<OwnedFd>, node: u16) -> Option<wire::Finding> {
    let named = table
        .services
        .iter()
        .filter_map(|(id, service)| Some((&service.name, service.replica_address.or(service.address)?, *id)));
    let (name, address, service) = named.min()?;
    // Append the network's name, because the task may be on another network with a service of the same name.
    let name = &format!("{name}.{}", table.name);
    let is_replica =
        |task| table.endpoints.get(&task).is_some_and(|it| it.service == service && it.node == node);
    let problem = match resolve_in_netns(Arc::clone(netns), name).await {
        Ok(found) if found == [address] => return None,
        // A service's only replica resolves the name to its own address.
        Ok(found) if matches!(found[..], [task] if is_replica(task)) => return None,
        Ok(found) => format!("DNS lookup of {name} from tasks returns {found:?}, expected {address}"),
        Err(error) => format!("DNS lookup of {name} from tasks failed: {error}"),
    };
    let advice = "restart swarmd on that node; its containers keep running";
    Some(failure_finding(FindingSubject::Network(table), problem, advice))
}

#[derive(Clone, Copy)]
enum FindingSubject<'a> {
    PublishedPorts,
    Network(&'a NetworkTable),
}

fn drift_finding(subject: FindingSubject<'_>, differences: &[String]) -> Option<wire::Finding> {
    let (first, more) = (differences.first()?, differences.len() - 1);
    let more = if more == 0 { String::new() } else { format!(", and {more} more") };
    let found = format!("the kernel's network configuration is out of sync: {first}{more}");
    let advice = "swarmd repairs this within 30 s; if it persists, other software is reverting the repair: \
         journalctl -u swarmd";
    Some(failure_finding(subject, found, advice))
}

fn unreadable_finding(subject: FindingSubject<'_>, error: &dyn std::error::Error) -> wire::Finding {
    failure_finding(
        subject,
        format!("cannot read the kernel's network configuration: {}", chain(error)),
        "restart swarmd on that node",
    )
}

fn failure_finding(subject: FindingSubject<'_>, found: String, advice: &str) -> wire::Finding {
    let (part, subject) = match subject {
        FindingSubject::PublishedPorts => (wire::NetworkPart::PublishedPorts, "published ports".to_owned()),
        FindingSubject::Network(table) => (wire::NetworkPart::Overlay, format!("network {}", table.name)),
    };
    wire::Finding {
        subject,
        network_part: part as i32,
        severity: wire::FindingSeverity::Failure as i32,
        found,
        advice: advice.to_owned(),
    }
}
