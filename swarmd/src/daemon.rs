//! The daemon's lifecycle: restores the node's cluster membership, serves the local socket, and shuts down gracefully.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tonic::service::Routes;
use tonic::transport::Server;
use tracing::{error, info, warn};

use crate::cli::NodeArgs;
use crate::clock;
use crate::config::Config;
use crate::docker_api::DockerSocket;
use crate::local_socket::{self, LocalRouter, ManagerRouter};
use crate::node::{LocalService, Node};
use crate::systemd;

/// How long the agent and manager may take to stop, excluding containers. The last state save takes 1 to 2 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const METRICS_BIND_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Runs the daemon until SIGTERM or SIGINT. Fails if the node cannot use its socket, its disk or its saved state;
/// running containers are then left untouched.
pub async fn run(args: NodeArgs) -> anyhow::Result<()> {
    let start = clock::StartTime::now();
    let config = Config::load(args)?;
    anyhow::ensure!(rustix::process::geteuid().is_root(), "swarmd must run as root to start containers");
    swarm_runtime::protect_from_oom_killer();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let listener = local_socket::bind(&config.socket)?;
    let socket = config.socket.clone();
    let managers = ManagerRouter::default();
    if let Some(address) = config.metrics_listen {
        tokio::spawn(serve_metrics(address, managers.clone()));
    }
    let node = Arc::new(
        Node::open(config, managers.clone()).await.context("cannot start this node from its saved state")?,
    );

    let local = LocalRouter {
        local: Routes::new(LocalService::server(Arc::clone(&node))),
        manager: managers,
        local_prefix: LocalService::URI_PREFIX,
    };
    let _docker_socket = DockerSocket::open(&socket, &node.volumes_directory(), local.clone())
        .inspect_err(|error| warn!(error = format!("{error:#}"), "cannot serve the Docker API on this node"));
    let connections = swarm_pki::link::accept_links(swarm_pki::accept_local(listener));
    // Uploads arrive here over SSH too, where the window limits the bytes per round trip.
    let builder =
        Server::builder().initial_stream_window_size(4 << 20).initial_connection_window_size(16 << 20);
    let server =
        tokio::spawn(swarm_vital::task("local socket", builder.serve_with_incoming(local, connections)));
    info!(socket = %socket.display(), "swarmd is ready");
    systemd::notify_ready();

    let membership = {
        let node = Arc::clone(&node);
        tokio::spawn(swarm_vital::task("cluster membership", async move {
            tokio::join!(
                node.watch_role_and_roots(),
                node.watch_removal(),
                node.keep_certificate_renewed(),
                node.watch_addresses(),
                node.watch_identity()
            )
        }))
    };
    let outcome = tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        failure = node.wait_for_failure() => Err(failure),
        () = start.wait_for_clock_change(|| node.starts_locked()) => Ok(()),
    };
    systemd::notify_stopping();
    if let Err(error) = &outcome {
        error!(%error, "swarmd is shutting down after an error");
    }
    membership.abort();
    systemd::with_extended_timeout(async {
        if outcome.is_ok() || !node.report_dead_disk().await {
            node.prepare_shutdown().await;
        }
        // A hung disk must not block a reboot. All acknowledged writes are already durable.
        if tokio::time::timeout(STOP_TIMEOUT, node.stop()).await.is_err() {
            warn!("timed out waiting for the node to shut down; exiting anyway");
        }
    })
    .await;
    server.abort();
    let _ = std::fs::remove_file(&socket);
    outcome
}

/// Serves metrics. A failed bind is retried, because a missing address or busy port must not stop the node.
async fn serve_metrics(address: SocketAddr, managers: ManagerRouter) {
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return swarm_manager::metrics::serve(listener, || managers.metrics()).await,
            Err(error) => error!(%address, %error, "cannot listen on the `metrics-listen` address; retrying"),
        }
        tokio::time::sleep(METRICS_BIND_RETRY_DELAY).await;
    }
}
