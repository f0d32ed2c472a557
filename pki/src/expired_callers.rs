//! Reports the nodes whose certificates a listener rejects as expired. The handshake ends before the caller has proven its key, so
//! a report is only a hint for the operator.

use std::fmt;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DistinguishedName, Error};
use swarm_model::NodeId;

use crate::clock_skew::verify_with_skew;
use crate::identity::{NodeIdentity, validity_period};

/// Wraps a verifier to tolerate a local clock that is behind, and calls `report` for each node rejected as expired.
pub(crate) struct ExpiryReporter {
    pub verifier: Arc<dyn ClientCertVerifier>,
    pub report: Box<dyn Fn(NodeId) + Send + Sync>,
}

impl ExpiryReporter {
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        verify_with_skew(leaf, intermediates, now, |now| {
            self.verifier.verify_client_cert(leaf, intermediates, now)
        })
    }

    /// Returns the node's ID if expiry is the certificate's only fault: it verifies at its last valid second.
    fn expired_node(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Option<NodeId> {
        let end = UnixTime::since_unix_epoch(validity_period(leaf).ok()?.1.duration_since(UNIX_EPOCH).ok()?);
        let was_valid = end < now && self.verify(leaf, intermediates, end).is_ok();
        Some(NodeIdentity::from_certificate(leaf).ok().filter(|_| was_valid)?.node)
    }
}

impl fmt::Debug for ExpiryReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.verifier.fmt(f)
    }
}

impl ClientCertVerifier for ExpiryReporter {
    fn offer_client_auth(&self) -> bool {
        self.verifier.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.verifier.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, intermediates, now).inspect_err(|_| {
            if let Some(node) = self.expired_node(leaf, intermediates, now) {
                (self.report)(node);
            }
        })
    }

    verify_signatures!();
}
