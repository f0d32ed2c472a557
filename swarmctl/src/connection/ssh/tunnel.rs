//! Carries the API over SSH. On the server, `swarmctl system dial-stdio` relays stdin and stdout to the local socket.

use std::path::Path;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use swarm_pki::link::{self, RedialError, Transport};
use swarm_proto::v1;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tonic::transport::{Channel, Endpoint, Uri};

use super::{Destination, LOGIN_TIMEOUT, MAX_OUTPUT_BYTES, connection, errors};
use crate::failure::{Failure, FailureCode, Result};

/// The marker that the relay prints when it is ready. Shell startup files may print other text before it.
const READY_MARKER: &str = "swarmctl-relay-1\n";
/// The relay prints this before [`READY_MARKER`] to announce links. Without them, a cluster that is too old can still
/// report its state format.
const LINK_MARKER: &str = "swarmctl-link-1\n";
/// The exit code of `ssh` for its own errors.
const SSH_FAILURE: i32 = 255;
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// Pings detect a daemon that hangs behind a working SSH connection.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Each read of stdin and each write to stdout passes through another thread.
const RELAY_BUFFER_BYTES: usize = 256 << 10;

struct Relay {
    stream: Transport,
    has_links: bool,
}

/// Connects to the first host on which `dial-stdio` starts. Clones share the host list and its order.
#[derive(Debug, Clone)]
pub struct Tunnel {
    hosts: Arc<Mutex<Vec<Destination>>>,
    relay_command: Vec<String>,
    resume_timeout: Option<Duration>,
}

impl Tunnel {
    /// Creates a tunnel to the daemon of one host. `swarmctl` is the program's name or path on that host.
    pub fn to_node(host: Destination, swarmctl: &str) -> Self {
        Self::new(vec![host], &[swarmctl, "system", "dial-stdio"])
    }

    /// Creates a tunnel to any of the hosts that is currently a manager of `cluster`.
    pub fn to_managers(hosts: Vec<Destination>, cluster: &str) -> Self {
        Self::new(hosts, &["swarmctl", "system", "dial-stdio", "--manager-of", cluster])
    }

    fn new(hosts: Vec<Destination>, relay: &[&str]) -> Self {
        Self {
            hosts: Arc::new(Mutex::new(hosts)),
            relay_command: relay.iter().map(|&word| word.to_owned()).collect(),
            resume_timeout: None,
        }
    }

    /// Makes calls outlast an outage of this length.
    pub fn with_resume_timeout(self, resume_timeout: Option<Duration>) -> Self {
        Self { resume_timeout, ..self }
    }

    /// Returns the hosts, starting with the one that was connected last.
    pub fn hosts(&self) -> Vec<Destination> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Destination>> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a relay and returns a channel. After a lost connection, the channel reconnects on the next call.
    pub async fn connect(&self) -> Result<Channel> {
        let mut first = Some(self.clone().open().await?);
        let tunnel = self.clone();
        let connector = tower::service_fn(move |_: Uri| {
            let (first, tunnel) = (first.take(), tunnel.clone());
            async move {
                let stream = if let Some(stream) = first { Ok(stream) } else { tunnel.open().await };
                stream.map(TokioIo::new).map_err(|failure| failure.to_one_line())
            }
        });
        let endpoint = Endpoint::from_static("http://swarmd.local").http2_keep_alive_interval(PING_INTERVAL);
        Ok(endpoint.keep_alive_timeout(LOGIN_TIMEOUT).connect_with_connector_lazy(connector))
    }

    async fn open(self) -> Result<Transport> {
        let Some(resume_timeout) = self.resume_timeout else { return Ok(self.dial().await?.stream) };
        link::on_link_thread(async move {
            let Relay { stream, has_links } = self.dial().await?;
            Ok(if has_links {
                link::open(stream, resume_timeout, move || self.clone().redial())
            } else {
                stream
            })
        })
        .await
    }

    async fn redial(self) -> std::result::Result<Transport, RedialError> {
        let mut exit_code = None;
        match self.dial_host(&self.hosts()[0], &mut exit_code).await {
            Ok(relay) => Ok(relay.stream),
            Err(_) if exit_code.is_some_and(|it| it != SSH_FAILURE) => Err(RedialError::Gone),
            Err(_) => Err(RedialError::Unreachable),
        }
    }

    async fn dial(&self) -> Result<Relay> {
        let mut failures = Vec::new();
        let mut hosts = self.hosts();
        hosts.sort_by_cached_key(connection::is_delayed);
        for host in hosts {
            match tokio::time::timeout(LOGIN_TIMEOUT, self.dial_host(&host, &mut None)).await {
                Ok(Ok(stream)) => {
                    self.lock().sort_by_key(|other| *other != host);
                    return Ok(stream);
                }
                Ok(Err(failure)) => failures.push(failure),
                Err(_) => failures.push(errors::timeout_failure(&host, LOGIN_TIMEOUT)),
            }
        }
        let mut failure = if failures.len() == 1 {
            failures.remove(0)
        } else {
            let lines: Vec<String> = failures.iter().map(Failure::to_one_line).collect();
            Failure::failed("no manager could be reached over SSH").cause(lines.join("\n       "))
        };
        failure.code = FailureCode::Unreachable;
        Err(failure)
    }

    async fn dial_host(&self, host: &Destination, exit_code: &mut Option<i32>) -> Result<Relay> {
        let relay: Vec<&str> = self.relay_command.iter().map(String::as_str).collect();
        let mut child = super::start_session(host, &relay, Stdio::piped()).await?;
        let stderr = tokio::spawn(super::read_output(child.stderr.take()));
        let stdin = child.stdin.take().expect("stdin is piped");
        let mut stdout =
            BufReader::new(child.stdout.take().expect("stdout is piped")).take(MAX_OUTPUT_BYTES as u64);
        let mut start = Vec::new();
        while stdout.read_until(b'\n', &mut start).await? > 0 {
            if start.ends_with(READY_MARKER.as_bytes()) {
                tokio::spawn(async move { child.wait().await });
                let has_links = start.ends_with([LINK_MARKER, READY_MARKER].concat().as_bytes());
                return Ok(Relay {
                    stream: Box::new(tokio::io::join(stdout.into_inner(), stdin)),
                    has_links,
                });
            }
        }
        drop((stdin, stdout));
        let code = child.wait().await?.code();
        *exit_code = code;
        let stdout = String::from_utf8_lossy(&start);
        Err(errors::session_failure(host, code, &stdout, &stderr.await.unwrap_or_default()))
    }
}

/// Runs the server side of the tunnel. `daemon` is a connection to `socket`.
///
/// With `manager_of`, fails unless the node is an unlocked manager of that cluster.
pub async fn relay(daemon: Channel, socket: &Path, manager_of: Option<&str>) -> Result<()> {
    let mut local = v1::local_client::LocalClient::new(daemon);
    let status = tokio::time::timeout(STATUS_TIMEOUT, local.status(v1::LocalStatusRequest {})).await;
    let status = status.map_err(|_| Failure::failed("swarmd is not responding"))??.into_inner();
    drop(local);
    if let Some(cluster) = manager_of {
        if status.cluster_id != cluster || status.role() != v1::NodeRole::Manager {
            return Err(Failure::failed(format!("this node is not a manager of cluster {cluster}")));
        }
        if status.locked {
            return Err(
                Failure::failed("this manager is locked").hint("swarmctl -H ssh://HOST cluster unlock")
            );
        }
    }
    let markers = [LINK_MARKER, READY_MARKER].concat();
    let (from_daemon, mut to_daemon) = tokio::net::UnixStream::connect(socket).await?.into_split();
    let mut output = BufReader::with_capacity(RELAY_BUFFER_BYTES, markers.as_bytes().chain(from_daemon));
    let (mut stdin, mut stdout) =
        (BufReader::with_capacity(RELAY_BUFFER_BYTES, tokio::io::stdin()), tokio::io::stdout());
    tokio::select! {
        copied = tokio::io::copy_buf(&mut stdin, &mut to_daemon) => copied?,
        copied = tokio::io::copy_buf(&mut output, &mut stdout) => copied?,
    };
    Ok(())
}
