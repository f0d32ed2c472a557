//! The cluster's certificate authority, which signs node and operator certificates. `cluster init` or a CA rotation
//! creates its root. During a rotation the old root cross-signs the new one, so that peers that trust only the old root
//! accept new certificates.
//!
//! Only the public key of a signing request is used, after its proof of possession. The authority sets all names.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData,
    SanType,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use swarm_model::ClusterId;

use crate::identity::NodeIdentity;
use crate::operator::OperatorIdentity;
use crate::token::RootDigest;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const ROOT_LIFETIME: Duration = Duration::from_secs(20 * 365 * 24 * 60 * 60);
/// Certificates are backdated by this much, or by their lifetime if that is shorter, for nodes whose clocks are behind.
const MAX_BACKDATING: Duration = Duration::from_secs(60 * 60);
/// The size limit of a certificate signing request. One with a P-256 key has about 500 bytes in PEM.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// The size limit of a certificate chain. A leaf with an intermediate has under 2 KiB in PEM.
const MAX_CHAIN_BYTES: usize = 16 << 10;

/// The root certificate with its key. Only managers have it.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
    certificate_pem: String,
    /// This root, cross-signed by its predecessor, as PEM. It is appended to every issued certificate.
    cross_signed_pem: Option<String>,
}

/// A signing request whose sender holds the private key.
pub struct SigningRequest(CertificateSigningRequestParams);

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("cannot create the root CA certificate")]
    Generate(#[source] rcgen::Error),
    #[error("cannot read the root CA certificate and key")]
    Load(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the certificate signing request is {0} bytes long, at most {MAX_REQUEST_BYTES} are allowed")]
    RequestTooLong(usize),
    #[error("invalid certificate signing request")]
    Request(#[source] rcgen::Error),
    #[error("the certificate signing request's key is not ECDSA P-256")]
    UnsupportedKey,
    #[error("cannot sign the operator's certificate")]
    SignOperator(#[source] rcgen::Error),
    #[error("cannot sign the certificate of node {node}")]
    Sign {
        node: swarm_model::NodeId,
        #[source]
        source: rcgen::Error,
    },
}

impl Authority {
    /// Generates a new root. Also returns its key as PKCS#8 PEM, to be stored in the cluster state.
    pub fn generate(cluster: ClusterId, now: SystemTime) -> Result<(Self, String), AuthorityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(AuthorityError::Generate)?;
        let key_pem = key.serialize_pem();
        let params = root_params(cluster, now);
        let certificate = params.self_signed(&key).map_err(AuthorityError::Generate)?;
        let certificate_pem = certificate.pem();
        let authority = Self {
            issuer: Issuer::new(params, key),
            certificate: certificate.into(),
            certificate_pem,
            cross_signed_pem: None,
        };
        Ok((authority, key_pem))
    }

    /// Cross-signs `new`, the root that will replace this one. Returns PEM for [`Self::with_cross_signed`].
    pub fn cross_sign(
        &self,
        new: &Self,
        cluster: ClusterId,
        now: SystemTime,
    ) -> Result<String, AuthorityError> {
        let mut params = root_params(cluster, now);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.use_authority_key_identifier_extension = true;
        let signed = params.signed_by(new.issuer.key(), &self.issuer).map_err(AuthorityError::Generate)?;
        Ok(signed.pem())
    }

    /// Sets the cross-signed root certificate, which is then appended to every issued certificate.
    #[must_use]
    pub fn with_cross_signed(self, cross_signed: String) -> Self {
        Self { cross_signed_pem: Some(cross_signed), ..self }
    }

    pub fn load(certificate_pem: &str, key_pem: &str) -> Result<Self, AuthorityError> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|error| AuthorityError::Load(Box::new(error)))?;
        let load = |error: rcgen::Error| AuthorityError::Load(Box::new(error));
        let key = KeyPair::from_pem(key_pem).map_err(load)?;
        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(load)?;
        Ok(Self { issuer, certificate, certificate_pem: certificate_pem.to_owned(), cross_signed_pem: None })
    }

    pub fn root_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The digest of the root certificate, which join tokens pin.
    pub fn root_digest(&self) -> RootDigest {
        RootDigest::from_der(&self.certificate)
    }

    /// Issues a node certificate for the request's key, valid for `lifetime` from `now`. Returns PEM, leaf first.
    pub fn issue(
        &self,
        request: &SigningRequest,
        identity: &NodeIdentity,
        now: SystemTime,
        lifetime: Duration,
    ) -> Result<String, AuthorityError> {
        let sign = |source| AuthorityError::Sign { node: identity.node, source };
        let mut params = CertificateParams::default();
        params.distinguished_name = identity.distinguished_name();
        for name in identity.server_names() {
            params.subject_alt_names.push(SanType::DnsName(name.try_into().map_err(sign)?));
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, lifetime);
        let leaf = params.signed_by(&request.0.public_key, &self.issuer).map_err(sign)?.pem();
        Ok(leaf + self.cross_signed_pem.as_deref().unwrap_or_default())
    }

    /// Issues a client-only certificate for the operator `name`, which expires at `until`. Returns PEM, leaf first.
    pub fn issue_operator(
        &self,
        request: &SigningRequest,
        identity: &OperatorIdentity,
        name: &str,
        now: SystemTime,
        until: SystemTime,
    ) -> Result<String, AuthorityError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = identity.distinguished_name(name);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, until.duration_since(now).unwrap_or_default());
        let signed = params.signed_by(&request.0.public_key, &self.issuer);
        let leaf = signed.map_err(AuthorityError::SignOperator)?.pem();
        Ok(leaf + self.cross_signed_pem.as_deref().unwrap_or_default())
    }
}

impl SigningRequest {
    /// Parses a PKCS#10 request from PEM, and checks that the sender holds the key and that the key is ECDSA P-256.
    pub fn parse(pem: &str) -> Result<Self, AuthorityError> {
        if pem.len() > MAX_REQUEST_BYTES {
            return Err(AuthorityError::RequestTooLong(pem.len()));
        }
        let request = CertificateSigningRequestParams::from_pem(pem).map_err(AuthorityError::Request)?;
        if request.public_key.algorithm() != &PKCS_ECDSA_P256_SHA256 {
            return Err(AuthorityError::UnsupportedKey);
        }
        Ok(Self(request))
    }

    /// SHA-256 of the public key (SubjectPublicKeyInfo in DER).
    pub fn key_digest(&self) -> [u8; 32] {
        let key = self.0.public_key.subject_public_key_info();
        let digest = ring::digest::digest(&ring::digest::SHA256, &key);
        digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

/// Returns the node that `chain_pem` identifies, even if its certificate has expired. The certificate must chain to one
/// of `roots_pem` and certify the key that signed `request`.
pub fn verify_former_member(
    chain_pem: &str,
    request: &SigningRequest,
    roots_pem: &str,
) -> Result<NodeIdentity, FormerMemberError> {
    if chain_pem.len() > MAX_CHAIN_BYTES {
        return Err(FormerMemberError::TooLong(chain_pem.len()));
    }
    let pem = |text: &str| {
        CertificateDer::pem_slice_iter(text.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(FormerMemberError::Pem)
    };
    let (chain, roots) =
        (pem(chain_pem)?, crate::tls::root_store(pem(roots_pem)?).map_err(FormerMemberError::Roots)?);
    let (leaf, intermediates) = chain.split_first().ok_or(FormerMemberError::Empty)?;
    let (from, _) = crate::identity::validity_period(leaf).map_err(FormerMemberError::Identity)?;
    let valid_from = UnixTime::since_unix_epoch(from.duration_since(UNIX_EPOCH).unwrap_or_default());
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), swarm_tls::provider()).build();
    let verified =
        verifier.map_err(FormerMemberError::Verifier)?.verify_client_cert(leaf, intermediates, valid_from);
    verified.map_err(FormerMemberError::UnknownIssuer)?;
    let key = request.0.public_key.subject_public_key_info();
    if crate::identity::public_key(leaf).map_err(FormerMemberError::Identity)? != key {
        return Err(FormerMemberError::KeyMismatch);
    }
    NodeIdentity::from_certificate(leaf).map_err(FormerMemberError::Identity)
}

#[derive(Debug, thiserror::Error)]
pub enum FormerMemberError {
    #[error("the certificate chain of {0} bytes exceeds the limit of {MAX_CHAIN_BYTES} bytes")]
    TooLong(usize),
    #[error("the certificate is not valid PEM")]
    Pem(#[source] rustls::pki_types::pem::Error),
    #[error("no certificate was provided")]
    Empty,
    #[error("cannot load the cluster's root CA certificates")]
    Roots(#[source] crate::tls::TlsError),
    #[error("cannot load the cluster's root CA certificates")]
    Verifier(#[source] rustls::server::VerifierBuilderError),
    #[error("the certificate was not issued by the cluster's root CA")]
    UnknownIssuer(#[source] rustls::Error),
    #[error("the certificate's public key differs from the key in the certificate signing request")]
    KeyMismatch,
    #[error("the certificate does not contain a valid node ID, role and cluster ID")]
    Identity(#[source] crate::identity::IdentityError),
}

fn root_params(cluster: ClusterId, now: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, cluster.to_string());
    params.distinguished_name.push(DnType::CommonName, "swarm-ca");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, now, ROOT_LIFETIME);
    params
}

/// Derives a certificate's issue time from its backdated validity period.
pub(crate) fn issued_at(from: SystemTime, to: SystemTime) -> SystemTime {
    let period = to.duration_since(from).unwrap_or_default();
    from + MAX_BACKDATING.min(period / 2)
}

pub(crate) fn set_validity(params: &mut CertificateParams, now: SystemTime, lifetime: Duration) {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    // Treat a clock at the epoch as one day later, so that backdating cannot underflow.
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().max(DAY);
    params.not_before = epoch + (now - MAX_BACKDATING.min(lifetime));
    params.not_after = epoch + (now + lifetime);
}
