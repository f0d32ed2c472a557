//! TLS configuration for clients and servers: TLS 1.3, ring and HTTP/2, trusting only the cluster's roots.
//!
//! Session resumption is disabled, because a resumed session would keep the identity of a replaced certificate.

use std::sync::Arc;

use rustls::client::{Resumption, WantsClientCert, WebPkiServerVerifier};
use rustls::crypto::ring::kx_group::{SECP256R1, X25519};
use rustls::pki_types::CertificateDer;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig};
use swarm_model::NodeId;

use crate::clock_skew::SkewTolerantVerifier;
use crate::credentials::{Credentials, CredentialsError};
use crate::expired_callers::ExpiryReporter;

/// The ALPN name of transfers between nodes. Managers' listeners reject it, and peer listeners accept no other.
pub(crate) const NODE_PROTOCOL: &[u8] = b"swarm-node/1";

const HTTP2_ALPN: &[u8] = b"h2";

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot load the node's TLS credentials")]
    Credentials(#[from] CredentialsError),
    #[error("cannot load the cluster's root CA certificate")]
    Root(#[source] rustls::Error),
    #[error("cannot set up certificate verification with the cluster's root CA")]
    Verifier(#[source] rustls::server::VerifierBuilderError),
    #[error("the node's private key does not match its certificate")]
    Certificate(#[source] rustls::Error),
    #[error("TLS 1.3 is not available")]
    Protocol(#[source] rustls::Error),
}

/// Builds the server's TLS configuration. Clients may omit a certificate, but one from another CA is rejected.
pub fn server_config(credentials: &Credentials) -> Result<Arc<ServerConfig>, TlsError> {
    reporting_server_config(credentials, |_| ())
}

/// Like [`server_config`], but calls `report` for each node that is rejected because its certificate has expired.
pub fn reporting_server_config(
    credentials: &Credentials,
    report: impl Fn(NodeId) + Send + Sync + 'static,
) -> Result<Arc<ServerConfig>, TlsError> {
    // Every TLS 1.3 client supports P-256, so the slow P-384 is not needed.
    let provider = swarm_tls::provider_with_groups(&[X25519, SECP256R1]);
    let roots = Arc::new(root_store(credentials.roots()?)?);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider))
        .allow_unauthenticated()
        .build()
        .map_err(TlsError::Verifier)?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(TlsError::Protocol)?
        .with_client_cert_verifier(Arc::new(ExpiryReporter { verifier, report: Box::new(report) }))
        .with_single_cert(credentials.chain()?, credentials.key()?)
        .map_err(TlsError::Certificate)?;
    config.alpn_protocols = vec![crate::link::ALPN.to_vec(), HTTP2_ALPN.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

pub fn client_config(credentials: &Credentials) -> Result<Arc<ClientConfig>, TlsError> {
    let config = client_builder(credentials.roots()?)?
        .with_client_auth_cert(credentials.chain()?, credentials.key()?)
        .map_err(TlsError::Certificate)?;
    Ok(finish_config(config))
}

/// Builds a configuration for a client that has the cluster's root but no certificate yet.
pub(crate) fn anonymous_client_config(root: CertificateDer<'static>) -> Result<Arc<ClientConfig>, TlsError> {
    let config = client_builder(vec![root])?.with_no_client_auth();
    Ok(finish_config(config))
}

/// Starts a client configuration that trusts servers whose certificates chain to `roots`.
pub(crate) fn client_builder(
    roots: Vec<CertificateDer<'static>>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, TlsError> {
    let builder = ClientConfig::builder_with_provider(swarm_tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(TlsError::Protocol)?;
    Ok(builder.dangerous().with_custom_certificate_verifier(server_verifier(root_store(roots)?)?))
}

pub(crate) fn finish_config(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![HTTP2_ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

pub(crate) fn server_verifier(roots: RootCertStore) -> Result<Arc<SkewTolerantVerifier>, TlsError> {
    let verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), swarm_tls::provider()).build();
    verifier.map(|verifier| Arc::new(SkewTolerantVerifier(verifier))).map_err(TlsError::Verifier)
}

pub(crate) fn root_store(roots: Vec<CertificateDer<'static>>) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    roots.into_iter().try_for_each(|root| store.add(root)).map_err(TlsError::Root)?;
    Ok(store)
}
