//! Access to the replicated state for certificate orders. Each call retries until it succeeds or leadership is lost.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{GetSecrets, ListCertificates, RecordCertificate};
use swarm_model::{CertificateSource, Cluster, HostCertificate, IssuedCertificate, Principal, Timestamp};
use tokio::sync::Mutex;
use tokio::time::sleep;
use tracing::{info, warn};

use super::explain;
use crate::engine::Engine;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub struct CertificateRecords {
    pub engine: Engine,
    /// This lock is held while the ACME account is created or discarded, so that concurrent attempts share one account.
    pub account_lock: Mutex<()>,
    pub local_ca_lock: Mutex<()>,
}

impl CertificateRecords {
    pub fn new(engine: Engine) -> Self {
        Self { engine, account_lock: Mutex::new(()), local_ca_lock: Mutex::new(()) }
    }

    pub fn now(&self) -> Timestamp {
        self.engine.clock().now()
    }

    pub async fn cluster(&self) -> Arc<Cluster> {
        loop {
            if let Ok(cluster) = self.engine.query(GetSecrets).await {
                return cluster;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the host's stored record, which `route renew` can change during an attempt.
    pub async fn current(&self, host: &str) -> Option<Arc<HostCertificate>> {
        loop {
            if let Ok(views) = self.engine.query(ListCertificates).await {
                return views.into_iter().map(|view| view.record).find(|record| record.host == host);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    pub async fn store_change(&self, change: RecordCertificate) {
        while let Err(error) = self.engine.command(Principal::Manager, change.clone()).await {
            warn!(%error, "cannot store the state of a route's certificate; retrying");
            sleep(RETRY_INTERVAL).await;
        }
    }

    pub async fn store(&self, record: HostCertificate) {
        self.store_change(RecordCertificate::Put(Box::new(record))).await;
    }

    pub async fn store_issued(&self, record: HostCertificate, issued: IssuedCertificate) {
        info!(host = %record.host, issuer = %issued.source, "obtained a certificate");
        self.store(with_issued(record, issued, self.now())).await;
    }

    /// Stores a failure in the record, and keeps the record's certificate and order.
    pub async fn store_failure(&self, mut record: HostCertificate, source: CertificateSource, reason: &str) {
        let reason = log_failure(&record.host, &source, reason);
        record.record_failure(source, reason, self.now());
        self.store(record).await;
    }
}

/// Logs a failure, and returns its reason in the form to store.
pub(super) fn log_failure(host: &str, source: &CertificateSource, reason: &str) -> String {
    let reason = explain::printable(reason, explain::MAX_REASON_CHARS);
    warn!(%host, issuer = %source, %reason, "cannot obtain a certificate");
    reason
}

fn with_issued(record: HostCertificate, issued: IssuedCertificate, now: Timestamp) -> HostCertificate {
    let source = issued.source.clone();
    let HostCertificate { host, failure, .. } = record;
    let mut record = HostCertificate { host, issued: Some(issued), ..HostCertificate::default() };
    // Record a failure if the new certificate is already due, so that backoff prevents an endless order loop.
    if record.is_due(&source, now) {
        record.failure = failure;
        let reason =
            "the new certificate is already due for renewal; check the clocks of the leader and the CA";
        // The certificate's remaining time must not shorten this backoff, because every retry issues a certificate.
        let issued = record.issued.take();
        record.record_failure(source, reason.to_owned(), now);
        record.issued = issued;
    }
    record
}

#[cfg(test)]
mod tests {
    use swarm_model::Secret;

    use super::*;

    #[test]
    fn a_new_certificate_is_never_due_at_once() {
        let minute = |number| Timestamp::ZERO + Duration::from_mins(number);
        let (source, key) = (CertificateSource::Local, Secret::new(String::new()));
        let issued = IssuedCertificate {
            source: source.clone(),
            chain: String::new(),
            key,
            valid_from: minute(0),
            valid_until: minute(90),
        };
        let mut old = HostCertificate::default();
        old.record_failure(source.clone(), String::new(), minute(0));
        old.is_requested = true;
        for (now, failures) in [(minute(1), None), (minute(70), Some(2))] {
            let record = with_issued(old.clone(), issued.clone(), now);
            assert!(record.issued.is_some() && !record.is_due(&source, now));
            assert_eq!(record.failure.map(|failure| failure.count), failures);
        }
    }
}
