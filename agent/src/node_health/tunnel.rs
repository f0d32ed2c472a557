//! Probes a bounded sample of other nodes through the tunnel. The peer's kernel replies, so its daemon need not run.

use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nix::sys::socket::{getsockopt, sockopt::TcpMaxSeg};
use swarm_model::{FaultScope, NodeCheck, NodeFault};
use swarm_network::{NodeNetwork, tcp_socket_within};
use tokio::io::Interest;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::{FailureCounts, ProbeRotation};
use crate::core_queries::Neighbour;
use crate::executor::{EncryptedTunnels, Executor};
use crate::manager_connections::Managers;
use crate::node_to_node::NODE_PORT;
use crate::path_diagnosis::LocalPath;
use crate::reachability::is_host_up;

/// The timeout of a TCP probe, long enough for one retransmission.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
const DATAGRAM_TIMEOUT: Duration = Duration::from_secs(1);
const UDP_HEADER_BYTES: u32 = 28;
/// The sizes of the IPv4 and TCP headers, and of the timestamp option that segments usually have.
const TCP_HEADER_BYTES: u32 = 40;
const TIMESTAMP_BYTES: u32 = 12;

pub(super) struct TunnelCheck {
    rotation: ProbeRotation,
    /// The failure counts by node index.
    failures: FailureCounts<u16>,
}

impl TunnelCheck {
    /// Starts at a random peer, so that the nodes together soon probe every node and find one that is cut off.
    pub fn new() -> Self {
        Self {
            rotation: ProbeRotation { next_index: rand::random::<u16>().into() },
            failures: FailureCounts::default(),
        }
    }

    pub async fn run(
        &mut self,
        peers: &[Neighbour],
        executor: Arc<dyn Executor>,
        managers: &Managers,
    ) -> Vec<NodeFault> {
        let encrypted = tokio::task::spawn_blocking(move || executor.encrypted_tunnels()).await;
        let encrypted = encrypted.ok().flatten().map(Arc::new);
        let before = std::mem::take(&mut self.failures);
        let chosen = self.rotation.choose(peers, |peer| before.contains(&peer.node_index));
        let found = join_all(chosen.iter().map(|peer| describe_lost_traffic(peer, encrypted.clone()))).await;
        let mut faults = Vec::new();
        let path = OnceCell::new();
        for (peer, mut detail) in chosen.iter().zip(found).filter_map(|(peer, it)| Some((peer, it?))) {
            if self.failures.record_failure(peer.node_index, &before) {
                if detail.is_empty() {
                    let path = path.get_or_init(|| LocalPath::examine(managers)).await;
                    detail = path.explain(peer.own_data_address, peer.data_address).unwrap_or_default();
                }
                faults.push(NodeFault {
                    check: NodeCheck::Tunnel,
                    scope: FaultScope::Peer(peer.node_index),
                    detail,
                });
            }
        }
        faults.sort();
        faults
    }
}

/// Describes which traffic to `peer` is lost. An empty text means all traffic, and `None` means no loss.
pub(crate) async fn describe_lost_traffic(
    peer: &Neighbour,
    encrypted: Option<Arc<EncryptedTunnels>>,
) -> Option<String> {
    let address = [peer.tunnel_address];
    let plain = timeout(PROBE_TIMEOUT, is_host_up(&address, peer.port));
    let encrypted = async {
        match encrypted.filter(|tunnels| tunnels.peers.contains(&peer.node_index)) {
            Some(tunnels) => timeout(PROBE_TIMEOUT, connect_encrypted(tunnels, peer)).await.is_ok(),
            None => true,
        }
    };
    match tokio::join!(plain, encrypted, lost_packet_size(peer.service_address)) {
        (Ok(false) | Err(_), ..) => Some(String::new()),
        (_, false, _) => {
            let (first, second) = (peer.port.0 + 1, peer.port.0 + 2);
            Some(format!("encrypted traffic; allow UDP ports {first} and {second} between the nodes in both directions"))
        }
        (_, _, size) => size.map(|size| {
            format!("packets of {size} bytes; lower the MTU of the nodes' interfaces to that of the path, and restart swarmd")
        }),
    }
}

/// Returns when the peer refuses the connection, or at once on a local error. Only a timeout is a failure.
async fn connect_encrypted(tunnels: Arc<EncryptedTunnels>, peer: &Neighbour) -> io::Result<()> {
    let source = tunnels.address;
    let socket = tokio::task::spawn_blocking(move || tcp_socket_within(tunnels.netns.as_fd(), source.into()))
        .await??;
    let socket = TcpSocket::from_std_stream(socket.into());
    // Bind to this node's address in the encrypted tunnel, because peers can route replies only to that address.
    socket.bind((source, 0).into())?;
    socket.connect((peer.tunnel_address, peer.port.0).into()).await.map(drop)
}

/// Returns the size of a full packet that gets no reply while a small one does. `None` if both get no reply.
async fn lost_packet_size(address: Ipv4Addr) -> Option<u32> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await.ok()?;
    socket.connect((address, NodeNetwork::PROBE_PORT)).await.ok()?;
    let mtu = rustix::net::sockopt::ip_mtu(&socket).ok()?;
    let reply = async |bytes: u32| {
        let exchange = async {
            socket.send(&vec![0; bytes as usize]).await?;
            socket.ready(Interest::ERROR).await?;
            socket.take_error()?.map_or(Ok(()), Err)
        };
        timeout(DATAGRAM_TIMEOUT, exchange).await.ok()
    };
    // Any reply means no fault, even "fragmentation needed", because TCP then lowers its packet size.
    if reply(mtu.checked_sub(UDP_HEADER_BYTES)?).await.is_some() {
        return None;
    }
    let (small, segment) = tokio::join!(reply(1), timeout(DATAGRAM_TIMEOUT, segment_size(address)));
    small?.err().filter(|error| error.kind() == ErrorKind::ConnectionRefused)?;
    let packet = segment.ok()?.ok()? + TCP_HEADER_BYTES;
    if packet + TIMESTAMP_BYTES >= mtu {
        return Some(mtu);
    }
    // The peer's MTU is smaller. TCP respects it, so only packets of that size must pass.
    reply(packet - UDP_HEADER_BYTES).await.is_none().then_some(packet)
}

/// The maximum segment size that TCP negotiates with the peer.
async fn segment_size(address: Ipv4Addr) -> io::Result<u32> {
    Ok(getsockopt(&TcpStream::connect((address, NODE_PORT)).await?, TcpMaxSeg)?)
}
