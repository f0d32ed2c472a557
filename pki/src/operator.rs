//! Operators' certificates (CN = name, OU = `swarm-operator-<role>`, O = cluster ID, serial number = account ID), their
//! tokens, and their registration, during which the private key never leaves their machine.
//!
//! The unit of a scoped operator or a reusable token also names that [`OperatorKind`], e.g.
//! `swarm-operator-scoped-deployer`. Releases without scopes cannot parse such a unit, so they reject the certificate.
//!
//! Operator certificates are valid only for clients, so they cannot be used to impersonate a manager.

mod credentials;
mod dial;
mod exchange;
mod register;
mod root_succession;
mod token;

use rcgen::{DistinguishedName, DnType};
use rustls::pki_types::CertificateDer;
use swarm_model::{ClusterId, OperatorId, OperatorKind, OperatorRole};
use x509_parser::oid_registry::OID_X509_SERIALNUMBER;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::identity::{IdentityError, single_attribute};

pub use credentials::{OperatorCredentials, operator_tls_config};
pub use dial::{OperatorDialler, Unreachable};
pub use exchange::exchange_token;
pub use register::{
    RegisterError, Registration, fetch_roots_and_managers, register_operator, renew_operator,
};
pub use token::{AccessToken, OperatorToken, ParseAccessTokenError, ParseOperatorTokenError};

const OU_PREFIX: &str = "swarm-operator-";
/// The X.509 object identifier of the subject's `serialNumber` attribute, which holds the account ID.
const SERIAL_NUMBER_OID: &[u64] = &[2, 5, 4, 5];

/// An operator's identity in a certificate. The account ID identifies the operator; the name is only for display.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OperatorIdentity {
    pub operator: OperatorId,
    pub role: OperatorRole,
    pub kind: OperatorKind,
    pub cluster: ClusterId,
}

impl OperatorIdentity {
    /// Returns the kind and role as one word, as certificates and forwarded calls carry them.
    pub fn access_text(&self) -> String {
        let kind = match self.kind {
            OperatorKind::Unscoped => "",
            OperatorKind::Scoped => "scoped-",
            OperatorKind::Token => "token-",
        };
        format!("{kind}{}", self.role)
    }

    /// Parses the output of [`Self::access_text`].
    pub fn parse_access(text: &str) -> Option<(OperatorKind, OperatorRole)> {
        let (kind, role) = match text.split_once('-') {
            Some(("scoped", role)) => (OperatorKind::Scoped, role),
            Some(("token", role)) => (OperatorKind::Token, role),
            Some(_) | None => (OperatorKind::Unscoped, text),
        };
        Some((kind, role.parse().ok()?))
    }

    /// Returns the operator's identity and name, or `None` for other certificates. Does not verify the signature.
    pub fn from_certificate(
        certificate: &CertificateDer<'_>,
    ) -> Result<Option<(Self, String)>, IdentityError> {
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|error| IdentityError::Malformed(Box::new(error)))?;
        let subject = parsed.subject();
        let unit = single_attribute("organizational unit", subject.iter_organizational_unit())?;
        let Some(access) = unit.strip_prefix(OU_PREFIX) else { return Ok(None) };
        let id = single_attribute("serial number", subject.iter_by_oid(&OID_X509_SERIALNUMBER))?;
        let cluster = single_attribute("organization", subject.iter_organization())?;
        let name = single_attribute("common name", subject.iter_common_name())?;
        let invalid = |attribute, value: &str| IdentityError::Invalid { attribute, value: value.to_owned() };
        let (kind, role) = Self::parse_access(access).ok_or_else(|| invalid("organizational unit", unit))?;
        let identity = Self {
            operator: id.parse().map_err(|_| invalid("serial number", id))?,
            role,
            kind,
            cluster: cluster.parse().map_err(|_| invalid("organization", cluster))?,
        };
        Ok(Some((identity, name.to_owned())))
    }

    pub(crate) fn distinguished_name(&self, name: &str) -> DistinguishedName {
        let mut subject = DistinguishedName::new();
        subject.push(DnType::OrganizationName, self.cluster.to_string());
        subject.push(DnType::OrganizationalUnitName, format!("{OU_PREFIX}{}", self.access_text()));
        subject.push(DnType::CommonName, name);
        subject.push(DnType::from_oid(SERIAL_NUMBER_OID), self.operator.to_string());
        subject
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::{Authority, NodeKey, SigningRequest};

    #[test]
    fn an_operator_certificate_identifies_an_operator_and_not_a_node() {
        let cluster = ClusterId::from_u128(2);
        let now = SystemTime::now();
        let (authority, _) = Authority::generate(cluster, now).unwrap();
        let key = NodeKey::generate().unwrap();
        let request = SigningRequest::parse(&key.signing_request().unwrap()).unwrap();
        let (role, kind) = (OperatorRole::Deployer, OperatorKind::Scoped);
        let identity = OperatorIdentity { operator: OperatorId::from_u128(7), role, kind, cluster };
        let until = now + Duration::from_secs(60);
        let chain = authority.issue_operator(&request, &identity, "alice", now, until).unwrap();
        let credentials =
            OperatorCredentials::new(key.pem(), chain, authority.root_pem().to_owned()).unwrap();
        assert_eq!((*credentials.identity(), credentials.name()), (identity, "alice"));
        assert!(credentials.valid_until().unwrap() <= until);
        let reread = OperatorCredentials::parse(&credentials.to_text()).unwrap();
        assert_eq!(reread.identity(), &identity);
        operator_tls_config(&reread).unwrap();
    }

    #[test]
    fn releases_without_scopes_can_parse_only_the_access_of_unscoped_operators() {
        let (operator, cluster) = (OperatorId::from_u128(7), ClusterId::from_u128(2));
        for role in OperatorRole::ALL {
            for kind in [OperatorKind::Unscoped, OperatorKind::Scoped, OperatorKind::Token] {
                let text = OperatorIdentity { operator, role, kind, cluster }.access_text();
                assert_eq!(OperatorIdentity::parse_access(&text), Some((kind, role)));
                assert_eq!(text.parse::<OperatorRole>().is_ok(), kind == OperatorKind::Unscoped, "{text}");
            }
        }
    }
}
