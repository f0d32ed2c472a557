//! Joins a node to a cluster: fetches the root certificate from an untrusted server, trusts it only if the token pins
//! it, and then requests a certificate over a connection verified with that root.
//!
//! The token's secret is sent only over that second connection.

use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use swarm_proto::v1;
use swarm_proto::v1::certificate_authority_client::CertificateAuthorityClient;
use tonic::Code;

use crate::credentials::{Credentials, CredentialsError, NodeKey};
use crate::dial::{DialError, connect};
use crate::manager_address::{ManagerAddressError, manager_addresses, port_of, with_port};
use crate::tls::{TlsError, anonymous_client_config, client_config, finish_config};
use crate::token::{JoinToken, RootDigest};

/// The timeout for fetching the root certificate, and for issuing a certificate, which waits for a Raft write.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub struct JoinRequest {
    pub token: JoinToken,
    /// The managers' addresses as `HOST[:PORT]`, tried in order.
    pub managers: Vec<String>,
    pub hostname: String,
    /// The node's address for container traffic.
    pub data_address: String,
    /// The node's listen address if it joins as a manager. The port defaults to that of the manager it joins through.
    pub manager_address: String,
    /// The host's IPv4 addresses and routes, in CIDR notation.
    pub host_networks: Vec<String>,
}

/// The reason why a join failed. A failed join stores nothing.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("no manager address was specified")]
    NoManagers,
    #[error(transparent)]
    InvalidAddress(#[from] ManagerAddressError),
    /// Each address that was tried, with the cause.
    #[error("no manager could be reached: {}", format_causes(.0))]
    Unreachable(Vec<(String, String)>),
    #[error(
        "the root CA of the manager at {address} does not match the token: the token belongs to \
         another cluster, the CA was rotated, or the connection is being intercepted; get a new \
         token with `swarmctl cluster join-token`"
    )]
    WrongRoot { address: String },
    #[error("the manager at {address} rejected the request: {message}")]
    Rejected { address: String, message: String, code: Code },
    #[error("the manager at {address} returned an invalid certificate")]
    InvalidResponse {
        address: String,
        #[source]
        source: IssueResponseError,
    },
    #[error("cannot generate a private key and certificate signing request")]
    Key(#[source] CredentialsError),
}

#[derive(Debug, thiserror::Error)]
pub enum IssueResponseError {
    #[error("the root CA certificate is not valid PEM")]
    Root(#[source] rustls::pki_types::pem::Error),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("the node ID or role in the certificate does not match the manager's response")]
    IdentityMismatch,
}

#[derive(Debug)]
pub struct Membership {
    pub credentials: Credentials,
    pub managers: Vec<String>,
    /// The `host:port` of the manager that responded.
    pub responding_manager: String,
    /// The node's Raft ID, if it is a manager.
    pub raft_id: Option<u64>,
}

/// Joins through the first reachable manager. Each call generates a new key, and so registers a new node.
pub async fn join(request: &JoinRequest) -> Result<Membership, JoinError> {
    let mut attempts = FailedAttempts::default();
    for address in expand_addresses(&request.managers)? {
        let key = NodeKey::generate().map_err(JoinError::Key)?;
        if let Some(outcome) = attempts.record(&address, join_at(&address, request, key, "").await) {
            return outcome;
        }
    }
    attempts.into_failure()
}

/// Rejoins a node whose certificate has expired, using its old key and a join token. The node keeps its key, ID and
/// tasks. Fails if the node was removed from the cluster.
pub async fn rejoin(expired: &Credentials, request: &JoinRequest) -> Result<Membership, JoinError> {
    let mut attempts = FailedAttempts::default();
    for address in expand_addresses(&request.managers)? {
        let key = expired.node_key().map_err(JoinError::Key)?;
        let joined = join_at(&address, request, key, expired.chain_pem()).await;
        let joined = joined.and_then(|joined| check_same_node(&address, expired, joined));
        if let Some(outcome) = attempts.record(&address, joined) {
            return outcome;
        }
    }
    attempts.into_failure()
}

pub(crate) fn expand_addresses(managers: &[String]) -> Result<Vec<String>, ManagerAddressError> {
    let addresses =
        managers.iter().map(|address| manager_addresses(address)).collect::<Result<Vec<_>, _>>()?;
    Ok(addresses.concat())
}

fn format_causes(tried: &[(String, String)]) -> String {
    tried.iter().map(|(address, cause)| format!("{address}: {cause}")).collect::<Vec<_>>().join("; ")
}

/// The managers that could not be reached, each with the cause.
#[derive(Default)]
struct FailedAttempts(Vec<(String, String)>);

impl FailedAttempts {
    /// Records an attempt. Returns the final result, or `None` if the next manager should be tried.
    fn record(
        &mut self,
        address: &str,
        attempt: Result<Membership, AttemptError>,
    ) -> Option<Result<Membership, JoinError>> {
        match attempt {
            Err(AttemptError::Unreachable(cause)) => {
                self.0.push((address.to_owned(), cause));
                None
            }
            Err(AttemptError::Fatal(error)) => Some(Err(error)),
            Ok(joined) => Some(Ok(joined)),
        }
    }

    fn into_failure(self) -> Result<Membership, JoinError> {
        Err(if self.0.is_empty() { JoinError::NoManagers } else { JoinError::Unreachable(self.0) })
    }
}

fn check_same_node(address: &str, old: &Credentials, joined: Membership) -> Result<Membership, AttemptError> {
    let (old_identity, new_identity) = (old.identity(), joined.credentials.identity());
    if (old_identity.node, old_identity.cluster) == (new_identity.node, new_identity.cluster) {
        return Ok(joined);
    }
    Err(AttemptError::Fatal(JoinError::InvalidResponse {
        address: address.to_owned(),
        source: IssueResponseError::IdentityMismatch,
    }))
}

pub(crate) enum AttemptError {
    /// The manager could not be reached, for the given reason, so the next manager should be tried.
    Unreachable(String),
    Fatal(JoinError),
}

async fn join_at(
    address: &str,
    request: &JoinRequest,
    key: NodeKey,
    expired_certificate: &str,
) -> Result<Membership, AttemptError> {
    let invalid_response = |source: IssueResponseError| {
        AttemptError::Fatal(JoinError::InvalidResponse { address: address.to_owned(), source })
    };
    let root_pem = fetch_root(address).await?.root_certificate;
    let root = CertificateDer::from_pem_slice(root_pem.as_bytes())
        .map_err(|error| invalid_response(IssueResponseError::Root(error)))?;
    if RootDigest::from_der(&root) != request.token.root {
        return Err(AttemptError::Fatal(JoinError::WrongRoot { address: address.to_owned() }));
    }
    let config = anonymous_client_config(root).map_err(|error| invalid_response(error.into()))?;
    let channel = connect(address, None, config).await.map_err(dial_error)?;
    let mut call = tonic::Request::new(v1::IssueNodeCertificateRequest {
        csr: key.signing_request().map_err(|error| AttemptError::Fatal(JoinError::Key(error)))?,
        token: request.token.reveal(),
        hostname: request.hostname.clone(),
        data_address: request.data_address.clone(),
        manager_address: with_default_port(&request.manager_address, address),
        expired_certificate: expired_certificate.to_owned(),
        host_networks: request.host_networks.clone(),
    });
    call.set_timeout(CALL_TIMEOUT);
    let issued = CertificateAuthorityClient::new(channel).issue_node_certificate(call).await;
    let issued = issued.map_err(|status| call_error(address, &status))?.into_inner();
    let credentials = build_credentials(key, &issued, &root_pem).map_err(invalid_response)?;
    Ok(new_membership(address, credentials, issued))
}

fn new_membership(
    via: &str,
    credentials: Credentials,
    issued: v1::IssueNodeCertificateResponse,
) -> Membership {
    let raft_id = Some(issued.raft_id).filter(|id| *id != 0);
    Membership { credentials, managers: issued.managers, responding_manager: via.to_owned(), raft_id }
}

fn with_default_port(address: &str, via: &str) -> String {
    match port_of(via) {
        Some(port) if !address.is_empty() => with_port(address, port),
        _ => address.to_owned(),
    }
}

/// Requests a certificate for a new key, with the node's current role in the cluster. Tries the managers in order.
pub async fn renew(
    credentials: &Credentials,
    managers: &[String],
    manager_address: &str,
) -> Result<Membership, JoinError> {
    let mut attempts = FailedAttempts::default();
    for address in managers {
        let renewed = renew_at(address, credentials, manager_address).await;
        if let Some(outcome) = attempts.record(address, renewed) {
            return outcome;
        }
    }
    attempts.into_failure()
}

async fn renew_at(address: &str, old: &Credentials, advertised: &str) -> Result<Membership, AttemptError> {
    let invalid_response = |source: IssueResponseError| {
        AttemptError::Fatal(JoinError::InvalidResponse { address: address.to_owned(), source })
    };
    let config = client_config(old).map_err(|error| invalid_response(error.into()))?;
    let channel = connect(address, None, config).await.map_err(dial_error)?;
    let key = NodeKey::generate().map_err(|error| AttemptError::Fatal(JoinError::Key(error)))?;
    let mut call = tonic::Request::new(v1::RenewNodeCertificateRequest {
        csr: key.signing_request().map_err(|error| AttemptError::Fatal(JoinError::Key(error)))?,
        manager_address: advertised.to_owned(),
    });
    call.set_timeout(CALL_TIMEOUT);
    let issued = CertificateAuthorityClient::new(channel).renew_node_certificate(call).await;
    let issued = issued.map_err(|status| call_error(address, &status))?.into_inner();
    let credentials = build_credentials(key, &issued, old.roots_pem()).map_err(invalid_response)?;
    check_same_node(address, old, new_membership(address, credentials, issued))
}

pub(crate) async fn fetch_root(address: &str) -> Result<v1::GetRootResponse, AttemptError> {
    let channel = connect(address, None, unverified_config()).await.map_err(dial_error)?;
    let mut call = tonic::Request::new(v1::GetRootRequest {});
    call.set_timeout(CALL_TIMEOUT);
    let invalid_response = CertificateAuthorityClient::new(channel).get_root(call).await;
    Ok(invalid_response.map_err(|status| call_error(address, &status))?.into_inner())
}

/// Returns this host's address as a manager sees it. The manager is not authenticated, so the result is only a hint.
pub async fn observed_address(manager: &str) -> Option<std::net::IpAddr> {
    let channel = connect(manager, None, unverified_config()).await.ok()?;
    let mut call = tonic::Request::new(v1::GetClockRequest {});
    call.set_timeout(CALL_TIMEOUT);
    CertificateAuthorityClient::new(channel).get_clock(call).await.ok()?.get_ref().caller_address.parse().ok()
}

fn build_credentials(
    key: NodeKey,
    issued: &v1::IssueNodeCertificateResponse,
    known_roots: &str,
) -> Result<Credentials, IssueResponseError> {
    let roots = if issued.root_certificates.is_empty() { known_roots } else { &issued.root_certificates };
    let credentials = key.into_credentials(&issued.certificate_chain, roots)?;
    let identity = credentials.identity();
    if identity.node.to_string() != issued.node_id || identity.cluster.to_string() != issued.cluster_id {
        return Err(IssueResponseError::IdentityMismatch);
    }
    // Building a TLS configuration fails if the issued certificate does not match the private key.
    client_config(&credentials)?;
    Ok(credentials)
}

pub(crate) fn dial_error(error: DialError) -> AttemptError {
    let cause = swarm_errors::root_cause(&error);
    AttemptError::Unreachable(cause.to_string())
}

pub(crate) fn call_error(address: &str, status: &tonic::Status) -> AttemptError {
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => {
            AttemptError::Unreachable(status.message().to_owned())
        }
        Code::Unimplemented => AttemptError::Unreachable(
            "the server is not a swarmd manager (it may be Docker Swarm, which uses port 2377)".to_owned(),
        ),
        code => AttemptError::Fatal(JoinError::Rejected {
            address: address.to_owned(),
            message: status.message().to_owned(),
            code,
        }),
    }
}

/// Trusts any server. It is used only to fetch the root certificate, which is public and checked by its digest.
fn unverified_config() -> Arc<ClientConfig> {
    let config = ClientConfig::builder_with_provider(swarm_tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring has TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer))
        .with_no_client_auth();
    finish_config(config)
}

#[derive(Debug)]
struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
