//! Manages the node's HTTP proxy. It starts with the first route or is adopted from an earlier daemon, and stops after
//! the last route. A node that is not one of the proxy's nodes gets a table without routes.
//!
//! The proxy has a network namespace like a task's, and the configured host ports are forwarded to it. Its
//! supervisor holds the namespace, so requests are served while no daemon runs.

mod host_ports;
mod liveness;
mod messages;

use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use swarm_agent_core::RouteTable;
use swarm_errors::chain;
use swarm_model::RoutesApplied;
use swarm_network::{NodeNetwork, connect_within};
use swarm_proxy::protocol::{self, CONTROL_SOCKET, Report, UPGRADE_SOCKET};
use swarm_runtime::{FdHolder, HeldResource};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::host_ports::Forwarding;
use super::{DataPath, LocalNode};
use crate::executor::local::health::ProxyState;

/// The name of the proxy's network namespace, used in place of a task ID.
const NAMESPACE_NAME: &str = "HTTP proxy";
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The proxy reports every second, and is restarted if it sends no report for this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_ERROR_BYTES: u64 = 1_024;

enum DisconnectReason {
    /// No route is left, and no request is in flight.
    Unused,
    /// The proxy closed the connection, because it crashed or its supervisor is upgrading it.
    Closed,
    Hung,
}

/// Keeps the proxy running and configured until the agent stops.
pub async fn run(data_path: Arc<DataPath>) {
    let (node, desired_routes) = (Arc::clone(&data_path.node), data_path.desired_routes.subscribe());
    let mut controller =
        ProxyController { data_path, node: Arc::clone(&node), desired_routes, is_upgraded: false, hangs: 0 };
    let keep = async {
        loop {
            if let Err(error) = controller.serve().await {
                controller.record_failure(error);
                sleep(RETRY_DELAY).await;
            }
        }
    };
    node.stopping.run_until_cancelled(keep).await;
}

struct ProxyController {
    data_path: Arc<DataPath>,
    node: Arc<LocalNode>,
    desired_routes: watch::Receiver<Option<Arc<RouteTable>>>,
    /// Whether the supervisor has accepted this daemon's executable. Until then, each new connection offers it again.
    is_upgraded: bool,
    /// The number of proxies in a row that have hung.
    hangs: u32,
}

impl ProxyController {
    /// Handles one connection to the proxy, or waits for the next table if no proxy is needed.
    async fn serve(&mut self) -> Result<(), String> {
        if self.hangs > 0 && self.node.runtime.fd_holder(HeldResource::Proxy).is_none() {
            super::saved_routes::use_without_manager(&self.data_path).await;
        }
        let has_routes =
            self.desired_routes.borrow_and_update().as_ref().is_some_and(|table| !table.services.is_empty());
        if !has_routes && self.node.runtime.fd_holder(HeldResource::Proxy).is_none() {
            if self.desired_routes.borrow().is_some() {
                self.with_network(stop_proxy).await?;
            }
            self.node.host_state.lock().proxy = ProxyState::Absent;
            self.set_fault(None);
            self.acknowledge_without_proxy();
            return self.desired_routes.changed().await.map_err(|error| error.to_string());
        }
        let netns = self.with_network(start_proxy).await?;
        let (node, reports) = (Arc::clone(&self.node), AtomicU64::new(0));
        let ended = tokio::select! {
            ended = self.control_proxy(&netns, &reports) => ended,
            () = liveness::wait_until_hung(&node, &netns, &reports) => Ok(DisconnectReason::Hung),
        };
        node.managers.reports.demand.set(BTreeSet::new());
        let earlier_hangs = if reports.load(Ordering::Relaxed) > 0 { 0 } else { self.hangs };
        self.hangs = if matches!(ended, Ok(DisconnectReason::Hung)) { earlier_hangs + 1 } else { 0 };
        match ended? {
            DisconnectReason::Unused => {
                // Clients notice that their connections are closed only while the proxy's interface exists.
                stop_supervisor(&self.node)?;
                let _ = timeout(EXIT_TIMEOUT, wait_for_exit(&netns)).await;
                self.with_network(stop_proxy).await
            }
            DisconnectReason::Closed => Err("the proxy exited unexpectedly".to_owned()),
            DisconnectReason::Hung => self
                .stop_hung_proxy()
                .and(Err("the proxy stopped responding and is being restarted".to_owned())),
        }
    }

    /// Until a manager sends a table, only the supervisor has one with the keys. It gets one chance to start a new proxy.
    fn stop_hung_proxy(&self) -> Result<(), String> {
        let keeps_supervisor = self.hangs == 1 && self.desired_routes.borrow().is_none();
        let supervisor = self.node.runtime.fd_holder(HeldResource::Proxy).filter(|_| keeps_supervisor);
        if supervisor.is_some_and(|it| it.kill_children().is_ok()) {
            Ok(())
        } else {
            stop_supervisor(&self.node)
        }
    }

    /// Upgrades the proxy if necessary, and configures it until the connection ends.
    async fn control_proxy(
        &mut self,
        netns: &OwnedFd,
        reports: &AtomicU64,
    ) -> Result<DisconnectReason, String> {
        if !self.is_upgraded {
            match self.upgrade(netns).await {
                Ok(()) => self.is_upgraded = true,
                Err(error) => {
                    tracing::warn!(%error, "cannot upgrade the HTTP proxy; the previous version keeps serving routes")
                }
            }
        }
        let stream = connect(netns, CONTROL_SOCKET)
            .map_err(|error| format!("cannot connect to the proxy: {error}"))?;
        self.exchange_messages(stream, reports).await
    }

    async fn upgrade(&self, netns: &OwnedFd) -> std::io::Result<()> {
        let (mut stream, mut error) = (connect(netns, UPGRADE_SOCKET)?, String::new());
        stream.write_all(self.node.runtime.shim_program_path().as_os_str().as_bytes()).await?;
        stream.shutdown().await?;
        timeout(RESPONSE_TIMEOUT, stream.take(MAX_ERROR_BYTES).read_to_string(&mut error)).await??;
        if error.is_empty() { Ok(()) } else { Err(std::io::Error::other(error)) }
    }

    /// Sends each new table to the proxy, and its reports to the leader. `count` counts the periodic reports.
    async fn exchange_messages(
        &mut self,
        stream: UnixStream,
        count: &AtomicU64,
    ) -> Result<DisconnectReason, String> {
        let (reader, mut writer) = stream.into_split();
        let reports = futures_util::stream::unfold(reader, |mut reader| async {
            Some((timeout(RESPONSE_TIMEOUT, protocol::read::<Report>(&mut reader)).await, reader))
        });
        let mut reports = std::pin::pin!(reports);
        // Table IDs start at a random value, because the proxy may still acknowledge an earlier daemon's table.
        let (mut id, mut sent) = (u64::from(rand::random::<u32>()) << 31, None);
        let mut forwarded = None;
        self.desired_routes.mark_changed();
        loop {
            tokio::select! {
                Ok(()) = self.desired_routes.changed() => {
                    let Some(table) = self.desired_routes.borrow_and_update().clone() else { continue };
                    id += 1;
                    match timeout(RESPONSE_TIMEOUT, protocol::write(&mut writer, &messages::to_proxy_table(id, &table))).await {
                        Ok(result) => result.map_err(|error| format!("cannot configure the proxy: {error}"))?,
                        Err(_) => return Ok(DisconnectReason::Hung),
                    }
                    sent = Some(table);
                }
                Some(report) = reports.next() => match report {
                    Err(_) => return Ok(DisconnectReason::Hung),
                    Ok(Err(_)) => return Ok(DisconnectReason::Closed),
                    Ok(Ok(Report::Traffic(routes))) => {
                        count.fetch_add(1, Ordering::Relaxed);
                        self.node.managers.reports.traffic.send(messages::to_route_traffic(routes));
                        self.forward_ports(sent.is_some(), &mut forwarded).await;
                    }
                    Ok(Ok(Report::Demand(services))) => self.node.managers.reports.demand.send(messages::to_service_ids(&services)),
                    Ok(Ok(Report::Applied { table, draining })) => {
                        let Some(sent) = sent.as_ref().filter(|_| table == id) else { continue };
                        if sent.services.is_empty() && draining.is_empty() {
                            return Ok(DisconnectReason::Unused);
                        }
                        self.forward_ports(true, &mut forwarded).await;
                        self.node.managers.reports.routes_applied.send(RoutesApplied { version: sent.version, draining_backends: draining });
                    }
                }
            }
        }
    }

    /// Forwards the host ports of the newest table, unless `forwarded` shows that this is done. After a failure, e.g.
    /// because another program uses a port, the previous ports stay, and the proxy's next report causes a retry.
    async fn forward_ports(&self, has_sent_table: bool, forwarded: &mut Option<Forwarding>) {
        let table = self.desired_routes.borrow().clone().filter(|_| has_sent_table);
        let wanted = match table {
            Some(table) => Forwarding::for_table(&table),
            // A proxy that an earlier daemon started already has a route table, so it can get requests at once.
            None if !self.node.host_state.lock().is_proxy_unpublished => Forwarding::Recorded,
            None => return,
        };
        if *forwarded == Some(wanted) {
            return;
        }
        let result = self.with_network(move |node, network| wanted.apply(node, network)).await;
        *forwarded = result.is_ok().then_some(wanted);
        self.set_fault(result.err());
    }

    fn record_failure(&self, error: String) {
        self.set_fault(Some(error));
        self.acknowledge_without_proxy();
    }

    /// Acknowledges the routes although no proxy runs, because the leader waits for that before it stops tasks.
    fn acknowledge_without_proxy(&self) {
        if let Some(table) = &*self.desired_routes.borrow() {
            let applied = RoutesApplied { version: table.version, ..RoutesApplied::default() };
            self.node.managers.reports.routes_applied.send(applied);
        }
    }

    fn set_fault(&self, fault: Option<String>) {
        let known = &mut self.node.host_state.lock().proxy_error;
        if let Some(error) = fault.as_ref().filter(|_| *known != fault) {
            tracing::warn!(error, "cannot serve HTTP routes on this node; retrying");
        }
        *known = fault;
    }

    async fn with_network<T: Send + 'static>(
        &self,
        work: impl FnOnce(&LocalNode, &NodeNetwork) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let (node, network) = (Arc::clone(&self.node), self.data_path.wait_until_open().await?);
        let job = self.node.task_tracker.spawn_blocking(move || work(&node, &network));
        job.await.map_err(|error| error.to_string())?
    }
}

fn connect(netns: &OwnedFd, name: &str) -> std::io::Result<UnixStream> {
    UnixStream::from_std(connect_within(netns.as_fd(), name)?)
}

/// Returns shortly after the proxy's control socket has closed, when its other sockets are closed too.
async fn wait_for_exit(netns: &OwnedFd) {
    while connect(netns, CONTROL_SOCKET).is_ok() {
        sleep(EXIT_POLL_INTERVAL).await;
    }
    sleep(EXIT_POLL_INTERVAL).await;
}

/// Creates the namespace and the supervisor if they are missing. Returns the namespace.
fn start_proxy(node: &LocalNode, network: &NodeNetwork) -> Result<OwnedFd, String> {
    let netns = match network.task_netns(NAMESPACE_NAME) {
        Ok(netns) => netns,
        Err(_) => stop_supervisor(node).and_then(|()| {
            network.attach(NAMESPACE_NAME, network.proxy_address()).map_err(|it| chain(&it))
        })?,
    };
    if node.runtime.fd_holder(HeldResource::Proxy).is_none() {
        node.host_state.lock().is_proxy_unpublished = true;
        let logs = node.config.directory.join("proxy");
        let arguments = [swarm_proxy::SUBCOMMAND.as_ref(), logs.as_os_str()];
        let started = node.runtime.replace_fd_holder(HeldResource::Proxy, netns.as_fd(), &arguments);
        started.map_err(|error| format!("cannot start the proxy: {error}"))?;
        tracing::info!("started the HTTP proxy for routes");
    }
    Ok(netns)
}

fn stop_proxy(node: &LocalNode, network: &NodeNetwork) -> Result<(), String> {
    network.detach(NAMESPACE_NAME).map_err(|error| chain(&error))?;
    node.host_state.lock().proxy_ports = None;
    stop_supervisor(node)
}

pub(super) fn stop_supervisor(node: &LocalNode) -> Result<(), String> {
    let ended = node.runtime.fd_holder(HeldResource::Proxy).map_or(Ok(()), FdHolder::kill);
    ended.map_err(|error| format!("cannot stop the HTTP proxy: {error}"))
}

/// Adopts the network of a running proxy. Must be called before unknown interfaces are deleted.
pub(super) fn adopt(node: &LocalNode, network: &NodeNetwork) {
    let Some(holder) = node.runtime.fd_holder(HeldResource::Proxy) else { return };
    let netns = holder.duplicate_fd().map_err(|error| error.to_string());
    if let Err(error) = netns
        .and_then(|it| network.adopt(NAMESPACE_NAME, network.proxy_address(), it).map_err(|it| chain(&it)))
    {
        tracing::warn!(error, "cannot take over the running HTTP proxy; restarting it");
    }
}
