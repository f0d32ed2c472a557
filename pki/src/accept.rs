//! Listeners that authenticate their callers: TLS over TCP, and the node's local socket.
//!
//! The TLS configuration is loaded for each connection, so that key, chain and trusted roots change together.
//! Handshakes run concurrently and time out, so that an unresponsive client cannot block others.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwap;
use rustls::ServerConfig;
use swarm_model::{ClusterId, OperatorKind};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tracing::{debug, warn};

use crate::caller::{Caller, Connection};
use crate::identity::NodeIdentity;
use crate::operator::OperatorIdentity;
use crate::revocation::RevocationList;
use crate::watched_stream::WatchedStream;

/// The TLS handshake timeout. A handshake takes one round trip, so this allows for the slowest links.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent TLS handshakes (0.2 ms of CPU each). Others wait in the kernel's backlog.
const MAX_CONCURRENT_HANDSHAKES: usize = 1_024;
/// The number and lifetime of connections without a certificate, or with a revoked one. A join takes only two short
/// calls, so the lifetime limit frees the slots of idle connections for other callers.
const MAX_ANONYMOUS_CONNECTIONS: usize = 256;
const ANONYMOUS_CONNECTION_LIFETIME: Duration = Duration::from_secs(30);
/// A connection outlives its certificate, so this limits the access that one exchange of a reusable token gives.
const TOKEN_CONNECTION_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The maximum number of authenticated connections that wait for the server to accept them.
const MAX_QUEUED_CONNECTIONS: usize = 64;
/// The delay after a failed accept, which means that file descriptors or memory ran out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepted TLS connections. Dropping it closes the listener.
pub type TlsConnections = Connections<TlsStream<WatchedStream>>;
/// Accepted connections of the local socket. Dropping it closes the listener.
pub type LocalConnections = Connections<UnixStream>;

/// A stream of accepted connections, for tonic's `serve_with_incoming`.
pub struct Connections<S> {
    pub(crate) ready: mpsc::Receiver<Connection<S>>,
    pub(crate) accept_task: JoinHandle<()>,
}

impl<S> Stream for Connections<S> {
    type Item = io::Result<Connection<S>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.ready.poll_recv(context).map(|connection| connection.map(Ok))
    }
}

impl<S> Drop for Connections<S> {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

/// Accepts nodes and operators of `cluster`, and callers without a certificate. Connections close when their caller is
/// revoked. Must be called within a tokio runtime.
pub fn accept_tls(
    listener: TcpListener,
    config: Arc<ArcSwap<ServerConfig>>,
    cluster: ClusterId,
    revoked: RevocationList,
) -> TlsConnections {
    let (sender, ready) = mpsc::channel(MAX_QUEUED_CONNECTIONS);
    let accept_task = tokio::spawn(async move {
        let handshakes = Arc::new(Semaphore::new(MAX_CONCURRENT_HANDSHAKES));
        let anonymous = Arc::new(Semaphore::new(MAX_ANONYMOUS_CONNECTIONS));
        loop {
            let permit = Arc::clone(&handshakes).acquire_owned().await.expect("never closed");
            let (stream, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    back_off(&error).await;
                    continue;
                }
            };
            let (sender, acceptor) = (sender.clone(), TlsAcceptor::from(config.load_full()));
            let (anonymous, revoked) = (Arc::clone(&anonymous), revoked.clone());
            tokio::spawn(async move {
                match tokio::time::timeout(
                    HANDSHAKE_TIMEOUT,
                    authenticate(stream, acceptor, cluster, anonymous, &revoked),
                )
                .await
                {
                    Ok(Ok(connection)) => drop(sender.send(connection).await),
                    Ok(Err(error)) => {
                        debug!(%from, %error, "rejected an incoming connection during TLS authentication")
                    }
                    Err(_) => debug!(%from, "rejected an incoming connection: TLS handshake timed out"),
                }
                drop(permit);
            });
        }
    });
    Connections { ready, accept_task }
}

async fn authenticate(
    stream: TcpStream,
    acceptor: TlsAcceptor,
    cluster: ClusterId,
    anonymous: Arc<Semaphore>,
    revoked: &RevocationList,
) -> io::Result<Connection<TlsStream<WatchedStream>>> {
    let address = stream.peer_addr()?.ip();
    let mut stream = acceptor.accept(WatchedStream::accepted(stream)?).await?;
    // Transfers between nodes have no pings.
    if stream.get_ref().1.alpn_protocol() != Some(crate::tls::NODE_PROTOCOL) {
        stream.get_mut().0.watch();
    }

    let limited = |stream, caller| {
        let permit = anonymous.try_acquire_owned();
        let permit =
            permit.map_err(|_| io::Error::other("too many connections without a client certificate"))?;
        Ok(Connection::limited(stream, caller, ANONYMOUS_CONNECTION_LIFETIME, permit))
    };
    let Some(certificate) = stream.get_ref().1.peer_certificates().and_then(<[_]>::first) else {
        return limited(stream, Caller::Anonymous(Some(address)));
    };
    let (caller, id, caller_cluster) =
        match OperatorIdentity::from_certificate(certificate).map_err(io::Error::other)? {
            Some((identity, _)) => (Caller::Operator(identity), identity.operator.0, identity.cluster),
            None => {
                let identity = NodeIdentity::from_certificate(certificate).map_err(io::Error::other)?;
                (Caller::Node(identity), identity.node.0, identity.cluster)
            }
        };
    if caller_cluster != cluster {
        return Err(io::Error::other(format!(
            "the client certificate belongs to another cluster ({caller_cluster})"
        )));
    }
    let Some(close_signal) = revoked.register(id) else { return limited(stream, caller) };
    let connection = Connection::revocable(stream, caller, close_signal);
    let is_token = matches!(caller, Caller::Operator(it) if it.kind == OperatorKind::Token);
    Ok(if is_token { connection.with_lifetime(TOKEN_CONNECTION_LIFETIME) } else { connection })
}

/// Accepts root and the user that runs this process. Must be called within a tokio runtime.
pub fn accept_local(listener: UnixListener) -> LocalConnections {
    let (sender, ready) = mpsc::channel(MAX_QUEUED_CONNECTIONS);
    let accept_task = tokio::spawn(async move {
        let owner = socket_owner(&listener);
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    back_off(&error).await;
                    continue;
                }
            };
            match stream.peer_cred() {
                Ok(peer) if peer.uid() == 0 || Some(peer.uid()) == owner => {
                    if sender.send(Connection::new(stream, Caller::Root)).await.is_err() {
                        return;
                    }
                }
                Ok(peer) => debug!(uid = peer.uid(), "rejected a local connection: the client is not root"),
                Err(error) => debug!(%error, "rejected a local connection: cannot read the peer credentials"),
            }
        }
    });
    Connections { ready, accept_task }
}

/// Returns the owner of the socket file, which is the user that bound the socket.
fn socket_owner(listener: &UnixListener) -> Option<u32> {
    use std::os::unix::fs::MetadataExt;
    let address = listener.local_addr().ok()?;
    Some(std::fs::metadata(address.as_pathname()?).ok()?.uid())
}

async fn back_off(error: &io::Error) {
    warn!(%error, "cannot accept a connection; retrying after a short pause");
    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
}
