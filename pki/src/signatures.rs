//! The handshake signature checks of this crate's certificate verifiers, which differ only in the certificates that they trust.

/// Implements the signature methods of a rustls verifier as the WebPKI verifiers do.
macro_rules! verify_signatures {
    () => {
        verify_signatures!(verify_tls12_signature);
        verify_signatures!(verify_tls13_signature);

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            swarm_tls::provider().signature_verification_algorithms.supported_schemes()
        }
    };
    ($method:ident) => {
        fn $method(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = swarm_tls::provider().signature_verification_algorithms;
            rustls::crypto::$method(message, certificate, signed, &algorithms)
        }
    };
}
