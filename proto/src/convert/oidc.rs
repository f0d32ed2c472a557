//! Conversions of OIDC trust rules.

use swarm_model::{OidcProvider, OidcRule};

use super::ConvertError;
use crate::v1;
use crate::v1::oidc_rule::{Claim, Provider};

impl From<&OidcRule> for v1::OidcRule {
    fn from(rule: &OidcRule) -> Self {
        let OidcRule { provider, issuer, issuer_ca, audience, repository_id, claims } = rule.clone();
        let provider = match provider {
            OidcProvider::GitHub => Provider::Github,
            OidcProvider::GitLab => Provider::Gitlab,
        };
        let claims = claims.into_iter().map(|(name, pattern)| Claim { name, pattern }).collect();
        Self { provider: provider as i32, issuer, issuer_ca, audience, repository_id, claims }
    }
}

impl TryFrom<v1::OidcRule> for OidcRule {
    type Error = ConvertError;

    fn try_from(rule: v1::OidcRule) -> Result<Self, ConvertError> {
        let provider = match rule.provider() {
            Provider::Github => OidcProvider::GitHub,
            Provider::Gitlab => OidcProvider::GitLab,
            Provider::Unspecified => return Err(ConvertError::Missing("OIDC provider")),
        };
        let v1::OidcRule { provider: _, issuer, issuer_ca, audience, repository_id, claims } = rule;
        let issuer = if issuer.is_empty() { provider.default_issuer().to_owned() } else { issuer };
        let claims = claims.into_iter().map(|Claim { name, pattern }| (name, pattern)).collect();
        let rule = Self { provider, issuer, issuer_ca, audience, repository_id, claims };
        rule.validate()?;
        Ok(rule)
    }
}
