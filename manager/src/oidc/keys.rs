//! Fetches and caches the signing keys of OIDC issuers. Anonymous callers cause the fetches, so their rate is limited.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use parking_lot::Mutex;
use reqwest::redirect::Policy;
use reqwest::{Client, StatusCode, Url};
use ring::signature::RsaPublicKeyComponents;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use swarm_errors::chain;
use swarm_model::OidcRule;
use tracing::warn;

use super::OidcError;

/// The time limit for the discovery document and the keys together. It is below the client's limit for the call.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 256 << 10;
const MAX_ERROR_CHARS: usize = 300;
/// The minimum time between two fetches from one issuer.
pub(super) const FETCH_INTERVAL: Duration = Duration::from_secs(10);
/// The age at which keys are fetched again, which ends the trust in a withdrawn key.
pub(super) const REFRESH_AGE: Duration = Duration::from_secs(5 * 60);
/// The age up to which keys are used while the issuer is unreachable.
pub(super) const MAX_AGE: Duration = Duration::from_secs(60 * 60);

type Key = RsaPublicKeyComponents<Vec<u8>>;
type UrlAndCa = (String, String);

/// The keys of the issuers that were used within [`MAX_AGE`]. Times are durations since the Unix epoch.
#[derive(Clone)]
pub struct IssuerKeys {
    /// The key is the issuer's URL and CA, so that one rule's CA never supplies keys for another rule.
    issuers: Arc<Mutex<BTreeMap<UrlAndCa, Arc<Issuer>>>>,
    timeout: Duration,
}

#[derive(Default)]
struct Issuer {
    cache: Mutex<Cache>,
    /// Held during a fetch, so that concurrent callers share its result.
    fetch_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct Cache {
    keys: BTreeMap<String, Key>,
    fetched_at: Duration,
    attempted_at: Duration,
    /// The error of the latest attempt.
    error: Option<String>,
}

impl Default for IssuerKeys {
    fn default() -> Self {
        Self::with_timeout(FETCH_TIMEOUT)
    }
}

impl IssuerKeys {
    pub(super) fn with_timeout(timeout: Duration) -> Self {
        Self { issuers: Arc::default(), timeout }
    }

    /// Returns the key with this ID, and fetches the issuer's keys if the key is unknown or old.
    pub(super) async fn get(&self, rule: &OidcRule, id: &str, now: Duration) -> Result<Key, OidcError> {
        let issuer = self.issuer(rule, now);
        if let Some(key) = issuer.key(id, now, REFRESH_AGE) {
            return Ok(key);
        }
        let guard = issuer.fetch_lock.clone().lock_owned().await;
        let is_due = now.abs_diff(issuer.cache.lock().attempted_at) >= FETCH_INTERVAL;
        if is_due {
            let (issuer, rule, timeout) = (issuer.clone(), rule.clone(), self.timeout);
            // The fetch has its own task, so that a caller who disconnects cannot cancel it.
            let fetch = tokio::spawn(async move {
                issuer.refresh(&rule, now, timeout).await;
                drop(guard);
            });
            let _ = fetch.await;
        }
        if let Some(key) = issuer.key(id, now, MAX_AGE) {
            return Ok(key);
        }
        let error = issuer.cache.lock().error.clone();
        let reason = match error {
            Some(error) => error,
            None if is_due => return Err(OidcError::UnknownKey),
            None => format!("the token's key is new; try again in {} s", FETCH_INTERVAL.as_secs()),
        };
        Err(OidcError::KeysUnavailable { issuer: rule.issuer.clone(), reason })
    }

    fn issuer(&self, rule: &OidcRule, now: Duration) -> Arc<Issuer> {
        let mut issuers = self.issuers.lock();
        issuers.retain(|_, it| {
            Arc::strong_count(it) > 1 || now.abs_diff(it.cache.lock().attempted_at) < MAX_AGE
        });
        issuers.entry((rule.issuer.clone(), rule.issuer_ca.clone())).or_default().clone()
    }
}

impl Issuer {
    fn key(&self, id: &str, now: Duration, max_age: Duration) -> Option<Key> {
        let cache = self.cache.lock();
        cache.keys.get(id).filter(|_| now.abs_diff(cache.fetched_at) < max_age).cloned()
    }

    async fn refresh(&self, rule: &OidcRule, now: Duration, timeout: Duration) {
        let fetched = tokio::time::timeout(timeout, fetch_keys(rule)).await;
        let fetched = fetched.unwrap_or_else(|_| Err(format!("timed out after {timeout:?}")));
        let mut cache = self.cache.lock();
        cache.attempted_at = now;
        match fetched {
            Ok(keys) => (cache.keys, cache.fetched_at, cache.error) = (keys, now, None),
            Err(error) => {
                let error: String =
                    error.chars().filter(|it| !it.is_control()).take(MAX_ERROR_CHARS).collect();
                warn!(issuer = %rule.issuer, %error, "cannot fetch the keys of an OIDC issuer");
                cache.error = Some(error);
            }
        }
    }
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<WebKey>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WebKey {
    kid: String,
    kty: String,
    alg: Option<String>,
    #[serde(rename = "use")]
    purpose: Option<String>,
    n: String,
    e: String,
}

impl WebKey {
    /// Returns the ID and the key, if the key is for RS256 signatures.
    fn into_rsa(self) -> Option<(String, Key)> {
        let is_usable = self.kty == "RSA"
            && self.alg.is_none_or(|it| it == "RS256")
            && self.purpose.is_none_or(|it| it == "sig");
        // Some issuers add padding or a leading zero, which ring rejects.
        let number = |text: &str| {
            let bytes = BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()?;
            Some(bytes.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<u8>>())
        };
        is_usable.then_some((self.kid, Key { n: number(&self.n)?, e: number(&self.e)? }))
    }
}

async fn fetch_keys(rule: &OidcRule) -> Result<BTreeMap<String, Key>, String> {
    let parse = |url: &str| Url::parse(url).map_err(|error| format!("invalid URL {url:?}: {error}"));
    let url = parse(&format!("{}/.well-known/openid-configuration", rule.issuer))?;
    let client = build_client(&url, &rule.issuer_ca)?;
    let discovery: Discovery = get_json(&client, &url).await?;
    if discovery.issuer != rule.issuer {
        return Err(format!("its discovery document names another issuer: {:?}", discovery.issuer));
    }
    let keys_url = parse(&discovery.jwks_uri)?;
    if keys_url.origin() != url.origin() {
        return Err(format!("its keys are on another server: {keys_url}"));
    }
    let set: KeySet = get_json(&client, &keys_url).await?;
    Ok(set.keys.into_iter().filter_map(WebKey::into_rsa).collect())
}

async fn get_json<T: DeserializeOwned>(client: &Client, url: &Url) -> Result<T, String> {
    let failed = |error: reqwest::Error| chain(&error.without_url());
    let mut response = client.get(url.clone()).send().await.map_err(failed)?;
    if response.status() != StatusCode::OK {
        return Err(format!("{} returned HTTP {}", url.path(), response.status()));
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            return Err(format!("{} exceeds the limit of {} KiB", url.path(), MAX_RESPONSE_BYTES >> 10));
        }
        body.extend_from_slice(&chunk);
    }
    serde_json::from_slice(&body).map_err(|_| format!("{} is not a valid OIDC document", url.path()))
}

/// Builds a client for one fetch. Fetches are rare, so the root certificates are not kept in memory.
fn build_client(url: &Url, ca: &str) -> Result<Client, String> {
    swarm_tls::install_provider();
    let builder = Client::builder().user_agent(concat!("swarmd/", env!("CARGO_PKG_VERSION")));
    let mut builder = builder.redirect(Policy::none());
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    if host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
        builder = builder.no_proxy();
    }
    let builder = if url.scheme() == "http" {
        builder.tls_certs_only([])
    } else {
        let verifier = swarm_image::certificate_verifier(ca).map_err(|error| chain(&error))?;
        let tls = rustls::ClientConfig::builder_with_provider(swarm_tls::provider());
        let tls = tls.with_safe_default_protocol_versions().map_err(|error| chain(&error))?;
        let tls = tls.dangerous().with_custom_certificate_verifier(verifier);
        builder.tls_backend_preconfigured(tls.with_no_client_auth())
    };
    builder.build().map_err(|error| chain(&error))
}

/// Fails unless `pem` is empty or consists of certificates that can be trusted for an issuer.
pub fn check_issuer_ca(pem: &str) -> Result<(), String> {
    if pem.is_empty() {
        return Ok(());
    }
    if !pem.contains("-----BEGIN CERTIFICATE-----") {
        return Err("no PEM certificate was found".to_owned());
    }
    swarm_image::certificate_verifier(pem).map(drop).map_err(|error| chain(&error))
}
