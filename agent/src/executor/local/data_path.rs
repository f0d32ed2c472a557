//! The node's data path: opened once its place in the address plan is known, adopted from an earlier agent.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use rustix::net::bind;
use swarm_agent_core::{Event, HOST_ANSWER_LIMIT, Mesh, Place};
use swarm_model::{
    AgentMessage, Assignment, DataPort, Encryption, HostPort as HostPortNumber, PortMode, Protocol,
    SessionAffinity,
};
use swarm_network::{HostPort, ListeningPrograms, NodeNetwork, NodeNetworkConfig, Target, socket_within};
use swarm_runtime::{Container, Held};
use tokio::sync::watch;

use super::{Local, answer_blocking, down_backends, encryption, firewall_holder, name, networks, proxy};
use crate::error_text::chain;
use crate::manager_connections::Managers;
use crate::node_to_node::NODE_PORT;
use crate::reachability;

/// Calls of other nodes that wait to be accepted.
const BACKLOG: i32 = 64;

/// Hosts that are asked at the same time whether they are there.
const HOSTS_AT_ONCE: usize = 256;

/// Between two looks at the programs of this machine that have ports.
const PROGRAMS_INTERVAL: Duration = Duration::from_secs(5);

/// For operations that are under way when the agent ends: 5 s in all.
const TAKE_ATTEMPTS: u32 = 500;
const TAKE_PAUSE: Duration = Duration::from_millis(10);

/// What the operator may choose about the data path; all nodes of a cluster must agree on the VNI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkOptions {
    pub vni: u32,
    /// `None`: that of the device that holds the data address.
    pub mtu: Option<u16>,
    /// Task networks kept ready, so that starting a container does not wait for one.
    pub prepared: usize,
    /// Ports of this node that containers may use, besides published ones and those of name servers.
    pub open_to_tasks: Vec<HostPortNumber>,
    /// Containers may ask the metadata service of this node's cloud.
    pub open_metadata: bool,
    /// Use what newer kernels can: see [`NodeNetworkConfig::lasting_tables`].
    pub lasting_tables: bool,
}

impl Default for NetworkOptions {
    fn default() -> Self {
        Self {
            vni: NodeNetworkConfig::DEFAULT_VNI,
            mtu: None,
            prepared: NodeNetworkConfig::DEFAULT_PREPARED,
            open_to_tasks: Vec::new(),
            open_metadata: false,
            lasting_tables: true,
        }
    }
}

/// The data path, or why there is none.
pub(super) struct NetworkSlot {
    state: watch::Sender<State>,
}

#[derive(Clone)]
enum State {
    Closed,
    Opening,
    Open { place: Place, network: Arc<NodeNetwork> },
    Failed(String),
}

impl Default for NetworkSlot {
    fn default() -> Self {
        Self { state: watch::Sender::new(State::Closed) }
    }
}

impl NetworkSlot {
    /// The open data path; while it is being opened, waits for that.
    pub async fn ready(&self) -> Result<Arc<NodeNetwork>, String> {
        let mut state = self.state.subscribe();
        let settled = state.wait_for(|state| !matches!(state, State::Opening)).await;
        match settled.as_deref() {
            Ok(State::Open { network, .. }) => Ok(Arc::clone(network)),
            Ok(State::Failed(error)) => Err(error.clone()),
            Ok(State::Closed | State::Opening) | Err(_) => {
                Err("the node's network is not initialized".to_owned())
            }
        }
    }

    /// As [`Self::ready`], but also waits for the first attempt to open it.
    pub async fn opened(&self) -> Result<Arc<NodeNetwork>, String> {
        drop(self.state.subscribe().wait_for(|state| !matches!(state, State::Closed)).await);
        self.ready().await
    }

    pub fn open_now(&self) -> Option<Arc<NodeNetwork>> {
        match &*self.state.borrow() {
            State::Open { network, .. } => Some(Arc::clone(network)),
            State::Closed | State::Opening | State::Failed(_) => None,
        }
    }

    /// Another place in the address plan is for a data path of its own, which must not find tasks half-way in this one. `None`: it is in
    /// use all the time.
    fn close_for(&self, place: Place) -> Option<State> {
        for _ in 0..TAKE_ATTEMPTS {
            let mut closed = None;
            self.state.send_if_modified(|state| {
                let is_in_use =
                    |network: &Arc<NodeNetwork>, old: Place| old != place && Arc::strong_count(network) > 1;
                if matches!(state, State::Open { place: old, network } if is_in_use(network, *old)) {
                    return false;
                }
                closed = Some(std::mem::replace(state, State::Opening));
                true
            });
            if closed.is_some() {
                return closed;
            }
            std::thread::sleep(TAKE_PAUSE);
        }
        None
    }

    /// Gives the data path away.
    fn take(&self) -> Option<Arc<NodeNetwork>> {
        match self.state.send_replace(State::Closed) {
            State::Open { network, .. } => Some(network),
            State::Closed | State::Opening | State::Failed(_) => None,
        }
    }
}

pub(super) fn open(node: Arc<Local>, place: Place) {
    let is_open = node.network.open_now().is_some();
    let before = (!is_open).then(|| node.network.state.send_replace(State::Opening));
    let owner = Arc::clone(&node);
    let work = move |node: &Local| {
        let Some(before) = before.or_else(|| node.network.close_for(place)) else {
            tracing::warn!(
                "cannot reconfigure the node's network while it is in use; the change applies when \
                 swarmd restarts"
            );
            return Ok(());
        };
        let opened = match before {
            State::Open { place: old, network } if old == place => Ok(network),
            before @ (State::Closed | State::Opening | State::Open { .. } | State::Failed(_)) => {
                // Two at a time would listen to each other's answers.
                drop(before);
                open_at(&owner, place)
            }
        };
        node.network.state.send_replace(match &opened {
            Ok(network) => State::Open { place, network: Arc::clone(network) },
            Err(error) => State::Failed(format!("cannot set up the node's network: {error}")),
        });
        node.host_state.lock().open_error = opened.as_ref().err().cloned();
        opened.map(drop)
    };
    answer_blocking(node, work, |result| Event::NetworkOpened { result });
}

fn open_at(node: &Arc<Local>, place: Place) -> Result<Arc<NodeNetwork>, String> {
    let options = &node.config.network;
    let mut config = NodeNetworkConfig {
        pool: place.gateway_pool,
        ipv6: place.ipv6,
        vni: options.vni,
        vxlan_port: place.data_port.0,
        mtu: options.mtu,
        prepared: options.prepared,
        lasting_tables: options.lasting_tables,
        open_metadata: options.open_metadata,
        ..NodeNetworkConfig::new(place.index, node.config.engine.data_address)
    };
    config.open_to_tasks.extend(options.open_to_tasks.iter().map(|port| (port.protocol, port.published)));
    let network = NodeNetwork::open(config, firewall_holder::socket(node)?).map_err(|error| chain(&error))?;
    node.networks.begin_anew();
    encryption::begin_anew(node);
    proxy::adopt(node, &network);
    if adopt_all(node, &network) {
        match network.sweep() {
            Ok(0) => {}
            Ok(devices) => tracing::info!(devices, "deleted the network interfaces of removed tasks"),
            Err(error) => {
                tracing::warn!(error = chain(&error), "cannot delete the network interfaces of removed tasks")
            }
        }
    }
    if let Err(error) = serve_nodes(node, &network) {
        tracing::error!(
            error,
            "cannot listen for connections from other nodes: volumes cannot be moved to this node"
        );
    }
    let network = Arc::new(network);
    if let Some(peers) = &node.config.peers {
        let network = Arc::downgrade(&network);
        let address_of = move |index| Some((network.upgrade()?.service_address(index), NODE_PORT).into());
        node.images.share(peers.clone(), address_of);
    }
    Ok(network)
}

/// Listens to the other nodes, at an address that they alone reach.
fn serve_nodes(node: &Local, network: &NodeNetwork) -> Result<(), String> {
    let Some(moves) = &node.moves else { return Ok(()) };
    let (netns, address) =
        network.attach_service(&[NODE_PORT, down_backends::PORT]).map_err(|error| chain(&error))?;
    let listen = |port| -> std::io::Result<TcpListener> {
        let socket = socket_within(netns.as_fd(), address.into())?;
        bind(&socket, &SocketAddrV4::new(address, port))?;
        rustix::net::listen(&socket, BACKLOG)?;
        Ok(socket.into())
    };
    let serve = || {
        moves.listen(listen(NODE_PORT)?)?;
        node.down_backends.listen(listen(down_backends::PORT)?)
    };
    serve().map_err(|error| error.to_string())
}

/// Removes everything that the node has in its kernel.
pub(super) fn clear(node: &Arc<Local>) -> Result<(), String> {
    networks::end_name_servers(node)?;
    let network = match (take(node)?, node.state.load()) {
        (Some(network), _) => Some(network),
        // It was not opened by this process, but may have been by an earlier one.
        (None, Ok(stored)) => match stored.node.place {
            Some(place) => Arc::into_inner(open_at(node, place)?),
            None => None,
        },
        (None, Err(error)) => return Err(chain(&error)),
    };
    network.map_or(Ok(()), NodeNetwork::teardown).map_err(|error| chain(&error))?;
    encryption::end(node)?;
    proxy::end(node)?;
    firewall_holder::end(node.runtime.holder(Held::Firewall))
}

/// Takes the data path, if it is open, from operations that have not ended yet; none begins any more.
pub(super) fn take(node: &Local) -> Result<Option<NodeNetwork>, String> {
    let Some(mut shared) = node.network.take() else { return Ok(None) };
    for _ in 0..TAKE_ATTEMPTS {
        match Arc::try_unwrap(shared) {
            Ok(network) => return Ok(Some(network)),
            Err(network) => shared = network,
        }
        std::thread::sleep(TAKE_PAUSE);
    }
    Err("timed out: the node's network is still in use by another swarmd operation".to_owned())
}

/// Takes over the networks of the containers that run; `false` if one could not be, or not yet, because its record was
/// lost. Then nothing is swept, because what an earlier agent programmed still carries that container's traffic.
fn adopt_all(node: &Local, network: &NodeNetwork) -> bool {
    let stored = match node.state.load() {
        Ok(stored) => stored,
        Err(error) => {
            tracing::error!(
                error = chain(&error),
                "cannot resume managing the networks of running tasks; they may be unreachable"
            );
            return false;
        }
    };
    let running: Vec<_> =
        stored.tasks.iter().filter(|record| node.container(record.assignment.task).is_some()).collect();
    let containers = node.tasks.lock().values().filter(|local| local.container.is_some()).count();
    running.iter().fold(running.len() == containers, |all, record| {
        match adopt(node, network, &record.assignment) {
            Ok(()) => all,
            Err(error) => {
                let task = record.assignment.task;
                tracing::error!(task.id = %task, error, "cannot resume managing a running task's network; the task may be unreachable");
                false
            }
        }
    })
}

fn adopt(node: &Local, network: &NodeNetwork, assignment: &Assignment) -> Result<(), String> {
    let Some(container) = node.container(assignment.task).filter(|_| assignment.has_own_network()) else {
        return Ok(());
    };
    let path = format!("/proc/{}/ns/net", container.init_pid());
    let netns = File::open(&path).map_err(|error| format!("{path}: {error}"))?;
    let adopted = network.adopt(&name(assignment), assignment.address, netns.into());
    adopted.map_err(|error| chain(&error))?;
    networks::adopt(node, network, assignment, &container)?;
    if let Err(error) = start_relays(&container, assignment) {
        tracing::error!(task.id = %assignment.task, error, "a running task's PROXY protocol port is unreachable: cannot start the process that adds the \
             PROXY headers");
    }
    publish(network, assignment)
}

/// Of a container whose record was lost: until a manager named its task, nobody knew whose network it has.
pub(super) fn take_over(node: Arc<Local>, assignment: Arc<Assignment>) {
    let task = assignment.task;
    node.with_task(task, |local| local.observe(&assignment));
    let work = node.work.clone();
    work.spawn(async move {
        let adopted = match node.network.ready().await {
            Ok(network) => {
                let adopted = tokio::task::spawn_blocking(move || {
                    adopt(&node, &network, &assignment)?;
                    networks::join_adopted(&node, &network);
                    Ok(())
                });
                adopted.await.unwrap_or_else(|error| Err(error.to_string()))
            }
            Err(error) => Err(error),
        };
        if let Err(error) = adopted {
            tracing::error!(task.id = %task, error, "cannot resume managing a running task's network; the task may be unreachable");
        }
    });
}

/// Makes the task's ports lead to it.
pub(super) fn publish(network: &NodeNetwork, assignment: &Assignment) -> Result<(), String> {
    if !assignment.has_own_network() {
        return Ok(());
    }
    let (mut targets, mut host_ports) = (Vec::new(), Vec::new());
    for port in &assignment.reachable_ports() {
        match (port.mode, port.published) {
            (PortMode::Ingress, _) => {
                targets.push(Target { protocol: port.protocol, target_port: port.backend_port() });
            }
            (PortMode::Host, Some(published)) => {
                host_ports.push(HostPort {
                    protocol: port.protocol,
                    published,
                    target: port.backend_port(),
                    host_ips: port.host_ips.clone(),
                });
            }
            (PortMode::Host, None) => {}
        }
    }
    let name = name(assignment);
    network.set_targets(&name, &targets).map_err(|error| chain(&error))?;
    network.set_host_ports(&name, &host_ports).map_err(|error| chain(&error))
}

/// Has the container's shim relay its ports with the PROXY protocol. Blocks.
pub(super) fn start_relays(container: &Container, assignment: &Assignment) -> Result<(), String> {
    let ports = assignment.ports.iter().filter(|port| port.proxy_protocol && assignment.has_own_network());
    let failures: Vec<String> = ports
        .filter_map(|port| container.relay(port.backend_port(), port.target).err())
        .map(|error| error.source().map_or_else(|| error.to_string(), chain))
        .collect();
    // How it ended is told elsewhere.
    if failures.is_empty() || has_ended(container) { Ok(()) } else { Err(failures.join("; ")) }
}

/// A process that has ended has no network, also before it is reaped.
fn has_ended(container: &Container) -> bool {
    File::open(format!("/proc/{}/ns/net", container.init_pid())).is_err()
}

pub(super) fn set_ports(node: Arc<Local>, assignment: Arc<Assignment>) {
    let work = node.work.clone();
    work.spawn(async move {
        let network = match node.network.ready().await {
            Ok(network) => network,
            Err(error) => return tracing::error!(error, "cannot update the task's published ports"),
        };
        let change = tokio::task::spawn_blocking(move || {
            let relays = node.container(assignment.task).map_or(Ok(()), |it| start_relays(&it, &assignment));
            publish(&network, &assignment).and(relays)
        });
        if let Ok(Err(error)) = change.await {
            tracing::error!(error, "cannot update the task's published ports");
        }
    });
}

pub(super) fn program_mesh(node: Arc<Local>, mesh: Arc<Mesh>) {
    let work = move |node: &Local| {
        let network = node.network.open_now().ok_or("the node's network is not initialized")?;
        let Encryption { is_used, of_all, renew_before } = mesh.encryption;
        let by_client = mesh.policies.iter().filter(|(_, it)| it.affinity == SessionAffinity::ClientIp);
        let mesh = swarm_network::Mesh {
            nodes: mesh.nodes.clone(),
            ports: mesh.ports.clone(),
            by_client: by_client.map(|(port, _)| *port).collect(),
            host_ips: mesh.host_ips.clone(),
            tunnel_keys: mesh.tunnel_keys.clone(),
            renew_before,
            encryption: of_all,
        };
        let applied = network.apply_mesh(&mesh).map_err(|error| chain(&error));
        node.host_state.lock().mesh_error = applied.as_ref().err().cloned();
        applied?;
        encryption::follow(node, &network, is_used);
        Ok(())
    };
    answer_blocking(node, work, |result| Event::MeshProgrammed { result });
}

pub(super) fn ask_hosts(node: &Arc<Local>, hosts: BTreeMap<u16, Ipv4Addr>, port: DataPort) {
    let answers = node.answers.clone();
    node.work.spawn(async move {
        let asked = hosts.len();
        let question = |(index, address): (u16, Ipv4Addr)| async move {
            let answer = tokio::time::timeout(HOST_ANSWER_LIMIT, reachability::lives(&[address], port)).await;
            (answer != Ok(true)).then_some(index)
        };
        let silent = futures_util::stream::iter(hosts).map(question).buffer_unordered(HOSTS_AT_ONCE);
        let silent = silent.filter_map(std::future::ready).collect().await;
        answers.send(Event::HostsAsked { asked, silent }).await;
    });
}

/// Tells the managers which ports programs of this machine have, for as long as the agent runs.
pub(super) async fn report_programs(node: Arc<Local>, managers: Managers) {
    let mut programs = match ListeningPrograms::open() {
        Ok(programs) => programs,
        Err(error) => {
            return tracing::warn!(
                error = chain(&error),
                "cannot report the host's listening ports to the managers"
            );
        }
    };
    let mut ticks = tokio::time::interval(PROGRAMS_INTERVAL);
    loop {
        tokio::select! {
            () = node.stopping.cancelled() => return,
            _ = ticks.tick() => {}
        }
        let network = node.network.open_now();
        let look = tokio::task::spawn_blocking(move || {
            let host_ips = network.map(|network| network.host_ips()).unwrap_or_default();
            (programs.look(&host_ips), programs)
        });
        let Ok((found, back)) = look.await else { return };
        programs = back;
        match found {
            Ok(found) => managers.set_listening(as_reported(found)),
            Err(error) => tracing::debug!(error = chain(&error), "cannot list the host's listening ports"),
        }
    }
}

fn as_reported(found: BTreeMap<(Protocol, u16), String>) -> BTreeMap<HostPortNumber, String> {
    let ports =
        found.into_iter().map(|((protocol, published), name)| (HostPortNumber { protocol, published }, name));
    ports.take(AgentMessage::MAX_PROGRAMS).collect()
}
