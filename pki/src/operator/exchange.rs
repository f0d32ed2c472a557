//! Exchanges a reusable token for a short-lived certificate. The proof is sent only to a manager whose root is the
//! pinned root or one of its successors.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use swarm_proto::v1;
use swarm_proto::v1::certificate_authority_client::CertificateAuthorityClient;
use swarm_proto::v1::exchange_token_request::Proof;

use super::register::{
    CALL_TIMEOUT, RegisterAttemptError, RegisterError, Registration, build_registration, try_managers,
};
use super::root_succession::descends_from;
use crate::credentials::NodeKey;
use crate::dial::connect;
use crate::join::{IssueResponseError, call_error, dial_error, fetch_root};
use crate::tls::anonymous_client_config;
use crate::token::RootDigest;

/// Generates a key and gets credentials from the first reachable manager (`HOST[:PORT]`); after a rejection no other
/// manager is tried. Also returns the `host:port` that responded.
pub async fn exchange_token(
    root: RootDigest,
    proof: Proof,
    managers: &[String],
) -> Result<(Registration, String), RegisterError> {
    let key = NodeKey::generate().map_err(RegisterError::Key)?;
    let csr = key.signing_request().map_err(RegisterError::Key)?;
    let request = v1::ExchangeTokenRequest { csr, proof: Some(proof) };
    try_managers(managers, |address| exchange_at(address, root, request.clone(), &key)).await
}

async fn exchange_at(
    address: String,
    pinned: RootDigest,
    request: v1::ExchangeTokenRequest,
    key: &NodeKey,
) -> Result<Registration, RegisterAttemptError> {
    let invalid_response = |source| RegisterAttemptError::Fatal(RegisterError::InvalidResponse(source));
    let v1::GetRootResponse { root_certificate, former_roots, .. } = fetch_root(&address).await?;
    let root = CertificateDer::from_pem_slice(root_certificate.as_bytes())
        .map_err(|error| invalid_response(IssueResponseError::Root(error)))?;
    if !descends_from(pinned, &former_roots, &root) {
        return Err(RegisterAttemptError::Fatal(RegisterError::WrongRoot { address }));
    }
    let config = anonymous_client_config(root).map_err(|error| invalid_response(error.into()))?;
    let channel = connect(&address, None, config).await.map_err(dial_error)?;
    let mut call = tonic::Request::new(request);
    call.set_timeout(CALL_TIMEOUT);
    let issued = CertificateAuthorityClient::new(channel).exchange_token(call).await;
    let issued = issued.map_err(|status| call_error(&address, &status))?.into_inner();
    build_registration(key, issued, &root_certificate).map_err(RegisterAttemptError::Fatal)
}
