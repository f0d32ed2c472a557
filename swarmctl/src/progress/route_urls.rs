//! The URLs that a deployment prints. A URL is marked as not working if clients would reject its certificate.

mod proxy_nodes;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use swarm_model::{Route, RouteTls};
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::failure::{Failure, Result};
pub use proxy_nodes::ProxyNodes;

/// How long to wait for a certificate from a secret or the cluster's CA. ACME orders are not awaited.
const CERTIFICATE_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why clients would reject a host's certificate.
#[derive(Debug, PartialEq, Eq)]
struct CertificateDefect {
    state: &'static str,
    is_pending: bool,
    /// The certificate comes from a secret, so the managers cannot fix the defect.
    is_from_secret: bool,
}

#[derive(Debug, Default)]
pub struct RouteUrls {
    /// The hosts with an unusable certificate.
    defects: BTreeMap<String, CertificateDefect>,
    proxy: ProxyNodes,
}

impl RouteUrls {
    /// Checks the services' routes. Warns about each certificate defect, failed renewal, and node that another service
    /// keeps from serving routes. Fails if no node serves them.
    pub async fn check(client: &Client, services: &[v1::Service]) -> Result<Self> {
        let routes: Vec<Route> = services.iter().flat_map(crate::cli::routes::from_service).collect();
        if routes.is_empty() {
            return Ok(Self::default());
        }
        let proxy = ProxyNodes::fetch(client).await?;
        proxy.check()?;
        if routes.iter().all(|route| route.tls == RouteTls::Off) {
            return Ok(Self { proxy, ..Self::default() });
        }
        let certificates = fetch_certificates(client, services).await?;
        let now_micros = u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0);
        let mut defects = BTreeMap::new();
        for (host, (route, certificate)) in certificates {
            let Some(state) = find_defect(&certificate, now_micros) else {
                if !certificate.failure.is_empty() {
                    eprintln!(
                        "warning: https://{host} keeps its previous certificate: {}",
                        certificate.failure
                    );
                }
                continue;
            };
            let is_from_secret = matches!(route.tls, RouteTls::Secret(_));
            let cause = if certificate.failure.is_empty() {
                "check it with: swarmctl route ls"
            } else {
                &certificate.failure
            };
            eprintln!("warning: https://{host} does not work ({state}): {cause}");
            defects.insert(
                host,
                CertificateDefect { state, is_pending: is_pending(&certificate), is_from_secret },
            );
        }
        Ok(Self { defects, proxy })
    }

    /// The route's URL, with a note if it does not work.
    pub fn describe(&self, route: &Route) -> String {
        let url = self.proxy.options.url_of(route);
        match self.defects.get(&route.host).filter(|_| route.tls != RouteTls::Off) {
            Some(defect) => format!("{url}   (not working: {})", defect.state),
            None => url,
        }
    }

    /// Fails if a certificate from a secret is unusable. The managers retry automatic certificates themselves.
    pub fn require_supplied_certificates(&self, stack: &str) -> Result<()> {
        let is_final = |defect: &CertificateDefect| defect.is_from_secret && !defect.is_pending;
        let Some((host, defect)) = self.defects.iter().find(|(_, defect)| is_final(defect)) else {
            return Ok(());
        };
        let failure =
            Failure::failed(format!("{stack} is deployed, but clients cannot connect to https://{host}"));
        Err(failure.cause(defect.state).hint("swarmctl status"))
    }
}

/// Returns the routes' certificates by host. Waits briefly while the leader reads a secret or issues a first
/// certificate from the local CA.
async fn fetch_certificates(
    client: &Client,
    services: &[v1::Service],
) -> Result<BTreeMap<String, (Route, v1::RouteCertificate)>> {
    let deadline = Instant::now() + CERTIFICATE_WAIT_TIMEOUT;
    let mut client = client.clone();
    loop {
        let routes = client.snapshot().list_routes().await?.routes.into_iter();
        client = client.live();
        let matching = routes.filter(|listed| services.iter().any(|service| service.id == listed.service_id));
        let matching =
            matching.filter_map(|listed| Some((Route::try_from(listed.route?).ok()?, listed.certificate?)));
        let matching: BTreeMap<_, _> =
            matching.map(|(route, it)| (route.host.clone(), (route, it))).collect();
        let is_awaited = |(route, it): &(Route, v1::RouteCertificate)| {
            let is_local = it.issuer == swarm_model::CertificateSource::Local.to_string();
            it.is_pending && (matches!(route.tls, RouteTls::Secret(_)) || is_local && it.valid_until == 0)
        };
        if !matching.values().any(is_awaited) || Instant::now() >= deadline {
            return Ok(matching);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn find_defect(certificate: &v1::RouteCertificate, now_micros: u64) -> Option<&'static str> {
    match certificate.valid_until {
        _ if is_pending(certificate) => Some("certificate pending"),
        0 => Some("no usable certificate"),
        until if until <= now_micros => Some("certificate expired"),
        _ => (certificate.valid_from > now_micros).then_some("certificate not valid yet"),
    }
}

/// Whether the host's first certificate has neither arrived nor failed.
fn is_pending(certificate: &v1::RouteCertificate) -> bool {
    certificate.valid_until == 0 && certificate.failure.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_certificate_that_is_valid_now_has_no_defect() {
        for (valid_from, valid_until, failure, expected) in [
            (1, 11, "", None),
            (1, 11, "the renewal failed", None),
            (0, 0, "", Some("certificate pending")),
            (0, 0, "no private key", Some("no usable certificate")),
            (1, 10, "", Some("certificate expired")),
            (11, 12, "", Some("certificate not valid yet")),
        ] {
            let failure = failure.to_owned();
            let certificate = v1::RouteCertificate { valid_from, valid_until, failure, ..Default::default() };
            assert_eq!(find_defect(&certificate, 10), expected);
        }
    }
}
