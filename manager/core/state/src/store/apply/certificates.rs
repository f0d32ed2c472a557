//! Actions on the certificates of routes.

use std::sync::Arc;

use swarm_model::{AcmeSettings, HostCertificate, Secret};

use super::{EntryStamp, Result, StoreChange};
use crate::store::Store;

impl Store {
    /// Sets the ACME settings and retries the hosts that failed, because the new settings may fix them.
    pub(super) fn set_acme(&mut self, stamp: EntryStamp, settings: AcmeSettings) -> Result {
        let failed: Vec<_> =
            self.certificates().filter(|it| it.failure.is_some()).map(|it| it.host.clone()).collect();
        for host in failed {
            self.request_certificate(host);
        }
        self.update_cluster(stamp, |cluster| {
            if !cluster.issuers.acme.keeps_account(&settings) {
                cluster.issuers.account = None;
            }
            cluster.issuers.acme = settings;
        })
    }

    pub(super) fn record_acme_account(
        &mut self,
        stamp: EntryStamp,
        settings: &AcmeSettings,
        account: Option<Secret>,
    ) -> Result {
        self.update_cluster(stamp, |cluster| {
            if settings.keeps_account(&cluster.issuers.acme) {
                cluster.issuers.account = account;
            }
        })
    }

    pub(super) fn put_certificate(&mut self, record: HostCertificate) -> StoreChange {
        let host = record.host.clone();
        self.tables.certificates.put(Arc::new(record));
        StoreChange::Certificate(host)
    }

    pub(super) fn request_certificate(&mut self, host: String) -> StoreChange {
        let record = self.certificate(&host).map(|record| HostCertificate::clone(record)).unwrap_or_default();
        self.put_certificate(HostCertificate { host, is_requested: true, ..record })
    }
}
