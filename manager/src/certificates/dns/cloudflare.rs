//! Changes records through version 4 of Cloudflare's API.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use reqwest::{Client, Method, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use swarm_errors::chain;
use swarm_model::Secret;

use super::credentials::{Credentials, missing};
use super::{Change, DnsError, Zone, ancestors};
use crate::certificates::explain::printable;
use crate::certificates::transport::{client_builder, read_body};

const TOKEN: &str = "CF_DNS_API_TOKEN";
const TOKEN_ALIAS: &str = "CLOUDFLARE_DNS_API_TOKEN";
const BASE_URL: &str = "CLOUDFLARE_BASE_URL";
pub(super) const KEYS: [&str; 3] = [TOKEN, TOKEN_ALIAS, BASE_URL];

/// The leader sees only the nearest data centre, so the others get this much more time.
pub(super) const ANYCAST_DELAY: Duration = Duration::from_secs(5);
const DEFAULT_BASE_URL: &str = "https://api.cloudflare.com/client/v4";
/// The lowest TTL that every plan allows.
const TTL_SECONDS: u32 = 60;
/// The largest page that the list of zones allows.
const PAGE_SIZE: &str = "50";
const MAX_PAGES: u32 = 40;
const MAX_BODY_BYTES: usize = 1 << 20;
const MAX_MESSAGE_CHARS: usize = 200;
/// The error codes for a record that already exists with the same content.
const DUPLICATE_RECORD_CODES: [u32; 2] = [81_057, 81_058];
/// A token for single zones can get an error that names this permission when it searches for any other zone.
const LIST_ZONES_PERMISSION: &str = "com.cloudflare.api.account.zone.list";

pub(super) struct Cloudflare {
    base_url: Url,
    token: Secret,
    client: Client,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Envelope {
    success: bool,
    errors: Vec<ErrorEntry>,
    result: Value,
    result_info: Option<PageInfo>,
}

#[derive(Deserialize)]
struct ErrorEntry {
    code: u32,
    message: String,
}

#[derive(Deserialize)]
struct PageInfo {
    total_pages: Option<u32>,
}

#[derive(Deserialize)]
struct ListedZone {
    id: String,
    name: String,
    status: String,
    name_servers: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct ListedRecord {
    id: String,
    name: String,
    content: String,
    #[serde(default)]
    proxied: bool,
    #[serde(default)]
    ttl: u32,
}

impl Cloudflare {
    pub fn parse(credentials: &Credentials) -> Result<Self, String> {
        let expected = "an API token";
        let token = |key| {
            credentials.optional(key, expected, |text| {
                let is_valid = !text.is_empty() && text.bytes().all(|it| it.is_ascii_graphic());
                is_valid.then(|| Secret::new(text.to_owned()))
            })
        };
        let token = token(TOKEN)?.or(token(TOKEN_ALIAS)?).ok_or_else(|| missing(TOKEN, expected))?;
        let base_url = credentials.optional(BASE_URL, "an https:// URL", parse_base_url)?;
        let base_url =
            base_url.map_or_else(|| Url::parse(DEFAULT_BASE_URL), Ok).map_err(|it| it.to_string())?;
        // Plain HTTP must stay on the loopback interface, and needs no root certificates.
        let client = client_builder();
        let client = if base_url.scheme() == "http" { client.no_proxy().tls_certs_only([]) } else { client };
        let client = client.build().map_err(|it| format!("cannot create an HTTPS client: {}", chain(&it)))?;
        Ok(Self { base_url, token, client })
    }

    /// Returns the closest active zone around `name`, unless that zone delegates `name` to other servers.
    pub async fn zone(&self, name: &str) -> Result<Option<Zone>, DnsError> {
        for candidate in ancestors(name).filter(|it| it.contains('.') && !it.starts_with('_')) {
            let zones: Vec<ListedZone> = self.list(&["zones"], &[("name", candidate)]).await?;
            let Some(zone) = zones.into_iter().find(|it| it.name == candidate && it.status == "active")
            else {
                continue;
            };
            let delegations: Vec<ListedRecord> =
                self.list(&["zones", &zone.id, "dns_records"], &[("type", "NS")]).await?;
            let is_delegated = ancestors(name)
                .take_while(|it| *it != candidate)
                .any(|domain| delegations.iter().any(|record| record.name == domain));
            let zone = Zone { id: zone.id, name_servers: zone.name_servers.unwrap_or_default() };
            return Ok((!is_delegated).then_some(zone));
        }
        Ok(None)
    }

    /// Returns the target of the CNAME record at `name`.
    pub async fn alias(&self, zone: &Zone, name: &str) -> Result<Option<String>, DnsError> {
        let records = self.records(zone, "CNAME", name).await?;
        Ok(records.first().map(|record| record.content.trim_end_matches('.').to_ascii_lowercase()))
    }

    pub async fn change(&self, change: Change, zone: &Zone, name: &str, value: &str) -> Result<(), DnsError> {
        let mut existing = self.records(zone, "TXT", name).await?;
        existing.retain(|record| record.content.trim_matches('"') == value);
        match change {
            Change::Add if existing.is_empty() => {
                let content = format!("\"{value}\"");
                let record = json!({ "type": "TXT", "name": name, "content": content, "ttl": TTL_SECONDS });
                self.send(Method::POST, self.url(&["zones", &zone.id, "dns_records"]), Some(record)).await?;
            }
            Change::Add => {}
            Change::Delete => {
                for record in existing {
                    let url = self.url(&["zones", &zone.id, "dns_records", &record.id]);
                    self.send(Method::DELETE, url, None).await?;
                }
            }
        }
        Ok(())
    }

    pub async fn texts(&self, zone: &Zone, name: &str) -> Result<Vec<String>, DnsError> {
        Ok(self
            .records(zone, "TXT", name)
            .await?
            .iter()
            .map(|it| it.content.trim_matches('"').to_owned())
            .collect())
    }

    pub async fn addresses(&self, zone: &Zone, name: &str) -> Result<BTreeSet<IpAddr>, DnsError> {
        Ok(self.address_records(zone, name).await?.into_iter().map(|(address, _)| address).collect())
    }

    /// Adds before it deletes. New records go through Cloudflare's proxy if an existing one does.
    pub async fn set_addresses(
        &self,
        zone: &Zone,
        name: &str,
        wanted: &BTreeSet<IpAddr>,
        obsolete: &BTreeSet<IpAddr>,
    ) -> Result<(), DnsError> {
        let existing = self.address_records(zone, name).await?;
        let proxied = existing.iter().any(|(_, it)| it.proxied);
        // Proxied records have the automatic TTL, which is written as 1.
        let ttl = if proxied { 1 } else { swarm_model::ProxySettings::DNS_TTL_SECONDS };
        for address in wanted {
            let (kind, url) =
                (if address.is_ipv4() { "A" } else { "AAAA" }, self.url(&["zones", &zone.id, "dns_records"]));
            match existing.iter().find(|(it, _)| it == address) {
                None => self.send(Method::POST, url, Some(json!({ "type": kind, "name": name, "content": address, "ttl": ttl, "proxied": proxied }))).await?,
                Some((_, it)) if !proxied && it.ttl != ttl => self.send(Method::PATCH, self.url(&["zones", &zone.id, "dns_records", &it.id]), Some(json!({ "ttl": ttl }))).await?,
                Some(_) => continue,
            };
        }
        for (_, record) in existing.iter().filter(|(it, _)| obsolete.contains(it)) {
            self.send(Method::DELETE, self.url(&["zones", &zone.id, "dns_records", &record.id]), None)
                .await?;
        }
        Ok(())
    }

    async fn address_records(
        &self,
        zone: &Zone,
        name: &str,
    ) -> Result<Vec<(IpAddr, ListedRecord)>, DnsError> {
        let all =
            self.records(zone, "A", name).await?.into_iter().chain(self.records(zone, "AAAA", name).await?);
        Ok(all.filter_map(|it| Some((it.content.parse().ok()?, it))).collect())
    }

    async fn records(&self, zone: &Zone, kind: &str, name: &str) -> Result<Vec<ListedRecord>, DnsError> {
        self.list(&["zones", &zone.id, "dns_records"], &[("type", kind), ("name", name)]).await
    }

    async fn list<T: DeserializeOwned>(
        &self,
        path: &[&str],
        filter: &[(&str, &str)],
    ) -> Result<Vec<T>, DnsError> {
        let mut items = Vec::new();
        for page in 1..=MAX_PAGES {
            let mut url = self.url(path);
            url.query_pairs_mut()
                .extend_pairs(filter)
                .append_pair("per_page", PAGE_SIZE)
                .append_pair("page", &page.to_string());
            let Envelope { result, result_info, .. } = self.send(Method::GET, url, None).await?;
            let listed = serde_json::from_value::<Vec<T>>(result);
            items.extend(
                listed.map_err(|_| DnsError::Cloudflare("the response has an invalid list".to_owned()))?,
            );
            if result_info.and_then(|it| it.total_pages).is_none_or(|total| page >= total) {
                return Ok(items);
            }
        }
        Err(DnsError::Cloudflare(format!("a list exceeds the limit of {MAX_PAGES} pages")))
    }

    fn url(&self, path: &[&str]) -> Url {
        let mut url = self.base_url.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path);
        }
        url
    }

    async fn send(&self, method: Method, url: Url, body: Option<Value>) -> Result<Envelope, DnsError> {
        let mut request = self.client.request(method, url).bearer_auth(self.token.reveal());
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, "application/json").body(body.to_string());
        }
        let mut response =
            request.send().await.map_err(|it| DnsError::Cloudflare(chain(&it.without_url())))?;
        let body =
            read_body(&mut response, MAX_BODY_BYTES).await.map_err(|it| DnsError::Cloudflare(chain(&it)))?;
        let (status, envelope) =
            (response.status(), serde_json::from_slice::<Envelope>(&body).unwrap_or_default());
        let is_duplicate = envelope.errors.iter().any(|it| DUPLICATE_RECORD_CODES.contains(&it.code));
        if status.is_success() && envelope.success || is_duplicate {
            return Ok(envelope);
        }
        if envelope.errors.iter().any(|it| it.message.contains(LIST_ZONES_PERMISSION)) {
            return Ok(Envelope { result: json!([]), ..Envelope::default() });
        }
        let errors = envelope.errors.iter().map(|it| format!(": {} (code {})", it.message, it.code));
        let errors = errors.collect::<String>().replace(self.token.reveal(), "[token]");
        let advice = match status.as_u16() {
            400 | 401 | 403 => {
                "; check that the API token is valid and has the permissions Zone:Read and DNS:Edit"
            }
            429 => return Err(DnsError::CloudflareRateLimit),
            _ => "",
        };
        Err(DnsError::Cloudflare(format!("HTTP {status}{}{advice}", printable(&errors, MAX_MESSAGE_CHARS))))
    }
}

/// Accepts plain HTTP only for a loopback address, because every request contains the token.
fn parse_base_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    let is_loopback =
        url.host_str()?.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|it| it.is_loopback());
    (url.scheme() == "https" || url.scheme() == "http" && is_loopback).then_some(url)
}
