//! Registries that speak the OCI distribution protocol: pulling from them, pushing to them, and logging in.
//!
//! A registry is not trusted: every body has a bound, every wait a limit, every blob is verified against the digest
//! that led to it, and credentials go to the registry's own host or to the token service that it names over TLS. Hosts
//! on the loopback interface are spoken to in plain HTTP, all others through TLS with the system's root certificates,
//! unless their [`Access`] says otherwise. Mirrors are asked first; what they do not give comes from the registry itself.
//!
//! A download that breaks off goes on from there. A request is repeated after a refused token or a short
//! `Retry-After`. Other retries are the caller's decision
//! ([`RegistryError::is_transient`]). Blobs that a failed pull already brought are kept, verified, for the next attempt.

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

use crate::{ContentStore, Descriptor, Digest, ImageManifest, Parts, Platform, Reference};

pub use access::{Access, Credentials, registry_domain};
pub use cache::RegistryCache;
pub use error::RegistryError;
pub use retry_after::retry_after;
pub use tls::certificate_verifier;

/// How registries are reached.
#[derive(Debug, Clone, Default)]
pub struct RegistryOptions {
    /// By domain, as in references. Others are reached without credentials.
    pub access: BTreeMap<String, Access>,
    /// Limits on waiting.
    pub timeouts: Timeouts,
    /// Shared by all clients that are created from these options or their clones.
    pub cache: Arc<RegistryCache>,
}

impl RegistryOptions {
    /// These domains are spoken to without encryption.
    pub fn plain_http(domains: &[String]) -> Self {
        let access = Access { plain_http: true, ..Access::default() };
        let access = domains.iter().map(|domain| (domain.clone(), access.clone())).collect();
        Self { access, ..Self::default() }
    }

    /// With what is said of single registries elsewhere, too, which goes first.
    pub fn with(&self, access: BTreeMap<String, Access>) -> Self {
        let mut options = self.clone();
        for (domain, mut access) in access {
            access.plain_http |= self.access.get(&domain).is_some_and(|own| own.plain_http);
            options.access.insert(domain, access);
        }
        options
    }
}

/// Limits on waiting for a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// For a connection, its TLS handshake included.
    pub connect: Duration,
    /// For the head of an answer.
    pub answer: Duration,
    /// Between two pieces of a body.
    pub idle: Duration,
    /// For a body of no size; each [`Timeouts::floor_bytes_per_second`] bytes add a second.
    pub body: Duration,
    /// The slowest transfer that is waited for.
    pub floor_bytes_per_second: u64,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(10),
            answer: Duration::from_secs(30),
            idle: Duration::from_secs(30),
            body: Duration::from_secs(60),
            floor_bytes_per_second: 16 << 10,
        }
    }
}

impl Timeouts {
    /// For a whole body.
    fn for_body(&self, size: u64) -> Duration {
        self.body + Duration::from_secs(size / self.floor_bytes_per_second.max(1))
    }
}

/// A client for all registries. Clones share connections and tokens.
#[derive(Clone)]
pub struct Registry {
    shared: Arc<Shared>,
}

struct Shared {
    access: BTreeMap<String, Access>,
    /// For domains with an access of their own.
    http_of: BTreeMap<String, http::Http>,
    /// For domains that are asked as mirrors.
    http_of_mirrors: BTreeMap<String, http::Http>,
    /// For all others.
    http: http::Http,
    tokens: auth::Tokens,
    cache: Arc<RegistryCache>,
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").field("access", &self.shared.access).finish_non_exhaustive()
    }
}

/// What a name means at its registry now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// The index or manifest: what to pin a service to, so that each node takes its own platform from it.
    pub target: Descriptor,
    /// The platforms that it offers. An index may leave them open, and then this is empty.
    pub platforms: Vec<Platform>,
}

impl Resolved {
    /// Whether there is an image for `platform`, as far as the registry tells.
    pub fn offers(&self, platform: &Platform) -> bool {
        self.platforms.is_empty()
            || self.platforms.iter().any(|offered| platform.preference(offered).is_some())
    }
}

/// A step of a pull or a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// These blobs are missing on the other side and will be sent; a pull has up to three such rounds.
    Fetching(Vec<Descriptor>),
    /// So much of a blob has gone over.
    Received {
        /// The blob.
        digest: Digest,
        /// Bytes so far.
        bytes: u64,
    },
    /// A blob is verified and stored.
    Stored(Digest),
}

/// A mirror that is not there must not hold up what the registry itself gives.
const MIRROR_TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(2),
    answer: Duration::from_secs(5),
    idle: Duration::from_secs(10),
    body: Duration::from_secs(60),
    floor_bytes_per_second: 64 << 10,
};

impl Registry {
    /// A client. The TLS side is set up when it is first needed, so a host without root certificates can still use
    /// local registries.
    pub fn new(options: RegistryOptions) -> Self {
        let RegistryOptions { access, timeouts, cache } = options;
        let http = |domain: &str, timeouts| {
            let certificates = access.get(domain).map(|access| access.certificates.clone());
            (domain.to_owned(), http::Http::new(timeouts, certificates.unwrap_or_default()))
        };
        let mirrors = access.values().flat_map(Access::mirror_domains);
        let shared = Shared {
            http_of: access.keys().map(|domain| http(domain, timeouts)).collect(),
            http_of_mirrors: mirrors.map(|domain| http(domain, MIRROR_TIMEOUTS)).collect(),
            http: http::Http::new(timeouts, String::new()),
            tokens: auth::Tokens::default(),
            cache,
            access,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Whether `domain` is a registry, and takes the credentials that there are for it.
    ///
    /// # Errors
    /// It is none, or [`RegistryError::Refused`].
    pub async fn check(&self, domain: &str) -> Result<(), RegistryError> {
        login::check(&self.shared, domain).await
    }

    /// What `reference` means now; of a pinned one, whether it exists.
    pub async fn resolve(&self, reference: &Reference) -> Result<Resolved, RegistryError> {
        pull::resolve(&self.shared, reference).await
    }

    /// The digest of what `reference` means now, as the registry states it: it is asked for nothing more, which registries that
    /// count pulls do not count.
    pub async fn digest(&self, reference: &Reference) -> Result<Digest, RegistryError> {
        pull::digest(&self.shared, reference).await
    }

    /// Downloads the image's configuration without its layers. In an index, this platform is preferred.
    pub async fn config(&self, reference: &Reference) -> Result<crate::ImageConfig, RegistryError> {
        pull::config(&self.shared, reference).await
    }

    /// Pulls the image for `platform` into `store`: what is there already is not fetched again.
    ///
    /// `progress` is called from within; it must not block. Dropping the future stops the pull.
    pub async fn pull(
        &self,
        reference: &Reference,
        platform: &Platform,
        store: &ContentStore,
        progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<ImageManifest, RegistryError> {
        pull::pull(&self.shared, reference, platform, store, &progress).await
    }

    /// [`Registry::pull`] of a `target` that was resolved before: if all is in the store, the registry is not asked.
    pub async fn pull_target(
        &self,
        reference: &Reference,
        target: &Descriptor,
        platform: &Platform,
        store: &ContentStore,
        progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<ImageManifest, RegistryError> {
        pull::pull_target(&self.shared, reference, target, platform, store, &progress).await
    }

    /// Gives the registry an image of `store` under the name `reference`: what is there already is not sent again.
    ///
    /// `progress` is called from within; it must not block. Dropping the future stops the push.
    pub async fn push(
        &self,
        reference: &Reference,
        image: &Parts,
        store: &ContentStore,
        progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<(), RegistryError> {
        push::push(&self.shared, reference, image, store, &progress).await
    }
}
