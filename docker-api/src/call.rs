//! One HTTP request, whose parameters are parsed as Docker parses them.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::BodyDataStream;
use axum::extract::{FromRequest, FromRequestParts, RawPathParams, Request};
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use futures_util::StreamExt;
use hyper::upgrade::OnUpgrade;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, OwnedSemaphorePermit};

use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::go_json;
use crate::sessions::Sessions;

/// The maximum size of a JSON request body, equal to the managers' limit for one gRPC message.
const MAX_JSON_BYTES: usize = 4 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiVersion(pub u32, pub u32);

impl ApiVersion {
    pub const MINIMUM: Self = Self(1, 24);
    pub const CURRENT: Self = Self(1, 51);

    pub fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        Some(Self(major.parse().ok()?, minor.parse().ok()?))
    }
}

impl fmt::Display for ApiVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// The state that all requests of one connection share.
#[derive(Clone)]
pub struct Connection {
    pub cluster: Cluster,
    pub sessions: Arc<Sessions>,
    /// Counts the connection against the server's limit, even after an HTTP upgrade.
    pub _permit: Arc<OwnedSemaphorePermit>,
}

pub struct ApiCall {
    connection: Connection,
    pub version: ApiVersion,
    /// The name or ID in the path, if the route has one.
    pub id: String,
    pub headers: HeaderMap,
    pub upgrade: Option<OnUpgrade>,
    query: Vec<(String, String)>,
    body: Mutex<BodyDataStream>,
}

impl FromRequest<()> for ApiCall {
    type Rejection = Error;

    async fn from_request(request: Request, (): &()) -> Result<Self> {
        let (mut parts, body) = request.into_parts();
        let path = RawPathParams::from_request_parts(&mut parts, &()).await;
        let path = path.map_err(|error| Error::invalid(format!("invalid request path: {error}")))?;
        let (connection, version) = parts.extensions.remove().expect("the server adds both to every request");
        Ok(Self {
            connection,
            version,
            id: path.iter().next().map(|(_, value)| value.to_owned()).unwrap_or_default(),
            upgrade: parts.extensions.remove(),
            query: form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes())
                .into_owned()
                .collect(),
            headers: parts.headers,
            body: Mutex::new(body.into_data_stream()),
        })
    }
}

impl ApiCall {
    pub fn cluster(&self) -> &Cluster {
        &self.connection.cluster
    }

    pub fn sessions(&self) -> &Arc<Sessions> {
        &self.connection.sessions
    }

    pub fn query_values(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.query.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns a query parameter. An empty parameter counts as absent.
    pub fn query_text(&self, name: &'static str) -> Option<&str> {
        self.query_values(name).next().filter(|value| !value.is_empty())
    }

    pub fn required_query(&self, name: &'static str) -> Result<&str> {
        self.query_text(name).ok_or_else(|| missing_parameter(name))
    }

    pub fn query_flag(&self, name: &'static str) -> bool {
        self.query_text(name)
            .is_some_and(|value| !["0", "no", "false", "none"].contains(&&*value.to_lowercase()))
    }

    pub fn query_number<T: FromStr>(&self, name: &'static str) -> Result<Option<T>> {
        let invalid = |text| {
            Error::invalid(format!("invalid query parameter {name}={text}: must be an integer in range"))
        };
        self.query_text(name).map(|text| text.parse().map_err(|_| invalid(text))).transpose()
    }

    /// Returns the `version` query parameter: the version of the object that the client last read.
    pub fn object_version(&self) -> Result<u64> {
        self.query_number("version")?.ok_or_else(|| missing_parameter("version"))
    }

    /// Parses a Unix timestamp with an optional fraction into microseconds.
    pub fn query_time(&self, name: &'static str) -> Result<Option<u64>> {
        let Some(text) = self.query_text(name) else { return Ok(None) };
        let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
        let micros: i64 = format!("{seconds}{fraction:0<6.6}").parse().map_err(|_| {
            Error::invalid(format!("invalid query parameter {name}={text}: must be a Unix timestamp"))
        })?;
        Ok(Some(u64::try_from(micros).unwrap_or(0)))
    }

    pub fn filters(&self, known: &[&str]) -> Result<Filters> {
        Filters::parse(self.query_text("filters").unwrap_or("{}"), known)
    }

    pub async fn next_chunk(&self) -> Result<Option<Bytes>> {
        let chunk = tokio::time::timeout(BODY_TIMEOUT, self.body.lock().await.next()).await;
        let chunk = chunk
            .map_err(|_| Error::new(StatusCode::REQUEST_TIMEOUT, "timed out waiting for the request body"))?;
        chunk.transpose().map_err(|error| Error::invalid(format!("cannot read the request body: {error}")))
    }

    pub async fn json<T: DeserializeOwned>(&self) -> Result<T> {
        let mut body = Vec::new();
        while let Some(chunk) = self.next_chunk().await? {
            if body.len() + chunk.len() > MAX_JSON_BYTES {
                self.discard_body().await;
                let message = format!("the request body exceeds the limit of {} MiB", MAX_JSON_BYTES >> 20);
                return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message));
            }
            body.extend_from_slice(&chunk);
        }
        go_json::from_slice(&body)
            .map_err(|error| Error::invalid(format!("invalid JSON in the request body: {error}")))
    }

    /// Drains the request body, because many clients read the response only after sending everything.
    pub async fn discard_body(&self) {
        const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
        let _ = tokio::time::timeout(DISCARD_TIMEOUT, async {
            while let Ok(Some(_)) = self.next_chunk().await {}
        })
        .await;
    }
}

fn missing_parameter(name: &str) -> Error {
    Error::invalid(format!("the query parameter {name:?} is required"))
}
