//! Commands that create reusable tokens and record their use.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{CiJob, OperatorAccount, OperatorId, OperatorRole, ReusableToken, Scope, TokenProof};

use super::propose_account;
use crate::admission::{Admission, AdmissionDecision, Command, CommandSubject};
use crate::store::Action;
use crate::views::ApiError;

/// Creates the account of a reusable token.
#[derive(Debug, Clone)]
pub struct CreateToken {
    pub name: String,
    pub role: OperatorRole,
    pub scope: Option<Scope>,
    pub proof: TokenProof,
    /// `None` never expires, which a secret may not do.
    pub lifetime: Option<Duration>,
}

impl Command for CreateToken {
    type Response = Arc<OperatorAccount>;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { name, role, scope, proof, lifetime } = self;
        if name.is_empty() {
            return Err(ApiError::FailedPrecondition("a token needs a name".to_owned()));
        }
        let token = ReusableToken { proof, expires_at: None, last_used_at: None };
        if lifetime.map_or(token.is_secret(), |it| it.is_zero() || it > ReusableToken::MAX_LIFE) {
            return Err(ApiError::FailedPrecondition(format!(
                "invalid token lifetime: must be greater than 0 and at most {} days",
                ReusableToken::MAX_LIFE.as_secs() / 86_400
            )));
        }
        let expires_at = lifetime.map(|lifetime| admission.now + lifetime);
        let token = Some(Box::new(ReusableToken { expires_at, ..token }));
        Ok(propose_account(OperatorAccount { token, ..admission.new_account(name, role, scope)? }))
    }
}

/// Returns a token's account for issuing a certificate, unless the token has expired or was revoked.
#[derive(Debug, Clone)]
pub enum UseToken {
    /// The SHA-256 of the secret that the caller sent.
    Secret([u8; 32]),
    /// An account whose proof the API layer has verified, and the job if the audit log does not have it yet.
    Verified(OperatorId, Option<Box<CiJob>>),
}

impl Command for UseToken {
    type Response = Arc<OperatorAccount>;
    /// A token must be able to free disk space.
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.require_cluster()?;
        let mut tokens =
            admission.store.operators().accounts().filter_map(|it| Some((it, it.token.as_ref()?)));
        let found = tokens.find(|(account, token)| match self {
            Self::Secret(hash) => token.proof == TokenProof::Secret(hash),
            Self::Verified(id, _) => account.id == id,
        });
        let denied = |reason: &str| {
            ApiError::Denied(format!("{reason}; an admin can create a new one with `swarmctl token create`"))
        };
        let (account, token) = found.ok_or_else(|| denied("the token was revoked or is not valid"))?;
        if account.is_expired(admission.now) {
            return Err(denied(&format!("the token {} has expired", account.name)));
        }
        let subject = CommandSubject::Operator(account.id);
        let job = match self {
            Self::Secret(_) => None,
            Self::Verified(_, job) => job,
        };
        let is_recent = |at| admission.now < at + ReusableToken::LAST_USE_PRECISION;
        if job.is_none() && token.last_used_at.is_some_and(is_recent) {
            return Ok(AdmissionDecision::AlreadyDone(subject));
        }
        Ok(AdmissionDecision::propose_one(Action::RecordTokenUse { operator: account.id, job }, subject))
    }
}
