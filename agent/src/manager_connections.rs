//! The agent's access to the managers: their addresses, and connections with the node's certificate.
//!
//! The session has a dedicated connection. Image content and logs use other connections, because data that is read
//! slowly fills a connection's flow-control window and would delay heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use swarm_model::{
    Assignment, CertificateReport, EncryptionReport, HostPort, Machine, NodeRole, NodeVolumes, ServiceId,
    Timestamp, TunnelKey,
};
use swarm_proto::v1::{NodeUsage, UsageReport};
use tokio::sync::watch;
use tonic::transport::Channel;

/// The timeout for opening a connection, including TLS. A slower manager is treated as down.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of manager addresses that `add_addresses` collects, since some may be outdated.
const MAX_ADDRESSES: usize = 32;

type DialFn = dyn Fn(String) -> BoxFuture<'static, Result<Channel, UnreachableError>> + Send + Sync;

/// A failure to reach a manager. The message is shown to operators.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("manager {manager}: {reason}")]
pub struct UnreachableError {
    pub manager: String,
    pub reason: String,
}

/// The managers that this node knows, and the state exchanged with them. Clones share the same state.
#[derive(Clone)]
pub struct Managers {
    dial: Arc<DialFn>,
    state: Arc<SharedState>,
    pub(crate) reports: Arc<NodeReports>,
}

#[derive(Default)]
struct SharedState {
    known_managers: Mutex<KnownManagers>,
    role: WatchedValue<NodeRole>,
    /// When the managers removed this node from the cluster.
    removed_at: WatchedValue<Timestamp>,
    /// The identity of this machine, which the agent sends to the leader each time it connects.
    machine: Mutex<Option<Machine>>,
    /// Whether the leader found that another machine uses this node's ID.
    is_duplicate: watch::Sender<bool>,
    /// The root certificates that the managers require this node to trust, in PEM format.
    root_certs: WatchedValue<Arc<str>>,
    /// The cached connection for image content, with its manager's address.
    content_channel: Mutex<Option<(String, Channel)>>,
}

/// The information about this node that the session sends to the managers.
#[derive(Default)]
pub(crate) struct NodeReports {
    pub certificate: WatchedValue<CertificateReport>,
    /// The host programs that listen on ports, by port.
    pub host_listeners: WatchedValue<BTreeMap<HostPort, String>>,
    /// The public keys for encrypted tunnels, oldest first.
    pub tunnel_keys: WatchedValue<Vec<TunnelKey>>,
    pub encryption: WatchedValue<EncryptionReport>,
    pub routes_applied: WatchedValue<swarm_model::RoutesApplied>,
    pub traffic: WatchedValue<Vec<swarm_model::RouteTraffic>>,
    /// The services that can sleep and have requests at this node's proxy.
    pub demand: WatchedValue<BTreeSet<ServiceId>>,
    /// The services that can sleep and have an operator's stream open. Each stream holds a strong reference.
    pub streamed_services: watch::Sender<Vec<Weak<ServiceId>>>,
    pub faults: WatchedValue<Vec<swarm_model::NodeFault>>,
    pub usage: WatchedValue<UsageReport>,
    pub node_usage: WatchedValue<NodeUsage>,
    pub volumes: WatchedValue<NodeVolumes>,
    pub docker: WatchedValue<swarm_model::DockerObjects>,
    /// The numbers of the scans of `host_listeners` that were requested, and that were done.
    pub requested_port_scans: watch::Sender<u64>,
    pub finished_port_scans: watch::Sender<u64>,
}

impl NodeReports {
    /// A node without Docker sends no report.
    pub fn set_docker(&self, objects: swarm_model::DockerObjects) {
        if objects != swarm_model::DockerObjects::default() || self.docker.0.borrow().is_some() {
            self.docker.set(objects);
        }
    }

    /// Updates `host_listeners` now, and returns whether it has changed.
    pub async fn rescan_ports(&self) -> bool {
        const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
        let listeners = self.host_listeners.watch();
        self.requested_port_scans.send_modify(|it| *it += 1);
        let (wanted, mut finished) =
            (*self.requested_port_scans.borrow(), self.finished_port_scans.subscribe());
        drop(tokio::time::timeout(TIMEOUT, finished.wait_for(|it| *it >= wanted)).await);
        listeners.has_changed().unwrap_or(false)
    }
}

/// A value that can be watched. It is `None` until it is known.
pub(crate) struct WatchedValue<T>(watch::Sender<Option<T>>);

impl<T> Default for WatchedValue<T> {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl<T: PartialEq> WatchedValue<T> {
    /// Stores the value, and notifies the watchers if it has changed.
    pub fn set(&self, value: T) {
        self.0.send_if_modified(|current| current.replace(value) != *current);
    }

    /// Stores the value, and notifies the watchers even if it is unchanged.
    pub fn send(&self, value: T) {
        self.0.send_replace(Some(value));
    }

    pub fn watch(&self) -> watch::Receiver<Option<T>> {
        self.0.subscribe()
    }
}

#[derive(Default)]
struct KnownManagers {
    addresses: Vec<String>,
    /// The address of the manager that this agent connected to most recently.
    current: Option<String>,
}

impl Managers {
    /// `dial` opens a channel to a `host:port` with the node's certificate, and verifies the manager's certificate.
    pub fn new(
        dial: impl Fn(String) -> BoxFuture<'static, Result<Channel, UnreachableError>> + Send + Sync + 'static,
    ) -> Self {
        Self { dial: Arc::new(dial), state: Arc::default(), reports: Arc::default() }
    }

    pub(crate) async fn dial(&self, manager: &str) -> Result<Channel, UnreachableError> {
        let limit = swarm_pki::connect_timeout(DIAL_TIMEOUT);
        let timed_out = |_| UnreachableError {
            manager: manager.to_owned(),
            reason: format!("connection timed out after {} s", limit.as_secs()),
        };
        tokio::time::timeout(limit, (self.dial)(manager.to_owned())).await.map_err(timed_out)?
    }

    pub(crate) async fn dial_for_content(&self, manager: &str) -> Result<Channel, UnreachableError> {
        if let Some((address, channel)) = &*self.state.content_channel.lock()
            && address == manager
        {
            return Ok(channel.clone());
        }
        let channel = self.dial(manager).await?;
        *self.state.content_channel.lock() = Some((manager.to_owned(), channel.clone()));
        Ok(channel)
    }

    /// Drops the cached image content connection after a failure, so that the next fetch reconnects.
    pub(crate) fn reset_content_channel(&self) {
        *self.state.content_channel.lock() = None;
    }

    /// Keeps the task's service from sleeping until the result is dropped.
    #[must_use]
    pub(crate) fn keep_awake(&self, assignment: &Assignment) -> Option<Arc<ServiceId>> {
        let service = assignment.can_sleep.then(|| Arc::new(assignment.service))?;
        self.reports.streamed_services.send_modify(|all| {
            all.retain(|it| it.strong_count() > 0);
            all.push(Arc::downgrade(&service));
        });
        Some(service)
    }

    pub(crate) fn set_current_manager(&self, manager: String) {
        self.state.known_managers.lock().current = Some(manager);
    }

    pub(crate) fn set_role(&self, role: NodeRole) {
        self.state.role.set(role);
    }

    /// Watches the role that the managers have assigned to this node; `None` until received.
    pub fn watch_role(&self) -> watch::Receiver<Option<NodeRole>> {
        self.state.role.watch()
    }

    pub(crate) fn set_root_certs(&self, roots: Arc<str>) {
        self.state.root_certs.set(roots);
    }

    /// Watches the trusted root certificates (PEM); `None` until received. The last root issues new certificates.
    pub fn watch_root_certs(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.state.root_certs.watch()
    }

    pub fn set_certificate(&self, certificate: CertificateReport) {
        if !certificate.root_digest.is_empty() {
            self.reports.certificate.set(certificate);
        }
    }

    pub(crate) fn set_removed(&self, at: Timestamp) {
        self.state.removed_at.set(at);
    }

    /// Watches the time at which the managers removed this node; `None` while the node is a member. After a removal,
    /// the daemon must stop the agent.
    pub fn removed_at(&self) -> watch::Receiver<Option<Timestamp>> {
        self.state.removed_at.watch()
    }

    /// Sets the machine identity. Must be called before the agent starts.
    pub fn set_machine(&self, machine: Machine) {
        *self.state.machine.lock() = Some(machine);
    }

    pub(crate) fn machine(&self) -> Option<Machine> {
        self.state.machine.lock().clone()
    }

    pub(crate) fn mark_duplicate_node(&self) {
        self.state.is_duplicate.send_replace(true);
    }

    /// Watches whether another machine uses this node's ID. The daemon must then stop the agent and its tasks.
    pub fn watch_duplicate_node(&self) -> watch::Receiver<bool> {
        self.state.is_duplicate.subscribe()
    }

    /// Returns the `host:port` of every known manager, starting with the session's manager.
    pub fn addresses(&self) -> Vec<String> {
        let known = self.state.known_managers.lock();
        let others = known.addresses.iter().filter(|address| Some(*address) != known.current.as_ref());
        known.current.iter().chain(others).cloned().collect()
    }

    pub(crate) fn set_addresses(&self, addresses: Vec<String>) {
        self.state.known_managers.lock().addresses = addresses;
    }

    /// Adds manager addresses from the operator or from a manager whose list may be outdated.
    pub fn add_addresses(&self, addresses: &[String]) {
        let mut known = self.state.known_managers.lock();
        for address in addresses {
            if known.addresses.len() < MAX_ADDRESSES && !known.addresses.contains(address) {
                known.addresses.push(address.clone());
            }
        }
    }
}

impl fmt::Debug for Managers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Managers")
            .field("addresses", &self.state.known_managers.lock().addresses)
            .finish_non_exhaustive()
    }
}

/// Connects to managers over TLS with the node's certificate.
impl From<swarm_pki::Dialler> for Managers {
    fn from(dialler: swarm_pki::Dialler) -> Self {
        Self::new(move |manager| {
            let dialler = dialler.clone();
            Box::pin(async move {
                let failed = |error: swarm_pki::DialError| UnreachableError {
                    reason: swarm_errors::chain(&error),
                    manager: manager.clone(),
                };
                dialler.connect(&manager).await.map_err(failed)
            })
        })
    }
}
