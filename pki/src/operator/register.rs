//! Exchanges an operator's token for a certificate. As when a node joins, the root is fetched from an untrusted server
//! and trusted only if the token pins it. The token's secret is sent over a connection verified with that root.

use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use swarm_proto::v1;
use swarm_proto::v1::certificate_authority_client::CertificateAuthorityClient;
use tonic::Status;
use tonic::transport::Channel;

use super::{OperatorCredentials, OperatorToken, operator_tls_config};
use crate::credentials::{CredentialsError, NodeKey};
use crate::dial::connect;
use crate::join::{
    AttemptError, IssueResponseError, JoinError, call_error, dial_error, expand_addresses, fetch_root,
};
use crate::tls::anonymous_client_config;
use crate::token::RootDigest;

/// The timeout for one call to a manager. Issuing a certificate waits for one Raft write.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why an operator got no certificate. A failed request stores nothing.
#[derive(Debug, thiserror::Error)]
pub enum RegisterError {
    #[error(
        "the root CA of the manager at {address} does not match the token: the token belongs to \
         another cluster, the CA was rotated, or the connection is being intercepted"
    )]
    WrongRoot { address: String },
    #[error(transparent)]
    Manager(#[from] JoinError),
    #[error("cannot generate a private key and certificate signing request")]
    Key(#[source] CredentialsError),
    #[error("the manager returned an invalid certificate")]
    InvalidResponse(#[source] IssueResponseError),
    #[error("the manager rejected the request: {}", .0.message())]
    Rejected(Box<Status>),
}

#[derive(Debug)]
pub struct Registration {
    pub credentials: OperatorCredentials,
    /// The managers' addresses as `host:port`.
    pub managers: Vec<String>,
    /// Empty unless a reusable token expires soon.
    pub expiry_warning: String,
}

/// Generates a key and exchanges the token for credentials at the first reachable manager (`HOST[:PORT]`); after a
/// rejection no other manager is tried. Also returns the `host:port` that responded.
pub async fn register_operator(
    token: &OperatorToken,
    managers: &[String],
) -> Result<(Registration, String), RegisterError> {
    // Reuse one key for all attempts: if a response was lost, the single-use token is already bound to that key.
    let key = &NodeKey::generate().map_err(RegisterError::Key)?;
    try_managers(managers, |address| async move { register_at(&address, token, key).await }).await
}

/// Runs `attempt` with each address until a manager responds.
pub(super) async fn try_managers<F: Future<Output = Result<Registration, RegisterAttemptError>>>(
    managers: &[String],
    attempt: impl Fn(String) -> F,
) -> Result<(Registration, String), RegisterError> {
    if managers.is_empty() {
        return Err(JoinError::NoManagers.into());
    }
    let mut failures = Vec::new();
    for address in expand_addresses(managers).map_err(JoinError::InvalidAddress)? {
        match attempt(address.clone()).await {
            Err(RegisterAttemptError::Unreachable(cause)) => failures.push((address, cause)),
            Err(RegisterAttemptError::Fatal(error)) => return Err(error),
            Ok(registration) => return Ok((registration, address)),
        }
    }
    Err(JoinError::Unreachable(failures).into())
}

pub(super) enum RegisterAttemptError {
    /// The manager could not be reached, for the given reason, so the next manager should be tried.
    Unreachable(String),
    Fatal(RegisterError),
}

impl From<AttemptError> for RegisterAttemptError {
    fn from(attempt: AttemptError) -> Self {
        match attempt {
            AttemptError::Unreachable(cause) => Self::Unreachable(cause),
            AttemptError::Fatal(error) => Self::Fatal(error.into()),
        }
    }
}

async fn register_at(
    address: &str,
    token: &OperatorToken,
    key: &NodeKey,
) -> Result<Registration, RegisterAttemptError> {
    let invalid_response = |source| RegisterAttemptError::Fatal(RegisterError::InvalidResponse(source));
    let root_pem = fetch_root(address).await?.root_certificate;
    let root = CertificateDer::from_pem_slice(root_pem.as_bytes())
        .map_err(|error| invalid_response(IssueResponseError::Root(error)))?;
    if RootDigest::from_der(&root) != token.root {
        return Err(RegisterAttemptError::Fatal(RegisterError::WrongRoot { address: address.to_owned() }));
    }
    let config = anonymous_client_config(root).map_err(|error| invalid_response(error.into()))?;
    let channel = connect(address, None, config).await.map_err(dial_error)?;
    let mut call = tonic::Request::new(v1::IssueOperatorCertificateRequest {
        csr: key.signing_request().map_err(|error| RegisterAttemptError::Fatal(RegisterError::Key(error)))?,
        token: token.reveal(),
    });
    call.set_timeout(CALL_TIMEOUT);
    let issued = CertificateAuthorityClient::new(channel).issue_operator_certificate(call).await;
    let issued = issued.map_err(|status| call_error(address, &status))?.into_inner();
    build_registration(key, issued, &root_pem).map_err(RegisterAttemptError::Fatal)
}

/// Renews the credentials of the same account, over a channel that is authenticated with the old ones.
pub async fn renew_operator(
    old: &OperatorCredentials,
    channel: Channel,
) -> Result<Registration, RegisterError> {
    let key = NodeKey::generate().map_err(RegisterError::Key)?;
    let csr = key.signing_request().map_err(RegisterError::Key)?;
    let mut call = tonic::Request::new(v1::RenewOperatorCertificateRequest { csr });
    call.set_timeout(CALL_TIMEOUT);
    let issued = CertificateAuthorityClient::new(channel).renew_operator_certificate(call).await;
    let issued = issued.map_err(|status| RegisterError::Rejected(Box::new(status)))?.into_inner();
    let registration = build_registration(&key, issued, old.roots_pem())?;
    if registration.credentials.identity() != old.identity() {
        return Err(RegisterError::InvalidResponse(IssueResponseError::IdentityMismatch));
    }
    Ok(registration)
}

pub(super) fn build_registration(
    key: &NodeKey,
    issued: v1::IssueOperatorCertificateResponse,
    known_roots: &str,
) -> Result<Registration, RegisterError> {
    let roots = if issued.root_certificates.is_empty() { known_roots } else { &issued.root_certificates };
    let created = OperatorCredentials::new(key.pem(), issued.certificate_chain, roots.to_owned());
    let credentials = created.map_err(|error| RegisterError::InvalidResponse(error.into()))?;
    // Building a TLS configuration fails if the issued certificate does not match the private key.
    operator_tls_config(&credentials).map_err(|error| RegisterError::InvalidResponse(error.into()))?;
    Ok(Registration { credentials, managers: issued.managers, expiry_warning: issued.expiry_warning })
}

/// Fetches the root certificates and manager addresses over a verified channel. Returns `None` if the call fails.
pub async fn fetch_roots_and_managers(channel: Channel) -> Option<v1::GetRootResponse> {
    let mut call = tonic::Request::new(v1::GetRootRequest {});
    call.set_timeout(CALL_TIMEOUT);
    Some(CertificateAuthorityClient::new(channel).get_root(call).await.ok()?.into_inner())
}
