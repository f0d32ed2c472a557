//! The queries for networks and the nodes' routing tables.

use std::sync::Arc;

use swarm_model::Network;

use super::{Query, QueryInput};
use crate::store::Store;
use crate::views::{ApiError, NetworkView, TableProgress, lookup};

#[derive(Debug, Clone)]
pub struct ListNetworks;

impl Query for ListNetworks {
    type Response = Vec<NetworkView>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<NetworkView>, ApiError> {
        Ok(input.store.networks().map(|network| network_view(input.store, network)).collect())
    }
}

#[derive(Debug, Clone)]
pub struct GetNetwork(pub String);

impl Query for GetNetwork {
    type Response = NetworkView;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<NetworkView, ApiError> {
        let store = input.store;
        let network = lookup::network(store, &self.0)?;
        let tasks = store.tasks_on_network(network.id).map(|(_, task)| {
            let service = store.service_record(task.service).map_or("", |it| &it.service.spec.name);
            let node = task.node.and_then(|node| store.node(node)).map(|node| node.engine.hostname.clone());
            (task.clone(), format!("{service}.{}", task.slot), node.unwrap_or_default())
        });
        Ok(NetworkView { tasks: tasks.collect(), ..network_view(store, network) })
    }
}

#[derive(Debug, Clone)]
pub struct ListRoutingTables;

impl Query for ListRoutingTables {
    type Response = Vec<TableProgress>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<TableProgress>, ApiError> {
        input.leader()?;
        Ok(input.store.nodes().filter_map(|node| (input.table_progress)(node.id)).collect())
    }
}

/// Returns the view of a network without its tasks.
pub fn network_view(store: &Store, network: &Arc<Network>) -> NetworkView {
    NetworkView {
        network: network.clone(),
        services: store.services_on_network(&network.spec.name).cloned().collect(),
        tasks: Vec::new(),
        free_addresses: store.free_address_count(network),
    }
}
