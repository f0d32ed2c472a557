//! TLS settings for a syslog server.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use swarm_model::SyslogTls;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The read limit for a PEM file: several times the size of a system's CA bundle.
const MAX_PEM_BYTES: u64 = 1 << 20;

/// Builds a TLS connector. Each call rereads the files, so that renewed certificates are used. Blocks.
pub(super) fn build_connector(options: &SyslogTls) -> io::Result<TlsConnector> {
    let provider = swarm_tls::provider();
    let verifier = match &options.ca_cert {
        _ if options.skip_verify => Arc::new(swarm_proxy::AnyCertificate),
        Some(path) => load_pem(path, |pem| swarm_image::certificate_verifier(pem).ok())?,
        None => swarm_image::certificate_verifier("").map_err(io::Error::other)?,
    };
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(verifier);
    let config = match &options.cert_and_key {
        Some((cert, key)) => {
            let chain = load_pem(cert, |pem| {
                CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::ok).collect()
            })?;
            let key = load_pem(key, |pem| PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok())?;
            builder.with_client_auth_cert(chain, key).map_err(io::Error::other)?
        }
        None => builder.with_no_client_auth(),
    };
    Ok(Arc::new(config).into())
}

/// Reads and parses a PEM file. The error never quotes the file, because every operator can read the error.
fn load_pem<T>(path: &Path, parse: impl FnOnce(&str) -> Option<T>) -> io::Result<T> {
    let pem = File::open(path).and_then(|file| io::read_to_string(file.take(MAX_PEM_BYTES)));
    let pem = pem.map_err(|error| io::Error::other(format!("cannot read {}: {error}", path.display())))?;
    parse(&pem).ok_or_else(|| io::Error::other(format!("invalid PEM file {}", path.display())))
}

/// Replaces the error for an X.509 version 1 certificate, which webpki cannot parse, with an explanation.
pub(super) fn explain_handshake_error(error: io::Error) -> io::Error {
    if !error.to_string().contains("UnsupportedCertVersion") {
        return error;
    }
    io::Error::other(
        "cannot verify the server's certificate: only X.509 version 3 is supported; issue a certificate with a \
         subjectAltName, or set syslog-tls-skip-verify=true",
    )
}
