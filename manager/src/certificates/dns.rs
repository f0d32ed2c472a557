//! Creates and deletes the TXT records of DNS-01 challenges, and address records, at the cluster's DNS provider.
//!
//! Names are in lower case and have no final dot. Only single values are added and deleted, because `example.com` and
//! `*.example.com` share a record name. No error contains a credential.

pub(super) mod addresses;
mod cloudflare;
mod credentials;
mod query;
mod rfc2136;

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{RData, RecordType};
use swarm_errors::chain;
use swarm_model::AcmeSettings;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::explain::{MAX_REASON_CHARS, printable};
use cloudflare::Cloudflare;
use credentials::Credentials;
use query::Resolver;
use rfc2136::Rfc2136;

const RESOLVER: &str = "DNS_RESOLVER";
const ZONES: &str = "DNS_ZONES";
const PROPAGATION_TIMEOUT: &str = "DNS_PROPAGATION_TIMEOUT";
const DEFAULT_PROPAGATION_TIMEOUT: Duration = Duration::from_mins(2);
const MAX_PROPAGATION_SECONDS: u64 = 1_800;
/// The wait for propagation if the leader reaches none of the zone's name servers.
const UNCHECKED_PROPAGATION_DELAY: Duration = Duration::from_secs(30);
const PROPAGATION_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for finding a record's zone, and for changing a record.
const OPERATION_TIMEOUT: Duration = Duration::from_mins(1);
/// Cloudflare blocks all requests for this long once its rate limit is exceeded.
pub(super) const RATE_LIMIT_DELAY: Duration = Duration::from_mins(5);
const MAX_ALIASES: usize = 8;
const MAX_NAME_SERVERS: usize = 13;

#[derive(Debug, thiserror::Error)]
pub(super) enum DnsError {
    #[error(
        "{0} is in no zone of the cluster's DNS provider; give the credentials access to its zone, point \
         _acme-challenge at such a zone with a CNAME record, or set another provider with `swarmctl cluster update \
         --acme-dns`"
    )]
    NotManaged(String),
    #[error("{0:?} is not a valid DNS name")]
    InvalidName(String),
    #[error("the CNAME records of {0} form a loop or exceed the limit of {MAX_ALIASES}")]
    TooManyAliases(String),
    #[error("the DNS server {0} is unreachable")]
    Unreachable(String, #[source] std::io::Error),
    #[error("the DNS server {server} failed to look up {name}: {code}")]
    QueryFailed { server: SocketAddr, name: String, code: ResponseCode },
    #[error("the DNS server {server} rejected the update of zone {zone}: {cause}")]
    UpdateRejected { server: String, zone: String, cause: String },
    #[error("a request to Cloudflare failed: {0}")]
    Cloudflare(String),
    #[error("the rate limit of Cloudflare's API is exceeded (HTTP 429)")]
    CloudflareRateLimit,
    #[error("timed out waiting for the DNS provider")]
    TimedOut,
    #[error("{0}")]
    Refused(String),
}

pub(super) struct DnsProvider {
    api: ProviderApi,
    pub resolver: Resolver,
    /// If not empty, only names under these domains are changed.
    allowed_domains: Vec<String>,
    pub propagation_timeout: Duration,
}

enum ProviderApi {
    Cloudflare(Cloudflare),
    Rfc2136(Rfc2136),
}

/// A zone that the provider manages.
#[derive(Debug, PartialEq)]
struct Zone {
    /// The provider's identifier of the zone.
    id: String,
    name_servers: Vec<String>,
}

impl DnsProvider {
    /// Fails with a message for the admin, which quotes nothing from the arguments.
    pub fn parse(provider: &str, credentials: &str) -> Result<Self, String> {
        type Parse = fn(&Credentials) -> Result<ProviderApi, String>;
        let (keys, parse): (&[&'static str], Parse) = match provider.to_ascii_lowercase().as_str() {
            "cloudflare" => (&cloudflare::KEYS, |it| Cloudflare::parse(it).map(ProviderApi::Cloudflare)),
            "rfc2136" => (&rfc2136::KEYS, |it| Rfc2136::parse(it).map(ProviderApi::Rfc2136)),
            _ => {
                return Err(
                    "the provider is not supported; set --acme-dns to cloudflare or rfc2136".to_owned()
                );
            }
        };
        let credentials =
            Credentials::parse(credentials, &[keys, &[RESOLVER, ZONES, PROPAGATION_TIMEOUT]].concat())?;
        let resolver =
            credentials.optional(RESOLVER, "an IP address with an optional port", query::parse_server)?;
        let domains = credentials.optional(ZONES, "domains separated by commas", |text| {
            text.split(',').map(|it| query::parse_name(it.trim())).collect::<Option<Vec<_>>>()
        })?;
        let expected = format!("0 to {MAX_PROPAGATION_SECONDS} seconds");
        let seconds = credentials.optional(PROPAGATION_TIMEOUT, &expected, |text| {
            text.parse::<u64>().ok().filter(|it| *it <= MAX_PROPAGATION_SECONDS)
        })?;
        Ok(Self {
            api: parse(&credentials)?,
            resolver: Resolver(resolver),
            allowed_domains: domains.unwrap_or_default(),
            propagation_timeout: seconds.map_or(DEFAULT_PROPAGATION_TIMEOUT, Duration::from_secs),
        })
    }

    pub fn from_settings(settings: &AcmeSettings) -> Option<Self> {
        let (provider, credentials) = settings.dns.as_ref()?;
        let parsed = Self::parse(provider, credentials.reveal());
        parsed.inspect_err(|error| warn!(%error, "the stored DNS settings are invalid")).ok()
    }

    /// Returns the name at which the CA finds the TXT record for `domain`, after any CNAME records.
    pub async fn locate(&self, domain: &str) -> Result<String, DnsError> {
        bounded(async {
            let mut name = format!("_acme-challenge.{domain}");
            for _ in 0..=MAX_ALIASES {
                let zone = self.zone(&name).await?;
                let alias = match (&self.api, &zone) {
                    (ProviderApi::Cloudflare(api), Some(zone)) => api.alias(zone, &name).await?,
                    (ProviderApi::Rfc2136(api), Some(_)) => api.resolver().await?.alias(&name).await?,
                    (_, None) => self.resolver.alias(&name).await?,
                };
                match alias {
                    Some(target) => name = target,
                    None if zone.is_some() => return Ok(name),
                    None => return Err(DnsError::NotManaged(name)),
                }
            }
            Err(DnsError::TooManyAliases(format!("_acme-challenge.{domain}")))
        })
        .await
    }

    async fn zone(&self, name: &str) -> Result<Option<Zone>, DnsError> {
        let is_allowed = |domain: &str| self.allowed_domains.iter().any(|it| it == domain);
        if !self.allowed_domains.is_empty() && !ancestors(name).any(is_allowed) {
            return Ok(None);
        }
        match &self.api {
            ProviderApi::Cloudflare(api) => api.zone(name).await,
            ProviderApi::Rfc2136(api) => api.zone(name).await,
        }
    }

    /// Adds or deletes one value. Repeating a change has no effect.
    async fn change(&self, change: Change, (name, value): &(String, String)) -> Result<Zone, DnsError> {
        bounded(async {
            let zone = self.zone(name).await?.ok_or_else(|| DnsError::NotManaged(name.clone()))?;
            match &self.api {
                ProviderApi::Cloudflare(api) => api.change(change, &zone, name, value).await?,
                ProviderApi::Rfc2136(api) => api.change(change, &zone, name, value).await?,
            }
            Ok(zone)
        })
        .await
    }

    /// Adds the value and waits until the zone's name servers have it. If the wait times out, the CA may still find
    /// the value, so the result is only a description of the delay.
    pub async fn publish(&self, txt_record: &(String, String)) -> Result<Option<String>, DnsError> {
        let zone = self.change(Change::Add, txt_record).await?;
        let (name, value) = txt_record;
        let start = Instant::now();
        let mut lagging = None;
        let wait = async {
            let servers =
                join_all(zone.name_servers.iter().take(MAX_NAME_SERVERS).map(|it| self.addresses(it))).await;
            let mut has_response = false;
            loop {
                let results = join_all(servers.iter().map(|it| has_value(it, name, value))).await;
                lagging =
                    results.iter().position(|it| *it == Some(false)).map(|index| &zone.name_servers[index]);
                has_response |= results.contains(&Some(true));
                if lagging.is_none() && (has_response || start.elapsed() >= UNCHECKED_PROPAGATION_DELAY) {
                    break;
                }
                sleep(PROPAGATION_POLL_INTERVAL).await;
            }
            if matches!(self.api, ProviderApi::Cloudflare(_)) {
                sleep(cloudflare::ANYCAST_DELAY).await;
            }
        };
        let _ = timeout(self.propagation_timeout, wait).await;
        Ok(lagging.map(|server| {
            let seconds = self.propagation_timeout.as_secs();
            format!(
                "the name server {server} did not have the record after {seconds} s ({PROPAGATION_TIMEOUT})"
            )
        }))
    }

    async fn addresses(&self, name_server: &str) -> Vec<SocketAddr> {
        if let ProviderApi::Rfc2136(api) = &self.api {
            let known = api.name_server_addresses(name_server).await;
            if !known.is_empty() {
                return known;
            }
        }
        self.resolver.addresses(name_server).await.into_iter().map(|it| (it, query::PORT).into()).collect()
    }
}

#[derive(Clone, Copy)]
enum Change {
    Add,
    Delete,
}

/// Deletes a challenge's TXT record. A failure is only logged, because a leftover value does not affect later orders.
pub(super) async fn clean_up(settings: &AcmeSettings, txt_record: &(String, String)) {
    let result = match DnsProvider::from_settings(settings) {
        Some(provider) => provider.change(Change::Delete, txt_record).await.map(drop),
        None => Err(DnsError::NotManaged(txt_record.0.clone())),
    };
    if let Err(error) = result {
        let error = printable(&chain(&error), MAX_REASON_CHARS);
        warn!(name = %txt_record.0, %error, "cannot delete the TXT record of a DNS-01 challenge");
    }
}

/// Whether a name server has the value, or `None` if none of its addresses gives an authoritative response.
async fn has_value(addresses: &[SocketAddr], name: &str, value: &str) -> Option<bool> {
    for address in addresses {
        if let Ok(response) = query::query(*address, name, RecordType::TXT).await
            && response.metadata.authoritative
        {
            let is_value =
                |data: &RData| matches!(data, RData::TXT(it) if it.txt_data.concat() == value.as_bytes());
            return Some(query::answers(&response, name).any(is_value));
        }
    }
    None
}

async fn bounded<T>(operation: impl Future<Output = Result<T, DnsError>>) -> Result<T, DnsError> {
    timeout(OPERATION_TIMEOUT, operation).await.unwrap_or(Err(DnsError::TimedOut))
}

/// Returns `name` and then each of its parent domains.
fn ancestors(name: &str) -> impl Iterator<Item = &str> {
    std::iter::once(name).chain(name.match_indices('.').map(|(dot, _)| &name[dot + 1..]))
}
