//! Commands that invite, register, renew and remove operators.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    Actor, Invitation, OperatorAccount, OperatorId, OperatorRegistration, OperatorRole, Timestamp,
};

use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::store::Action;
use crate::views::{ApiError, ResourceKind, lookup};

/// The account limit, counting removed accounts with unexpired certificates. They use up to 2 MiB per manager.
const MAX_OPERATORS: usize = 4_096;

/// Creates an account with a single-use invitation token.
#[derive(Debug, Clone)]
pub struct InviteOperator {
    /// If empty, a name is generated.
    pub name: String,
    pub role: OperatorRole,
    /// SHA-256 of the token's secret.
    pub secret_hash: [u8; 32],
    pub token_lifetime: Duration,
}

impl Command for InviteOperator {
    type Response = Arc<OperatorAccount>;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.require_cluster()?;
        let Self { mut name, role, secret_hash: secret, token_lifetime } = self;
        let id = OperatorId((admission.random_id)());
        if name.is_empty() {
            name = format!("operator-{:.6}", id);
        }
        if !OperatorAccount::is_valid_name(&name) {
            return Err(ApiError::FailedPrecondition(format!(
                "invalid operator name {:?}: must be at most 63 letters, digits, '-', '_' or '.', \
                 and start with a letter or digit",
                name.chars().take(64).collect::<String>()
            )));
        }
        if token_lifetime.is_zero() || token_lifetime > OperatorAccount::MAX_TOKEN_LIFE {
            return Err(ApiError::FailedPrecondition(format!(
                "invalid token lifetime: must be greater than 0 and at most {} h",
                OperatorAccount::MAX_TOKEN_LIFE.as_secs() / 3_600
            )));
        }
        let operators = admission.store.operators();
        let former = operators.by_name(&name);
        if former.is_some_and(|former| former.registration.is_some() && !former.is_expired(admission.now)) {
            return Err(ApiError::AlreadyExists {
                object: format!("the name {name:?}"),
                holder: "an operator with a valid certificate".to_owned(),
                advice: "choose another name with --name, or remove that operator first (swarmctl \
                     cluster operator rm)",
            });
        }
        if former.is_none() && operators.count() >= MAX_OPERATORS {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot add an operator: the limit of {MAX_OPERATORS} is reached (removed operators \
                 count until their certificates expire)"
            )));
        }
        let account = OperatorAccount {
            id,
            name,
            role,
            created_at: admission.now,
            created_by: admission.actor_name(),
            invitation: Some(Invitation { secret, expires_at: admission.now + token_lifetime }),
            registration: None,
            scope: None,
        };
        Ok(AdmissionDecision::propose_one(
            Action::InviteOperator(Box::new(account)),
            CommandSubject::Operator(id),
        ))
    }
}

/// Registers an invited operator after the API layer has checked the signing request. The fields are digests of the
/// token's secret and of the key. Repeating the command with the same key returns the same account.
#[derive(Debug, Clone)]
pub struct RegisterOperator {
    pub secret_hash: [u8; 32],
    pub key_hash: [u8; 32],
}

impl Command for RegisterOperator {
    type Response = Arc<OperatorAccount>;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.require_cluster()?;
        let Self { secret_hash: secret, key_hash: key } = self;
        let mut accounts = admission.store.operators().accounts();
        let is_invited = |account: &OperatorAccount| {
            account.invitation.as_ref().is_some_and(|invitation| invitation.secret == secret)
        };
        let is_registered = |account: &OperatorAccount| {
            account.registration.as_ref().is_some_and(|registration| registration.secret == secret)
        };
        let account = accounts.find(|account| is_invited(account) || is_registered(account));
        let account = account.ok_or_else(invalid_token_error)?;
        match (&account.invitation, &account.registration) {
            (Some(invitation), _) if invitation.expires_at > admission.now => {}
            (None, Some(registration)) if registration.key == key => {
                return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Operator(account.id)));
            }
            (Some(_) | None, _) => return Err(invalid_token_error()),
        }
        let valid_until = admission.certificate_expiry();
        let registration = OperatorRegistration { secret, key, at: admission.now, valid_until };
        let register =
            Action::RegisterOperator { operator: account.id, registration: Box::new(registration) };
        Ok(AdmissionDecision::propose_one(register, CommandSubject::Operator(account.id)))
    }
}

/// Records that a new certificate is issued to the operator.
#[derive(Debug, Clone)]
pub struct RenewOperator(pub OperatorId);

impl Command for RenewOperator {
    type Response = Arc<OperatorAccount>;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self(operator) = self;
        if admission.store.operators().account(operator).is_none() {
            let (query, candidates) = (operator.to_string(), Vec::new());
            return Err(ApiError::NotFound { kind: ResourceKind::Operator, query, candidates });
        }
        let renew = Action::RenewOperator { operator, valid_until: admission.certificate_expiry() };
        Ok(AdmissionDecision::propose_one(renew, CommandSubject::Operator(operator)))
    }
}

/// Removes an operator by name or ID. The operator's certificates are rejected from then on, and the unused
/// tokens that the operator created are revoked.
#[derive(Debug, Clone)]
pub struct RemoveOperator(pub String);

impl Command for RemoveOperator {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.require_cluster()?;
        let operator = lookup::operator(admission.store, &self.0)?;
        let tokens = admission.store.operators().accounts().filter(|it| it.is_unused_token_of(operator));
        let removed = [operator].into_iter().chain(tokens);
        let actions =
            removed.map(|it| Action::RemoveOperator { operator: it.id, by: admission.actor_name() });
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: actions.collect(),
            claims: Claims::default(),
            subject: CommandSubject::Nothing,
        }))
    }
}

impl Admission<'_> {
    fn certificate_expiry(&self) -> Timestamp {
        self.now + OperatorAccount::CERTIFICATE_LIFE
    }

    fn actor_name(&self) -> String {
        self.caller.actor().map_or_else(|| "system".to_owned(), |Actor { name, .. }| name.clone())
    }
}

/// The error does not reveal which reason applies, because the caller is not authenticated.
pub(super) fn invalid_token_error() -> ApiError {
    ApiError::Denied(
        "invalid operator token: it was already used, has expired, was revoked, or belongs to \
         another cluster; run `swarmctl cluster operator-token` on a manager to create a new one"
            .to_owned(),
    )
}
