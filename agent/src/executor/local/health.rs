//! Collects the node's faults: those that operations have observed, and those that the host checks find.

use std::collections::BTreeSet;

use swarm_errors::chain;
use swarm_model::{FaultScope, NodeCheck, NodeFault};
use swarm_runtime::{ContainerSpec, Failure, StartError};

use super::LocalNode;

pub(super) const TEST_CONTAINER_NAME: &str = "runtime-check";
/// The maximum number of failing log receivers in one report, which leaves space for other faults.
const MAX_LOG_FAULTS: usize = 8;

/// The host's faults, as observed by operations and probes.
#[derive(Debug, Default)]
pub(super) struct HostState {
    /// Whether a start failed for a reason that may be a host fault, and no test container has started since.
    is_runtime_suspect: bool,
    pub network_setup_error: Option<String>,
    pub mesh_error: Option<String>,
    pub proxy_error: Option<String>,
    pub proxy: ProxyState,
    /// Whether this daemon has started the proxy but has not forwarded its host ports to it yet.
    pub is_proxy_unpublished: bool,
    /// The host ports that this daemon has forwarded to the proxy.
    pub proxy_ports: Option<[u16; 2]>,
    /// For the directories of the containers and of the volumes, which may be on different disks.
    pub disk_errors: [Option<DiskError>; 2],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DiskError {
    pub message: String,
    /// A busy or full disk is not dead.
    pub is_dead: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ProxyState {
    /// No proxy is needed, or none has responded yet.
    #[default]
    Absent,
    Responding,
    /// The proxy does not respond. This state lasts until the proxy or its replacement responds.
    Hung,
}

impl HostState {
    pub fn disk_error(&self) -> Option<String> {
        self.disk_errors.iter().flatten().min_by_key(|it| !it.is_dead).map(|it| it.message.clone())
    }

    pub fn backend_faults(&self) -> Vec<NodeFault> {
        let hung = "the HTTP proxy does not respond on its ports; swarmd will restart it";
        let proxy = (self.proxy == ProxyState::Hung)
            .then(|| (NodeCheck::Proxy, FaultScope::Backends, hung.to_owned()));
        let [has_containers, has_volumes] =
            self.disk_errors.each_ref().map(|it| it.as_ref().is_some_and(|it| it.is_dead));
        let scope = if has_containers || has_volumes {
            FaultScope::DeadDisk { has_containers, has_volumes }
        } else {
            FaultScope::Backends
        };
        let faults = self.disk_error().map(|error| (NodeCheck::Disk, scope, error)).into_iter().chain(proxy);
        faults.map(|(check, scope, detail)| NodeFault { check, scope, detail }).collect()
    }

    /// Whether clients of `proxy_ports` reach a proxy that responds. `None` if the node has no routes.
    pub fn serves_routes(&self) -> Option<bool> {
        let has_error = self.proxy_error.is_some();
        (has_error || self.proxy != ProxyState::Absent)
            .then(|| self.proxy == ProxyState::Responding && !has_error && !self.is_proxy_unpublished)
    }

    pub fn record_start_error(&mut self, error: &StartError) {
        self.is_runtime_suspect |= may_be_host_fault(error);
    }
}

fn may_be_host_fault(error: &StartError) -> bool {
    match error {
        StartError::Invalid { .. } | StartError::Exists { .. } => false,
        StartError::Failed { failure, .. } => {
            matches!(failure, Failure::Setup { .. } | Failure::Image { .. })
        }
        StartError::Prepare { .. }
        | StartError::Cgroup { .. }
        | StartError::Shim { .. }
        | StartError::ShimDied { .. } => true,
    }
}

/// Runs all host checks and returns the faults. This call blocks.
pub(super) fn check_host(node: &LocalNode, log_failures: BTreeSet<String>) -> Vec<NodeFault> {
    let (open_error, mesh_error, proxy_error) = {
        let state = node.host_state.lock();
        (state.network_setup_error.clone(), state.mesh_error.clone(), state.proxy_error.clone())
    };
    let errors = [
        (NodeCheck::Runtime, FaultScope::NewTasks, "a test container cannot start", check_runtime(node)),
        (NodeCheck::Network, FaultScope::NewTasks, "cannot set up the network", open_error),
        (NodeCheck::Network, FaultScope::Node, "cannot update the load balancer", mesh_error),
        (NodeCheck::Network, FaultScope::Node, "cannot serve HTTP routes", proxy_error),
    ];
    let errors = errors.into_iter().filter_map(|(check, scope, text, error)| {
        Some(NodeFault { check, scope, detail: format!("{text}: {}", error?) })
    });
    let log_fault = |detail| NodeFault { check: NodeCheck::Logs, scope: FaultScope::Node, detail };
    let logs = log_failures.into_iter().take(MAX_LOG_FAULTS).map(log_fault);
    errors.chain(node.host().faults()).chain(logs).collect()
}

/// Starts an empty test container to check whether the host, rather than a task's spec, made a start fail.
fn check_runtime(node: &LocalNode) -> Option<String> {
    if node.stopping.is_cancelled() || !std::mem::take(&mut node.host_state.lock().is_runtime_suspect) {
        return None;
    }
    let started = node.runtime.start(ContainerSpec::new(TEST_CONTAINER_NAME, ["/missing"]));
    let _ = node.runtime.remove(TEST_CONTAINER_NAME);
    let error = started.err().filter(may_be_host_fault)?;
    node.host_state.lock().is_runtime_suspect = true;
    Some(chain(&error))
}
