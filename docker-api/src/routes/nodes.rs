//! `/nodes`.

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use swarm_proto::v1;

use super::services::precondition_error;
use super::swarm::done_with_warnings;
use super::system::machine_name;
use crate::call::ApiCall;
use crate::error::{Error, Result};
use crate::from_docker::{Warnings, is_set, sorted_map, str_or_empty};
use crate::response::{empty, json};
use crate::to_docker;

pub async fn list(call: ApiCall) -> Result {
    let filters = call.filters(&["id", "name", "label", "node.label", "role", "membership"])?;
    filters.check_values("role", &["manager", "worker"])?;
    filters.check_values("membership", &["accepted", "pending"])?;
    let matches = |node: &&v1::Node| {
        node.spec.as_ref().zip(node.engine.as_ref()).is_some_and(|(spec, engine)| {
            filters.matches_prefix("id", &node.id)
                && filters.matches_prefix("name", &engine.hostname)
                && filters.matches_labels("label", &engine.labels)
                && filters.matches_labels("node.label", &spec.labels)
                && filters.matches_exact(
                    "role",
                    if spec.role() == v1::NodeRole::Manager { "manager" } else { "worker" },
                )
                && filters.matches_exact("membership", "accepted")
        })
    };
    let (nodes, settings) = tokio::try_join!(call.cluster().list_nodes(), call.cluster().settings())?;
    json(nodes.iter().filter(matches).map(|node| describe(node, &settings)).collect::<Vec<_>>())
}

fn describe(node: &v1::Node, settings: &v1::Cluster) -> docker::Node {
    let mut converted = to_docker::node(node);
    if let Some(description) = &mut converted.description {
        let trust_root = Some(settings.root_certificate.clone());
        description.tls_info = Some(docker::TlsInfo { trust_root, ..Default::default() });
        if let Some(platform) = &mut description.platform {
            platform.architecture = platform.architecture.as_deref().map(machine_name);
        }
    }
    converted
}

pub async fn inspect(call: ApiCall) -> Result {
    let cluster = call.cluster();
    let (node, settings) = tokio::try_join!(cluster.node(&call.id), cluster.settings())?;
    let mut converted = describe(&node, &settings);
    // A client that `/info` grants control expects its own node to have a manager status.
    if cluster.node_id.as_ref() == Some(&node.id) {
        converted.manager_status.get_or_insert(docker::ManagerStatus {
            leader: Some(false),
            reachability: Some(docker::Reachability::UNKNOWN),
            addr: None,
        });
    }
    json(converted)
}

pub async fn update(call: ApiCall) -> Result {
    let version = call.object_version()?;
    let docker::NodeSpec { name, labels, role, availability } = call.json().await?;
    let mut warnings = Warnings::default();
    warnings.ignored_if_set(&[("a node name", is_set(&name))]);
    let node = call.cluster().node(&call.id).await?;
    let role = match str_or_empty(&role) {
        "manager" => v1::NodeRole::Manager,
        "worker" => v1::NodeRole::Worker,
        _ => return Err(Error::invalid("invalid Role: must be manager or worker")),
    };
    let availability = match (str_or_empty(&availability), node.spec.unwrap_or_default().availability()) {
        ("active", _) => v1::NodeAvailability::Active,
        ("pause", _) => v1::NodeAvailability::Pause,
        ("drain", current @ v1::NodeAvailability::DrainWithData) => current,
        ("drain", _) => v1::NodeAvailability::Drain,
        _ => return Err(Error::invalid("invalid Availability: must be active, pause or drain")),
    };
    let spec = Some(v1::NodeSpec {
        role: role.into(),
        availability: availability.into(),
        labels: sorted_map(labels),
    });
    call.cluster()
        .nodes()
        .update(v1::UpdateNodeRequest { node_id: node.id, version, spec })
        .await
        .map_err(precondition_error)?;
    done_with_warnings(warnings)
}

pub async fn remove(call: ApiCall) -> Result {
    let node_id = call.cluster().node(&call.id).await?.id;
    call.cluster()
        .nodes()
        .remove(v1::RemoveNodeRequest { node_id, force: call.query_flag("force") })
        .await
        .map_err(precondition_error)?;
    empty(StatusCode::OK)
}
