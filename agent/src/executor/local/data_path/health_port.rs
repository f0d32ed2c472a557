//! Serves the HTTP health checks of external load balancers for published ports and route ports, e.g. `GET /80` or `GET
//! /53/udp`.
//!
//! The response reflects what the kernel does with a connection, so it is correct even without a manager. A load
//! balancer that gets a 503 sends its clients to another node.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, server::conn::http1};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use swarm_agent_core::HealthPortState;
use swarm_model::Protocol;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::{DataPath, LocalNode};

/// Further connections wait in the listen backlog.
const MAX_CONNECTIONS: usize = 256;
/// The time limit of a whole connection, so that idle clients cannot block others.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REQUEST_HEAD_BYTES: usize = 8 << 10;
/// The retry delay after a failure to bind the port or accept a connection.
const RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct HealthPortServer {
    task: Mutex<Option<AbortOnDropHandle<()>>>,
    /// Held while a listener is open. An aborted task closes its listener only later, so the next task waits for this.
    listener_lock: tokio::sync::Mutex<()>,
}

pub fn configure(data_path: &Arc<DataPath>, state: HealthPortState) {
    let start =
        || AbortOnDropHandle::new(data_path.node.task_tracker.spawn(listen(Arc::clone(data_path), state)));
    *data_path.health_port.task.lock() = (state.port > 0).then(start);
}

async fn listen(data_path: Arc<DataPath>, HealthPortState { port, is_draining }: HealthPortState) {
    let _listener_guard = data_path.health_port.listener_lock.lock().await;
    let mut is_logged = false;
    let listener = loop {
        match TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await {
            Ok(listener) => break listener,
            Err(error) if !is_logged => {
                tracing::warn!(port, %error, "cannot listen on the port for load balancer health checks; retrying");
                is_logged = true;
            }
            Err(_) => {}
        }
        if !data_path.node.sleep_unless_stopped(RETRY_DELAY).await {
            return;
        }
    };
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let accepted = tokio::select! {
            () = data_path.node.stopping.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, _)) = accepted else {
            // Usually the process has too many open files, which is temporary.
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let data_path = Arc::clone(&data_path);
        tokio::spawn(async move {
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, serve(data_path, is_draining, stream)).await;
            drop(permit);
        });
    }
}

async fn serve(data_path: Arc<DataPath>, is_draining: bool, stream: TcpStream) -> hyper::Result<()> {
    let reply = service_fn(move |request: Request<_>| {
        let data_path = Arc::clone(&data_path);
        async move {
            // Use a blocking thread, because the lookup may wait for a large kernel update.
            let check = tokio::task::spawn_blocking(move || {
                port_status(&data_path, is_draining, request.uri().path())
            });
            let (status, text) = check.await?;
            let mut response = Response::new(Full::new(Bytes::from(text + "\n")));
            *response.status_mut() = status;
            Ok::<_, tokio::task::JoinError>(response)
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).keep_alive(false).max_buf_size(MAX_REQUEST_HEAD_BYTES);
    http.serve_connection(TokioIo::new(stream), reply).await
}

fn port_status(data_path: &DataPath, is_draining: bool, path: &str) -> (StatusCode, String) {
    let Some(port) = parse_port(path) else {
        return (
            StatusCode::NOT_FOUND,
            "invalid path: must be a published port, e.g. /80 or /53/udp".to_owned(),
        );
    };
    if is_draining {
        return (
            StatusCode::SERVICE_UNAVAILABLE,
            "this node is shutting down or leaving the cluster".to_owned(),
        );
    }
    let Some(network) = data_path.network_if_open() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "this node's network is not initialized".to_owned());
    };
    match network.backend_count(port) {
        None if data_path.desired_routes.borrow().as_deref().is_some_and(super::saved_routes::lacks_keys) => {
            (
                StatusCode::SERVICE_UNAVAILABLE,
                "this node needs a manager for the keys of its routes".to_owned(),
            )
        }
        None => {
            let (status, text) = proxy_status(&data_path.node, port);
            (status, text.to_owned())
        }
        Some(0) => (StatusCode::SERVICE_UNAVAILABLE, "no healthy tasks for this port".to_owned()),
        Some(tasks) => (StatusCode::OK, format!("tasks: {tasks}")),
    }
}

fn proxy_status(node: &LocalNode, port: (Protocol, u16)) -> (StatusCode, &'static str) {
    let state = node.host_state.lock();
    let is_proxy_port = state.proxy_ports.into_iter().flatten().any(|it| (Protocol::Tcp, it) == port);
    match state.serves_routes().filter(|_| is_proxy_port) {
        None => (StatusCode::SERVICE_UNAVAILABLE, "the port is not published on this node"),
        Some(false) => (StatusCode::SERVICE_UNAVAILABLE, "the HTTP proxy is not serving on this node"),
        Some(true) => (StatusCode::OK, "the HTTP proxy is serving"),
    }
}

fn parse_port(path: &str) -> Option<(Protocol, u16)> {
    let path = path.strip_prefix('/')?;
    let (port, protocol) = path.split_once('/').unwrap_or((path, "tcp"));
    let protocol = match protocol {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        _ => return None,
    };
    Some((protocol, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_a_port() {
        assert_eq!(parse_port("/80"), Some((Protocol::Tcp, 80)));
        assert_eq!(parse_port("/53/udp"), Some((Protocol::Udp, 53)));
        for path in ["/", "", "/80/sctp", "/web", "/70000", "/80/tcp/x"] {
            assert_eq!(parse_port(path), None, "{path}");
        }
    }
}
