//! Issues single-use operator tokens, and exchanges them for operator certificates.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ring::digest::{SHA256, digest};
use swarm_manager_core::api::{InviteOperator, RegisterOperator, RenewOperator};
use swarm_model::{OperatorAccount, OperatorId, OperatorRole, Principal, Scope, Timestamp};
use swarm_pki::{JoinSecret, OperatorIdentity, OperatorToken, SigningRequest};

use super::{AdmissionError, ClusterAuthority, load_authority, load_issuer};

#[derive(Debug)]
pub struct OperatorGrant {
    pub account: Arc<OperatorAccount>,
    /// The certificate chain in PEM format, leaf first.
    pub certificate_chain: String,
    /// The managers' addresses, as `host:port`.
    pub managers: Vec<String>,
    /// The root certificates to trust, in PEM format.
    pub root_certificates: String,
    pub expiry_warning: Option<String>,
}

impl ClusterAuthority {
    /// Creates an operator account and returns its single-use token. Fails if the name is already in use.
    pub async fn invite_operator(
        &self,
        by: Principal,
        name: String,
        role: OperatorRole,
        scope: Option<Scope>,
        token_lifetime: Duration,
    ) -> Result<(OperatorToken, Arc<OperatorAccount>), AdmissionError> {
        let cluster = self.cluster().await?;
        let token =
            OperatorToken { root: load_authority(&cluster)?.root_digest(), secret: JoinSecret::generate() };
        let invite =
            InviteOperator { name, role, scope, secret_hash: digest_of(&token.secret), token_lifetime };
        let account = self.engine.command(by, invite).await?;
        Ok((token, account))
    }

    /// Exchanges a token for a certificate for the request's key.
    pub async fn register_operator(
        &self,
        request: &str,
        token: &str,
    ) -> Result<OperatorGrant, AdmissionError> {
        let token: OperatorToken = token.parse().map_err(AdmissionError::InvalidOperatorToken)?;
        let request = SigningRequest::parse(request).map_err(AdmissionError::SigningRequest)?;
        let register =
            RegisterOperator { secret_hash: digest_of(&token.secret), key_hash: request.key_digest() };
        let account = self.engine.command(Principal::Manager, register).await?;
        self.issue_grant(&request, account).await
    }

    pub async fn renew_operator(
        &self,
        operator: OperatorId,
        request: &str,
    ) -> Result<OperatorGrant, AdmissionError> {
        let request = SigningRequest::parse(request).map_err(AdmissionError::SigningRequest)?;
        let account = self.engine.command(Principal::Manager, RenewOperator(operator)).await?;
        self.issue_grant(&request, account).await
    }

    pub(super) async fn issue_grant(
        &self,
        request: &SigningRequest,
        account: Arc<OperatorAccount>,
    ) -> Result<OperatorGrant, AdmissionError> {
        let cluster = self.cluster().await?;
        let identity = OperatorIdentity {
            operator: account.id,
            role: account.role,
            kind: account.kind(),
            cluster: cluster.id,
        };
        let now = self.engine.clock().system_time();
        let until = account.certificate_expiry(self.engine.clock().now());
        let until = SystemTime::UNIX_EPOCH + until.since(Timestamp::ZERO);
        let chain = load_issuer(&cluster)?.issue_operator(request, &identity, &account.name, now, until);
        let certificate_chain = chain.map_err(AdmissionError::Authority)?;
        let managers = self.manager_addresses();
        let expiry_warning = account.expiry_warning(self.engine.clock().now());
        Ok(OperatorGrant {
            expiry_warning,
            account,
            certificate_chain,
            managers,
            root_certificates: cluster.trusted_roots(),
        })
    }
}

pub(super) fn digest_of(secret: &JoinSecret) -> [u8; 32] {
    let digest = digest(&SHA256, secret.reveal().as_bytes());
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}
