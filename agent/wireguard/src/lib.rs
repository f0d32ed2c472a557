//! Userspace WireGuard for kernels that lack it.
//!
//! It runs as a separate process that outlives the daemon, so that traffic continues during a restart. Its TUN
//! interfaces are in the network namespace passed as stdin, and its UDP sockets are in the namespace in which it
//! starts. The daemon sets keys and peers as it does for kernel WireGuard: see `swarm_network::tunnels`.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixListener as StdListener};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use gotatun::device::configure::PeerMut;
use gotatun::device::{self, Device, Peer as DevicePeer};
use gotatun::tun::tun_async_device::TunDevice;
use gotatun::udp::socket::{UdpSocket, UdpSocketFactory};
use gotatun::udp::{UdpTransportFactory, UdpTransportFactoryParams};
use gotatun::x25519::{PublicKey, StaticSecret};
use ipnetwork::IpNetwork;
use nix::sched::{CloneFlags, setns};
use swarm_network::tunnels::{
    Key, Peer, PeerStatus, WIREGUARD_INTERFACES, WireguardChange, WireguardResponse, WireguardStatus,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

/// The first command-line argument that selects [`main`].
pub const SUBCOMMAND: &str = "wireguard";

/// The number of worker threads, so that one can encrypt while the other decrypts.
const WORKER_THREADS: usize = 2;
/// The size of the UDP socket buffers, which queue datagrams while the threads are busy.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// The size limit of a daemon's request. 4,095 nodes with two keys each need about 3 MiB.
const MAX_REQUEST_BYTES: u64 = 16 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

type Tunnel = Device<(HostUdpFactory, TunDevice, TunDevice)>;

/// Creates UDP sockets in the namespace in which the process started.
struct HostUdpFactory {
    netns: File,
    sockets: UdpSocketFactory,
}

impl UdpTransportFactory for HostUdpFactory {
    type Send = UdpSocket;
    type Recv = UdpSocket;

    async fn bind(&mut self, params: &UdpTransportFactoryParams) -> io::Result<(UdpSocket, UdpSocket)> {
        let params = UdpTransportFactoryParams { addr: Some(Ipv4Addr::UNSPECIFIED.into()), ..params.clone() };
        let tunnel_netns = current_netns()?;
        setns(&self.netns, CloneFlags::CLONE_NEWNET)?;
        // `bind` never yields, so no other task runs on this thread while it is in the host's namespace.
        let bound = self.sockets.bind(&params).await;
        setns(&tunnel_netns, CloneFlags::CLONE_NEWNET)?;
        bound
    }
}

fn current_netns() -> io::Result<File> {
    File::open("/proc/thread-self/ns/net")
}

/// Runs the process until its interfaces are deleted. Must be called before any thread is started.
pub fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("the kernel does not support WireGuard, and userspace WireGuard failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> anyhow::Result<()> {
    let host_netns = current_netns().context("cannot open the current network namespace")?;
    let tunnel_netns = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    // Only worker threads switch namespaces, so that listing the node namespace's processes still finds this one.
    let enter = move || {
        if let Err(error) = setns(&tunnel_netns, CloneFlags::CLONE_NEWNET) {
            eprintln!("cannot enter the network namespace of the WireGuard tunnels: {error}");
            std::process::exit(1);
        }
    };
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(WORKER_THREADS).on_thread_start(enter).enable_all().build()?;
    runtime.block_on(runtime.spawn(run_interfaces(host_netns)))?
}

async fn run_interfaces(host_netns: File) -> anyhow::Result<()> {
    let mut served = tokio::task::JoinSet::new();
    for name in WIREGUARD_INTERFACES {
        let address = UnixAddress::from_abstract_name(name)?;
        let listener = StdListener::bind_addr(&address).context(
            "cannot bind the WireGuard control socket; another userspace WireGuard process may be running",
        )?;
        listener.set_nonblocking(true)?;
        let tun = TunDevice::from_name(name).context("cannot create a TUN device (/dev/net/tun)")?;
        let sockets = UdpSocketFactory {
            recv_buffer_size: Some(SOCKET_BUFFER_BYTES),
            send_buffer_size: Some(SOCKET_BUFFER_BYTES),
        };
        let udp = HostUdpFactory { netns: host_netns.try_clone()?, sockets };
        let tunnel = device::build().with_udp(udp).with_ip(tun).build().await?;
        served.spawn(serve(tunnel, UnixListener::from_std(listener)?));
    }
    // Closing stderr signals to the parent process that the interfaces are ready.
    nix::unistd::dup2_stderr(File::options().write(true).open("/dev/null")?)?;
    Ok(served.join_next().await.context("internal error: no WireGuard interfaces are configured")??)
}

async fn serve(mut tunnel: Tunnel, listener: UnixListener) {
    loop {
        let accepted = tokio::select! {
            () = tunnel.wait() => return,
            accepted = listener.accept() => accepted,
        };
        if let Ok((stream, _)) = accepted {
            // Ignore errors: a daemon that is killed during a request must not stop this process.
            let _ = tokio::time::timeout(REQUEST_TIMEOUT, handle_request(&tunnel, stream)).await;
        }
    }
}

async fn handle_request(tunnel: &Tunnel, mut stream: UnixStream) -> io::Result<()> {
    let mut request = Vec::new();
    (&mut stream).take(MAX_REQUEST_BYTES).read_to_end(&mut request).await?;
    let response: WireguardResponse = match serde_json::from_slice(&request) {
        Ok(change) => apply(tunnel, change).await.map_err(|error| format!("{error:#}")),
        Err(error) => Err(error.to_string()),
    };
    stream.write_all(&serde_json::to_vec(&response)?).await
}

async fn apply(
    tunnel: &Tunnel,
    WireguardChange { identity, set, remove }: WireguardChange,
) -> anyhow::Result<WireguardStatus> {
    let has_key = identity.is_some() || tunnel.read(async |device| device.private_key().is_some()).await;
    anyhow::ensure!(
        has_key || set.is_empty(),
        "cannot add peers to a WireGuard interface that has no private key"
    );
    tunnel
        .write(async |device| {
            for key in remove {
                device.remove_peer(&key.into()).await;
            }
            if let Some(identity) = identity {
                device.set_listen_port(identity.port);
                device.set_private_key(StaticSecret::from(identity.private_key)).await;
            }
            // Remove these addresses from the peers that had them. Packets see the whole update atomically.
            let claims = set.iter().flat_map(|peer| peer.allowed.iter().map(|address| (*address, peer.key)));
            let claims: BTreeMap<Ipv4Addr, Key> = claims.collect();
            for other in device.peers().await.into_iter().map(|known| known.peer) {
                let stays = |net: &IpNetwork| match net.ip() {
                    IpAddr::V4(address) => {
                        claims.get(&address).is_none_or(|key| key == other.public_key.as_bytes())
                    }
                    IpAddr::V6(_) => true,
                };
                if !other.allowed_ips.iter().all(stays) {
                    let remaining: Vec<IpNetwork> = other.allowed_ips.iter().copied().filter(stays).collect();
                    let keep_remaining = |it: &mut PeerMut| {
                        it.clear_allowed_ips();
                        it.add_allowed_ips(remaining);
                    };
                    device.modify_peer(&other.public_key, keep_remaining).await;
                }
            }
            for wanted in set.iter().map(to_device_peer) {
                let change = |it: &mut PeerMut| {
                    it.set_endpoint(wanted.endpoint);
                    it.set_keepalive(wanted.keepalive);
                    it.add_allowed_ips(wanted.allowed_ips.clone());
                };
                if !device.modify_peer(&wanted.public_key, change).await {
                    device.add_peer(wanted);
                }
            }
        })
        .await?;
    Ok(read_state(tunnel).await)
}

fn to_device_peer(peer: &Peer) -> DevicePeer {
    let mut wanted = DevicePeer::new(peer.key.into()).with_endpoint(SocketAddr::V4(peer.endpoint));
    wanted.allowed_ips = peer.allowed.iter().map(|address| IpAddr::V4(*address).into()).collect();
    wanted.keepalive = Some(peer.keepalive).filter(|seconds| *seconds != 0);
    wanted
}

async fn read_state(tunnel: &Tunnel) -> WireguardStatus {
    tunnel
        .read(async |device| {
            let peer = |known: device::configure::PeerStats| {
                let SocketAddr::V4(endpoint) = known.peer.endpoint? else { return None };
                let allowed = known.peer.allowed_ips.iter().filter_map(|net| match net.ip() {
                    IpAddr::V4(address) => Some(address),
                    IpAddr::V6(_) => None,
                });
                let peer = Peer {
                    key: known.peer.public_key.to_bytes(),
                    endpoint,
                    keepalive: known.peer.keepalive.unwrap_or(0),
                    allowed: allowed.collect(),
                };
                Some(PeerStatus { peer, last_handshake: known.stats.last_handshake })
            };
            WireguardStatus {
                key: device.private_key().map(|key| PublicKey::from(key).to_bytes()),
                peers: device.peers().await.into_iter().filter_map(peer).collect(),
            }
        })
        .await
}
