//! Hosts whose certificate is missing, is not valid now, cannot be renewed or is about to expire.

use std::time::Duration;

use swarm_model::{CertificateSource, HostCertificate, Timestamp};

use super::view::{Problem, Remedy, Subject};
use crate::views::{LeaderView, wording};

/// A certificate from a secret is reported this long before it expires, or in the last third of a shorter lifetime.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_hours(14 * 24);
const NO_DNS_PROVIDER: &str = "a wildcard needs a DNS provider; run `swarmctl cluster update --acme-dns PROVIDER --acme-dns-credentials FILE`";
pub(crate) const FOREIGN_SECRET_FAILURE: &str =
    "the stack that owns the host must supply a valid certificate";

pub(super) fn certificate_problems<'a>(
    view: &'a LeaderView<'_>,
    now: Timestamp,
) -> impl Iterator<Item = Problem> + 'a {
    // A wildcard's problem is reported once, not for each host that it covers. A covered host's own certificate
    // matters once it has expired, because the proxies still prefer it.
    let hosts = view.store.routed_hosts().filter(move |host| {
        let own = view.store.whole().certificate(host).and_then(|record| record.issued.as_ref());
        view.store.whole().covering_wildcard(host).is_none() || own.is_some_and(|it| now >= it.valid_until)
    });
    hosts.filter_map(move |host| certificate_problem(view, host, now))
}

fn certificate_problem(view: &LeaderView<'_>, host: &str, now: Timestamp) -> Option<Problem> {
    let (source, service) =
        (view.store.whole().certificate_source(host)?, view.store.services_of_host(host).next()?);
    let empty = HostCertificate::default();
    let record = view.store.whole().certificate(host).map_or(&empty, |record| &**record);
    let failure = record.failure.as_ref().filter(|failure| failure.source == source);
    let is_manual = matches!(source, CertificateSource::Secret { .. });
    let lacks_provider = !is_manual && view.store.cluster()?.issuers.acme.lacks_dns_provider(host);
    let served = record.issued.as_ref().or_else(|| view.store.whole().wildcard_certificate(host, now));
    let (is_warning, state, effect) = match served {
        None if failure.is_none() => (false, "certificate pending", "does not work yet".to_owned()),
        None => (false, "no certificate", "does not work".to_owned()),
        Some(issued) if now >= issued.valid_until => {
            let age = wording::duration_in_words(now.since(issued.valid_until), wording::Precision::Rounded);
            (false, "certificate expired", format!("has a certificate that expired {age} ago"))
        }
        Some(issued) if now < issued.valid_from => {
            let wait = wording::duration_in_words(issued.valid_from.since(now), wording::Precision::Rounded);
            (false, "certificate not valid yet", format!("has a certificate that becomes valid in {wait}"))
        }
        Some(issued) => {
            let is_expiring =
                is_manual && now >= issued.renew_at().max(issued.valid_until - EXPIRY_WARNING_PERIOD);
            let state = (failure.is_some() || lacks_provider)
                .then_some("certificate not renewed")
                .or(is_expiring.then_some("certificate expiring"))?;
            (
                true,
                state,
                format!(
                    "has a certificate that expires in {}",
                    wording::duration_in_words(issued.valid_until.since(now), wording::Precision::Rounded)
                ),
            )
        }
    };
    let (cause, command) = match (&source, failure) {
        (CertificateSource::Secret { name, .. }, _) if view.store.hides_secret(name) => {
            (FOREIGN_SECRET_FAILURE.to_owned(), None)
        }
        (CertificateSource::Secret { name, .. }, failure) => {
            let advice = || format!("put a valid certificate and its key in secret {name}");
            (failure.map_or_else(advice, |it| it.reason.clone()), None)
        }
        _ if lacks_provider => (NO_DNS_PROVIDER.to_owned(), None),
        (_, Some(failure)) => {
            let pause = wording::duration_in_words(failure.retry_at.since(now), wording::Precision::Rounded);
            (
                format!("{}; the next attempt is in {pause}", failure.reason),
                Some(format!("swarmctl route renew {}", host.replace('*', "\\*"))),
            )
        }
        (_, None) => (format!("the leader is obtaining a certificate from {source}"), None),
    };
    Some(Problem {
        is_warning,
        remedies: command.into_iter().map(Remedy::on_any_host).collect(),
        ..Problem::new(
            format!("certificate {host}"),
            Subject::service(service.id, &service.spec.name),
            state,
            now,
            format!("https://{host} {effect}: {cause}"),
        )
    })
}
