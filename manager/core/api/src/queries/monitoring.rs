//! The queries behind metrics, service discovery and usage reports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{DesiredState, NetworkId, Node, NodeId, PortMode, Protocol, Service, ServiceId, Task};

use super::{Query, QueryInput};
use crate::overview::ClusterOverview;
use crate::store::{Store, stack_of};
use crate::views::{ApiError, MetricsEndpoint, lookup};

/// Returns the cluster's metrics. It reads the cached overview, so a scrape checks only services that changed.
#[derive(Debug, Clone)]
pub struct GetMetrics;

#[derive(Debug, Clone)]
pub struct ClusterMetrics {
    pub overview: Arc<ClusterOverview>,
    /// The restarts of each service since this leader was elected. Services without restarts have no entry.
    pub restarts: BTreeMap<ServiceId, u64>,
    /// The volumes with a backup schedule.
    pub backups: Vec<BackupAge>,
}

#[derive(Debug, Clone)]
pub struct BackupAge {
    pub volume: String,
    pub age: Duration,
    pub interval: Duration,
}

impl Query for GetMetrics {
    type Response = ClusterMetrics;

    fn execute(self, input: &QueryInput<'_>) -> Result<ClusterMetrics, ApiError> {
        let leader = input.leader()?;
        let restarts = leader.observed.restart_counts.clone();
        let view = input.overview.and_then(|overview| overview.view_if_changed(None, None));
        let view = view.ok_or(ApiError::NotLeader { leader: None })?;
        let backups = input.store.volumes().filter(|volume| !volume.removed).filter_map(|volume| {
            let schedule = volume.backups.as_ref()?;
            let age = leader.backup_age(volume, view.at)?;
            Some(BackupAge { volume: volume.name.clone(), age, interval: schedule.every })
        });
        Ok(ClusterMetrics { backups: backups.collect(), overview: view.overview, restarts })
    }
}

#[derive(Debug, Clone)]
pub struct ListNodeServices(pub NodeId);

impl Query for ListNodeServices {
    type Response = BTreeSet<ServiceId>;

    fn execute(self, input: &QueryInput<'_>) -> Result<BTreeSet<ServiceId>, ApiError> {
        let tasks = input.store.tasks_on_node(self.0).filter(|task| task.outcome.is_none());
        Ok(tasks.map(|task| task.service).collect())
    }
}

/// Lists the tasks that should be running and whose service has the metrics port label.
#[derive(Debug, Clone)]
pub struct ListScrapeTargets {
    /// Lists only the tasks on this network, with their addresses on it. `None` lists the tasks that are reachable at their
    /// node's address.
    pub network: Option<String>,
}

#[derive(Debug, Clone)]
pub struct ScrapeTarget {
    pub address: SocketAddrV4,
    pub path: Option<String>,
    pub service: String,
    /// The name of the service's stack, or an empty string if it has none.
    pub stack: String,
    pub slot: u32,
    pub node: Arc<Node>,
}

impl Query for ListScrapeTargets {
    type Response = Vec<ScrapeTarget>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<ScrapeTarget>, ApiError> {
        let store = input.store;
        let network = self.network.map(|name| lookup::network(store, &name).map(|it| it.id)).transpose()?;
        let mut targets = Vec::new();
        for service in store.services() {
            // Skip services with invalid metrics labels. The cluster overview warns about them.
            let Ok(Some(endpoint)) = MetricsEndpoint::from_spec(&service.spec) else { continue };
            let tasks = store.tasks_of_service(service.id);
            let tasks = tasks.filter(|task| task.outcome.is_none() && task.desired == DesiredState::Running);
            targets.extend(tasks.filter_map(|task| scrape_target(store, service, task, &endpoint, network)));
        }
        Ok(targets)
    }
}

fn scrape_target(
    store: &Store,
    service: &Service,
    task: &Task,
    endpoint: &MetricsEndpoint<'_>,
    network: Option<NetworkId>,
) -> Option<ScrapeTarget> {
    let node = store.node(task.node?)?;
    let container = &service.task_spec(task.revision)?.container;
    // A sidecar has the addresses of its primary task.
    let primary = task.network_of.and_then(|id| store.task(id)).map_or(task, |primary| primary);
    let host_port = task.with_host_ports(&service.revisions.get(&task.revision)?.ports).find(|port| {
        port.mode == PortMode::Host
            && port.protocol == Protocol::Tcp
            && port.target == endpoint.port
            && port.host_ips.is_empty()
    });
    let (ip, port) = match (network, host_port.and_then(|port| port.published)) {
        (Some(network), _) => (*primary.networks.get(&network)?, endpoint.port),
        (None, _) if container.host_network => (node.engine.data_address, endpoint.port),
        (None, Some(published)) => (node.engine.data_address, published),
        // Skip the task: an ingress port is load-balanced, so a scrape would not reach this particular task.
        (None, None) => return None,
    };
    Some(ScrapeTarget {
        address: SocketAddrV4::new(ip, port),
        path: endpoint.path.map(str::to_owned),
        service: service.spec.name.clone(),
        stack: stack_of(&service.spec.labels).unwrap_or_default().to_owned(),
        slot: task.slot,
        node: Arc::clone(node),
    })
}
