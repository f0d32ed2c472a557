//! Direct connections between nodes. Both sides authenticate, and the protocol is not HTTP.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};
use swarm_model::{ClusterId, NodeId};
use tokio::io::BufReader;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::accept::{TlsConnections, accept_tls};
use crate::credentials::Credentials;
use crate::dial::{CONNECT_TIMEOUT, connect_timeout};
use crate::identity::node_server_names;
use crate::revocation::RevocationList;
use crate::tls::{NODE_PROTOCOL, TlsError, client_config, server_config};

/// The read buffer size. Unbuffered, rustls reads 4 KiB at a time, and each read may send a TCP acknowledgement.
const READ_BUFFER_BYTES: usize = 128 << 10;

pub type PeerStream = TlsStream<BufReader<TcpStream>>;

/// The node's TLS configuration for connections to and from other nodes. Clones share the configuration.
#[derive(Clone)]
pub struct PeerTls {
    client: Arc<ArcSwap<ClientConfig>>,
    server_config: Arc<ArcSwap<ServerConfig>>,
    cluster: ClusterId,
}

impl fmt::Debug for PeerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl PeerTls {
    pub fn new(credentials: &Credentials) -> Result<Self, TlsError> {
        let (client, server) = peer_tls_configs(credentials)?;
        let cluster = credentials.identity().cluster;
        Ok(Self { client: Arc::new(client.into()), server_config: Arc::new(server.into()), cluster })
    }

    /// Uses `credentials` for new connections. Existing connections keep the old credentials.
    pub fn set_credentials(&self, credentials: &Credentials) -> Result<(), TlsError> {
        let (client, server) = peer_tls_configs(credentials)?;
        self.client.store(client);
        self.server_config.store(server);
        Ok(())
    }

    /// Accepts the same callers as a manager does, so the handler must reject callers that are not nodes. There is no
    /// revocation list, because removed nodes are cut off from the tunnel. Must be called within a tokio runtime.
    pub fn accept(&self, listener: TcpListener) -> TlsConnections {
        accept_tls(listener, Arc::clone(&self.server_config), self.cluster, RevocationList::default())
    }

    /// Connects to `address`, and requires the peer there to be `node`.
    pub async fn connect(&self, node: NodeId, address: SocketAddr) -> io::Result<PeerStream> {
        let mut last_error = io::Error::other(
            "internal error: cannot connect to another node because no valid TLS server name can be \
             derived from its ID",
        );
        // Try the server names of both roles, because the node's role may just have changed.
        for name in node_server_names(node) {
            let name = ServerName::try_from(name).expect("node ids are DNS labels");
            let handshake = async {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
                TlsConnector::from(self.client.load_full()).connect(name, stream).await
            };
            match tokio::time::timeout(connect_timeout(CONNECT_TIMEOUT), handshake).await {
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => last_error = error,
                Ok(result) => return result,
                Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, "connection timed out")),
            }
        }
        Err(last_error)
    }
}

fn peer_tls_configs(credentials: &Credentials) -> Result<(Arc<ClientConfig>, Arc<ServerConfig>), TlsError> {
    let mut client = (*client_config(credentials)?).clone();
    let mut server = (*server_config(credentials)?).clone();
    client.alpn_protocols = vec![NODE_PROTOCOL.to_vec()];
    server.alpn_protocols = vec![NODE_PROTOCOL.to_vec()];
    Ok((Arc::new(client), Arc::new(server)))
}
