//! Serves a task's DNS requests over UDP and TCP.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use swarm_model::NetworkId;
use swarm_network::DnsSockets;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::resolve::{Resolution, Transport, empty_response, encode, prefer_own_address, resolve_locally};
use crate::{DnsServer, SearchDomains, Upstream};

/// The request size limit, which fits a name of 255 bytes and some options.
const MAX_REQUEST_BYTES: usize = 1024;
/// The limit of concurrently forwarded requests of one task. Further requests get SERVFAIL.
const MAX_FORWARDED_PER_TASK: usize = 128;
/// The number of forwarded requests that a task may have even when the node's limit is reached.
const RESERVED_FORWARDS: usize = 8;
/// The limit of TCP connections of one task. Further connections wait in the backlog.
const MAX_CONNECTIONS: usize = 16;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a socket error, which prevents a busy loop.
const ERROR_RETRY_DELAY: Duration = Duration::from_millis(10);

#[derive(Debug, Clone)]
pub struct TaskDnsConfig {
    /// The task's networks, in the order in which they are searched.
    pub networks: Vec<NetworkId>,
    /// The task's addresses in those networks. If it is its service's only replica, the service's name resolves to them
    /// for this task, instead of to the virtual IP.
    pub addresses: Vec<Ipv4Addr>,
    /// The task's stack. Its names take precedence on all networks.
    pub stack: Option<String>,
    /// Aliases that only this task resolves, each with the name that it stands for. All are in lower case.
    pub links: BTreeMap<String, String>,
    pub upstream: Upstream,
    /// Whether names without a dot are forwarded upstream. False if the task's resolver appends search domains itself.
    pub forwards_short_names: bool,
    /// The domains to try for forwarded names without a dot.
    pub search_domains: SearchDomains,
}

/// Serves a task's DNS requests until dropped. Later requests queue if another process holds the sockets.
#[derive(Debug)]
pub struct DnsServeGuard {
    _udp_task: AbortOnDropHandle<()>,
    _tcp_task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct TaskDnsServer {
    dns: Arc<DnsServer>,
    config: TaskDnsConfig,
    forward_permits: Semaphore,
}

impl DnsServer {
    /// Starts serving a task's requests on `sockets`. Must be called inside the tokio runtime.
    pub fn serve_task(
        self: &Arc<Self>,
        sockets: DnsSockets,
        config: TaskDnsConfig,
    ) -> io::Result<DnsServeGuard> {
        let DnsSockets { udp, tcp } = sockets;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        let forward_permits = Semaphore::new(MAX_FORWARDED_PER_TASK);
        let server = Arc::new(TaskDnsServer { dns: Arc::clone(self), config, forward_permits });
        let datagrams = tokio::spawn(Arc::clone(&server).serve_udp(Arc::new(UdpSocket::from_std(udp)?)));
        let connections = tokio::spawn(server.serve_tcp(TcpListener::from_std(tcp)?));
        Ok(DnsServeGuard {
            _udp_task: AbortOnDropHandle::new(datagrams),
            _tcp_task: AbortOnDropHandle::new(connections),
        })
    }
}

impl TaskDnsServer {
    async fn serve_udp(self: Arc<Self>, socket: Arc<UdpSocket>) {
        let mut buffer = [0; MAX_REQUEST_BYTES];
        loop {
            let (length, peer) = match socket.recv_from(&mut buffer).await {
                Ok(received) => received,
                Err(_) => {
                    tokio::time::sleep(ERROR_RETRY_DELAY).await;
                    continue;
                }
            };
            let request = &buffer[..length];
            match self.try_resolve_locally(request, Transport::Udp) {
                LocalOutcome::Respond(response) => drop(socket.try_send_to(&response, peer)),
                LocalOutcome::Ignore => {}
                // Forward in the background so that other requests are not delayed.
                LocalOutcome::Forward(message) => {
                    let (server, socket, request) =
                        (Arc::clone(&self), Arc::clone(&socket), request.to_vec());
                    self.dns.in_flight.spawn(async move {
                        if let Some(response) = server.forward(&message, &request, Transport::Udp).await {
                            let _ = socket.try_send_to(&response, peer);
                        }
                    });
                }
            }
        }
    }

    async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        let connection_permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            let Ok(permit) = Arc::clone(&connection_permits).acquire_owned().await else { return };
            match listener.accept().await {
                Ok((stream, _)) => {
                    let server = Arc::clone(&self);
                    self.dns.in_flight.spawn(async move {
                        // The connection always ends with an error: the client closes it or it times out.
                        let _ = server.serve_connection(stream).await;
                        drop(permit);
                    });
                }
                Err(_) => tokio::time::sleep(ERROR_RETRY_DELAY).await,
            }
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream) -> io::Result<()> {
        loop {
            let mut request = [0; MAX_REQUEST_BYTES];
            let read = async {
                let length = usize::from(stream.read_u16().await?);
                let request = request.get_mut(..length).ok_or(io::ErrorKind::InvalidData)?;
                stream.read_exact(request).await
            };
            let length = timeout(IDLE_TIMEOUT, read).await??;
            let request = &request[..length];
            let response = match self.try_resolve_locally(request, Transport::Tcp) {
                LocalOutcome::Respond(response) => Some(response),
                LocalOutcome::Ignore => None,
                LocalOutcome::Forward(message) => self.forward(&message, request, Transport::Tcp).await,
            };
            let response = response.ok_or(io::ErrorKind::InvalidData)?;
            let length = u16::try_from(response.len()).map_err(io::Error::other)?;
            let response = [&length.to_be_bytes(), &response[..]].concat();
            timeout(IDLE_TIMEOUT, stream.write_all(&response)).await??;
        }
    }

    fn try_resolve_locally(&self, request: &[u8], transport: Transport) -> LocalOutcome {
        let zones = self.dns.zones(&self.config.networks);
        match resolve_locally(&zones, self.config.stack.as_deref(), &self.config.links, request) {
            Resolution::Invalid => LocalOutcome::Ignore,
            Resolution::Resolved { request, mut response } => {
                prefer_own_address(&mut response, &zones, &self.config.addresses);
                encode(&response, &request, transport).map_or(LocalOutcome::Ignore, LocalOutcome::Respond)
            }
            Resolution::NotFound(request) => {
                let is_short = request.queries.iter().any(|query| query.name().num_labels() == 1);
                let is_forwarded = match self.config.upstream {
                    Upstream::Disabled => false,
                    Upstream::Node | Upstream::Custom { .. } => !is_short || self.config.forwards_short_names,
                };
                if is_forwarded {
                    return LocalOutcome::Forward(request);
                }
                let response = empty_response(&request, ResponseCode::NXDomain);
                encode(&response, &request, transport).map_or(LocalOutcome::Ignore, LocalOutcome::Respond)
            }
        }
    }

    async fn forward(&self, message: &Message, request: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let permits = (self.forward_permits.try_acquire(), self.dns.forward_permits.try_acquire());
        let is_reserved =
            MAX_FORWARDED_PER_TASK - self.forward_permits.available_permits() <= RESERVED_FORWARDS;
        let TaskDnsConfig { upstream, search_domains, .. } = &self.config;
        let response = match permits.0.is_ok() && (is_reserved || permits.1.is_ok()) {
            true => self.dns.forward_with_search(upstream, search_domains, message, request, transport).await,
            false => None,
        };
        drop(permits);
        response.or_else(|| encode(&empty_response(message, ResponseCode::ServFail), message, transport))
    }
}

/// The result of handling a request without upstream servers.
enum LocalOutcome {
    Respond(Vec<u8>),
    Ignore,
    Forward(Message),
}
