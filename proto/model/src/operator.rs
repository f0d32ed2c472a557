//! Operators: people and tools that manage the cluster remotely, each with a client certificate.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{OperatorId, Scope, Timestamp};

/// An operator's permission level. Each role includes the roles before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum OperatorRole {
    /// May inspect and watch objects, and read logs.
    ReadOnly,
    /// May also change services, tasks and images.
    Deployer,
    /// May do everything, including managing the cluster, its nodes and its operators.
    Admin,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid role {0:?}: must be admin, deployer or read-only")]
pub struct ParseRoleError(pub String);

/// An operator's replicated account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorAccount {
    /// The ID in the operator's certificate. A new account with the same name has a different ID.
    pub id: OperatorId,
    pub name: String,
    pub role: OperatorRole,
    pub created_at: Timestamp,
    /// The name of the operator who created the invitation.
    pub created_by: String,
    /// The invitation, until its token is used.
    pub invitation: Option<Invitation>,
    /// The operator's key and certificate details, set once the invitation token has been used.
    #[serde(rename = "enrolment")]
    pub registration: Option<OperatorRegistration>,
    /// `None` gives the role in the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Scope>,
    /// Set for the account of a reusable token, which has no invitation or registration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Box<ReusableToken>>,
}

/// A credential that any number of jobs exchange for short-lived certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReusableToken {
    pub proof: TokenProof,
    /// `None` never expires. A secret always has an expiry time.
    pub expires_at: Option<Timestamp>,
    /// The time of the last exchange, which is up to [`Self::LAST_USE_PRECISION`] out of date.
    pub last_used_at: Option<Timestamp>,
}

/// How a caller proves that they may use a token's account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenProof {
    /// The SHA-256 of the token's secret.
    Secret([u8; 32]),
    /// An ID token of a CI job that the rule accepts.
    Oidc(crate::OidcRule),
}

/// The kind of account, which its certificates record. Only an unscoped operator's certificate is valid on a manager
/// that does not have the account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperatorKind {
    Unscoped,
    Scoped,
    /// A reusable token, with or without a scope.
    Token,
}

impl ReusableToken {
    pub const MAX_LIFE: Duration = Duration::from_secs(3_650 * 24 * 60 * 60);
    pub const CERTIFICATE_LIFE: Duration = Duration::from_secs(60 * 60);
    /// A token's use is written to the Raft log at most once in this period.
    pub const LAST_USE_PRECISION: Duration = Duration::from_secs(10 * 60);

    /// Whether the token is a secret, which its creator has seen.
    pub fn is_secret(&self) -> bool {
        matches!(self.proof, TokenProof::Secret(_))
    }

    pub fn oidc_rule(&self) -> Option<&crate::OidcRule> {
        match &self.proof {
            TokenProof::Oidc(rule) => Some(rule),
            TokenProof::Secret(_) => None,
        }
    }
}

/// A single-use token with which an operator registers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The SHA-256 of the token's secret. Only the operator has the token itself.
    pub secret: [u8; 32],
    pub expires_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorRegistration {
    /// The hash of the token's secret, kept so that a client that lost the response can retry with the same key.
    pub secret: [u8; 32],
    /// The SHA-256 of the key that was registered with the token.
    pub key: [u8; 32],
    pub at: Timestamp,
    /// The expiry time of the newest certificate.
    pub valid_until: Timestamp,
}

/// The record of a removed operator, kept for as long as one of their certificates may be valid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedOperator {
    pub name: String,
    pub at: Timestamp,
    pub by: String,
    /// The time by which all of the operator's certificates have expired.
    pub until: Timestamp,
}

/// The operator on whose behalf a change is made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Actor {
    /// The operator's name, or `root@host`.
    pub name: String,
    pub role: OperatorRole,
}

/// The caller of an operation. The type has no default, so every request must name its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Principal {
    /// An authenticated operator, or root on a manager's local socket. The role limits the operation.
    Operator(Actor),
    /// An operator whose role applies only within a scope. It is never an admin.
    Scoped(Actor, Arc<Scope>),
    /// The manager itself, with every permission. Never use it for an operation that an operator specified.
    Manager,
}

impl Principal {
    /// The operator, if their role is lower than `required`.
    pub fn actor_lacking_role(&self, required: OperatorRole) -> Option<&Actor> {
        self.actor().filter(|actor| actor.role < required)
    }

    /// Returns the operator to record in log entries and the audit trail, or `None` for the manager itself.
    pub fn actor(&self) -> Option<&Actor> {
        match self {
            Self::Operator(actor) | Self::Scoped(actor, _) => Some(actor),
            Self::Manager => None,
        }
    }

    /// Returns the caller's scope, or `None` if their role applies in the whole cluster.
    pub fn scope(&self) -> Option<&Arc<Scope>> {
        match self {
            Self::Scoped(_, scope) => Some(scope),
            Self::Operator(_) | Self::Manager => None,
        }
    }
}

impl OperatorRole {
    pub const ALL: [Self; 3] = [Self::ReadOnly, Self::Deployer, Self::Admin];

    pub fn name(self) -> &'static str {
        match self {
            Self::ReadOnly => "read-only",
            Self::Deployer => "deployer",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for OperatorRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for OperatorRole {
    type Err = ParseRoleError;

    fn from_str(text: &str) -> Result<Self, ParseRoleError> {
        let role = Self::ALL.into_iter().find(|role| role.name() == text);
        role.ok_or_else(|| ParseRoleError(text.chars().take(64).collect()))
    }
}

impl OperatorAccount {
    /// The lifetime of an operator's certificate, which is renewed at half of this time.
    pub const CERTIFICATE_LIFE: Duration = Duration::from_secs(30 * 24 * 60 * 60);
    /// The default lifetime of an invitation token: long enough to paste it on another machine.
    pub const TOKEN_LIFE: Duration = Duration::from_secs(15 * 60);
    pub const MAX_TOKEN_LIFE: Duration = Duration::from_secs(24 * 60 * 60);

    pub fn kind(&self) -> OperatorKind {
        match (&self.token, &self.scope) {
            (Some(_), _) => OperatorKind::Token,
            (None, Some(_)) => OperatorKind::Scoped,
            (None, None) => OperatorKind::Unscoped,
        }
    }

    /// The expiry time of a certificate that is issued at `now`. A token's certificate never outlives the token.
    pub fn certificate_expiry(&self, now: Timestamp) -> Timestamp {
        let Some(token) = &self.token else {
            return self.registration.as_ref().map_or(Timestamp::ZERO, |it| it.valid_until);
        };
        let until = now + ReusableToken::CERTIFICATE_LIFE;
        token.expires_at.map_or(until, |expiry| expiry.min(until))
    }

    /// Whether the account keeps its name from a new account. An unused invitation or an expired account is replaced.
    pub fn holds_name(&self, now: Timestamp) -> bool {
        (self.registration.is_some() || self.token.is_some()) && !self.is_expired(now)
    }

    /// Returns a warning during the last two weeks of a token that was used in the last 35 days, which covers monthly
    /// jobs. A token that was created with less than two weeks is meant to be temporary.
    pub fn expiry_warning(&self, now: Timestamp) -> Option<String> {
        let (token, day) = (self.token.as_ref()?, Duration::from_hours(24));
        let end = token.expires_at.filter(|it| *it > now && it.since(self.created_at) > 14 * day)?;
        (end.since(now) <= 14 * day && now.since(token.last_used_at?) <= 35 * day).then(|| {
            let days = end.since(now).as_secs().div_ceil(day.as_secs());
            format!(
                "the token {} expires within {days} {}",
                self.name,
                if days == 1 { "day" } else { "days" }
            )
        })
    }

    /// Whether the account's tokens and certificates have all expired at `now`.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        let invited = self.invitation.as_ref().is_some_and(|invitation| invitation.expires_at > now);
        let registered =
            self.registration.as_ref().is_some_and(|registration| registration.valid_until > now);
        let has_token = self.token.as_ref().is_some_and(|it| it.expires_at.is_none_or(|at| at > now));
        !invited && !registered && !has_token
    }

    pub fn is_created_by(&self, creator: &Self) -> bool {
        self.created_by == creator.name && self.id != creator.id
    }

    /// Whether `creator` has seen a secret that still opens this account: an unused invitation or a reusable token.
    pub fn is_revoked_with(&self, creator: &Self) -> bool {
        self.is_created_by(creator)
            && self.registration.is_none()
            && self.token.as_deref().is_none_or(ReusableToken::is_secret)
    }

    /// Allows only letters, digits and `-_.`, so that a name needs no escaping in certificates, tables or commands.
    pub fn is_valid_name(name: &str) -> bool {
        let first = name.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
        first
            && name.len() <= 63
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    }
}

impl RemovedOperator {
    const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(24 * 60 * 60);

    pub fn new(name: String, by: String, at: Timestamp) -> Self {
        Self { name, at, by, until: at + OperatorAccount::CERTIFICATE_LIFE + Self::CLOCK_SKEW_MARGIN }
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.role)
    }
}
