//! HTTP connections: version negotiation, limits, and the headers of every response.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Method};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use swarm_model::OperatorRole;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::sync::Semaphore;
use tower::ServiceExt;

use crate::call::{ApiVersion, Connection};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::routes;
use crate::sessions::Sessions;

/// The connection limit is high because `docker stats` opens one connection per container.
const MAX_CONNECTIONS: usize = 2_048;
/// Also closes idle connections. It exceeds Go clients' 90 s idle limit, so they never reuse a closing one.
const HEADER_TIMEOUT: Duration = Duration::from_secs(120);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

static ROUTER: LazyLock<Router> = LazyLock::new(routes::router);

/// Serves the Docker API. Clones share their sessions and their connection limit.
#[derive(Clone)]
pub struct Server {
    sessions: Arc<Sessions>,
    connection_permits: Arc<Semaphore>,
}

impl Default for Server {
    fn default() -> Self {
        Self { sessions: Arc::default(), connection_permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)) }
    }
}

impl Server {
    /// Accepts connections from root and from the UID `owner`. Never returns.
    pub async fn listen(self, listener: UnixListener, owner: u32, cluster: Cluster) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) if stream.peer_cred().is_ok_and(|peer| [0, owner].contains(&peer.uid())) => {
                    self.spawn(stream, cluster.clone());
                }
                Ok(_) => {}
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    }

    pub fn spawn(&self, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, cluster: Cluster) {
        let permit = Arc::clone(&self.connection_permits).try_acquire_owned().ok();
        let sessions = Arc::clone(&self.sessions);
        let connection = permit.map(|permit| Connection { cluster, sessions, _permit: Arc::new(permit) });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        http.title_case_headers(true).keep_alive(connection.is_some());
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let response = respond(connection.clone(), request.map(Body::new));
            async { Ok::<_, Infallible>(with_headers(response.await.into_response())) }
        });
        tokio::spawn(http.serve_connection(TokioIo::new(stream), service).with_upgrades());
    }
}

async fn respond(connection: Option<Connection>, mut request: Request) -> Result {
    let connection = connection.ok_or_else(|| {
        Error::unavailable(format!("the Docker API has reached its limit of {MAX_CONNECTIONS} connections"))
    })?;
    let version = strip_version(&mut request)?;
    // The managers check roles too, but they never see the requests that only change this server's exec state.
    let path = request.uri().path();
    let only_reads = matches!(*request.method(), Method::GET | Method::HEAD)
        || request.method() == Method::POST && path.starts_with("/containers/") && path.ends_with("/wait");
    if connection.cluster.role == OperatorRole::ReadOnly && !only_reads {
        let method = request.method();
        return Err(Error::denied(format!(
            "permission denied: {method} {path} is not allowed with read-only access"
        )));
    }
    request.extensions_mut().insert((connection, version));
    let Ok(response) = ROUTER.clone().oneshot(request).await;
    Ok(response)
}

fn strip_version(request: &mut Request) -> Result<ApiVersion> {
    let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
    let versioned = target.strip_prefix("/v").and_then(|rest| Some(rest.split_at(rest.find('/')?)));
    let Some((version, rest)) = versioned.and_then(|(text, rest)| Some((ApiVersion::parse(text)?, rest)))
    else {
        return Ok(ApiVersion::CURRENT);
    };
    // Docker clients match on the exact text of the next two errors.
    if version < ApiVersion::MINIMUM {
        return Err(Error::invalid(format!(
            "client version {version} is too old. Minimum supported API version is {}",
            ApiVersion::MINIMUM
        )));
    }
    if version > ApiVersion::CURRENT {
        return Err(Error::invalid(format!(
            "client version {version} is too new. Maximum supported API version is {}",
            ApiVersion::CURRENT
        )));
    }
    *request.uri_mut() =
        rest.parse().map_err(|error| Error::invalid(format!("invalid request path: {error}")))?;
    Ok(version)
}

fn with_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert("api-version", ApiVersion::CURRENT.to_string().try_into().expect("a version is ASCII"));
    headers.insert("ostype", HeaderValue::from_static("linux"));
    headers.insert("docker-experimental", HeaderValue::from_static("false"));
    response
}
