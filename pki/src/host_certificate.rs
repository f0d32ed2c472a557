//! The certificates of HTTP routes: reading supplied ones, and the keys and requests for new ones.
//!
//! They are unrelated to the cluster's root CA. Supplied PEM is untrusted input, and no error quotes it.

mod local_ca;
#[cfg(test)]
mod tests;

use std::time::Duration;

use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::pem::{PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use swarm_model::{CertificateSource, IssuedCertificate, Secret, Timestamp};
use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, ParsedExtension, X509Certificate};

pub use local_ca::LocalCa;

/// The size limit of PEM input. A chain of four certificates and a key, all RSA 4096, has about 12 KiB.
const MAX_PEM_BYTES: usize = 32 << 10;
const MAX_NAMES_IN_ERROR: usize = 3;
const PEM_BEGIN: &str = "-----BEGIN ";

/// The reason why PEM text cannot be used. Each message ends with the fix.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum ReadError {
    #[error("{0} bytes exceed the limit of {MAX_PEM_BYTES} bytes; remove unneeded certificates")]
    TooLarge(usize),
    #[error("a PEM block is truncated or malformed; copy the files again, with their line breaks")]
    Malformed,
    #[error("no PEM certificate found; add a block that starts with BEGIN CERTIFICATE")]
    NoCertificate,
    #[error("no PEM private key found; append the key to the certificate chain")]
    NoKey,
    #[error("more than one private key found; keep only the certificate's key")]
    SeveralKeys,
    #[error("the private key is encrypted; remove its passphrase with `openssl pkey`")]
    EncryptedKey,
    #[error(
        "the private key is not supported; use RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519"
    )]
    UnsupportedKey,
    #[error(
        "the private key does not match any certificate; use the key that the certificate was issued for"
    )]
    KeyMismatch,
    #[error(
        "the certificate's subject alternative names ({names}) do not cover {host}; use a certificate for that host"
    )]
    HostMismatch { host: String, names: String },
    #[error("a certificate is not supported ({0}); use a standard X.509 version 3 certificate")]
    UnsupportedCertificate(String),
}

#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    #[error("cannot create a key or a signature")]
    Sign(#[from] rcgen::Error),
    #[error("the new certificate is invalid")]
    Read(#[from] ReadError),
}

/// Reads a chain and its private key, in any order, and checks that a TLS server for `host` can use them. Does not
/// check the validity period or the chain's signatures.
pub fn read(text: &[u8], host: &str, source: CertificateSource) -> Result<IssuedCertificate, ReadError> {
    let blocks = parse_blocks(text)?;
    let certificates: Result<Vec<_>, _> = blocks.iter().filter_map(Certificate::parse).collect();
    let certificates = certificates?;
    if certificates.is_empty() {
        return Err(ReadError::NoCertificate);
    }
    let (key_pem, key) = private_key(&blocks)?;
    let key =
        swarm_tls::provider().key_provider.load_private_key(key).map_err(|_| ReadError::UnsupportedKey)?;
    let public_key = key.public_key().ok_or(ReadError::UnsupportedKey)?.to_vec();
    let (leaves, issuers): (Vec<_>, Vec<_>) =
        certificates.into_iter().partition(|it| it.x509.public_key().raw == public_key.as_slice());
    // Several certificates match the key if a renewal was appended to the file. Use the one that expires last.
    let leaf = leaves.into_iter().max_by_key(|it| it.x509.validity().not_after.timestamp());
    let leaf = leaf.ok_or(ReadError::KeyMismatch)?;
    leaf.check_host(host)?;
    CertifiedKey::new(vec![CertificateDer::from(leaf.block.der.clone())], key)
        .keys_match()
        .map_err(|error| ReadError::UnsupportedCertificate(error.to_string()))?;
    Ok(IssuedCertificate {
        source,
        key: Secret::new(key_pem.to_owned()),
        valid_from: timestamp(leaf.x509.validity().not_before),
        valid_until: timestamp(leaf.x509.validity().not_after),
        chain: ordered_chain(leaf, issuers),
    })
}

/// Returns the root certificates in `text` as PEM, without any other content. Fails if there are none.
pub fn read_roots(text: &str) -> Result<String, ReadError> {
    let mut blocks = parse_blocks(text.as_bytes())?;
    blocks.retain(|block| block.kind == SectionKind::Certificate);
    if blocks.is_empty() {
        return Err(ReadError::NoCertificate);
    }
    let roots = blocks.iter().map(|block| CertificateDer::from(block.der.clone()));
    crate::tls::root_store(roots.collect()).map_err(|_| ReadError::Malformed)?;
    Ok(blocks.into_iter().map(|block| block.pem).collect())
}

/// Returns the authority key identifier and the encoded serial number of a chain's leaf. Together they identify the
/// certificate to its CA (RFC 9773, section 4.1).
pub fn authority_and_serial(chain: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let blocks = parse_blocks(chain.as_bytes()).ok()?;
    let leaf = Certificate::parse(blocks.first()?)?.ok()?;
    let authority =
        leaf.x509.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(it) => it.key_identifier.as_ref().map(|id| id.0.to_vec()),
            _ => None,
        })?;
    Some((authority, leaf.x509.raw_serial().to_vec()))
}

/// Generates an ECDSA P-256 key, as PEM.
pub fn generate_key() -> Result<Secret, CreateError> {
    Ok(Secret::new(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?.serialize_pem()))
}

/// Creates a PKCS#10 request for `host`, as DER. `key` must come from [`generate_key`].
pub fn signing_request(host: &str, key: &Secret) -> Result<Vec<u8>, CreateError> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&KeyPair::from_pem(key.reveal())?)?.der().to_vec())
}

struct PemBlock {
    kind: SectionKind,
    der: Vec<u8>,
    /// The block's text, with Unix line breaks and no indentation.
    pem: String,
}

/// Skips unknown labels. Accepts files that were concatenated with byte order marks or without a final line break.
fn parse_blocks(text: &[u8]) -> Result<Vec<PemBlock>, ReadError> {
    if text.len() > MAX_PEM_BYTES {
        return Err(ReadError::TooLarge(text.len()));
    }
    let text = encoding_rs::UTF_8.decode(text).0.replace('\u{feff}', "");
    let mut blocks = Vec::new();
    for rest in text.split(PEM_BEGIN).skip(1) {
        if rest.starts_with("ENCRYPTED") || rest.contains("Proc-Type: 4,ENCRYPTED") {
            return Err(ReadError::EncryptedKey);
        }
        let lines: Vec<&str> = rest.split(['\r', '\n']).map(str::trim).filter(|it| !it.is_empty()).collect();
        let end = lines.iter().position(|line| line.starts_with("-----END ")).ok_or(ReadError::Malformed)?;
        let pem = format!("{PEM_BEGIN}{}\n", lines[..=end].join("\n"));
        // Discard the parser's error, which can contain a line of the key.
        let section = <(SectionKind, Vec<u8>)>::pem_slice_iter(pem.as_bytes()).next();
        if let Some((kind, der)) = section.transpose().map_err(|_| ReadError::Malformed)? {
            blocks.push(PemBlock { kind, der, pem });
        }
    }
    Ok(blocks)
}

fn private_key(blocks: &[PemBlock]) -> Result<(&str, PrivateKeyDer<'static>), ReadError> {
    let mut keys = blocks
        .iter()
        .filter_map(|it| Some((it.pem.as_str(), PrivateKeyDer::from_pem(it.kind, it.der.clone())?)));
    let key = keys.next().ok_or(ReadError::NoKey)?;
    if keys.next().is_some() { Err(ReadError::SeveralKeys) } else { Ok(key) }
}

struct Certificate<'a> {
    block: &'a PemBlock,
    x509: X509Certificate<'a>,
}

impl<'a> Certificate<'a> {
    /// Returns `None` if the block is not a certificate.
    fn parse(block: &'a PemBlock) -> Option<Result<Self, ReadError>> {
        (block.kind == SectionKind::Certificate).then(|| {
            let (_, x509) = X509Certificate::from_der(&block.der).map_err(|_| ReadError::Malformed)?;
            Ok(Self { block, x509 })
        })
    }

    /// Checks that a subject alternative name covers `host`. Like browsers, it ignores the common name.
    fn check_host(&self, host: &str) -> Result<(), ReadError> {
        let extension = self.x509.subject_alternative_name().ok().flatten();
        let mut names = Vec::new();
        for name in extension.iter().flat_map(|it| &it.value.general_names) {
            if let GeneralName::DNSName(name) = name {
                names.push(name.to_ascii_lowercase());
            }
        }
        let wildcard = host.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        if names.iter().any(|name| name == host || Some(name) == wildcard.as_ref()) {
            return Ok(());
        }
        if names.len() > MAX_NAMES_IN_ERROR {
            names.truncate(MAX_NAMES_IN_ERROR);
            names.push("...".to_owned());
        }
        let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        Err(ReadError::HostMismatch { host: host.to_owned(), names })
    }
}

/// Puts each certificate's issuer after it. Certificates that issued none of the others keep their order.
fn ordered_chain<'a>(mut last: Certificate<'a>, mut rest: Vec<Certificate<'a>>) -> String {
    let mut pem = last.block.pem.clone();
    while !rest.is_empty() {
        let issuer = rest.iter().position(|it| it.x509.subject().as_raw() == last.x509.issuer().as_raw());
        last = rest.remove(issuer.unwrap_or(0));
        pem.push_str(&last.block.pem);
    }
    pem
}

fn timestamp(time: ASN1Time) -> Timestamp {
    Timestamp::ZERO + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
}
