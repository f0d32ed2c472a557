//! Commands that invite, register, renew, limit and remove operators.

#[cfg(test)]
mod tests;
mod token;

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    Actor, Invitation, OperatorAccount, OperatorId, OperatorKind, OperatorRegistration, OperatorRole, Scope,
    Timestamp,
};

use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::store::Action;
use crate::views::{ApiError, ResourceKind, lookup};
pub use token::{CreateToken, UseToken};

/// The account limit, counting removed accounts with unexpired certificates. They use up to 2 MiB per manager.
const MAX_OPERATORS: usize = 4_096;

/// Creates an account with a single-use invitation token.
#[derive(Debug, Clone)]
pub struct InviteOperator {
    /// If empty, a name is generated.
    pub name: String,
    pub role: OperatorRole,
    pub scope: Option<Scope>,
    /// SHA-256 of the token's secret.
    pub secret_hash: [u8; 32],
    pub token_lifetime: Duration,
}

impl Command for InviteOperator {
    type Response = Arc<OperatorAccount>;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { name, role, scope, secret_hash: secret, token_lifetime } = self;
        if token_lifetime.is_zero() || token_lifetime > OperatorAccount::MAX_TOKEN_LIFE {
            return Err(ApiError::FailedPrecondition(format!(
                "invalid token lifetime: must be greater than 0 and at most {} h",
                OperatorAccount::MAX_TOKEN_LIFE.as_secs() / 3_600
            )));
        }
        let invitation = Some(Invitation { secret, expires_at: admission.now + token_lifetime });
        Ok(propose_account(OperatorAccount { invitation, ..admission.new_account(name, role, scope)? }))
    }
}

fn propose_account(account: OperatorAccount) -> AdmissionDecision {
    let subject = CommandSubject::Operator(account.id);
    AdmissionDecision::propose_one(Action::InviteOperator(Box::new(account)), subject)
}

/// Replaces the scope of a scoped operator or of a token, by name or ID.
#[derive(Debug, Clone)]
pub struct SetOperatorScope {
    pub operator: String,
    pub scope: Scope,
}

impl Command for SetOperatorScope {
    type Response = Arc<OperatorAccount>;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let account = lookup::operator(admission.store, &self.operator)?;
        check_scope(account.role, &self.scope)?;
        if account.kind() == OperatorKind::Unscoped {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot limit operator {0}: the certificates of {0} are valid for the whole cluster; run \
                 `swarmctl cluster operator rm {0}`, then invite {0} again with --stack",
                account.name
            )));
        }
        let action = Action::SetOperatorScope { operator: account.id, scope: Box::new(self.scope) };
        Ok(AdmissionDecision::propose_one(action, CommandSubject::Operator(account.id)))
    }
}

fn check_scope(role: OperatorRole, scope: &Scope) -> Result<(), ApiError> {
    if role == OperatorRole::Admin {
        return Err(ApiError::FailedPrecondition(
            "an admin cannot be limited to stacks; use --role deployer or --role read-only".to_owned(),
        ));
    }
    scope.validate().map_err(ApiError::Invalid)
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
        // A token has no registration, so its certificate cannot become a long-lived one.
        if admission.store.operators().account(operator).is_none_or(|it| it.registration.is_none()) {
            let (query, candidates) = (operator.to_string(), Vec::new());
            return Err(ApiError::NotFound { kind: ResourceKind::Operator, query, candidates });
        }
        let renew = Action::RenewOperator { operator, valid_until: admission.certificate_expiry() };
        Ok(AdmissionDecision::propose_one(renew, CommandSubject::Operator(operator)))
    }
}

/// Removes an operator by name or ID. The operator's certificates are rejected from then on, and the unused and
/// reusable tokens that the operator created are revoked.
#[derive(Debug, Clone)]
pub struct RemoveOperator(pub String);

impl Command for RemoveOperator {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.require_cluster()?;
        let operator = lookup::operator(admission.store, &self.0)?;
        let tokens = admission.store.operators().accounts().filter(|it| it.is_revoked_with(operator));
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
    /// Validates a new account, and returns it without a credential. An empty name is generated.
    fn new_account(
        &mut self,
        mut name: String,
        role: OperatorRole,
        scope: Option<Scope>,
    ) -> Result<OperatorAccount, ApiError> {
        self.require_cluster()?;
        let id = OperatorId((self.random_id)());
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
        scope.iter().try_for_each(|scope| check_scope(role, scope))?;
        let operators = self.store.operators();
        let former = operators.by_name(&name);
        if let Some(former) = former.filter(|former| former.holds_name(self.now)) {
            let (holder, advice) = match former.token {
                Some(_) => {
                    ("a valid token", "choose another name, or remove that token first (swarmctl token rm)")
                }
                None => (
                    "an operator with a valid certificate",
                    "choose another name, or remove that operator first (swarmctl cluster operator rm)",
                ),
            };
            let object = format!("the name {name:?}");
            return Err(ApiError::AlreadyExists { object, holder: holder.to_owned(), advice });
        }
        if former.is_none() && operators.count() >= MAX_OPERATORS {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot add an operator or token: the limit of {MAX_OPERATORS} is reached (removed \
                 accounts count for 31 days)"
            )));
        }
        let (created_at, created_by) = (self.now, self.actor_name());
        Ok(OperatorAccount {
            id,
            name,
            role,
            created_at,
            created_by,
            invitation: None,
            registration: None,
            scope,
            token: None,
        })
    }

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
