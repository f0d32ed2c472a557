//! Creates reusable tokens, and exchanges them for short-lived certificates.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{CreateToken, UseToken};
use swarm_model::{OperatorAccount, OperatorRole, Principal, Scope, TokenProof};
use swarm_pki::{AccessToken, JoinSecret, SigningRequest};
use swarm_proto::v1::exchange_token_request::Proof;

use super::operators::digest_of;
use super::{AdmissionError, ClusterAuthority, OperatorGrant, load_authority};

impl ClusterAuthority {
    /// Creates the account of a reusable token, and returns the token. Only the secret's hash is stored.
    pub async fn create_token(
        &self,
        by: Principal,
        name: String,
        role: OperatorRole,
        scope: Option<Scope>,
        lifetime: Duration,
    ) -> Result<(AccessToken, Arc<OperatorAccount>), AdmissionError> {
        let cluster = self.cluster().await?;
        let token =
            AccessToken { root: load_authority(&cluster)?.root_digest(), secret: JoinSecret::generate() };
        let proof = TokenProof::Secret(digest_of(&token.secret));
        let create = CreateToken { name, role, scope, proof, lifetime: Some(lifetime) };
        Ok((token, self.engine.command(by, create).await?))
    }

    /// Checks the proof, and issues a certificate for the request's key.
    pub async fn exchange_token(&self, request: &str, proof: Proof) -> Result<OperatorGrant, AdmissionError> {
        let request = SigningRequest::parse(request).map_err(AdmissionError::SigningRequest)?;
        let command = match proof {
            Proof::Token(text) => {
                let token: AccessToken = text.parse().map_err(AdmissionError::InvalidAccessToken)?;
                UseToken::Secret(digest_of(&token.secret))
            }
            Proof::Oidc(proof) => return self.issue_grant(&request, self.use_oidc_rule(proof).await?).await,
        };
        let account = self.engine.command(Principal::Manager, command).await?;
        self.issue_grant(&request, account).await
    }
}
