//! Programs the overlay networks that the managers send, attaches tasks to them before they start, and serves their
//! DNS.
//!
//! A task's shim keeps the networks' namespaces and the task's DNS sockets open, so they outlive this process. The next
//! agent reclaims them, and no packet or query is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use swarm_agent_core::{Event, Networks};
use swarm_dns::DNS_PORT;
use swarm_errors::chain;
use swarm_model::{Assignment, ContainerSpec, NetworkId, NetworkTable, SessionAffinity, Stack, TaskId};
use swarm_network::{DnsSockets, NodeNetwork, Overlay};
use swarm_runtime::Container;

use super::{DataPath, encryption};
use crate::container::{self, embedded_dns_resolv_conf, has_ndots, resolv_conf};
use crate::docker_socket;
use crate::executor::local::tasks::{NetworkMembership, container_name};
use crate::name_server::{self, Forwarding, NameServer, TaskConfig, TaskSockets};

#[derive(Default)]
pub(super) struct OverlayNetworks {
    pub programmed: Mutex<Networks>,
    /// The networks that the kernel rejected, with the errors. They are retried, also when a task needs to join one.
    pub rejected: Mutex<BTreeMap<NetworkId, (Arc<NetworkTable>, String)>>,
    name_server: OnceLock<NameServer>,
}

impl OverlayNetworks {
    /// Forgets all programmed overlay networks, because the node's network was set up again.
    pub fn reset(&self) {
        self.programmed.lock().clear();
    }
}

pub fn program_networks(data_path: Arc<DataPath>, tables: Networks) {
    let work = move |data_path: &DataPath| program_each_network(data_path, tables);
    data_path.node.run_blocking(&data_path, work, |result| Event::NetworksProgrammed { result });
}

/// Programs each network independently, and returns how many the kernel rejected, e.g. for a VXLAN ID that is in use.
fn program_each_network(data_path: &DataPath, tables: Networks) -> Result<usize, String> {
    let network = data_path.network_if_open().ok_or("the node's network is not initialized")?;
    let before = data_path.networks.programmed.lock().clone();
    let rejected_before = data_path.networks.rejected.lock().clone();
    let (mut programmed, mut rejected) = (tables.clone(), BTreeMap::new());
    let mut program = |(id, table): (&NetworkId, &Arc<NetworkTable>)| {
        let Err(error) = apply_overlay_table(data_path, &network, table) else { return };
        if rejected_before.get(id).is_none_or(|(_, before)| *before != error) {
            tracing::error!(network = table.name, error, "cannot configure the overlay network; retrying");
        }
        programmed.remove(id);
        rejected.insert(*id, (Arc::clone(table), error));
    };
    // Update existing networks and DNS first: running tasks wait for them, and creation and removal are far slower.
    let has_changed = |(id, table): &(&NetworkId, &Arc<NetworkTable>)| {
        before.get(id).is_some_and(|known| !Arc::ptr_eq(known, table))
    };
    tables.iter().filter(has_changed).for_each(&mut program);
    name_server(data_path).set_networks(&tables);
    // Removes old networks first, as new ones may reuse their VXLAN IDs. Failed ones may have left interfaces too.
    let failed = rejected_before.iter().map(|(id, (table, _))| (id, table));
    for (_, table) in before.iter().chain(failed).filter(|(id, _)| !tables.contains_key(id)) {
        if let Err(error) = network.apply_overlay(table.number, None) {
            tracing::warn!(
                network = table.name,
                error = chain(&error),
                "cannot remove the overlay network from this node"
            );
        }
    }
    tables.iter().filter(|(id, _)| !before.contains_key(id)).for_each(program);
    *data_path.networks.programmed.lock() = programmed;
    let count = rejected.len();
    *data_path.networks.rejected.lock() = rejected;
    rejoin_adopted_tasks(data_path, &network);
    // Stops the previous agent's DNS server only once every task adopted from that agent is served by the new one.
    if data_path.node.tasks.count(|local| matches!(local.membership, Some(NetworkMembership::Adopted { .. })))
        == 0
    {
        name_server(data_path).stop_previous_servers();
    }
    flush_dns(data_path);
    Ok(count)
}

fn name_server(data_path: &DataPath) -> &NameServer {
    data_path.networks.name_server.get_or_init(|| NameServer::new(Arc::clone(&data_path.node.runtime)))
}

/// Starts serving the DNS queries of a running task. Queries that arrived earlier wait in its sockets.
pub fn serve_dns(data_path: &DataPath, task: TaskId) {
    data_path.node.tasks.with_task(task, |local| {
        if let (Some(NetworkMembership::Joined { dns, .. }), Some(container)) =
            (&local.membership, &local.container)
        {
            name_server(data_path).add_task(dns, container);
        }
    });
}

/// Blocks until the DNS server has received all pending network and task updates.
pub(super) fn flush_dns(data_path: &DataPath) {
    if let Some(server) = data_path.networks.name_server.get() {
        server.flush();
    }
}

/// Stops the DNS servers. All containers must be removed first, or the server would be restarted.
pub(super) fn stop_dns_servers(data_path: &DataPath) -> Result<(), String> {
    flush_dns(data_path);
    name_server::kill_servers(&data_path.node.runtime)
}

/// Returns the table of a network that a task is about to join. A rejected network is programmed again first.
fn programmed_table(
    data_path: &DataPath,
    network: &NodeNetwork,
    id: NetworkId,
) -> Result<Arc<NetworkTable>, String> {
    if let Some(table) = data_path.networks.programmed.lock().get(&id) {
        return Ok(Arc::clone(table));
    }
    let rejected = data_path.networks.rejected.lock().get(&id).cloned();
    let (table, _) = rejected.ok_or("one of the task's networks was not found on this node")?;
    apply_overlay_table(data_path, network, &table)
        .map_err(|error| format!("network {}: {error}", table.name))?;
    data_path.networks.rejected.lock().remove(&id);
    data_path.networks.programmed.lock().insert(id, Arc::clone(&table));
    Ok(table)
}

fn apply_overlay_table(
    data_path: &DataPath,
    network: &NodeNetwork,
    table: &NetworkTable,
) -> Result<(), String> {
    if table.encrypted {
        encryption::open(data_path, network)?;
    }
    network.apply_overlay(table.number, Some(&to_overlay(table))).map_err(|error| chain(&error))
}

fn network_error(table: &NetworkTable, error: &dyn std::error::Error) -> String {
    format!("network {}: {}", table.name, chain(error))
}

fn to_overlay(table: &NetworkTable) -> Overlay {
    let services = table.services.values();
    let tasks_on = |nodes: &BTreeSet<u16>| {
        table.endpoints.iter().filter(|it| nodes.contains(&it.1.node)).map(|it| *it.0).collect()
    };
    let reused = table.endpoints.iter().filter(|it| !it.1.outdated_nodes.is_empty());
    Overlay {
        blocked_clients: reused.map(|(address, it)| (*address, tasks_on(&it.outdated_nodes))).collect(),
        subnet: table.subnet,
        ipv6_subnet: table.ipv6_subnet,
        encrypted: table.encrypted,
        mtu: table.mtu,
        held_ports: services.clone().flat_map(|it| it.held_ports.iter().copied()).collect(),
        avoided_ports: services.clone().flat_map(|it| it.avoided_ports.iter().copied()).collect(),
        endpoints: table.endpoints.iter().map(|(&address, endpoint)| (address, endpoint.node)).collect(),
        services: services
            .clone()
            .flat_map(|it| it.virtual_ips().map(|ip| (ip, it.backends.clone())))
            .collect(),
        affinity_services: services
            .filter(|it| it.affinity == SessionAffinity::ClientIp)
            .flat_map(|it| it.virtual_ips())
            .collect(),
    }
}

pub fn attach(network: &NodeNetwork, assignment: &Assignment) -> Result<OwnedFd, String> {
    let name = container_name(assignment);
    let netns = if assignment.spec.container.primary_network.is_some() {
        network.attach_for_primary(&name, assignment.address)
    } else if let Some(mac) =
        assignment.spec.container.mac_address.as_deref().and_then(swarm_model::parse_mac_address)
    {
        network.attach_with_mac(&name, assignment.address, mac)
    } else {
        network.attach(&name, assignment.address)
    };
    let netns = netns.map_err(|error| chain(&error))?;
    set_gateway_access(network, assignment)?;
    Ok(netns)
}

fn set_gateway_access(network: &NodeNetwork, assignment: &Assignment) -> Result<(), String> {
    if assignment.networks.is_empty() {
        let is_confined = !assignment.is_on_bridge();
        network.set_confined(&container_name(assignment), is_confined).map_err(|error| chain(&error))?;
    }
    if assignment.spec.container.hosts.iter().any(|(_, address)| address == ContainerSpec::HOST_GATEWAY) {
        network.allow_host_access(&container_name(assignment)).map_err(|error| chain(&error))?;
    }
    Ok(())
}

/// Returns a task's networks and addresses in interface and DNS lookup order: the primary network, then by name.
fn ordered_networks(
    data_path: &DataPath,
    network: &NodeNetwork,
    assignment: &Assignment,
    primary: Option<&str>,
) -> Result<Vec<(NetworkId, Ipv4Addr, Arc<NetworkTable>)>, String> {
    let mut tables = Vec::new();
    for (id, attachment) in &assignment.networks {
        tables.push((*id, attachment.address, programmed_table(data_path, network, *id)?));
    }
    tables.sort_by_key(|(.., table)| (primary != Some(table.name.as_str()), table.name.clone()));
    Ok(tables)
}

/// Generates the container's /etc/hosts, in which its host name has the address of `eth0`.
pub fn hosts_file(
    data_path: &DataPath,
    network: &NodeNetwork,
    assignment: &Assignment,
    hostname: &str,
) -> Result<String, String> {
    let (spec, node_address) = (&assignment.spec.container, data_path.node.config.engine.data_address);
    if spec.host_network {
        return Ok(container::hosts_file(hostname, node_address, &spec.hosts, node_address));
    }
    let primary = match assignment.network_of {
        Some(owner) => {
            data_path.node.tasks.with_task(owner, |it| it.membership.as_ref()?.primary_network()).flatten()
        }
        None => spec.primary_network.clone(),
    };
    let address = match ordered_networks(data_path, network, assignment, primary.as_deref())?.first() {
        Some((_, address, _)) => *address,
        None if spec.no_network => Ipv4Addr::LOCALHOST,
        None => assignment.address,
    };
    Ok(container::hosts_file(hostname, address, &spec.hosts, node_address))
}

/// Attaches a task to its networks before it starts. Returns the file descriptors that its shim keeps for [`adopt`].
pub fn join_networks(
    data_path: &DataPath,
    network: &NodeNetwork,
    assignment: &Assignment,
) -> Result<Vec<OwnedFd>, String> {
    // A container may be connected later, when its shim can no longer take the DNS sockets.
    if assignment.networks.is_empty() && !assignment.has_live_settings() {
        return Ok(Vec::new());
    }
    let sockets = network.open_dns_sockets(&container_name(assignment)).map_err(|error| chain(&error))?;
    let copies = sockets.try_clone().map_err(|error| error.to_string())?;
    let namespaces = match assignment.networks.is_empty() {
        true => Vec::new(),
        false => join_overlays(data_path, network, assignment, sockets)?,
    };
    let sockets: [OwnedFd; 2] = [copies.udp.into(), copies.tcp.into()];
    Ok(sockets.into_iter().chain(namespaces).collect())
}

fn join_overlays(
    data_path: &DataPath,
    network: &NodeNetwork,
    assignment: &Assignment,
    sockets: DnsSockets,
) -> Result<Vec<OwnedFd>, String> {
    let name = container_name(assignment);
    let (mut namespaces, mut is_internal) = (Vec::new(), !assignment.is_on_bridge());
    let spec = &assignment.spec.container;
    let tables = ordered_networks(data_path, network, assignment, spec.primary_network.as_deref())?;
    for (_, address, table) in &tables {
        let joined = network.join_overlay(&name, table.number, *address);
        namespaces.push(joined.map_err(|error| network_error(table, &error))?);
        if spec.primary_network.as_ref() == Some(&table.name) {
            let result = network.set_primary_network(&name, table.number, *address, table.gateway);
            result.map_err(|error| network_error(table, &error))?;
        }
        is_internal &= table.internal;
    }
    network.set_confined(&name, is_internal).map_err(|error| chain(&error))?;
    let forwarding = match (spec.dns.is_empty(), is_internal) {
        (true, true) => Forwarding::Disabled,
        (true, false) => Forwarding::NodeServers,
        (false, _) => Forwarding::Servers(
            spec.dns
                .iter()
                .filter_map(|server| Some(SocketAddr::new(server.parse().ok()?, DNS_PORT)))
                .collect(),
        ),
    };
    let addresses = tables.iter().map(|(_, address, _)| *address);
    let config = TaskConfig {
        networks: tables.iter().map(|(id, ..)| *id).collect(),
        addresses: if spec.primary_network.is_some() { addresses.collect() } else { Vec::new() },
        stack: assignment.service_labels.get(Stack::LABEL).cloned(),
        links: spec.links.iter().map(|(alias, name)| (alias.to_lowercase(), name.to_lowercase())).collect(),
        forwarding,
        forwards_short_names: !has_ndots(spec),
        resolv_conf: resolv_conf(spec),
    };
    let netns = network.task_netns(&name).map_err(|error| chain(&error))?;
    let dns = Arc::new(TaskSockets { config, sockets, netns });
    data_path.node.tasks.upsert(assignment.task, |local| {
        local.membership =
            Some(NetworkMembership::Joined { primary_network: spec.primary_network.clone(), dns });
    });
    Ok(namespaces)
}

/// Reclaims the DNS sockets and network namespaces from a running container's shim, without changing them.
pub(super) fn adopt(
    data_path: &DataPath,
    network: &NodeNetwork,
    assignment: &Assignment,
    container: &Container,
) -> Result<(), String> {
    set_gateway_access(network, assignment)?;
    if assignment.networks.is_empty() {
        return Ok(());
    }
    let (sockets, namespaces) = retained_files(container)?;
    for namespace in namespaces {
        network.adopt_overlay(namespace).map_err(|error| chain(&error))?;
    }
    let membership = NetworkMembership::Adopted { assignment: Arc::new(assignment.clone()), sockets };
    data_path.node.tasks.upsert(assignment.task, |local| local.membership = Some(membership));
    Ok(())
}

/// Returns the DNS sockets and the networks' namespaces that a container's shim holds.
fn retained_files(container: &Container) -> Result<(DnsSockets, Vec<OwnedFd>), String> {
    let mut kept = container
        .retained_fds()
        .map_err(|error| {
            format!("cannot recover the task's network state from its shim (supervisor process): {error}")
        })?
        .into_iter()
        .filter(|file| !docker_socket::is_docker_socket(file));
    let (Some(udp), Some(tcp)) = (kept.next(), kept.next()) else {
        return Err(
            "cannot recover the task's network state: its supervisor process (shim) does not hold the \
             task's DNS sockets"
                .to_owned(),
        );
    };
    Ok((DnsSockets { udp: udp.into(), tcp: tcp.into() }, kept.collect()))
}

/// Gives a running container exactly the networks of its assignment. Traffic on the unchanged networks continues.
pub fn reconnect(
    data_path: &DataPath,
    network: &NodeNetwork,
    assignment: &Assignment,
    container: &Container,
) -> Result<(), String> {
    if !assignment.has_own_network() {
        return Ok(());
    }
    set_gateway_access(network, assignment)?;
    let has_joined =
        data_path.node.tasks.with_task(assignment.task, |it| it.membership.is_some()) == Some(true);
    if assignment.networks.is_empty() && !has_joined {
        return Ok(());
    }
    let (sockets, _) =
        retained_files(container).map_err(|error| format!("{error}; restart the container"))?;
    let spec = &assignment.spec.container;
    let tables = ordered_networks(data_path, network, assignment, spec.primary_network.as_deref())?;
    let kept: Vec<_> = tables.iter().map(|(_, address, table)| (table.number, *address)).collect();
    let first = kept.first().map(|(_, address)| *address);
    let primary = first.filter(|_| spec.primary_network.is_some());
    network.retain_overlays(&container_name(assignment), &kept, primary).map_err(|error| chain(&error))?;
    join_overlays(data_path, network, assignment, sockets)?;
    serve_dns(data_path, assignment.task);
    flush_dns(data_path);
    update_etc_files(assignment, container, first.unwrap_or(assignment.address))
        .map_err(|error| format!("cannot update the container's files in /etc: {error}"))
}

/// Switches the name server, and gives the host name `address` if the container lost the former address. Otherwise the
/// files stay as they are, because the container may have edited them.
fn update_etc_files(
    assignment: &Assignment,
    container: &Container,
    address: Ipv4Addr,
) -> std::io::Result<()> {
    let (spec, needs_embedded) = (&assignment.spec.container, !assignment.networks.is_empty());
    container.edit_etc_file("resolv.conf", |text| {
        let generate = if needs_embedded { embedded_dns_resolv_conf } else { resolv_conf };
        (text.contains("nameserver 127.0.0.11") != needs_embedded).then(|| generate(spec))
    })?;
    container.edit_etc_file("hosts", |text| {
        let suffix = format!("\t{}", spec.hostname.as_ref()?);
        let former: Ipv4Addr =
            text.lines().rev().find_map(|line| line.strip_suffix(&suffix)?.parse().ok())?;
        let is_kept =
            former == assignment.address || assignment.networks.values().any(|it| it.address == former);
        (!is_kept).then(|| text.replace(&format!("{former}{suffix}\n"), &format!("{address}{suffix}\n")))
    })
}

/// Rejoins adopted tasks to their networks, which does not affect their traffic, and starts serving their DNS queries.
pub(super) fn rejoin_adopted_tasks(data_path: &DataPath, network: &NodeNetwork) {
    let programmed = data_path.networks.programmed.lock().clone();
    let is_ready = |membership: &mut NetworkMembership| match membership {
        NetworkMembership::Adopted { assignment, .. } => {
            assignment.networks.keys().all(|id| programmed.contains_key(id))
        }
        NetworkMembership::Joined { .. } => false,
    };
    let ready: Vec<_> =
        data_path.node.tasks.filter_map(|task, local| Some((task, local.membership.take_if(is_ready)?)));
    for (task, membership) in ready {
        let NetworkMembership::Adopted { assignment, sockets } = membership else { continue };
        let copies = sockets.try_clone();
        if let Err(error) = join_overlays(data_path, network, &assignment, sockets) {
            tracing::error!(task.id = %task, error, "cannot recover the overlay networks of a running task; retrying at the next \
                 network change");
            // The next network update retries. Until then the task's networks keep working unchanged.
            let again = copies.ok().map(|sockets| NetworkMembership::Adopted { assignment, sockets });
            data_path.node.tasks.upsert(task, |local| local.membership = again);
        }
        serve_dns(data_path, task);
    }
}
