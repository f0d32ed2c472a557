//! A node's credentials: its private key, its certificate chain and the cluster's root certificates. There is one root,
//! or two during a CA rotation; the last root issues certificates.
//!
//! They share one file, so that a crash never leaves a key with another key's certificate. The file has mode 0600 and
//! is replaced by rename.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use swarm_errors::ignore_not_found;

use crate::identity::{IdentityError, NodeIdentity, is_issued_by};
use crate::token::RootDigest;

/// A cluster has at most two roots: the current one and, during a CA rotation, the next.
const MAX_ROOTS: usize = 2;
/// The line that precedes the roots in the file. In a file without it, the last certificate is the only root.
pub(crate) const ROOTS_MARKER: &str = "Roots of the cluster:\n";
/// The size limit of the credentials file. The key, the chain and the roots together have under 6 KiB.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// A private key that has no certificate yet.
pub struct NodeKey(KeyPair);

pub struct Credentials {
    identity: NodeIdentity,
    key_pem: String,
    chain_pem: String,
    roots_pem: String,
}

#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("cannot generate a private key")]
    Key(#[source] rcgen::Error),
    #[error("cannot {action} {}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("invalid credentials file {}: {problem}", path.display())]
    Content { path: PathBuf, problem: &'static str },
    #[error("invalid credentials: {0}")]
    InvalidText(&'static str),
    #[error("the certificate is not an operator certificate")]
    NotOperator,
    #[error("no certificate found in the PEM data")]
    NoCertificate(#[source] rustls::pki_types::pem::Error),
    #[error("found {0} root CA certificates; expected one, or two during a CA rotation")]
    RootCount(usize),
    #[error("the certificate is not a valid node or operator certificate")]
    Identity(#[source] IdentityError),
}

impl NodeKey {
    pub fn generate() -> Result<Self, CredentialsError> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(Self).map_err(CredentialsError::Key)
    }

    /// Creates a signing request for this key, as PEM. It contains no names, because the authority sets them.
    pub fn signing_request(&self) -> Result<String, CredentialsError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let request = params.serialize_request(&self.0).map_err(CredentialsError::Key)?;
        request.pem().map_err(CredentialsError::Key)
    }

    /// Returns the private key as PKCS#8 PEM.
    pub(crate) fn pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Combines the key with its node certificate and the roots.
    pub fn into_credentials(self, chain_pem: &str, roots_pem: &str) -> Result<Credentials, CredentialsError> {
        Credentials::new(self.0.serialize_pem(), chain_pem.to_owned(), roots_pem.to_owned())
    }
}

impl Credentials {
    fn new(key_pem: String, chain_pem: String, roots_pem: String) -> Result<Self, CredentialsError> {
        let leaf =
            CertificateDer::from_pem_slice(chain_pem.as_bytes()).map_err(CredentialsError::NoCertificate)?;
        let identity = NodeIdentity::from_certificate(&leaf).map_err(CredentialsError::Identity)?;
        let credentials = Self { identity, key_pem, chain_pem, roots_pem };
        let roots = credentials.roots()?.len();
        if roots == 0 || roots > MAX_ROOTS {
            return Err(CredentialsError::RootCount(roots));
        }
        Ok(credentials)
    }

    pub fn with_roots(&self, roots_pem: &str) -> Result<Self, CredentialsError> {
        Self::new(self.key_pem.clone(), self.chain_pem.clone(), roots_pem.to_owned())
    }

    /// Returns the node's private key, so that a new certificate can be requested for the same key.
    pub(crate) fn node_key(&self) -> Result<NodeKey, CredentialsError> {
        KeyPair::from_pem(&self.key_pem).map(NodeKey).map_err(CredentialsError::Key)
    }

    pub(crate) fn chain_pem(&self) -> &str {
        &self.chain_pem
    }

    pub fn has_expired(&self, now: SystemTime) -> Result<bool, CredentialsError> {
        // Certificate times are whole seconds, and the last second is still valid.
        self.validity().map(|(_, to)| to + Duration::from_secs(1) <= now)
    }

    pub fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    pub fn validity(&self) -> Result<(SystemTime, SystemTime), CredentialsError> {
        let leaf = CertificateDer::from_pem_slice(self.chain_pem.as_bytes())
            .map_err(CredentialsError::NoCertificate)?;
        crate::identity::validity_period(&leaf).map_err(CredentialsError::Identity)
    }

    /// Returns when the certificate was issued. Its validity starts slightly earlier.
    pub fn issued_at(&self) -> Result<SystemTime, CredentialsError> {
        self.validity().map(|(from, to)| crate::authority::issued_at(from, to))
    }

    /// The cluster's root certificates as PEM. The last root issues certificates.
    pub fn roots_pem(&self) -> &str {
        &self.roots_pem
    }

    /// Returns the digest of the root that issues new certificates.
    pub fn newest_root_digest(&self) -> Result<RootDigest, CredentialsError> {
        let roots = self.roots()?;
        Ok(RootDigest::from_der(roots.last().expect("there is one, or these would be no credentials")))
    }

    /// Returns the root that issued the certificate, or `None` if the issuer is not among the trusted roots.
    pub fn issuer_root_digest(&self) -> Result<Option<RootDigest>, CredentialsError> {
        let leaf = CertificateDer::from_pem_slice(self.chain_pem.as_bytes())
            .map_err(CredentialsError::NoCertificate)?;
        for root in self.roots()? {
            if is_issued_by(&leaf, &root).map_err(CredentialsError::Identity)? {
                return Ok(Some(RootDigest::from_der(&root)));
            }
        }
        Ok(None)
    }

    pub(crate) fn roots(&self) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
        CertificateDer::pem_slice_iter(self.roots_pem.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(CredentialsError::NoCertificate)
    }

    pub(crate) fn chain(&self) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
        CertificateDer::pem_slice_iter(self.chain_pem.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(CredentialsError::NoCertificate)
    }

    pub(crate) fn key(&self) -> Result<PrivateKeyDer<'static>, CredentialsError> {
        PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes()).map_err(CredentialsError::NoCertificate)
    }

    /// Writes the file durably and atomically, so a failure leaves any previous file intact. The directory must exist.
    pub fn save(&self, path: &Path) -> Result<(), CredentialsError> {
        self.write(path, &self.key_pem)
    }

    /// Like [`Self::save`], but stores the private key as encrypted by `wrap`.
    pub fn save_encrypted(&self, path: &Path, wrap: impl Fn(&str) -> String) -> Result<(), CredentialsError> {
        self.write(path, &format!("{BEGIN_WRAPPED_KEY}\n{}\n{END_WRAPPED_KEY}\n", wrap(&self.key_pem)))
    }

    fn write(&self, path: &Path, key: &str) -> Result<(), CredentialsError> {
        let text = format!("{key}{}{ROOTS_MARKER}{}", self.chain_pem, self.roots_pem);
        replace_key_file(path, text.as_bytes()).map_err(|source| CredentialsError::File {
            action: "write",
            path: path.to_owned(),
            source,
        })
    }

    /// Reads a file written by [`Self::save`]. Returns `None` if the file does not exist.
    pub fn load(path: &Path) -> Result<Option<Self>, CredentialsError> {
        Self::load_encrypted(path, |_| None)
    }

    /// Like [`Self::load`], but also reads the output of [`Self::save_encrypted`]. Fails if `unwrap` cannot decrypt it.
    pub fn load_encrypted(
        path: &Path,
        unwrap: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, CredentialsError> {
        let Some(text) = read(path)? else { return Ok(None) };
        let content = |problem| CredentialsError::Content { path: path.to_owned(), problem };
        let (key, chain, roots) = split_pem(&text).map_err(content)?;
        let key = match key
            .trim()
            .strip_prefix(BEGIN_WRAPPED_KEY)
            .and_then(|key| key.strip_suffix(END_WRAPPED_KEY))
        {
            Some(wrapped) => unwrap(wrapped.trim()).ok_or_else(|| {
                content("the private key is encrypted with a key that this node does not have")
            })?,
            None => key.to_owned(),
        };
        if !key.contains("PRIVATE KEY") {
            return Err(content("no private key found"));
        }
        Self::new(key, chain.to_owned(), roots.to_owned()).map(Some)
    }

    /// Reads the node's ID, role and cluster from the certificate, without the key. `None` if the file is missing.
    pub fn load_identity(path: &Path) -> Result<Option<NodeIdentity>, CredentialsError> {
        let Some(text) = read(path)? else { return Ok(None) };
        let problem = |problem| CredentialsError::Content { path: path.to_owned(), problem };
        let (_, chain, _) = split_pem(&text).map_err(problem)?;
        let leaf =
            CertificateDer::from_pem_slice(chain.as_bytes()).map_err(CredentialsError::NoCertificate)?;
        NodeIdentity::from_certificate(&leaf).map(Some).map_err(CredentialsError::Identity)
    }
}

fn read(path: &Path) -> Result<Option<String>, CredentialsError> {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_string(&mut text));
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(CredentialsError::File { action: "read", path: path.to_owned(), source }),
        Ok(_) => Ok(Some(text)),
    }
}

/// Splits the text of a credentials file into the key, the chain and the roots.
pub(crate) fn split_pem(text: &str) -> Result<(&str, &str, &str), &'static str> {
    let chain_at = text.find(BEGIN_CERTIFICATE).ok_or("no certificate found")?;
    let (key, rest) = text.split_at(chain_at);
    let (chain, roots) = match rest.split_once(ROOTS_MARKER) {
        Some(parts) => parts,
        None => rest.split_at(rest.rfind(BEGIN_CERTIFICATE).unwrap_or(0)),
    };
    if chain.is_empty() || !roots.starts_with(BEGIN_CERTIFICATE) {
        return Err("no root CA certificate found");
    }
    Ok((key, chain, roots))
}

const BEGIN_WRAPPED_KEY: &str = "-----BEGIN SWARM WRAPPED PRIVATE KEY-----";
const END_WRAPPED_KEY: &str = "-----END SWARM WRAPPED PRIVATE KEY-----";
const BEGIN_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("identity", &self.identity).finish_non_exhaustive()
    }
}

/// Replaces a file durably and atomically. The temporary name is fixed, so that the next write removes a copy of the key
/// that a crash left behind. Otherwise a plaintext copy could outlive the key's encryption.
pub fn replace_key_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    ignore_not_found(fs::remove_file(&new))?;
    // Create the file with its final mode, so that other users can never read the key.
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    File::open(path.with_file_name("."))?.sync_all()
}
