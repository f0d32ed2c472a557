//! Trusts certificates from the system's or the operator's CAs, and self-signed certificates configured as a CA.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

/// Trusts the system's CAs and these PEM certificates. Fails if a certificate is invalid or there is none to trust.
pub fn certificate_verifier(certificates: &str) -> Result<Arc<dyn ServerCertVerifier>, Error> {
    let extra_roots: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificates.as_bytes()).collect();
    let extra_roots = extra_roots.map_err(|error| Error::General(error.to_string()))?;
    let provider = swarm_tls::provider();
    let platform = rustls_platform_verifier::Verifier::new_with_extra_roots(extra_roots.clone(), provider)?;
    Ok(Arc::new(Verifier { platform, extra_roots }))
}

/// Returns a TLS configuration that trusts the PEM `certificates` in addition to the system's.
pub(super) fn config(certificates: &str) -> Result<ClientConfig, Error> {
    let provider = swarm_tls::provider();
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(certificate_verifier(certificates)?)
        .with_no_client_auth())
}

#[derive(Debug)]
struct Verifier {
    platform: rustls_platform_verifier::Verifier,
    extra_roots: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.platform.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // `openssl req -x509`, which Docker's documentation recommends, marks a certificate as a CA. webpki reports
            // this error only after it has checked the dates.
            Err(Error::InvalidCertificate(CertificateError::Other(cause)))
                if format!("{cause:?}").contains("CaUsedAsEndEntity")
                    && self.extra_roots.contains(certificate) =>
            {
                rustls::client::verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.platform.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.platform.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.platform.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    #[test]
    fn a_ca_certificate_is_accepted_for_a_server_only_if_configured_and_valid() {
        let make = |until| {
            let mut params = CertificateParams::new(["lan".to_owned()]).unwrap();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.not_after = rcgen::date_time_ymd(until, 1, 1);
            params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
        };
        let (configured, expired, other) = (make(3000), make(2000), make(3000));
        let (extra_roots, provider) = (vec![configured.clone(), expired.clone()], swarm_tls::provider());
        let platform =
            rustls_platform_verifier::Verifier::new_with_extra_roots(extra_roots.clone(), provider).unwrap();
        let verifier = Verifier { platform, extra_roots };
        let is_taken = |(certificate, name): (&CertificateDer<'_>, &str)| {
            verifier
                .verify_server_cert(certificate, &[], &name.try_into().unwrap(), &[], UnixTime::now())
                .is_ok()
        };
        let cases = [(&configured, "lan"), (&configured, "wan"), (&expired, "lan"), (&other, "lan")];
        assert_eq!(cases.map(is_taken), [true, false, false, false]);
    }
}
