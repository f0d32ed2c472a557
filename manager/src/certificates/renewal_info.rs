//! Asks the CA when to renew a certificate (ACME Renewal Information, RFC 9773).
//!
//! The chosen renewal time is replicated when it changes.

use std::sync::Arc;
use std::time::Duration;

use instant_acme::{CertificateIdentifier, Error};
use serde::Deserialize;
use swarm_errors::chain;
use swarm_manager_core::background::WorkResult;
use swarm_model::{CertificateSource, HostCertificate, IssuedCertificate, Timestamp};
use swarm_pki::host_certificate::authority_and_serial;
use tracing::warn;

use super::records::CertificateRecords;
use super::transport::{get_json, https_client};

const MAX_RETRY_AFTER: Duration = Duration::from_hours(24);
/// The interval if the CA sends no `Retry-After` header, or offers no renewal information.
const DEFAULT_POLL_INTERVAL: Duration = Duration::from_hours(6);

pub async fn poll(records: &CertificateRecords, record: &HostCertificate) -> WorkResult {
    let cluster = records.cluster().await;
    let fetched = match &record.issued {
        Some(issued) => fetch_window(issued, cluster.issuers.acme.roots.as_deref()).await.map(Some),
        None => Ok(None),
    };
    let fetched = fetched.unwrap_or_else(|error| {
warn!(host = %record.host, error = %chain(&error), "cannot fetch a certificate's renewal information"); None });
    let time = fetched.and_then(|(window, _)| record.renewal_time_in(window?, rand::random()));
    if time.is_some()
        && time != record.suggested_renewal
        && let Some(current) = records.current(&record.host).await
    {
        records.store(HostCertificate { suggested_renewal: time, ..Arc::unwrap_or_clone(current) }).await;
    }
    WorkResult::RenewalPolled {
        retry_after: fetched.map(|(_, wait)| wait),
        is_due: time.is_some_and(|it| it <= records.now()),
    }
}

pub(super) fn certificate_id(issued: &IssuedCertificate) -> Option<CertificateIdentifier<'static>> {
    let (authority, serial) = authority_and_serial(&issued.chain)?;
    Some(CertificateIdentifier::new(authority.into(), serial.into()))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    renewal_info: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RenewalInfo {
    suggested_window: Window,
}

#[derive(Deserialize)]
struct Window {
    start: String,
    end: String,
}

/// Returns the suggested window, if the CA has one, and the time until the next poll. The ACME library's function is
/// not used, because it needs an account and fails without a `Retry-After` header.
async fn fetch_window(
    issued: &IssuedCertificate,
    roots: Option<&str>,
) -> Result<(Option<(Timestamp, Timestamp)>, Duration), Error> {
    let (CertificateSource::Acme { directory }, Some(id)) = (&issued.source, certificate_id(issued)) else {
        return Ok((None, DEFAULT_POLL_INTERVAL));
    };
    let client = https_client(roots)?;
    let (Directory { renewal_info: Some(url) }, _) = get_json::<Directory>(&client, directory).await? else {
        return Ok((None, DEFAULT_POLL_INTERVAL));
    };
    let (info, headers) =
        get_json::<RenewalInfo>(&client, &format!("{}/{id}", url.trim_end_matches('/'))).await?;
    let parse = |text: &str| {
        let time: jiff::Timestamp =
            text.parse().map_err(|_| Error::Str("a valid time in the suggested window"))?;
        Ok::<_, Error>(Timestamp::from_micros(u64::try_from(time.as_microsecond()).unwrap_or(0)))
    };
    let window = (parse(&info.suggested_window.start)?, parse(&info.suggested_window.end)?);
    Ok((Some(window), swarm_image::retry_after(&headers, MAX_RETRY_AFTER).unwrap_or(DEFAULT_POLL_INTERVAL)))
}
