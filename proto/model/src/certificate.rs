//! The TLS certificates of routes: their sources, and when the leader must obtain a new one.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Secret, Timestamp};

/// No public CA issues certificates under these top-level domains. They are reserved (RFC 2606, 6762, 8375 and 9476),
/// or are not in the root zone and are common on private networks.
const PRIVATE_DOMAINS: &str = "localhost test example invalid local internal arpa alt lan home corp mail intranet \
    intra private priv localdomain localnet domain loc lcl lab homelab wlan dmz vpn docker svc consul";
/// The first retry delay. It doubles, so the first hour has at most five failures, Let's Encrypt's limit.
const INITIAL_RETRY_DELAY: Duration = Duration::from_mins(2);
/// Let's Encrypt pauses a host after 1,152 consecutive failures, which takes three years at one retry a day.
const MAX_RETRY_DELAY: Duration = Duration::from_hours(24);
/// The delay after a failure that does not count against the CA's rate limits.
const UNCOUNTED_RETRY_DELAY: Duration = Duration::from_mins(1);
/// The shortest delay that Let's Encrypt's limit of five failures per hour allows indefinitely.
const SUSTAINED_RETRY_DELAY: Duration = Duration::from_mins(12);
/// After this many consecutive failures, chance is no longer a likely cause.
const MAX_SUSTAINED_RETRIES: u32 = 24;
const MIN_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Hosts wait for their wildcard during this many failures, because their own orders can use up the CA's weekly limit.
const TOLERATED_WILDCARD_FAILURES: u32 = 3;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issuers {
    pub acme: AcmeSettings,
    /// The account at the CA that `acme` selects, as the ACME client serializes it.
    pub account: Option<Secret>,
    /// The local CA's certificate and key, as PEM. Created on first use.
    pub local_ca: Option<(String, Secret)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeSettings {
    /// The ACME directory's URL, or [`AcmeSettings::LOCAL_CA_DIRECTORY`]. `None` selects Let's Encrypt.
    pub directory: Option<String>,
    pub email: Option<String>,
    /// The root certificates (PEM) that verify the ACME server, instead of the system's roots.
    pub roots: Option<String>,
    /// The key ID and the base64url MAC key that bind a new account to a customer of the CA (RFC 8555, 7.3.4).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_account: Option<(String, Secret)>,
    /// The name of the DNS provider for DNS-01 challenges, and its credentials as `KEY=VALUE` lines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<(String, Secret)>,
}

impl AcmeSettings {
    /// The value of `directory` that makes the local CA issue all certificates.
    pub const LOCAL_CA_DIRECTORY: &str = "local";
    pub const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

    pub fn certificate_source(&self, host: &str) -> CertificateSource {
        let is_under = |domain: &str| host.rsplit('.').next() == Some(domain);
        let is_single_label = !host.trim_start_matches("*.").contains('.');
        let is_private = is_single_label || PRIVATE_DOMAINS.split(' ').any(is_under);
        match self.directory.as_deref() {
            Some(Self::LOCAL_CA_DIRECTORY) => CertificateSource::Local,
            _ if is_under("localhost") => CertificateSource::Local,
            None if is_private => CertificateSource::Local,
            directory => {
                CertificateSource::Acme { directory: directory.unwrap_or(Self::LETS_ENCRYPT).to_owned() }
            }
        }
    }

    /// Whether `host` is a wildcard whose CA needs DNS-01, while no DNS provider is set.
    pub fn lacks_dns_provider(&self, host: &str) -> bool {
        host.starts_with("*.")
            && self.dns.is_none()
            && self.certificate_source(host) != CertificateSource::Local
    }

    /// Whether an account that was created with these settings remains in use with `new`.
    ///
    /// A bound account is kept whenever possible, because some CAs accept each binding key only once. Without the
    /// fields of state format 14, the result must be `self == new`, which is the rule of older managers.
    pub fn keeps_account(&self, new: &Self) -> bool {
        self.directory == new.directory
            && match (&self.external_account, &new.external_account) {
                (Some((old_id, _)), Some((new_id, _))) => old_id == new_id,
                (Some(_), None) => true,
                (None, Some(_)) => false,
                (None, None) => self.email == new.email && self.roots == new.roots,
            }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertificateSource {
    Acme {
        directory: String,
    },
    /// The cluster's local CA, which clients must be configured to trust.
    Local,
    /// An operator's secret holds the certificate. `version` is the log index of the secret's last change.
    Secret {
        name: String,
        version: u64,
    },
}

impl fmt::Display for CertificateSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Acme { directory } if directory == AcmeSettings::LETS_ENCRYPT => {
                f.write_str("Let's Encrypt")
            }
            Self::Acme { directory } => f.write_str(directory.split('/').nth(2).unwrap_or(directory)),
            Self::Local => f.write_str("local CA"),
            Self::Secret { name, .. } => write!(f, "secret {name}"),
        }
    }
}

/// A certificate is kept after its host's routes are removed, so that a redeployment can reuse it until it expires.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostCertificate {
    pub host: String,
    pub issued: Option<IssuedCertificate>,
    /// The ACME order in progress. A new leader resumes it.
    pub order: Option<AcmeOrder>,
    pub failure: Option<CertificateFailure>,
    /// Whether an operator requested a new certificate immediately.
    pub is_requested: bool,
    /// The time to renew `issued`, chosen from the window that its CA suggests (RFC 9773).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suggested_renewal: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedCertificate {
    pub source: CertificateSource,
    /// The certificate chain as PEM, leaf first.
    pub chain: String,
    pub key: Secret,
    pub valid_from: Timestamp,
    pub valid_until: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeOrder {
    /// The URL of the account that owns the order.
    pub account: String,
    pub url: String,
    /// The certificate's private key, as PEM. It is stored before the order is finalized.
    pub key: Secret,
    /// The response to the order's pending HTTP-01 challenge. See [`crate::HostKeys::challenge`].
    pub challenge: Option<String>,
    /// The name and value of the TXT record for the order's DNS-01 challenge. They are stored before the record is
    /// created, so that any leader can delete the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub txt_record: Option<(String, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateFailure {
    pub source: CertificateSource,
    /// The cause and its fix, for the operator.
    pub reason: String,
    /// Consecutive failures that count against the CA's rate limits.
    pub count: u32,
    pub retry_at: Timestamp,
}

impl IssuedCertificate {
    /// Returns the time at which two thirds of the lifetime have passed.
    pub fn renew_at(&self) -> Timestamp {
        self.valid_until - self.valid_until.since(self.valid_from) / 3
    }

    /// Returns the time at which nine tenths of the lifetime have passed. Nothing postpones a renewal beyond it.
    pub fn urgent_at(&self) -> Timestamp {
        self.valid_until - self.valid_until.since(self.valid_from) / 10
    }
}

impl HostCertificate {
    /// Whether the leader must obtain a certificate from `source` now.
    pub fn is_due(&self, source: &CertificateSource, now: Timestamp) -> bool {
        let is_renewable = !matches!(source, CertificateSource::Secret { .. });
        let is_current = |it: &IssuedCertificate| {
            let renew_at = self.suggested_renewal.unwrap_or_else(|| it.renew_at());
            it.source == *source && !(is_renewable && now >= renew_at)
        };
        match self.failure.as_ref().filter(|failure| failure.source == *source) {
            _ if self.is_requested => true,
            Some(failure) => is_renewable && now >= failure.retry_at,
            None => self.order.is_some() || !self.issued.as_ref().is_some_and(is_current),
        }
    }

    /// Records a failed attempt and doubles the time until the next one.
    pub fn record_failure(&mut self, source: CertificateSource, reason: String, now: Timestamp) {
        let before = self.failure_count(&source);
        let delay = crate::backoff(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY, before);
        let retry_at = self.retry_time(delay, now);
        self.failure = Some(CertificateFailure { source, reason, count: before.saturating_add(1), retry_at });
        self.is_requested = false;
    }

    /// Records a failure that does not count against the CA's rate limits, e.g. because the CA is unreachable.
    pub fn record_uncounted_failure(&mut self, source: CertificateSource, reason: String, now: Timestamp) {
        let (count, retry_at) = (self.failure_count(&source), self.retry_time(UNCOUNTED_RETRY_DELAY, now));
        self.failure = Some(CertificateFailure { source, reason, count, retry_at });
        self.is_requested = false;
    }

    /// Postpones the retry of the recorded failure as the CA's `Retry-After` header asks.
    pub fn postpone_retry(&mut self, wait: Duration, now: Timestamp) {
        let ends_before_expiry =
            self.issued.as_ref().is_none_or(|it| now + wait < it.valid_until || now >= it.valid_until);
        let time = if ends_before_expiry { now + wait } else { self.retry_time(wait, now) };
        if let Some(failure) = &mut self.failure {
            failure.retry_at = failure.retry_at.max(time);
            // The hosts under a wildcard must not wait through several long delays.
            if self.host.starts_with("*.") && failure.count > 0 && wait > SUSTAINED_RETRY_DELAY {
                failure.count = failure.count.max(TOLERATED_WILDCARD_FAILURES + 1);
            }
        }
    }

    /// Limits the backoff of a recorded failure that depends on chance, e.g. on the address that the CA picked.
    pub fn hasten_retry(&mut self, now: Timestamp) {
        if let Some(failure) = self.failure.as_mut().filter(|it| it.count <= MAX_SUSTAINED_RETRIES) {
            failure.retry_at = failure.retry_at.min(now + SUSTAINED_RETRY_DELAY);
        }
    }

    /// Whether the next order should use HTTP-01 although DNS-01 is available. The challenges alternate after failures.
    /// An operator's request uses DNS-01, because it may follow a fix of the credentials.
    pub fn prefers_http_challenge(&self, source: &CertificateSource) -> bool {
        !self.host.starts_with("*.") && !self.is_requested && self.failure_count(source) % 2 == 1
    }

    fn failure_count(&self, source: &CertificateSource) -> u32 {
        self.failure.as_ref().filter(|it| it.source == *source).map_or(0, |it| it.count)
    }

    /// Limits `delay` to half of the certificate's remaining time. After the expiry, the backoff starts again.
    fn retry_time(&self, delay: Duration, now: Timestamp) -> Timestamp {
        let limit = match &self.issued {
            None => delay,
            Some(it) if now < it.valid_until => (it.valid_until.since(now) / 2).max(MIN_RETRY_DELAY),
            Some(it) => now.since(it.valid_until).max(SUSTAINED_RETRY_DELAY),
        };
        now + delay.min(limit)
    }

    /// Returns the renewal time for the CA's suggested window. `random` spreads renewals over the window. The stored
    /// time is returned while it fits the window, so that an unchanged window causes no write.
    pub fn renewal_time_in(&self, (start, end): (Timestamp, Timestamp), random: u64) -> Option<Timestamp> {
        let latest = self.issued.as_ref().filter(|_| start < end)?.urgent_at();
        let (start, end) = (start.min(latest), end.min(latest));
        let offset = random.checked_rem(end.as_micros() - start.as_micros()).unwrap_or(0);
        let stored = self.suggested_renewal.filter(|time| (start..=end).contains(time));
        Some(stored.unwrap_or(start + Duration::from_micros(offset)))
    }

    /// Whether the hosts under this wildcard can rely on its certificate. They cannot after repeated failures of the
    /// first order, or of a renewal shortly before the expiry.
    pub fn is_dependable(&self) -> bool {
        let has_time = |failure: &CertificateFailure| {
            self.issued
                .as_ref()
                .is_some_and(|it| it.source == failure.source && failure.retry_at < it.urgent_at())
        };
        // An outage of the CA is not counted, and the orders of single hosts would fail too.
        self.is_requested
            || self.failure.as_ref().is_none_or(|it| it.count <= TOLERATED_WILDCARD_FAILURES || has_time(it))
    }

    /// Returns the certificate if it is valid now, and comes from the `wanted` source or from a secret.
    pub fn usable_certificate(
        &self,
        wanted: &CertificateSource,
        now: Timestamp,
    ) -> Option<&IssuedCertificate> {
        let issued = self.issued.as_ref().filter(|it| (it.valid_from..it.valid_until).contains(&now))?;
        (issued.source == *wanted || matches!(issued.source, CertificateSource::Secret { .. }))
            .then_some(issued)
    }

    /// Whether this record, which is no longer renewed, must give way to the certificate of its wildcard. The proxies
    /// prefer a host's own certificate even after it has expired. `wanted` is the source that the wildcard must have.
    pub fn is_superseded_by(&self, wildcard: &Self, wanted: &CertificateSource, now: Timestamp) -> bool {
        let Some(wildcard) = wildcard.usable_certificate(wanted, now).filter(|it| it.source == *wanted)
        else {
            return false;
        };
        let is_automatic = !matches!(wanted, CertificateSource::Secret { .. });
        let is_outdated =
            |own: &IssuedCertificate| now >= own.renew_at() || is_automatic && own.source != *wanted;
        self.issued.as_ref().is_none_or(is_outdated) || self.is_requested && now < wildcard.urgent_at()
    }

    /// Returns the wildcard that matches `host`, or `None` if `host` is a wildcard or has one label.
    pub fn wildcard_of(host: &str) -> Option<String> {
        host.split_once('.').filter(|(label, _)| *label != "*").map(|(_, parent)| format!("*.{parent}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(number: u32) -> Timestamp {
        Timestamp::ZERO + Duration::from_hours(24) * number
    }

    #[test]
    fn private_names_never_reach_lets_encrypt() {
        let source = |directory: Option<&str>, host| {
            AcmeSettings { directory: directory.map(str::to_owned), ..AcmeSettings::default() }
                .certificate_source(host)
                .to_string()
        };
        for host in [
            "localhost",
            "app.localhost",
            "shop.test",
            "nas",
            "db.home.arpa",
            "*.nas",
            "a.lan",
            "*.b.home",
            "c.corp",
            "d.intra",
        ] {
            assert_eq!(source(None, host), "local CA", "{host}");
        }
        for host in ["shop.contest", "lan.example.com", "*.example.com", "shop.homes", "shop.email"] {
            assert_eq!(source(None, host), "Let's Encrypt", "{host}");
        }
        assert_eq!(source(Some("local"), "example.com"), "local CA");
        assert_eq!(source(Some("https://ca.internal:9000/acme"), "shop.test"), "ca.internal:9000");
    }

    #[test]
    fn renewal_starts_after_two_thirds_and_backs_off() {
        let source = AcmeSettings::default().certificate_source("example.com");
        let (chain, key) = (String::new(), Secret::new(String::new()));
        let (valid_from, valid_until) = (day(0), day(90));
        let issued = IssuedCertificate { source: source.clone(), chain, key, valid_from, valid_until };
        let mut record = HostCertificate { issued: Some(issued), ..HostCertificate::default() };
        assert!(!record.is_due(&source, day(59)));
        assert!(record.is_due(&CertificateSource::Local, day(59)));
        let mut attempts = Vec::new();
        for minute in 0..200 {
            let now = day(60) + Duration::from_mins(minute);
            if record.is_due(&source, now) {
                record.record_failure(source.clone(), String::new(), now);
                attempts.push(minute);
            }
        }
        assert_eq!(attempts, [0, 2, 6, 14, 30, 62, 126]);
    }

    fn valid_for(lifetime: Duration) -> HostCertificate {
        let (chain, key) = (String::new(), Secret::new(String::new()));
        let (source, valid_from, valid_until) = (CertificateSource::Local, day(0), day(0) + lifetime);
        let issued = Some(IssuedCertificate { source, chain, key, valid_from, valid_until });
        HostCertificate { issued, ..HostCertificate::default() }
    }

    #[test]
    fn no_kind_of_retry_outlasts_a_valid_certificate() {
        let kinds: [fn(&mut HostCertificate, Timestamp); 3] = [
            |it, now| it.record_failure(CertificateSource::Local, String::new(), now),
            |it, now| it.record_uncounted_failure(CertificateSource::Local, String::new(), now),
            |it, now| {
                it.record_failure(CertificateSource::Local, String::new(), now);
                it.postpone_retry(Duration::from_hours(48), now);
            },
        ];
        for (hours, fail) in [1, 24, 160, 90 * 24].into_iter().flat_map(|it| kinds.map(|kind| (it, kind))) {
            let mut record = valid_for(Duration::from_hours(hours));
            let issued = record.issued.clone().unwrap();
            let mut now = issued.renew_at();
            while now + MIN_RETRY_DELAY < issued.valid_until {
                fail(&mut record, now);
                let retry_at = record.failure.as_ref().unwrap().retry_at;
                assert!(now + MIN_RETRY_DELAY <= retry_at && retry_at < issued.valid_until, "{hours} h");
                now = retry_at;
            }
            record.record_failure(CertificateSource::Local, String::new(), issued.valid_until);
            assert!(record.failure.unwrap().retry_at <= issued.valid_until + SUSTAINED_RETRY_DELAY);
        }
    }

    #[test]
    fn only_counted_failures_raise_the_backoff_and_chance_limits_it_for_a_while() {
        let mut record = HostCertificate::default();
        for _ in 0..100 {
            record.record_uncounted_failure(CertificateSource::Local, String::new(), day(0));
        }
        let minutes = (0..=MAX_SUSTAINED_RETRIES).map(|_| {
            record.record_failure(CertificateSource::Local, String::new(), day(0));
            record.hasten_retry(day(0));
            record.failure.as_ref().unwrap().retry_at.since(day(0)).as_secs() / 60
        });
        let minutes: Vec<u64> = minutes.collect();
        assert_eq!((&minutes[..5], &minutes[23..]), (&[2, 4, 8, 12, 12][..], &[12, 24 * 60][..]));
    }

    #[test]
    fn the_renewal_time_is_in_the_window_stable_and_before_the_expiry() {
        for (window, expected) in [
            ((70, 72), Some((70, 72))),
            ((0, 1), Some((0, 1))),
            ((80, 200), Some((80, 81))),
            ((100, 200), Some((81, 81))),
            ((72, 72), None),
            ((72, 70), None),
        ] {
            let mut record = valid_for(Duration::from_hours(90 * 24));
            let window = (day(window.0), day(window.1));
            record.suggested_renewal = Some(day(50));
            record.suggested_renewal = record.renewal_time_in(window, u64::MAX);
            assert_eq!(record.suggested_renewal.is_some(), expected.is_some());
            assert_eq!(record.renewal_time_in(window, 7), record.suggested_renewal);
            let (first, last) = expected.unwrap_or((60, 60));
            assert!(record.is_due(&CertificateSource::Local, day(last)));
            assert!(first == 0 || !record.is_due(&CertificateSource::Local, day(first - 1)));
        }
    }

    #[test]
    fn an_account_is_replaced_only_if_necessary() {
        let settings = |words: &str| {
            let text = |word: &str| words.contains(word).then(|| word.to_owned());
            let pair = |word: &str| text(word).map(|it| (it, Secret::new(String::new())));
            let (external_account, dns) = (pair("eab1").or(pair("eab2")), pair("dns"));
            AcmeSettings {
                directory: text("url"),
                email: text("email"),
                roots: text("roots"),
                external_account,
                dns,
            }
        };
        for (old, new, is_kept) in [
            ("", "dns", true),
            ("dns email", "email", true),
            ("", "email", false),
            ("", "roots", false),
            ("", "url", false),
            ("", "eab1", false),
            ("eab1", "eab1 email roots dns", true),
            ("eab1", "", true),
            ("eab1", "eab2", false),
            ("eab1", "eab1 url", false),
        ] {
            assert_eq!(settings(old).keeps_account(&settings(new)), is_kept, "{old} to {new}");
        }
    }

    #[test]
    fn a_wildcard_replaces_other_certificates_only_while_it_works() {
        let (local, public) = (CertificateSource::Local, AcmeSettings::default().certificate_source("a.com"));
        let wildcard = valid_for(Duration::from_hours(90 * 24));
        for (own_days, is_requested, wanted, today, is_usable, is_superseded) in [
            (30, false, &local, 19, true, false),
            (30, false, &local, 20, true, true),
            (30, false, &local, 90, false, false),
            (30, false, &public, 20, false, false),
            (30, true, &local, 1, true, true),
            (30, true, &public, 1, false, false),
            (300, true, &local, 81, true, false),
        ] {
            let own = HostCertificate { is_requested, ..valid_for(Duration::from_hours(own_days * 24)) };
            assert_eq!(
                wildcard.usable_certificate(wanted, day(today)).is_some(),
                is_usable,
                "{wanted} {today}"
            );
            assert_eq!(
                own.is_superseded_by(&wildcard, wanted, day(today)),
                is_superseded,
                "{wanted} {today}"
            );
        }
        for (is_issued, failures, failed_on, wait_minutes, expected) in [
            (true, 4, 60, 0, true),
            (true, 3, 81, 0, true),
            (true, 4, 81, 0, false),
            (false, 3, 0, 0, true),
            (false, 4, 0, 0, false),
            (false, 1, 0, 5, true),
            (false, 1, 0, 60, false),
        ] {
            let (host, issued) = ("*.a.com".to_owned(), wildcard.issued.clone().filter(|_| is_issued));
            let mut record = HostCertificate { host, issued, ..HostCertificate::default() };
            for _ in 0..failures {
                record.record_failure(local.clone(), String::new(), day(failed_on));
            }
            record.postpone_retry(Duration::from_mins(wait_minutes), day(failed_on));
            assert_eq!(record.is_dependable(), expected, "{failures} {failed_on} {wait_minutes}");
        }
    }

    #[test]
    fn challenges_alternate_after_failures_except_for_wildcards_and_requests() {
        for (host, is_requested, expected) in [
            ("a.com", false, [false, true, false, true]),
            ("a.com", true, [false; 4]),
            ("*.a.com", false, [false; 4]),
        ] {
            let mut record = HostCertificate { host: host.to_owned(), ..HostCertificate::default() };
            for uses_http in expected {
                record.is_requested = is_requested;
                assert_eq!(record.prefers_http_challenge(&CertificateSource::Local), uses_http, "{host}");
                record.record_failure(CertificateSource::Local, String::new(), day(0));
            }
        }
    }
}
