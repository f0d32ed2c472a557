//! A client of the Docker Engine that runs beside this node. The engine is trusted, but its containers' files are not.

mod checks;
mod control;
pub mod inventory;
pub mod stored_containers;
mod survey;
pub mod volumes;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use swarm_model::Stack;
use tokio::net::UnixStream;

const DEFAULT_SOCKET: &str = "/run/docker.sock";
const READ_TIMEOUT: Duration = Duration::from_mins(1);
/// A stop takes as long as the container's grace period.
const CHANGE_TIMEOUT: Duration = Duration::from_mins(15);
const MAX_RESPONSE_BYTES: usize = 64 << 20;

#[derive(Clone)]
pub struct DockerEngine {
    /// `None` selects Docker's usual socket and data directory.
    socket: Option<PathBuf>,
}

impl DockerEngine {
    pub fn new(socket: Option<PathBuf>) -> Self {
        Self { socket }
    }

    /// Fails with `NotConnected` if no engine runs.
    async fn connect(&self) -> io::Result<UnixStream> {
        let socket = self.socket.as_deref().unwrap_or(Path::new(DEFAULT_SOCKET));
        // With socket activation, a connection would start a stopped engine, and its containers.
        if socket.exists()
            && (self.socket.is_some() || blocking(has_dockerd).await?)
            && let Ok(stream) = UnixStream::connect(socket).await
            // The path may be a link to this daemon's own Docker API.
            && stream.peer_cred()?.pid() != Some(std::process::id().cast_signed())
        {
            return Ok(stream);
        }
        Err(io::Error::new(
            io::ErrorKind::NotConnected,
            format!("Docker is not running at {}", socket.display()),
        ))
    }

    /// A missing object is a `NotFound` error. Paths have no version, so that the engine uses its own.
    async fn send(&self, method: Method, path: &str, body: &Value) -> io::Result<Incoming> {
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(self.connect().await?));
        let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        let body = Full::<Bytes>::from(if body.is_null() { String::new() } else { body.to_string() });
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "docker")
            .header("content-type", "application/json");
        let response = sender
            .send_request(request.body(body).map_err(io::Error::other)?)
            .await
            .map_err(io::Error::other)?;
        let kind = match response.status() {
            status if status.as_u16() < 400 => return Ok(response.into_body()),
            StatusCode::NOT_FOUND => io::ErrorKind::NotFound,
            StatusCode::CONFLICT => io::ErrorKind::AlreadyExists,
            _ => io::ErrorKind::Other,
        };
        Err(io::Error::new(
            kind,
            format!("Docker: {}", text(&read_json(response.into_body()).await?["message"])),
        ))
    }

    async fn call(&self, method: Method, path: &str, body: &Value, limit: Duration) -> io::Result<Value> {
        let response =
            tokio::time::timeout(limit, async { read_json(self.send(method, path, body).await?).await });
        response.await.map_err(|_| io::Error::other("Docker is not responding"))?
    }

    async fn get(&self, path: &str) -> io::Result<Value> {
        self.call(Method::GET, path, &Value::Null, READ_TIMEOUT).await
    }

    async fn post(&self, path: &str, body: &Value) -> io::Result<()> {
        self.call(Method::POST, path, body, CHANGE_TIMEOUT).await.map(drop)
    }

    async fn container(&self, name: &str) -> io::Result<Value> {
        self.get(&format!("/containers/{}/json", escape(name))).await
    }

    pub async fn save_image(&self, id: &str) -> io::Result<Incoming> {
        self.send(Method::GET, &format!("/images/{}/get", escape(id)), &Value::Null).await
    }
}

fn has_dockerd() -> io::Result<bool> {
    Ok(fs::read_dir("/proc")?
        .flatten()
        .any(|it| fs::read(it.path().join("comm")).is_ok_and(|name| name == b"dockerd\n")))
}

async fn read_json(body: Incoming) -> io::Result<Value> {
    let bytes = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(io::Error::other)?.to_bytes();
    Ok(if bytes.is_empty() { Value::Null } else { serde_json::from_slice(&bytes)? })
}

pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

fn escape(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the Swarm stack or Compose project of an object with these labels. A container inherits the project label of an
/// image that Compose has built, so that label alone does not count.
fn project_of(labels: &Value) -> &str {
    let of_compose = labels[Stack::COMPOSE_PROJECT_LABEL]
        .as_str()
        .filter(|_| labels[Stack::COMPOSE_ONE_OFF_LABEL].is_string());
    labels[Stack::LABEL].as_str().or(of_compose).unwrap_or_default()
}
