//! Obtains the certificates that the core orders. Each attempt stores its progress, so a new leader continues from it.

mod account;
mod acme;
mod cdn;
mod dns;
mod error;
mod explain;
mod issue;
mod order;
pub(crate) mod records;
pub(crate) mod renewal_info;
pub mod settings;
mod transport;

pub(crate) use dns::addresses::update_addresses;

use std::sync::Arc;

use swarm_manager_core::api::{CertificateView, RecordCertificate};
use swarm_model::CertificateSource;

use records::CertificateRecords;

pub async fn run_attempt(records: &CertificateRecords, view: CertificateView) {
    let record = Arc::unwrap_or_clone(view.record);
    // Only an ACME attempt continues a stored order.
    if !matches!(view.source, Some(CertificateSource::Acme { .. }))
        && let Some(txt_record) = record.order.as_ref().and_then(|order| order.txt_record.as_ref())
    {
        dns::clean_up(&records.cluster().await.issuers.acme, txt_record).await;
    }
    match view.source {
        None => records.store_change(RecordCertificate::Remove(record.host)).await,
        Some(CertificateSource::Local) => issue::issue_from_local_ca(records, record).await,
        Some(CertificateSource::Secret { name, version }) => {
            issue::load_from_secret(records, record, name, version).await
        }
        Some(CertificateSource::Acme { directory }) => {
            acme::obtain_certificate(records, record, directory).await
        }
    }
}
