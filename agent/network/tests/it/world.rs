//! The test network, built from namespaces: a router with clients on one side and the cluster's nodes on the other.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;
use swarm_network::{
    DevNetwork, FirewallSocket, HostPort, Mesh, NodeNetwork, NodeNetworkConfig, Protocol, TargetPort,
};

/// A generous timeout that only ends a hanging test.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A TCP handshake on a working path involves no process. This timeout allows for retransmissions after 1 s and 3 s.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a test waits for a response that must not arrive.
pub const NO_REPLY_TIMEOUT: Duration = Duration::from_millis(300);
pub const TASK_PORT: u16 = 80;

type ConfigureNode = fn(&mut NodeNetworkConfig);

pub struct TestCluster {
    pub configure: ConfigureNode,
    pub hosts: DevNetwork,
    pub clients: DevNetwork,
    pub nodes: BTreeMap<u16, NodeNetwork>,
    /// Duplicates of the nodes' firewall sockets. The test plays the role of the processes that hold them.
    pub firewall_sockets: BTreeMap<u16, OwnedFd>,
}

/// Runs `test` in a new namespace with `count` nodes whose networks are open.
pub fn with_nodes(count: u16, test: impl FnOnce(&mut TestCluster) + Send) {
    with_configured_nodes(count, |_| {}, test);
}

/// Like [`with_nodes`], but applies `configure` to each node's configuration.
pub fn with_configured_nodes(
    count: u16,
    configure: ConfigureNode,
    test: impl FnOnce(&mut TestCluster) + Send,
) {
    in_new_netns(|| {
        let mut world = TestCluster::new(count, configure);
        for i in 1..=count {
            world.open_node(i);
        }
        test(&mut world);
    });
}

pub fn in_new_netns(work: impl FnOnce() + Send) {
    assert!(nix::unistd::geteuid().is_root(), "these tests make network namespaces: run them as root");
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            work();
        });
        if let Err(panic) = thread.join() {
            std::panic::resume_unwind(panic);
        }
    });
}

/// Returns a name that is unique across all tests and test processes.
pub fn unique_name() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{number:02x}{:x}", std::process::id())
}

impl TestCluster {
    fn new(count: u16, configure: ConfigureNode) -> Self {
        let hosts = DevNetwork::create(&unique_name(), count).unwrap();
        let clients = DevNetwork::create(&unique_name(), 2).unwrap();
        Self { configure, hosts, clients, nodes: BTreeMap::new(), firewall_sockets: BTreeMap::new() }
    }

    pub fn config(&self, i: u16) -> NodeNetworkConfig {
        let mut config = NodeNetworkConfig {
            spare_namespaces: 2,
            ..NodeNetworkConfig::new(i, self.hosts.node_address(i))
        };
        (self.configure)(&mut config);
        config
    }

    /// Opens node `i`'s network, as its daemon does at startup.
    pub fn open_node(&mut self, i: u16) {
        // The previous daemon exits first. Its repair thread shares the firewall socket and would take the responses.
        self.nodes.remove(&i);
        let copy = self.firewall_sockets.remove(&i);
        let firewall = self.at_node(i, || match copy {
            Some(copy) => FirewallSocket::adopt(copy).unwrap().unwrap(),
            None => FirewallSocket::open().unwrap().mark_held_elsewhere(),
        });
        self.firewall_sockets.insert(i, firewall.as_fd().try_clone_to_owned().unwrap());
        self.open_with(i, firewall);
    }

    /// Reopens node `i`'s network with a firewall socket that no other process holds.
    pub fn reopen_unheld(&mut self, i: u16) {
        self.nodes.remove(&i);
        self.firewall_sockets.remove(&i);
        let firewall = self.at_node(i, FirewallSocket::open).unwrap();
        self.open_with(i, firewall);
    }

    fn open_with(&mut self, i: u16, firewall: FirewallSocket) {
        let config = self.config(i);
        let node = self.at_node(i, || NodeNetwork::open(config, firewall)).unwrap();
        self.nodes.insert(i, node);
    }

    pub fn node(&self, i: u16) -> &NodeNetwork {
        &self.nodes[&i]
    }

    /// Attaches a task to node `i` that serves [`TASK_PORT`] and is reachable from other nodes.
    pub fn start_task(&self, i: u16, number: u32, name: &str) -> Task {
        let address = task_address(i, number);
        let netns = self.node(i).attach(name, address).unwrap();
        let targets =
            [Protocol::Tcp, Protocol::Udp].map(|protocol| TargetPort { protocol, target_port: TASK_PORT });
        self.node(i).set_target_ports(name, &targets).unwrap();
        let server = Server::start(&netns, name, TASK_PORT);
        Task { address, netns, server: Some(server) }
    }

    /// Returns a mesh of all nodes that publishes `port` over TCP and UDP with these tasks as backends.
    pub fn mesh(&self, port: u16, tasks: &[&Task]) -> Mesh {
        let backends: Vec<_> = tasks.iter().map(|task| SocketAddrV4::new(task.address, TASK_PORT)).collect();
        let ports = [Protocol::Tcp, Protocol::Udp].map(|protocol| ((protocol, port), backends.clone()));
        let nodes = (1..=self.hosts.node_count()).map(|i| (i, self.hosts.node_address(i))).collect();
        Mesh { nodes, ports: ports.into(), ..Mesh::default() }
    }

    pub fn apply(&self, mesh: &Mesh) {
        for node in self.nodes.values() {
            node.apply_mesh(mesh).unwrap();
        }
    }

    pub fn publish(&self, port: u16, tasks: &[&Task]) {
        self.apply(&self.mesh(port, tasks));
    }

    /// Runs a shell script on a node and returns its exit code.
    pub fn shell(&self, node: u16, script: &str) -> Option<i32> {
        let mut shell = std::process::Command::new("sh");
        self.hosts.spawn(node, shell.args(["-ec", script])).unwrap().wait().unwrap().code()
    }

    pub fn at_client<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.clients.run_in_node(1, work).unwrap()
    }

    pub fn at_node<T: Send>(&self, i: u16, work: impl FnOnce() -> T + Send) -> T {
        self.hosts.run_in_node(i, work).unwrap()
    }

    pub fn endpoint(&self, i: u16, port: u16) -> SocketAddrV4 {
        SocketAddrV4::new(self.hosts.node_address(i), port)
    }
}

impl TestCluster {
    /// Runs the command in `SWARM_TEST_LOOK`, e.g. "nft list ruleset", on every node to debug a failed test.
    fn run_debug_command(&self) {
        let Some(command) = std::env::var_os("SWARM_TEST_LOOK") else { return };
        for i in 1..=self.hosts.node_count() {
            eprintln!("--- node {i}");
            let mut shell = std::process::Command::new("sh");
            let _ = self.hosts.spawn(i, shell.arg("-c").arg(&command)).map(|mut child| child.wait());
        }
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.run_debug_command();
        }
        for network in [&self.hosts, &self.clients] {
            let name = network.netns_name(1);
            let name = name.strip_prefix("swarm-").and_then(|rest| rest.strip_suffix("-1")).unwrap();
            DevNetwork::clean(name).unwrap();
        }
    }
}

/// Returns the gateway address of a node's task. Tasks are numbered from 0.
pub fn task_address(node: u16, number: u32) -> Ipv4Addr {
    let pool = NodeNetworkConfig::DEFAULT_POOL.network().to_bits();
    (pool + u32::from(node) * 1024 + 11 + number).into()
}

pub fn host_port(protocol: Protocol, published: u16) -> HostPort {
    HostPort { protocol, published, target: TASK_PORT, host_ips: Vec::new() }
}

pub struct Task {
    pub address: Ipv4Addr,
    pub netns: OwnedFd,
    pub server: Option<Server>,
}

impl Task {
    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        within(&self.netns, work)
    }
}

pub fn within<T: Send>(netns: impl AsFd + Send, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            setns(netns, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        });
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Replies to every TCP connection and UDP datagram with its name and the peer's address, then echoes TCP lines.
pub struct Server {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Server {
    pub fn start(netns: impl AsFd + Send, name: &str, port: u16) -> Self {
        Self::start_at(netns, name, (Ipv4Addr::UNSPECIFIED, port))
    }

    pub fn start_at(netns: impl AsFd + Send, name: &str, address: impl Into<SocketAddr>) -> Self {
        let address = address.into();
        let (tcp, udp) =
            within(netns, || (TcpListener::bind(address).unwrap(), UdpSocket::bind(address).unwrap()));
        let stop = Arc::new(AtomicBool::new(false));
        let tick = TimeVal::new(0, 20_000);
        setsockopt(&tcp, sockopt::ReceiveTimeout, &tick).unwrap();
        setsockopt(&udp, sockopt::ReceiveTimeout, &tick).unwrap();
        let threads = vec![
            std::thread::spawn({
                let (stop, name) = (Arc::clone(&stop), name.to_owned());
                move || serve_tcp(&tcp, &name, &stop)
            }),
            std::thread::spawn({
                let (stop, name) = (Arc::clone(&stop), name.to_owned());
                move || serve_udp(&udp, &name, &stop)
            }),
        ];
        Self { stop, threads }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn serve_tcp(listener: &TcpListener, name: &str, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        let Ok((mut stream, peer)) = listener.accept() else { continue };
        let name = name.to_owned();
        std::thread::spawn(move || -> io::Result<()> {
            stream.set_read_timeout(Some(TEST_TIMEOUT))?;
            writeln!(stream, "{name} {peer}")?;
            let mut reader = BufReader::new(stream.try_clone()?);
            let mut line = String::new();
            while reader.read_line(&mut line)? > 0 {
                stream.write_all(line.as_bytes())?;
                line.clear();
            }
            Ok(())
        });
    }
}

fn serve_udp(socket: &UdpSocket, name: &str, stop: &AtomicBool) {
    let mut buffer = [0; 2048];
    while !stop.load(Ordering::Relaxed) {
        let Ok((_, peer)) = socket.recv_from(&mut buffer) else { continue };
        let _ = socket.send_to(format!("{name} {peer}").as_bytes(), peer);
    }
}

/// A [`Server`]'s name and the peer address that the server saw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerReply {
    pub name: String,
    pub peer: SocketAddr,
}

impl ServerReply {
    fn parse(text: &str) -> io::Result<Self> {
        let bad = || io::Error::other(format!("not an answer: {text:?}"));
        let (name, peer) = text.trim().split_once(' ').ok_or_else(bad)?;
        Ok(Self { name: name.to_owned(), peer: peer.parse().map_err(|_| bad())? })
    }
}

/// An open TCP connection whose greeting has been read.
pub struct Connection {
    reader: BufReader<TcpStream>,
    pub greeting: ServerReply,
}

impl Connection {
    pub fn open(to: SocketAddrV4, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&to.into(), timeout)?;
        Self::read_greeting(stream)
    }

    pub fn read_greeting(stream: TcpStream) -> io::Result<Self> {
        stream.set_read_timeout(Some(TEST_TIMEOUT))?;
        let mut reader = BufReader::new(stream);
        let mut line = String::new();
        reader.read_line(&mut line)?;
        Ok(Self { greeting: ServerReply::parse(&line)?, reader })
    }

    /// Sends a line and fails unless the server echoes it.
    pub fn echo(&mut self, text: &str) -> io::Result<()> {
        writeln!(self.reader.get_mut(), "{text}")?;
        let mut line = String::new();
        self.reader.read_line(&mut line)?;
        if line.trim() == text { Ok(()) } else { Err(io::Error::other(format!("echoed {line:?}"))) }
    }

    /// Shuts down the write side and waits for the server to close the connection.
    pub fn finish(self) -> io::Result<()> {
        let mut reader = self.reader;
        reader.get_ref().shutdown(std::net::Shutdown::Write)?;
        reader.read_to_end(&mut Vec::new())?;
        Ok(())
    }
}

pub fn tcp_request(to: SocketAddrV4) -> io::Result<ServerReply> {
    let connection = Connection::open(to, TEST_TIMEOUT)?;
    let response = connection.greeting.clone();
    connection.finish()?;
    Ok(response)
}

pub fn udp_exchange(socket: &UdpSocket, to: SocketAddrV4, timeout: Duration) -> io::Result<ServerReply> {
    udp_exchange_with(socket, to, timeout, b"hello")
}

pub fn udp_exchange_with(
    socket: &UdpSocket,
    to: SocketAddrV4,
    timeout: Duration,
    request: &[u8],
) -> io::Result<ServerReply> {
    socket.set_read_timeout(Some(timeout))?;
    socket.send_to(request, to)?;
    let mut buffer = [0; 2048];
    let (length, from) = socket.recv_from(&mut buffer)?;
    assert_eq!(from, to.into(), "the answer comes from the address that was asked");
    ServerReply::parse(&String::from_utf8_lossy(&buffer[..length]))
}

pub fn udp_request(to: SocketAddrV4) -> io::Result<ServerReply> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    // Only a connected socket receives ICMP port unreachable errors.
    socket.connect(to)?;
    udp_exchange(&socket, to, TEST_TIMEOUT)
}

/// Returns the number of SYN retransmissions in the calling thread's namespace.
pub fn syn_retransmissions() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/net/netstat").unwrap();
    let mut rows = text.lines().filter(|line| line.starts_with("TcpExt:")).map(str::split_whitespace);
    let mut counters = rows.next().unwrap().zip(rows.next().unwrap());
    counters.find(|(name, _)| *name == "TCPSynRetrans").unwrap().1.parse().unwrap()
}

pub fn interface_names() -> Vec<String> {
    let text = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    let names = text.lines().filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned()));
    names.collect()
}

/// Opens a TCP connection from a chosen local port, which may be in use for another destination.
pub fn connect_from(from: SocketAddrV4, to: SocketAddrV4) -> io::Result<TcpStream> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, socket};
    let flags = SockFlag::SOCK_CLOEXEC;
    let socket = socket(AddressFamily::Inet, SockType::Stream, flags, None)?;
    setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    // The timeout is shorter than the 10 s for which conntrack keeps a reset connection by default.
    let limit = TimeVal::new(HANDSHAKE_TIMEOUT.as_secs().cast_signed(), 0);
    setsockopt(&socket, sockopt::SendTimeout, &limit)?;
    use std::os::fd::AsRawFd;
    bind(socket.as_raw_fd(), &SockaddrIn::from(from))?;
    connect(socket.as_raw_fd(), &SockaddrIn::from(to))?;
    Ok(socket.into())
}

/// Connects from `from` through `to` to `listener`, which then resets the connection as a killed program would.
pub fn connect_and_reset(from: SocketAddrV4, to: SocketAddrV4, listener: &TcpListener) {
    let mut stream = connect_from(from, to).unwrap();
    setsockopt(listener, sockopt::ReceiveTimeout, &TimeVal::new(60, 0)).unwrap();
    let (accepted, _) = listener.accept().unwrap();
    setsockopt(&accepted, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 }).unwrap();
    drop(accepted);
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

/// Opens a connection, and closes it without a packet, as a client does that loses its power or its NAT entry.
pub fn connect_and_vanish(from: SocketAddrV4, to: SocketAddrV4) {
    let stream = connect_from(from, to).unwrap();
    Connection::read_greeting(stream.try_clone().unwrap()).unwrap().echo("established").unwrap();
    // Otherwise the server would repeat its answer, and get a reset.
    std::os::linux::net::TcpStreamExt::set_quickack(&stream, true).unwrap();
    setsockopt(&stream, sockopt::TcpRepair, &1).unwrap();
}

/// Starts a non-blocking connect.
pub fn start_connect(to: SocketAddrV4) -> io::Result<TcpStream> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, connect, socket};
    use std::os::fd::AsRawFd;
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Inet, SockType::Stream, flags, None)?;
    match connect(socket.as_raw_fd(), &SockaddrIn::from(to)) {
        Ok(()) | Err(nix::Error::EINPROGRESS) => Ok(socket.into()),
        Err(error) => Err(error.into()),
    }
}

/// Whether the connect completes, successfully or not, within `timeout`.
pub fn connect_completes(attempt: &TcpStream, timeout: Duration) -> bool {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    let mut fds = [PollFd::new(attempt.as_fd(), PollFlags::POLLOUT)];
    poll(&mut fds, PollTimeout::try_from(timeout).unwrap()).unwrap() == 1
}
