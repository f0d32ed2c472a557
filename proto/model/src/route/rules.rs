//! The optional rules of a route. The proxy receives these types as JSON, so it uses the same serialized names.
//!
//! Unknown fields are errors. A proxy therefore closes a route with a rule from a later version instead of ignoring it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RouteRules {
    /// The networks of the clients that may use the route. Empty means all.
    pub allow: Vec<IpNet>,
    /// The name of a secret in htpasswd format.
    pub basic_auth: Option<String>,
    pub forward_auth: Option<ForwardAuth>,
    pub rate_limit: Option<RateLimit>,
    /// Headers that are set on requests. An empty value removes the header.
    pub request_headers: BTreeMap<String, String>,
    /// Headers that are set on responses. An empty value removes the header.
    pub response_headers: BTreeMap<String, String>,
    pub hsts: Option<Hsts>,
    pub cors: Option<Cors>,
    /// The [`RedirectTarget`] of all requests. Such a route has no port and no backends.
    pub redirect: Option<String>,
    /// The [`RedirectTarget`]s of single paths, which match exactly.
    pub redirect_paths: BTreeMap<String, String>,
    /// The status of `redirect` and `redirect_paths`. The default is [`Self::DEFAULT_REDIRECT_STATUS`].
    pub redirect_status: Option<u16>,
    /// Whether a GET or HEAD of the route's path is redirected to that path with a trailing slash.
    pub trailing_slash: bool,
    /// A prefix for the path that the container sees. It is added after the route's path is stripped.
    pub add_prefix: Option<String>,
    pub compress: bool,
    pub sticky: Option<Sticky>,
    /// Whether the container uses TLS. Its certificate is not verified.
    pub backend_tls: bool,
    /// The stacks that may also have routes for this host.
    pub share_with: BTreeSet<String>,
    /// Whether a GET or HEAD is repeated on another task after a 500, 502 or 503.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retry: bool,
}

/// A service that decides about each request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForwardAuth {
    /// The service's name in the cluster.
    pub service: String,
    /// The container's port.
    pub port: u16,
    /// The path and query of the request to the service.
    pub path: String,
    /// The headers that are copied from the service's response to the request for the application.
    pub copy_headers: Vec<String>,
}

/// A limit per client and node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    pub requests: u32,
    pub period: Duration,
    /// The number of requests that a client may send at once. The default is `requests`.
    pub burst: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hsts {
    pub max_age: Duration,
    pub include_subdomains: bool,
    pub preload: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cors {
    /// Each is `*` or a lowercase `SCHEME://HOST[:PORT]`. A host that starts with `*.` matches exactly one label.
    pub origins: Vec<String>,
    /// The allowed methods. Empty means all.
    pub methods: Vec<String>,
    /// The allowed request headers. Empty means all.
    pub headers: Vec<String>,
    pub expose_headers: Vec<String>,
    pub credentials: bool,
    pub max_age: Option<Duration>,
}

/// The value that keeps a client on one task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sticky {
    Cookie,
    ClientIp,
}

impl RouteRules {
    pub const DEFAULT_REDIRECT_STATUS: u16 = 308;
    pub const REDIRECT_STATUSES: [u16; 5] = [301, 302, 303, 307, 308];

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether only some clients may use the route.
    pub fn restricts_access(&self) -> bool {
        !self.allow.is_empty() || self.basic_auth.is_some() || self.forward_auth.is_some()
    }

    /// Whether a node that ignores rules must not serve the route: it would admit other clients, or send the
    /// application other requests.
    pub fn is_unsafe_to_ignore(&self) -> bool {
        self.restricts_access()
            || self.add_prefix.is_some()
            || !self.request_headers.is_empty()
            || self.rate_limit.is_some()
            || self.backend_tls
    }

    /// Returns only the rules that restrict access.
    #[must_use]
    pub fn access(&self) -> Self {
        let mut rules = Self::default();
        rules.add_access(self);
        rules
    }

    /// Copies each access rule that `other` has. It replaces a rule of the same kind.
    pub fn add_access(&mut self, other: &Self) {
        if !other.allow.is_empty() {
            self.allow.clone_from(&other.allow);
        }
        self.basic_auth = other.basic_auth.clone().or(self.basic_auth.take());
        self.forward_auth = other.forward_auth.clone().or(self.forward_auth.take());
    }
}

impl ForwardAuth {
    /// Returns `SERVICE:PORT`, the key of the service's backends in the route table.
    pub fn target(&self) -> String {
        format!("{}:{}", self.service, self.port)
    }

    pub fn url(&self) -> String {
        format!("http://{}{}", self.target(), self.path)
    }
}

impl Hsts {
    pub const DEFAULT_MAX_AGE: Duration = Duration::from_hours(365 * 24);
}

/// The parts of `[SCHEME://]HOST[:PORT][/PATH]` or `/PATH`. The request supplies each part that is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RedirectTarget<'a> {
    pub scheme: Option<&'a str>,
    pub authority: Option<&'a str>,
    /// The path, with any query and fragment.
    pub path: Option<&'a str>,
}

impl<'a> RedirectTarget<'a> {
    /// Splits the text without checking its parts.
    pub fn split(text: &'a str) -> Self {
        let (scheme, rest) = match text.split_once("://") {
            Some((scheme, rest)) if !scheme.contains('/') => (Some(scheme), rest),
            _ => (None, text),
        };
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let present = |part: &'a str| (!part.is_empty()).then_some(part);
        Self { scheme, authority: present(authority), path: present(path) }
    }
}
