//! Connections to managers. The server must prove that it is a manager of this cluster.
//!
//! The caller decides when to retry. After credentials change, dial again and let the old channel drain.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use swarm_model::NodeId;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::coalesced_writes::CoalescedStream;
use crate::credentials::Credentials;
use crate::identity::manager_server_name;
use crate::tls::{TlsError, client_config};
use crate::watched_stream::{PING_INTERVAL, PING_TIMEOUT, WatchedStream, was_link_slow};

/// The timeout for the TCP connection and the TLS handshake together.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const SLOW_CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The TLS handshake may also take this many times as long as the TCP handshake did.
const HANDSHAKE_ROUND_TRIPS: u32 = 4;

/// The HTTP/2 flow-control window caps image transfers per round trip. 4 MiB per millisecond outruns any disk.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

#[derive(Clone)]
pub struct Dialler {
    config: Arc<ArcSwap<ClientConfig>>,
}

#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("invalid address {0:?}: must be HOST:PORT")]
    Address(String),
    #[error("cannot reach a manager at {address}")]
    Connect {
        address: String,
        #[source]
        source: tonic::transport::Error,
    },
}

impl Dialler {
    pub fn new(credentials: &Credentials) -> Result<Self, TlsError> {
        Ok(Self { config: Arc::new(ArcSwap::new(client_config(credentials)?)) })
    }

    /// Uses `credentials` for new connections. Existing connections keep the old credentials.
    pub fn set_credentials(&self, credentials: &Credentials) -> Result<(), TlsError> {
        self.config.store(client_config(credentials)?);
        Ok(())
    }

    /// Connects to any manager of this cluster that listens at `address` (`host:port`).
    pub async fn connect(&self, address: &str) -> Result<Channel, DialError> {
        connect(address, None, self.config.load_full()).await
    }

    /// Connects to `address`, and requires the manager there to be `node`.
    pub async fn connect_to(&self, node: NodeId, address: &str) -> Result<Channel, DialError> {
        connect(address, Some(node), self.config.load_full()).await
    }

    /// Opens only the TLS connection, for callers that use HTTP/2 without a [`Channel`].
    pub async fn connect_tls(&self, address: &str) -> io::Result<CoalescedStream<TlsStream<WatchedStream>>> {
        handshake(address, server_name(None), self.config.load_full(), CONNECT_TIMEOUT)
            .await
            .map(CoalescedStream::new)
    }
}

fn server_name(node: Option<NodeId>) -> ServerName<'static> {
    ServerName::try_from(manager_server_name(node)).expect("node ids are DNS labels")
}

/// Extends the time limit for a new connection while this host's link is slow.
pub fn connect_timeout(usual: Duration) -> Duration {
    if was_link_slow() { SLOW_CONNECT_TIMEOUT } else { usual }
}

/// `limit` applies on a fast link.
pub(crate) async fn handshake(
    address: &str,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
    limit: Duration,
) -> io::Result<TlsStream<WatchedStream>> {
    let (started, limit) = (Instant::now(), connect_timeout(limit));
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out");
    let stream = timeout(limit, WatchedStream::connect(address)).await.map_err(timed_out)??;
    let limit = limit + started.elapsed() * HANDSHAKE_ROUND_TRIPS;
    timeout(limit, TlsConnector::from(config).connect(name, stream)).await.map_err(timed_out)?
}

/// Prepares a stream for [`endpoint`].
pub(crate) fn watched(mut stream: TlsStream<WatchedStream>) -> TlsStream<WatchedStream> {
    stream.get_mut().0.watch();
    stream
}

/// Connects to the manager `node`, or with `None` to any manager of the cluster.
pub(crate) async fn connect(
    address: &str,
    node: Option<NodeId>,
    config: Arc<ClientConfig>,
) -> Result<Channel, DialError> {
    let invalid_address = || DialError::Address(address.chars().take(128).collect());
    let uri: Uri = format!("http://{address}").parse().map_err(|_| invalid_address())?;
    if uri.port_u16().is_none() || uri.host().is_none() {
        return Err(invalid_address());
    }
    let name = server_name(node);
    let target = uri.authority().map(ToString::to_string).ok_or_else(invalid_address)?;
    let connector = tower::service_fn(move |_: Uri| {
        let (target, name, config) = (target.clone(), name.clone(), Arc::clone(&config));
        async move {
            handshake(&target, name, config, CONNECT_TIMEOUT)
                .await
                .map(|it| TokioIo::new(CoalescedStream::new(watched(it))))
        }
    });
    let connected = endpoint(uri).connect_with_connector(connector).await;
    connected.map_err(|source| DialError::Connect { address: address.to_owned(), source })
}

pub(crate) fn endpoint(uri: Uri) -> Endpoint {
    Endpoint::from(uri)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
}
