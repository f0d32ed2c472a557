//! Accepts TLS connections with the key exchange group that the client prefers, which saves a round trip.

use std::io;
use std::sync::Arc;

use rustls::crypto::ring::Ticketer;
use rustls::server::{Acceptor, ServerSessionMemoryCache};
use rustls::{NamedGroup, ServerConfig};
use swarm_tls::{KEY_EXCHANGE_GROUPS, provider_with_groups};
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::certificates::Certificates;

/// The number of sessions that are kept for clients that resume without a ticket.
const MAX_CACHED_SESSIONS: usize = 256;

/// Has one configuration for each group.
pub struct TlsAcceptor(Vec<(NamedGroup, Arc<ServerConfig>)>);

impl TlsAcceptor {
    pub fn new(certificates: &Arc<Certificates>) -> Result<Self, rustls::Error> {
        let (ticketer, sessions) = (Ticketer::new()?, ServerSessionMemoryCache::new(MAX_CACHED_SESSIONS));
        let configs = KEY_EXCHANGE_GROUPS.iter().map(|&group| {
            let mut config = ServerConfig::builder_with_provider(provider_with_groups(&[group]))
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_cert_resolver(certificates.clone());
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            config.ticketer = ticketer.clone();
            config.session_storage = sessions.clone();
            Ok((group.name(), Arc::new(config)))
        });
        configs.collect::<Result<_, _>>().map(Self)
    }

    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let hello = handshake.client_hello();
        let mut offered = hello.named_groups().unwrap_or_default().iter();
        let preferred = offered.find_map(|offered| self.0.iter().find(|(group, _)| group == offered));
        // Without a common group, any configuration sends the client the right alert.
        let (_, config) = preferred.unwrap_or(&self.0[0]);
        handshake.into_stream(config.clone()).await
    }
}
