//! The messages between an agent and its node's proxy.
//!
//! Each message is a big-endian `u32` length and a JSON document. The two sides may be of different versions during an
//! upgrade, so both ignore unknown fields, and a new field needs a default.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use swarm_model::{Ejection, ProxyOptions, RouteRules};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The proxy's abstract Unix socket, in its network namespace. A new connection from root replaces the previous one.
pub const CONTROL_SOCKET: &str = "swarm-ingress";
/// The supervisor's abstract Unix socket. Root sends the path of an executable and closes its sending side. If that is
/// not the running proxy's file, the supervisor replaces the proxy. It responds with an error text or nothing, and closes.
pub const UPGRADE_SOCKET: &str = "swarm-ingress-upgrade";
/// The upper bounds of the latency buckets. One more bucket counts slower responses.
pub const LATENCY_BOUNDS_MS: [u32; 11] = [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];
const MAX_MESSAGE_BYTES: u32 = 64 << 20;

/// The proxy's whole configuration, and the only message from the agent. It contains private keys.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    /// The table's ID, which the proxy returns in [`Report::Applied`].
    pub id: u64,
    pub routes: Vec<Route>,
    /// The certificates by host name, in the format of [`Route::host`].
    pub certificates: BTreeMap<String, Certificate>,
    /// ACME HTTP-01 key authorizations, by token.
    pub challenges: BTreeMap<String, String>,
    /// The hosts with a pending HTTP-01 challenge.
    #[serde(default)]
    pub challenged_hosts: BTreeSet<String>,
    /// The htpasswd files of basic authentication, by secret name.
    #[serde(default)]
    pub password_files: BTreeMap<String, String>,
    /// The backends of forward authentication, by [`swarm_model::ForwardAuth::target`].
    #[serde(default)]
    pub auth_backends: BTreeMap<String, Vec<Backend>>,
    /// The service IDs of the targets in `auth_backends` that can sleep.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub auth_services_that_sleep: BTreeMap<String, String>,
    #[serde(default)]
    pub options: ProxyOptions,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// A lowercase DNS name. A leading `*.` matches exactly one label.
    pub host: String,
    /// `/`, or a prefix of whole segments without a trailing slash.
    pub path: String,
    /// The service's ID.
    pub service: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub service_name: String,
    /// Whether requests over plain HTTP are redirected to HTTPS.
    pub https: bool,
    pub strip_path: bool,
    /// Whether the backends use HTTP/2.
    pub h2c: bool,
    /// The longest wait for the response headers after the last byte of the request.
    pub timeout_ms: u64,
    pub max_body_bytes: Option<u64>,
    pub backends: Vec<Backend>,
    pub canary: Option<Canary>,
    /// The [`RouteRules`], or null. They are parsed per route, so that an unknown rule closes only its route.
    #[serde(default, skip_serializing_if = "serde_json::Value::is_null")]
    pub rules: serde_json::Value,
    /// Used instead of `backends` if a rule must not be ignored, so that a proxy without rules cannot serve the route.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub protected_backends: Vec<Backend>,
    /// Whether a request can wake the service. It has no backends while it is asleep.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_sleep: bool,
    /// Whether the service gets no backend until an operator acts, so that requests do not wait for one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_off: bool,
    /// Whether the requests stay out of the access log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unlogged: bool,
    /// Requests wait while the data behind the route fails over, at most until this Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_until_micros: Option<u64>,
}

impl Route {
    pub fn with_rules(mut self, rules: &RouteRules) -> Self {
        if rules.is_unsafe_to_ignore() {
            self.protected_backends.append(&mut self.backends);
        }
        if !rules.is_empty() {
            self.rules = serde_json::to_value(rules).expect("all maps in the rules have string keys");
        }
        self
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    pub address: SocketAddrV4,
    pub revision: u64,
}

/// The backends of `revision` get `percent` of the clients, and the other backends get the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Canary {
    pub revision: u64,
    pub percent: u8,
}

/// A certificate chain and its private key, both in PEM format.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub chain: String,
    pub key: String,
}

/// A message from the proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// New requests use this table. `draining` lists the backends that are in no route of the table but still have a
    /// request in flight, not counting upgraded connections. The report is sent again whenever `draining` changes.
    Applied { table: u64, draining: BTreeSet<Ipv4Addr> },
    /// The traffic since the last report. It is sent every second, even if empty, and counts each request once.
    Traffic(Vec<Traffic>),
    /// The IDs of the services that can sleep and have had an admitted request held or in flight since the last tick.
    /// It is sent at once for a service that was idle or has no backend, and before each other report. An empty set
    /// is sent only once in a row.
    Demand(BTreeSet<String>),
}

/// The requests of one route and revision since the previous report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    pub service: String,
    pub host: String,
    pub path: String,
    /// The backend's service revision (spec version), or 0 for requests that reached no backend.
    pub revision: u64,
    /// The response counts by status class, from 1xx to 5xx. A gRPC server error counts as 5xx.
    pub responses: [u64; 5],
    /// A non-cumulative histogram of the time until the response headers, with the buckets of [`LATENCY_BOUNDS_MS`].
    pub latency: [u64; 12],
    pub latency_sum_micros: u64,
    /// Connections that a backend refused, on a route with a canary.
    pub refused: u64,
    /// Requests that reached [`crate::Limits::slow_response_after`] without response headers, on a route with a canary.
    pub stalled: u64,
    /// The 5xx responses that the proxy generated because no backend responded. They are also counted in `responses`.
    #[serde(default)]
    pub proxy_errors: u64,
    /// The backends' responses with status 503.
    #[serde(default)]
    pub unavailable: u64,
    /// The requests that waited for a backend. Each counts once per 5 s of waiting, and again if its client leaves.
    #[serde(default)]
    pub held: u64,
    /// The mean number of requests in flight or waiting for a backend, times 1,000. Includes open WebSockets.
    pub concurrency_millis: u64,
    /// The attempts that got response headers without a server error. Unlike in `responses`, a stream counts when it starts.
    #[serde(default)]
    pub answered: u64,
    /// The attempts that went badly and were repeated. They are not in `responses`.
    #[serde(default)]
    pub retried: u64,
    /// The attempts that became late, and those that then stayed without a response: see [`swarm_model::RequestStats`].
    #[serde(default)]
    pub late: u64,
    #[serde(default)]
    pub unanswered: u64,
    /// All current ejections, whether or not they were reported before.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ejections: Vec<Ejection>,
}

/// Writes one length-prefixed JSON message. Fails if the message exceeds the size limit.
pub async fn write(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length =
        u32::try_from(json.len()).ok().filter(|it| *it <= MAX_MESSAGE_BYTES).ok_or_else(too_large_error)?;
    stream.write_all(&[&length.to_be_bytes()[..], &json].concat()).await
}

/// Reads one length-prefixed JSON message. This function is not cancel-safe.
pub async fn read<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let length = stream.read_u32().await?;
    if length > MAX_MESSAGE_BYTES {
        return Err(too_large_error());
    }
    let mut json = vec![0; length as usize];
    stream.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}

fn too_large_error() -> io::Error {
    io::Error::other(format!("a message between swarmd and the HTTP proxy exceeds {MAX_MESSAGE_BYTES} bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_without_rules_gets_backends_only_if_it_may_ignore_them() {
        for (rules, is_withheld) in [
            (r#"{"allow": ["10.0.0.0/8"]}"#, true),
            (r#"{"basic_auth": "users"}"#, true),
            (r#"{"add_prefix": "/public"}"#, true),
            (r#"{"request_headers": {"X-Admin": ""}}"#, true),
            (r#"{"rate_limit": {"requests": 1, "period": {"secs": 1, "nanos": 0}}}"#, true),
            (r#"{"backend_tls": true}"#, true),
            (r#"{"compress": true}"#, false),
            ("{}", false),
        ] {
            let backends = vec![Backend { address: SocketAddrV4::new(Ipv4Addr::LOCALHOST, 80), revision: 1 }];
            let route =
                Route { backends, ..Route::default() }.with_rules(&serde_json::from_str(rules).unwrap());
            let withheld = (route.backends.is_empty(), route.protected_backends.len());
            assert_eq!(withheld, (is_withheld, usize::from(is_withheld)), "{rules}");
        }
    }
}
