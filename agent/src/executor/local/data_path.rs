//! The node's container networking. It is set up, or adopted from an earlier agent, once the node has addresses.

pub(super) mod down_backends;
pub(super) mod encryption;
mod firewall_holder;
pub(super) mod hand_over;
pub(super) mod health_port;
pub(super) mod host_listeners;
pub(super) mod lost_tasks;
pub(super) mod network_report;
pub(super) mod networks;
pub(super) mod proxy;
pub(super) mod saved_routes;
pub(super) mod uplink;

use std::collections::BTreeMap;
use std::error::Error as _;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use rustix::net::bind;
use swarm_agent_core::{Event, HOST_PROBE_TIMEOUT, Mesh, NodeAddressing, RouteTable};
use swarm_errors::chain;
use swarm_model::{
    Assignment, DataPort, EncryptionSettings, HostPort as HostPortNumber, PortMode, SessionAffinity,
};
use swarm_network::{HostPort, NodeNetwork, NodeNetworkConfig, TargetPort, tcp_socket_within};
use swarm_runtime::{Container, HeldResource};
use tokio::sync::watch;

use super::LocalNode;
use super::tasks::container_name;
use crate::node_to_node::{NODE_PORT, VolumeTransfers};
use crate::reachability;
use hand_over::InstalledProgram;

const LISTEN_BACKLOG: i32 = 64;

const MAX_CONCURRENT_PROBES: usize = 256;

/// How often to poll for running operations to stop using the node's network, which adds up to 5 s.
const RELEASE_WAIT_ATTEMPTS: u32 = 500;
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The operator's settings for container networking. All nodes of a cluster must use the same VXLAN ID (VNI).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkOptions {
    pub vni: u32,
    /// With `None`, the MTU is taken from the interface that carries the traffic between nodes.
    pub mtu: Option<u16>,
    /// The number of task network namespaces created in advance, so that starting a container does not wait for one.
    pub spare_namespaces: usize,
    /// The host ports that containers may connect to, in addition to published ports and DNS.
    pub ports_open_to_tasks: Vec<HostPortNumber>,
    /// Whether containers may access the cloud metadata service.
    pub allow_metadata: bool,
    /// Whether tasks are also kept from host programs at the public addresses of other nodes.
    pub guards_public_addresses: bool,
    /// Whether the saved routes include private keys and password hashes.
    pub stores_route_keys: bool,
    /// Whether to use persistent nftables tables (Linux 6.9), which outlive the socket that owns them.
    pub persistent_tables: bool,
}

impl Default for NetworkOptions {
    fn default() -> Self {
        Self {
            vni: NodeNetworkConfig::DEFAULT_VNI,
            mtu: None,
            spare_namespaces: NodeNetworkConfig::DEFAULT_SPARE_NAMESPACES,
            ports_open_to_tasks: Vec::new(),
            allow_metadata: false,
            guards_public_addresses: false,
            stores_route_keys: false,
            persistent_tables: true,
        }
    }
}

/// The node's network, and the servers and helper processes that depend on it.
pub(super) struct DataPath {
    program: InstalledProgram,
    /// Holds the open network, or the reason why it is not open.
    network_state: watch::Sender<NetworkState>,
    networks: networks::OverlayNetworks,
    health_port: health_port::HealthPortServer,
    down_backends: down_backends::ReportServer,
    /// Allows only one network diagnosis at a time.
    examine_lock: tokio::sync::Mutex<()>,
    firewall_helper_watch: firewall_holder::HolderWatch,
    encryption: encryption::Encryption,
    /// The route table that the proxy should serve. `None` until a leader has sent a table.
    desired_routes: watch::Sender<Option<Arc<RouteTable>>>,
    desired_mesh: watch::Sender<Option<Arc<Mesh>>>,
    transfers: Option<VolumeTransfers>,
    node: Arc<LocalNode>,
}

#[derive(Clone)]
enum NetworkState {
    Closed,
    Opening,
    Open { addressing: NodeAddressing, network: Arc<NodeNetwork> },
    Failed(String),
}

impl DataPath {
    pub fn new(node: Arc<LocalNode>) -> Self {
        let transfers = |peers| VolumeTransfers::new(peers).with_images(node.images.clone());
        Self {
            program: InstalledProgram::new(node.config.executable_path.clone()),
            network_state: watch::Sender::new(NetworkState::Closed),
            networks: Default::default(),
            health_port: Default::default(),
            down_backends: Default::default(),
            examine_lock: Default::default(),
            firewall_helper_watch: Default::default(),
            encryption: Default::default(),
            desired_routes: Default::default(),
            desired_mesh: Default::default(),
            transfers: node.config.peer_tls.clone().map(transfers),
            node,
        }
    }

    /// Returns the volume transfer service, or `None` if this node has no credentials for node-to-node connections.
    pub fn volume_transfers(&self) -> Option<VolumeTransfers> {
        self.transfers.clone()
    }

    pub fn serve_routes(&self, table: Arc<RouteTable>) {
        self.desired_routes.send_replace(Some(table));
    }

    /// Returns the node's network, waiting if it is being set up. Fails if the setup has failed or not started.
    pub async fn ready_network(&self) -> Result<Arc<NodeNetwork>, String> {
        let mut state = self.network_state.subscribe();
        let settled = state.wait_for(|state| !matches!(state, NetworkState::Opening)).await;
        match settled.as_deref() {
            Ok(NetworkState::Open { network, .. }) => Ok(Arc::clone(network)),
            Ok(NetworkState::Failed(error)) => Err(error.clone()),
            Ok(NetworkState::Closed | NetworkState::Opening) | Err(_) => {
                Err("the node's network is not initialized".to_owned())
            }
        }
    }

    /// Like [`Self::ready_network`], but also waits for the first attempt to set up the network to start.
    async fn wait_until_open(&self) -> Result<Arc<NodeNetwork>, String> {
        drop(self.network_state.subscribe().wait_for(|state| !matches!(state, NetworkState::Closed)).await);
        self.ready_network().await
    }

    pub fn network_if_open(&self) -> Option<Arc<NodeNetwork>> {
        match &*self.network_state.borrow() {
            NetworkState::Open { network, .. } => Some(Arc::clone(network)),
            NetworkState::Closed | NetworkState::Opening | NetworkState::Failed(_) => None,
        }
    }

    /// Closes the data path for reopening and returns its previous state. New addressing needs a new data path, so this
    /// first waits for running operations, which may have half-attached tasks. Returns `None` on timeout.
    fn close_for_reopen(&self, addressing: NodeAddressing) -> Option<NetworkState> {
        for _ in 0..RELEASE_WAIT_ATTEMPTS {
            let mut closed = None;
            self.network_state.send_if_modified(|state| {
                let is_in_use = |network: &Arc<NodeNetwork>, old: NodeAddressing| {
                    old != addressing && Arc::strong_count(network) > 1
                };
                if matches!(state, NetworkState::Open { addressing: old, network } if is_in_use(network, *old)) {
                    return false;
                }
                closed = Some(std::mem::replace(state, NetworkState::Opening));
                true
            });
            if closed.is_some() {
                return closed;
            }
            std::thread::sleep(RELEASE_POLL_INTERVAL);
        }
        None
    }

    /// Waits for [`Self::ready_network`], and runs `work` on a blocking thread.
    async fn with_network(
        self: Arc<Self>,
        work: impl FnOnce(&Self, &NodeNetwork) -> Result<(), String> + Send + 'static,
    ) -> Result<(), String> {
        let network = self.ready_network().await?;
        tokio::task::spawn_blocking(move || work(&self, &network)).await.map_err(|error| error.to_string())?
    }
}

pub(super) fn open(data_path: Arc<DataPath>, addressing: NodeAddressing) {
    let is_open = data_path.network_if_open().is_some();
    let before = (!is_open).then(|| data_path.network_state.send_replace(NetworkState::Opening));
    let work = move |data_path: &DataPath| {
        let Some(before) = before.or_else(|| data_path.close_for_reopen(addressing)) else {
            tracing::warn!(
                "cannot reconfigure the node's network while it is in use; the change applies when \
                 swarmd restarts"
            );
            return Ok(());
        };
        let opened = match before {
            NetworkState::Open { addressing: old, network } if old == addressing => Ok(network),
            before @ (NetworkState::Closed
            | NetworkState::Opening
            | NetworkState::Open { .. }
            | NetworkState::Failed(_)) => {
                // Closes the old network first, because two instances would receive each other's kernel responses.
                drop(before);
                open_node_network(data_path, addressing)
            }
        };
        data_path.network_state.send_replace(match &opened {
            Ok(network) => NetworkState::Open { addressing, network: Arc::clone(network) },
            Err(error) => NetworkState::Failed(format!("cannot set up the node's network: {error}")),
        });
        data_path.node.host_state.lock().network_setup_error = opened.as_ref().err().cloned();
        opened.map(drop)
    };
    data_path.node.run_blocking(&data_path, work, |result| Event::NetworkOpened { result });
}

fn open_node_network(data_path: &DataPath, addressing: NodeAddressing) -> Result<Arc<NodeNetwork>, String> {
    let options = &data_path.node.config.network;
    let mut config = NodeNetworkConfig {
        pool: addressing.gateway_pool,
        ipv6: addressing.ipv6,
        vni: options.vni,
        vxlan_port: addressing.data_port.0,
        mtu: options.mtu,
        spare_namespaces: options.spare_namespaces,
        persistent_tables: options.persistent_tables,
        allow_metadata: options.allow_metadata,
        guards_public_addresses: options.guards_public_addresses,
        ..NodeNetworkConfig::new(addressing.index, data_path.node.config.engine.data_address)
    };
    config
        .ports_open_to_tasks
        .extend(options.ports_open_to_tasks.iter().map(|port| (port.protocol, port.published)));
    let network = NodeNetwork::open(config, firewall_holder::acquire_socket(data_path)?)
        .map_err(|error| chain(&error))?;
    data_path.networks.reset();
    encryption::reset(data_path);
    proxy::adopt(&data_path.node, &network);
    if adopt_task_networks(data_path, &network) {
        match network.remove_strays() {
            Ok(0) => {}
            Ok(devices) => tracing::info!(devices, "deleted the network interfaces of removed tasks"),
            Err(error) => {
                tracing::warn!(error = chain(&error), "cannot delete the network interfaces of removed tasks")
            }
        }
    }
    if let Err(error) = listen_for_nodes(data_path, &network) {
        tracing::error!(
            error,
            "cannot listen for connections from other nodes: volumes cannot be moved to this node"
        );
    }
    let network = Arc::new(network);
    if let Some(peers) = &data_path.node.config.peer_tls {
        let network = Arc::downgrade(&network);
        let address_of = move |index| Some((network.upgrade()?.service_address(index), NODE_PORT).into());
        data_path.node.images.enable_peer_distribution(peers.clone(), address_of);
    }
    Ok(network)
}

/// Serves volume transfers and down-backend lists, on a tunnel address that only other nodes can reach.
fn listen_for_nodes(data_path: &DataPath, network: &NodeNetwork) -> Result<(), String> {
    let Some(moves) = &data_path.transfers else { return Ok(()) };
    let (netns, address) =
        network.attach_service(&[NODE_PORT, down_backends::REPORT_PORT]).map_err(|error| chain(&error))?;
    let listen = |port| -> std::io::Result<TcpListener> {
        let socket = tcp_socket_within(netns.as_fd(), address.into())?;
        bind(&socket, &SocketAddrV4::new(address, port))?;
        rustix::net::listen(&socket, LISTEN_BACKLOG)?;
        Ok(socket.into())
    };
    let serve = || {
        moves.listen(listen(NODE_PORT)?)?;
        data_path.down_backends.listen(listen(down_backends::REPORT_PORT)?)
    };
    serve().map_err(|error| error.to_string())
}

/// Removes all of the node's network configuration from the kernel.
pub(super) fn clear(data_path: &DataPath) -> Result<(), String> {
    networks::stop_dns_servers(data_path)?;
    let network = match (take_network(data_path)?, data_path.node.state.load()) {
        (Some(network), _) => Some(network),
        // This process has not set up the network, but an earlier one may have left configuration to remove.
        (None, Ok(stored)) => match stored.node.addressing {
            Some(addressing) => Arc::into_inner(open_node_network(data_path, addressing)?),
            None => None,
        },
        (None, Err(error)) => return Err(chain(&error)),
    };
    network.map_or(Ok(()), NodeNetwork::teardown).map_err(|error| chain(&error))?;
    encryption::stop_helper(&data_path.node)?;
    proxy::stop_supervisor(&data_path.node)?;
    firewall_holder::stop_helper(data_path.node.runtime.fd_holder(HeldResource::Firewall))
}

/// Takes ownership of the node's network, if it is set up. Waits for running operations, and prevents new ones.
fn take_network(data_path: &DataPath) -> Result<Option<NodeNetwork>, String> {
    let NetworkState::Open { network: mut shared, .. } =
        data_path.network_state.send_replace(NetworkState::Closed)
    else {
        return Ok(None);
    };
    for _ in 0..RELEASE_WAIT_ATTEMPTS {
        match Arc::try_unwrap(shared) {
            Ok(network) => return Ok(Some(network)),
            Err(network) => shared = network,
        }
        std::thread::sleep(RELEASE_POLL_INTERVAL);
    }
    Err("timed out: the node's network is still in use by another swarmd operation".to_owned())
}

/// Adopts the networks of all running containers. Returns `false` if one failed or has no record yet. The caller must
/// then keep unknown interfaces, because they may still carry that container's traffic.
fn adopt_task_networks(data_path: &DataPath, network: &NodeNetwork) -> bool {
    let stored = match data_path.node.state.load() {
        Ok(stored) => stored,
        Err(error) => {
            tracing::error!(
                error = chain(&error),
                "cannot resume managing the networks of running tasks; they may be unreachable"
            );
            return false;
        }
    };
    let tasks = &data_path.node.tasks;
    let running: Vec<_> =
        stored.tasks.iter().filter(|it| tasks.container(it.assignment.task).is_some()).collect();
    let containers = tasks.count(|local| local.container.is_some());
    running.iter().fold(running.len() == containers, |all, record| {
        match adopt_task_network(data_path, network, &record.assignment) {
            Ok(()) => all,
            Err(error) => {
                let task = record.assignment.task;
                tracing::error!(task.id = %task, error, "cannot resume managing a running task's network; the task may be unreachable");
                false
            }
        }
    })
}

fn adopt_task_network(
    data_path: &DataPath,
    network: &NodeNetwork,
    assignment: &Assignment,
) -> Result<(), String> {
    let container = data_path.node.tasks.container(assignment.task);
    let Some(container) = container.filter(|_| assignment.has_own_network()) else { return Ok(()) };
    let path = format!("/proc/{}/ns/net", container.init_pid());
    let netns = File::open(&path).map_err(|error| format!("{path}: {error}"))?;
    let adopted = network.adopt(&container_name(assignment), assignment.address, netns.into());
    adopted.map_err(|error| chain(&error))?;
    networks::adopt(data_path, network, assignment, &container)?;
    if let Err(error) = start_proxy_relays(&container, assignment) {
        tracing::error!(task.id = %assignment.task, error, "a running task's PROXY protocol port is unreachable: cannot start the process that adds the \
             PROXY headers");
    }
    publish_ports(network, assignment)
}

/// Adopts the network of a container whose record was lost, now that a manager has sent its assignment.
pub(super) fn adopt_stray_network(data_path: Arc<DataPath>, assignment: Arc<Assignment>) {
    let task = assignment.task;
    data_path.node.tasks.upsert(task, |local| local.apply_assignment(&assignment, &data_path.node.config));
    data_path.node.task_tracker.clone().spawn(async move {
        let adopted = data_path.with_network(move |data_path, network| {
            adopt_task_network(data_path, network, &assignment).map(|()| networks::rejoin_adopted_tasks(data_path, network))
        });
        if let Err(error) = adopted.await {
            tracing::error!(task.id = %task, error, "cannot resume managing a running task's network; the task may be unreachable");
        }
    });
}

pub(super) fn publish_ports(network: &NodeNetwork, assignment: &Assignment) -> Result<(), String> {
    if !assignment.has_own_network() {
        return Ok(());
    }
    let (mut targets, mut host_ports) = (Vec::new(), Vec::new());
    for port in &assignment.reachable_ports() {
        match (port.mode, port.published) {
            (PortMode::Ingress, _) => {
                targets.push(TargetPort { protocol: port.protocol, target_port: port.backend_port() });
            }
            (PortMode::Host, Some(published)) => host_ports.push(HostPort {
                protocol: port.protocol,
                published,
                target: port.backend_port(),
                host_ips: port.host_ips.clone(),
            }),
            (PortMode::Host, None) => {}
        }
    }
    let name = container_name(assignment);
    network.set_target_ports(&name, &targets).map_err(|error| chain(&error))?;
    network.set_host_ports(&name, &host_ports).map_err(|error| chain(&error))
}

/// Starts the shim's relays for the ports that use the PROXY protocol. This call blocks.
pub(super) fn start_proxy_relays(container: &Container, assignment: &Assignment) -> Result<(), String> {
    let ports = assignment.ports.iter().filter(|port| port.proxy_protocol && assignment.has_own_network());
    let failures: Vec<String> = ports
        .filter_map(|port| container.relay_port(port.backend_port(), port.target).err())
        .map(|error| error.source().map_or_else(|| error.to_string(), chain))
        .collect();
    // A container that has exited is no error here, because its exit is reported separately.
    if failures.is_empty() || has_exited(container) { Ok(()) } else { Err(failures.join("; ")) }
}

/// Whether the container has exited. An exited process has no network namespace, even before it is reaped.
fn has_exited(container: &Container) -> bool {
    File::open(format!("/proc/{}/ns/net", container.init_pid())).is_err()
}

pub(super) fn set_ports(data_path: Arc<DataPath>, assignment: Arc<Assignment>) {
    data_path.node.task_tracker.clone().spawn(async move {
        let change = data_path.with_network(move |data_path, network| {
            let container = data_path.node.tasks.container(assignment.task);
            let relays = container.map_or(Ok(()), |it| start_proxy_relays(&it, &assignment));
            publish_ports(network, &assignment).and(relays)
        });
        if let Err(error) = change.await {
            tracing::error!(error, "cannot update the task's published ports");
        }
    });
}

pub(super) fn program_mesh(data_path: Arc<DataPath>, mesh: Arc<Mesh>) {
    data_path.desired_mesh.send_replace(Some(Arc::clone(&mesh)));
    let work = move |data_path: &DataPath| {
        let network = data_path.network_if_open().ok_or("the node's network is not initialized")?;
        let EncryptionSettings { needs_tunnels, cluster_mode, key_cutoff_secs } = mesh.encryption;
        let by_client = mesh.policies.iter().filter(|(_, it)| it.affinity == SessionAffinity::ClientIp);
        let mesh = swarm_network::Mesh {
            nodes: mesh.nodes.clone(),
            ports: mesh.ports.clone(),
            affinity_ports: by_client.map(|(port, _)| *port).collect(),
            held_ports: mesh.policies.iter().filter(|(_, it)| it.is_held).map(|(port, _)| *port).collect(),
            host_ips: mesh.host_ips.clone(),
            tunnel_keys: mesh.tunnel_keys.clone(),
            rotate_keys_before: key_cutoff_secs,
            encryption: cluster_mode,
        };
        let applied = network.apply_mesh(&mesh).map_err(|error| chain(&error));
        data_path.node.host_state.lock().mesh_error = applied.as_ref().err().cloned();
        applied?;
        encryption::sync_with_mesh(data_path, &network, needs_tunnels);
        Ok(())
    };
    data_path.node.run_blocking(&data_path, work, |result| Event::MeshProgrammed { result });
}

pub(super) fn probe_hosts(node: &LocalNode, hosts: BTreeMap<u16, Ipv4Addr>, port: DataPort) {
    let events = node.events.clone();
    node.task_tracker.spawn(async move {
        let probed_count = hosts.len();
        let probe = |(index, address): (u16, Ipv4Addr)| async move {
            let result =
                tokio::time::timeout(HOST_PROBE_TIMEOUT, reachability::is_host_up(&[address], port)).await;
            (result != Ok(true)).then_some(index)
        };
        let unresponsive =
            futures_util::stream::iter(hosts).map(probe).buffer_unordered(MAX_CONCURRENT_PROBES);
        let unresponsive = unresponsive.filter_map(std::future::ready).collect().await;
        events.send(Event::HostsProbed { probed_count, unresponsive }).await;
    });
}
