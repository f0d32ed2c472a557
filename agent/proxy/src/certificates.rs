//! Selects a certificate by SNI. A handshake for a name without a certificate fails, except during its ACME challenge.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::log::Log;
use crate::protocol::Certificate;

#[derive(Default)]
pub struct Certificates(ArcSwap<HashMap<String, Arc<CertificateEntry>>>);

struct CertificateEntry {
    /// `None` for a placeholder.
    source: Option<Certificate>,
    /// The host's last usable certificate.
    key: Option<Arc<CertifiedKey>>,
}

impl Certificates {
    /// Parses only the certificates that changed. If one is unusable, its host keeps the previous certificate.
    ///
    /// A CDN may redirect an HTTP-01 challenge to HTTPS, and CAs accept any certificate there. So a `challenged` host
    /// without a certificate gets a self-signed placeholder.
    pub fn replace(&self, sources: BTreeMap<String, Certificate>, challenged: BTreeSet<String>, log: &Log) {
        let previous = self.0.load();
        let has_certificate = |host: &str| {
            sources.contains_key(host) || wildcard_of(host).is_some_and(|it| sources.contains_key(&it))
        };
        let placeholders: Vec<_> =
            challenged.into_iter().filter(|it| !has_certificate(it)).map(|it| (it, None)).collect();
        let entries = sources.into_iter().map(|(host, source)| (host, Some(source))).chain(placeholders).map(
            |(host, source)| {
                let old = previous.get(&host);
                if let Some(old) = old.filter(|it| it.source == source) {
                    return (host, old.clone());
                }
                let key = source
                    .as_ref()
                    .map_or_else(|| placeholder(&host), parse)
                    .inspect_err(|error| log.warn(format_args!("invalid certificate for {host}: {error}")))
                    .ok()
                    .or_else(|| old?.key.clone());
                (host, Arc::new(CertificateEntry { source, key }))
            },
        );
        self.0.store(Arc::new(entries.collect()));
    }
}

fn wildcard_of(host: &str) -> Option<String> {
    Some(format!("*.{}", host.split_once('.')?.1))
}

fn placeholder(host: &str) -> anyhow::Result<Arc<CertifiedKey>> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = rcgen::CertificateParams::new([host.to_owned()])?.self_signed(&key)?;
    parse(&Certificate { chain: certificate.pem(), key: key.serialize_pem() })
}

fn parse(source: &Certificate) -> anyhow::Result<Arc<CertifiedKey>> {
    let chain = CertificateDer::pem_slice_iter(source.chain.as_bytes()).collect::<Result<_, _>>()?;
    // Discard the parser's error, because it may quote the private key.
    let key = PrivateKeyDer::from_pem_slice(source.key.as_bytes())
        .map_err(|_| anyhow::anyhow!("the private key is not valid PEM"))?;
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &swarm_tls::provider())?))
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name()?;
        let entries = self.0.load();
        let find = |name: &str| entries.get(name)?.key.clone();
        find(name).or_else(|| find(&wildcard_of(name)?))
    }
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Certificates")
    }
}
