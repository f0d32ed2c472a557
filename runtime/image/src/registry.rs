//! A client for the OCI distribution protocol: pull, push and login.
//!
//! Registries are not trusted. Every body has a size limit, every wait has a timeout, and every blob is verified
//! against its digest. Credentials are sent only to the registry's own host, or to the token service that it names over
//! TLS. Loopback hosts use plain HTTP and all others use TLS with the system's root certificates, unless their
//! [`RegistryConfig`] overrides this. Mirrors are tried first, and the registry itself is the fallback.
//!
//! An interrupted download resumes at its offset. A request is repeated after a rejected token or a short
//! `Retry-After`. The caller decides about other retries ([`RegistryError::is_transient`]). The verified blobs of a
//! failed pull are kept for the next attempt.

mod access;
mod auth;
mod cache;
mod download;
mod error;
mod http;
mod login;
mod pull;
mod push;
mod retry_after;
mod source;
mod tls;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::{ContentStore, Descriptor, Digest, ImageBlobs, ImageManifest, Platform, Reference};

pub use access::{Credentials, RegistryConfig, registry_domain};
pub use cache::RegistryCache;
pub use error::RegistryError;
pub use retry_after::retry_after;
pub use tls::certificate_verifier;

#[derive(Debug, Clone, Default)]
pub struct RegistryOptions {
    /// The settings of each registry, by the domain used in references. Other registries get no credentials.
    pub configs: BTreeMap<String, RegistryConfig>,
    pub timeouts: Timeouts,
    /// The cache that all clients created from these options or their clones share.
    pub cache: Arc<RegistryCache>,
}

impl RegistryOptions {
    pub fn with_plain_http(domains: &[String]) -> Self {
        let configs = RegistryConfig { plain_http: true, ..RegistryConfig::default() };
        let configs = domains.iter().map(|domain| (domain.clone(), configs.clone())).collect();
        Self { configs, ..Self::default() }
    }

    /// Returns a copy in which `access` replaces the settings of its registries. Plain HTTP stays enabled if it was.
    pub fn with_overrides(&self, access: BTreeMap<String, RegistryConfig>) -> Self {
        let mut options = self.clone();
        for (domain, mut access) in access {
            access.plain_http |= self.configs.get(&domain).is_some_and(|existing| existing.plain_http);
            options.configs.insert(domain, access);
        }
        options
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// The timeout for connecting, including the TLS handshake.
    pub connect: Duration,
    /// The timeout for the response headers.
    pub response: Duration,
    /// The timeout between two chunks of a body.
    pub idle: Duration,
    /// The base timeout for a whole body. Every [`Timeouts::min_bytes_per_second`] bytes add a second.
    pub body: Duration,
    /// The slowest transfer rate that does not time out.
    pub min_bytes_per_second: u64,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(10),
            response: Duration::from_secs(30),
            idle: Duration::from_secs(30),
            body: Duration::from_secs(60),
            min_bytes_per_second: 16 << 10,
        }
    }
}

impl Timeouts {
    fn for_body(&self, size: u64) -> Duration {
        self.body + Duration::from_secs(size / self.min_bytes_per_second.max(1))
    }
}

/// A client for all registries. Clones share connections and tokens.
#[derive(Clone)]
pub struct Registry {
    shared: Arc<RegistryInner>,
}

struct RegistryInner {
    configs: BTreeMap<String, RegistryConfig>,
    /// The HTTP clients of the domains that have their own settings.
    domain_clients: BTreeMap<String, http::HttpClient>,
    /// The HTTP clients of mirrors, which use shorter timeouts.
    mirror_clients: BTreeMap<String, http::HttpClient>,
    default_client: http::HttpClient,
    tokens: auth::TokenCache,
    cache: Arc<RegistryCache>,
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").field("access", &self.shared.configs).finish_non_exhaustive()
    }
}

/// The image that a reference currently resolves to at its registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedImage {
    /// The index or manifest. Services are pinned to it, so that each node selects its own platform.
    pub target: Descriptor,
    /// The available platforms. Empty if the index does not specify any.
    pub platforms: Vec<Platform>,
}

impl ResolvedImage {
    /// Whether there is an image for `platform`. Also true if the registry lists no platforms.
    pub fn supports_platform(&self, platform: &Platform) -> bool {
        self.platforms.is_empty()
            || self.platforms.iter().any(|offered| platform.match_rank(offered).is_some())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// These blobs are missing at the destination and will be transferred. A pull has up to three such rounds.
    Started(Vec<Descriptor>),
    Transferred {
        digest: Digest,
        /// The total bytes transferred so far.
        bytes: u64,
    },
    /// A blob is verified and stored.
    Stored(Digest),
}

/// Short timeouts, so that an unreachable mirror does not delay the fallback to the registry.
const MIRROR_TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(2),
    response: Duration::from_secs(5),
    idle: Duration::from_secs(10),
    body: Duration::from_secs(60),
    min_bytes_per_second: 64 << 10,
};

impl Registry {
    /// TLS is set up on first use, so a host without root certificates can still use local registries.
    pub fn new(options: RegistryOptions) -> Self {
        let RegistryOptions { configs, timeouts, cache } = options;
        let http = |domain: &str, timeouts| {
            let certificates = configs.get(domain).map(|configs| configs.certificates.clone());
            (domain.to_owned(), http::HttpClient::new(timeouts, certificates.unwrap_or_default()))
        };
        let mirrors = configs.values().flat_map(RegistryConfig::mirror_domains);
        let shared = RegistryInner {
            domain_clients: configs.keys().map(|domain| http(domain, timeouts)).collect(),
            mirror_clients: mirrors.map(|domain| http(domain, MIRROR_TIMEOUTS)).collect(),
            default_client: http::HttpClient::new(timeouts, String::new()),
            tokens: auth::TokenCache::default(),
            cache,
            configs,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Checks that `domain` is a registry and accepts its configured credentials.
    pub async fn check_login(&self, domain: &str) -> Result<(), RegistryError> {
        login::check(&self.shared, domain).await
    }

    /// Resolves `reference` at its registry. For a reference with a digest, this checks that the image exists.
    pub async fn resolve(&self, reference: &Reference) -> Result<ResolvedImage, RegistryError> {
        pull::resolve(&self.shared, reference).await
    }

    /// Checks that the registry has every manifest that the image's index lists. A pull takes a manifest from the local
    /// store if it can, so an index could otherwise refer to an unrelated image that is stored there.
    pub async fn check_manifests(&self, reference: &Reference) -> Result<(), RegistryError> {
        pull::check_manifests(&self.shared, reference).await
    }

    /// Returns the registry's current digest for `reference`. Prefers a HEAD request, which pull quotas do not count.
    pub async fn fetch_digest(&self, reference: &Reference) -> Result<Digest, RegistryError> {
        pull::digest(&self.shared, reference).await
    }

    /// Downloads an image's configuration without its layers, preferring this machine's platform if there are several.
    pub async fn fetch_config(&self, reference: &Reference) -> Result<crate::ImageConfig, RegistryError> {
        pull::config(&self.shared, reference).await
    }

    /// Pulls the image for `platform` into `store`, skipping the blobs that the store already has.
    ///
    /// `progress` is called inline and must not block. Dropping the future stops the pull.
    pub async fn pull(
        &self,
        reference: &Reference,
        platform: &Platform,
        store: &ContentStore,
        progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<ImageManifest, RegistryError> {
        pull::pull(&self.shared, reference, platform, store, &progress).await
    }

    /// Like [`Registry::pull`] for an already resolved `target`. Sends no request if the store has the whole image.
    pub async fn pull_resolved(
        &self,
        reference: &Reference,
        target: &Descriptor,
        platform: &Platform,
        store: &ContentStore,
        progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<ImageManifest, RegistryError> {
        pull::pull_resolved(&self.shared, reference, target, platform, store, &progress).await
    }

    /// Pushes an image from `store` as `reference`, skipping the blobs that the registry already has.
    ///
    /// `progress` is called inline and must not block. Dropping the future stops the push.
    pub async fn push(
        &self,
        reference: &Reference,
        image: &ImageBlobs,
        store: &ContentStore,
        progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<(), RegistryError> {
        push::push(&self.shared, reference, image, store, &progress).await
    }
}
