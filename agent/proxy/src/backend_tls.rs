//! Connects to backends that use TLS. Their certificates are not verified: they are usually self-signed, and the
//! cluster assigns the backends' addresses.

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::socket;

static CONNECTOR: LazyLock<TlsConnector> = LazyLock::new(|| {
    let builder = ClientConfig::builder_with_provider(swarm_tls::provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions");
    let config = builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate));
    Arc::new(config.with_no_client_auth()).into()
});

pub async fn connect(
    stream: TcpStream,
    name: ServerName<'static>,
    http2: bool,
) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + 'static> {
    let protocol = if http2 { &b"h2"[..] } else { b"http/1.1" };
    let stream = Box::new(CONNECTOR.with_alpn(vec![protocol.to_vec()]).connect(name, stream).await?);
    // Many servers close without a TLS alert. HTTP's framing still detects a truncated body, as it does without TLS.
    Ok(socket::filter_reads(stream, |stream, cx, buffer| {
        stream.poll_read(cx, buffer).map(|result| match result {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            result => result,
        })
    }))
}

/// Accepts any server without parsing its certificate, so X.509 version 1 works too. Checking the handshake's signature
/// would prove nothing, because the server may present any key.
#[derive(Debug)]
pub struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        swarm_tls::provider().signature_verification_algorithms.supported_schemes()
    }
}
