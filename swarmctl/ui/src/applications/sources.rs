//! Fetches the facts about applications that the overview lacks: their stacks, specs, addresses and deployment times.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use swarm_model::{PortMode, PortRange, PortSpec, ProxyOptions, Route};
use swarm_proto::{port_address, v1};

use crate::cluster_watch::{ClusterWatcher, QueryError};
use crate::polled::{Fetched, LIST_MAX_AGE, Polled};
use crate::queries;

/// How long the large responses are cached while the cluster records no change.
const UNCHANGED_MAX_AGE: Duration = Duration::from_secs(30);
/// The time of a deployment takes one query per stack, so further stacks show only their revision.
const MAX_DATED_STACKS: usize = 500;
const MAX_PARALLEL_QUERIES: usize = 8;

#[derive(Default)]
pub struct ApplicationSources {
    stacks: Polled<Vec<v1::Stack>>,
    services: Polled<Vec<v1::Service>>,
    ingress: Polled<Ingress>,
    deployed_at: Polled<HashMap<String, u64>>,
}

pub struct ApplicationDetails {
    pub stacks: Fetched<Vec<v1::Stack>>,
    /// Sorted by name. The specs contain secret values.
    pub services: Fetched<Vec<v1::Service>>,
    pub volumes: Fetched<Vec<v1::Volume>>,
    ingress: Fetched<Ingress>,
    deployed_at: Fetched<HashMap<String, u64>>,
}

/// Where clients reach the cluster.
#[derive(Default)]
struct Ingress {
    proxy: ProxyOptions,
    node_address: Option<String>,
}

impl ApplicationSources {
    /// `version` must differ after each change in the cluster.
    pub async fn get(
        &self,
        cluster: &ClusterWatcher,
        version: u64,
        volumes: impl Future<Output = Fetched<Vec<v1::Volume>>>,
    ) -> ApplicationDetails {
        let (stacks, services, ingress, volumes) = tokio::join!(
            self.stacks.get(LIST_MAX_AGE, version, queries::stacks(cluster.clone())),
            self.services.get(UNCHANGED_MAX_AGE, version, queries::services(cluster.clone())),
            self.ingress.get(UNCHANGED_MAX_AGE, version, ingress(cluster.clone())),
            volumes,
        );
        let (mut revisions, mut names) = (DefaultHasher::new(), Vec::new());
        for stack in stacks.items().iter().take(MAX_DATED_STACKS) {
            (&stack.name, stack.revision, stack.meta.map(|it| it.created_at)).hash(&mut revisions);
            names.push(stack.name.clone());
        }
        let query = deployment_times(cluster.clone(), names);
        let deployed_at = self.deployed_at.get(UNCHANGED_MAX_AGE, revisions.finish(), query).await;
        ApplicationDetails { stacks, services, volumes, ingress, deployed_at }
    }
}

impl ApplicationDetails {
    pub fn service(&self, name: &str) -> Option<&v1::Service> {
        let services = self.services.items();
        services.get(services.binary_search_by(|it| it.name().cmp(name)).ok()?)
    }

    pub fn deployed_at(&self, stack: &str) -> Option<u64> {
        self.deployed_at.value.as_ref()?.get(stack).copied()
    }

    /// Returns the URLs of a service's routes, with redirects last.
    pub fn route_urls(&self, service: &str) -> Vec<String> {
        let (Some(service), Some(ingress)) = (self.service(service), &self.ingress.value) else {
            return Vec::new();
        };
        let routes = service.spec.iter().flat_map(|spec| &spec.routes);
        let mut routes: Vec<Route> = routes.filter_map(|it| it.clone().try_into().ok()).collect();
        routes.sort_by_key(|route| route.rules.redirect.is_some());
        routes.iter().map(|route| ingress.proxy.url_of(route)).collect()
    }

    /// Returns the addresses of a service's published ports. `*` stands for a node that is not known here.
    pub fn port_addresses(&self, service: &str) -> Vec<String> {
        let (Some(service), Some(ingress)) = (self.service(service), &self.ingress.value) else {
            return Vec::new();
        };
        let ports: Vec<PortSpec> = service.ports.iter().filter_map(|it| it.clone().try_into().ok()).collect();
        let mut addresses = Vec::new();
        for range in PortRange::group(&ports) {
            let node = ingress.node_address.as_deref().filter(|_| range.first.mode == PortMode::Ingress);
            let scheme = port_address::url_scheme(&range);
            addresses.extend(range.endpoints(node.unwrap_or("*")).iter().map(|it| format!("{scheme}{it}")));
        }
        addresses
    }
}

async fn ingress(cluster: ClusterWatcher) -> Result<Ingress, QueryError> {
    let mut nodes = cluster.api.nodes();
    let nodes = cluster.query(nodes.list(v1::ListNodesRequest::default())).await?.nodes;
    let mut clusters = cluster.api.clusters();
    let proxy = cluster.query(clusters.get_proxy(v1::GetProxyRequest {})).await?.options;
    let proxy = proxy.and_then(|it| it.try_into().ok()).unwrap_or_default();
    Ok(Ingress { proxy, node_address: port_address::node_address(&nodes).map(str::to_owned) })
}

async fn deployment_times(
    cluster: ClusterWatcher,
    names: Vec<String>,
) -> Result<HashMap<String, u64>, QueryError> {
    let queries = stream::iter(names).map(move |name| queries::stack(cluster.clone(), name));
    let (mut results, mut times) = (queries.buffer_unordered(MAX_PARALLEL_QUERIES), HashMap::new());
    while let Some(result) = results.next().await {
        match result {
            Ok(stack) => times.extend(stack.revisions.last().map(|it| (stack.name.clone(), it.at))),
            Err(QueryError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(times)
}
