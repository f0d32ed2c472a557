//! Accepts certificates that are not yet valid by this host's clock. The cluster's root has signed them, so one of the
//! two clocks is wrong, which must not lock anyone out. The revocation list rejects removed members instead.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, Error};

use crate::identity::validity_period;

/// Wraps a server verifier to tolerate a local clock that is behind.
#[derive(Debug)]
pub(crate) struct SkewTolerantVerifier(pub Arc<WebPkiServerVerifier>);

/// Runs `check`. If a certificate is not valid yet, retries with the first time at which the whole chain is valid.
pub(crate) fn verify_with_skew<T>(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
    check: impl Fn(UnixTime) -> Result<T, Error>,
) -> Result<T, Error> {
    let is_not_valid_yet = |error: &Error| {
        use CertificateError::{NotValidYet, NotValidYetContext};
        matches!(error, Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. }))
    };
    match check(now) {
        Err(error) if is_not_valid_yet(&error) => {
            let chain = intermediates.iter().map(validity_period).chain([validity_period(leaf)]);
            let valid_from = chain.flatten().map(|(from, _)| from).max();
            let valid_from = valid_from.and_then(|from| from.duration_since(UNIX_EPOCH).ok()).ok_or(error)?;
            check(UnixTime::since_unix_epoch(valid_from))
        }
        verified => verified,
    }
}

impl ServerCertVerifier for SkewTolerantVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_with_skew(leaf, intermediates, now, |now| {
            self.0.verify_server_cert(leaf, intermediates, name, ocsp, now)
        })
    }

    verify_signatures!();
}
