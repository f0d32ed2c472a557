//! `/networks`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use serde_json::Value;
use swarm_client::ContainerState;
use swarm_client::standalone::is_standalone;
use swarm_proto::v1;
use tokio::time::Instant;
use tonic::Code;

use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Error, Result, none_if_not_found};
use crate::from_docker::{self, str_or_empty};
use crate::response::{created, empty, json};
use crate::to_docker::{self, BRIDGE_NETWORK, HOST_NETWORK, NONE_NETWORK};

/// How long to wait for the tasks of removed services to stop. `docker stack rm` removes networks right after services.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
const REMOVAL_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Stands for the routing mesh, which needs no network here.
const INGRESS_NETWORK: &str = "ingress";
const BUILT_IN_NETWORKS: [&str; 4] = [BRIDGE_NETWORK, HOST_NETWORK, INGRESS_NETWORK, NONE_NETWORK];

fn built_in_network(name: &str) -> docker::NetworkInspect {
    let network = v1::Network { id: name.to_owned(), name: name.to_owned(), ..Default::default() };
    let network = to_docker::network_as_sent(&network);
    if name == INGRESS_NETWORK {
        return docker::NetworkInspect { ingress: Some(true), ..network };
    }
    let driver = Some(if name == NONE_NETWORK { "null" } else { name }.to_owned());
    docker::NetworkInspect { scope: Some("local".to_owned()), driver, ..network }
}

pub async fn list(call: ApiCall) -> Result {
    let filters = call.filters(&["id", "name", "label", "driver", "scope", "type", "dangling"])?;
    filters.check_values("type", &["builtin", "custom"])?;
    let (name, dangling) = (filters.regex_filter("name")?, filters.flag("dangling")?);
    let mut custom = call.cluster().list_networks().await?;
    let has_built_in =
        filters.matches_exact("type", "builtin") && dangling != Some(true) && !filters.has("label");
    let built_in = BUILT_IN_NETWORKS
        .into_iter()
        .filter(|name| has_built_in && custom.iter().all(|it| it.name != *name))
        .map(built_in_network);
    let mut networks: Vec<_> = built_in.collect();
    custom.retain(|network| {
        filters.matches_exact("type", "custom")
            && filters.matches_labels("label", &network.labels)
            && dangling.is_none_or(|dangling| dangling == network.services.is_empty())
    });
    networks.extend(custom.iter().map(to_docker::network_as_sent));
    // Services can use a network that was created as `local`, and Traefik finds their networks by the scope `swarm`.
    let mut used_by_services = BTreeSet::new();
    if filters.values("scope").iter().any(|scope| scope == "swarm") {
        let services = call.cluster().list_services().await?;
        let ids: BTreeSet<&String> =
            services.iter().filter(|it| !is_standalone(it)).map(|it| &it.id).collect();
        let used = custom.iter().filter(|network| network.services.iter().any(|it| ids.contains(&it.id)));
        used_by_services.extend(used.map(|network| network.id.as_str()));
    }
    networks.retain(|network| {
        let id = str_or_empty(&network.id);
        name.is_match(str_or_empty(&network.name))
            && filters.matches_prefix("id", id)
            && filters.matches_exact("driver", str_or_empty(&network.driver))
            && (filters.matches_exact("scope", str_or_empty(&network.scope)) || used_by_services.contains(id))
    });
    json(networks)
}

fn not_found(name: &str) -> Error {
    Error::not_found(format!("network {name} not found"))
}

async fn get(cluster: &Cluster, name: &str) -> Result<v1::Network> {
    let network = cluster.networks().get(v1::GetNetworkRequest { network: name.to_owned() }).await;
    none_if_not_found(network)?.map(tonic::Response::into_inner).ok_or_else(|| not_found(name))
}

pub async fn inspect(call: ApiCall) -> Result {
    let found = none_if_not_found(get(call.cluster(), &call.id).await)?;
    let mut network = match &found {
        Some(found) => to_docker::network_as_sent(found),
        None if BUILT_IN_NETWORKS.contains(&call.id.as_str()) => built_in_network(&call.id),
        None => return Err(not_found(&call.id)),
    };
    // `docker service` looks networks up in the scope `swarm`, and a service can use every network of the cluster.
    let has_scope = |scope| scope == str_or_empty(&network.scope) || scope == "swarm" && found.is_some();
    if !call.query_text("scope").is_none_or(has_scope) {
        return Err(not_found(&call.id));
    }
    if let Some(found) = found {
        let running = Container::list(call.cluster(), ContainerState::is_up).await?;
        let running: BTreeMap<&str, &Container> = running.iter().map(|it| (it.task_id(), it)).collect();
        let endpoint = |task: &v1::network::Member| {
            let container = running.get(task.id.as_str())?;
            Some((container.id().to_owned(), to_docker::network_endpoint(&found, task, container.name())))
        };
        network.containers = Some(found.tasks.iter().filter_map(endpoint).collect());
        network.services = call.query_flag("verbose").then(|| describe_services(&found));
    }
    json(network)
}

/// Returns the `Services` of `docker network inspect --verbose`.
fn describe_services(network: &v1::Network) -> HashMap<String, Value> {
    let describe_task = |task: &v1::network::Member| {
        serde_json::json!({
            "Name": format!("{}.{}", task.name, task.id),
            "EndpointID": task.id,
            "EndpointIP": task.address,
            "Info": {"Host": task.node_hostname},
        })
    };
    let describe = |service: &v1::network::Member| {
        let tasks: Vec<_> =
            network.tasks.iter().filter(|it| it.service_id == service.id).map(describe_task).collect();
        (
            service.name.clone(),
            serde_json::json!({"VIP": service.address, "Ports": [], "LocalLBIndex": 0, "Tasks": tasks}),
        )
    };
    network.services.iter().map(describe).collect()
}

pub async fn create(call: ApiCall) -> Result {
    let body: docker::NetworkCreateRequest = call.json().await?;
    let name = body.name.clone();
    if BUILT_IN_NETWORKS.contains(&name.as_str()) {
        return Err(Error::denied(format!("{name} is a built-in network and cannot be created")));
    }
    let (request, warnings) = from_docker::network_request(body)?;
    match call.cluster().networks().create(request).await {
        // Clients match on this text.
        Err(status) if status.code() == Code::AlreadyExists => {
            Err(Error::conflict(format!("network with name {name} already exists")))
        }
        network => created(docker::NetworkCreateResponse {
            id: network?.into_inner().id,
            warning: warnings.join("; "),
        }),
    }
}

pub async fn remove(call: ApiCall) -> Result {
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    while let Err(status) =
        call.cluster().networks().remove(v1::RemoveNetworkRequest { network: call.id.clone() }).await
    {
        if status.code() == Code::NotFound && BUILT_IN_NETWORKS.contains(&call.id.as_str()) {
            return Err(Error::denied(format!("{} is a built-in network and cannot be removed", call.id)));
        }
        if status.code() == Code::NotFound {
            return Err(not_found(&call.id));
        }
        let may_retry = status.code() == Code::FailedPrecondition && Instant::now() < deadline;
        if !may_retry || !get(call.cluster(), &call.id).await?.services.is_empty() {
            return Err(status.into());
        }
        tokio::time::sleep(REMOVAL_RETRY_DELAY).await;
    }
    empty(StatusCode::NO_CONTENT)
}

pub async fn prune(call: ApiCall) -> Result {
    let filters = call.filters(&["label", "label!", "until"])?;
    let until = filters.until_micros()?;
    let mut deleted = Vec::new();
    for network in call.cluster().list_networks().await? {
        let is_old = network.meta.unwrap_or_default().created_at < until;
        if is_old && network.services.is_empty() && filters.should_prune(&network.labels) {
            match call.cluster().networks().remove(v1::RemoveNetworkRequest { network: network.id }).await {
                Err(status) if status.code() == Code::FailedPrecondition => {}
                removed => deleted.extend(none_if_not_found(removed)?.map(|_| network.name)),
            }
        }
    }
    json(docker::NetworkPruneResponse { networks_deleted: Some(deleted) })
}
