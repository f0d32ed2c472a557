//! Creating a container.

use std::time::Duration;

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use swarm_model::Id;
use swarm_proto::v1;

use super::lifecycle::OUTPUT_READ_TIMEOUT;
use super::{anonymous_volumes, reject_compose};
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::container::{Container, ContainerState};
use crate::error::{Error, Result, none_if_not_found};
use crate::from_docker::{self, is_set, str_or_empty};
use crate::response::created;
use crate::to_docker::now_micros;

pub async fn create(call: ApiCall) -> Result {
    let (cluster, mut body): (_, docker::ContainerCreateBody) = (call.cluster(), call.json().await?);
    reject_compose(body.labels.as_ref())?;
    let name = call
        .query_text("name")
        .map_or_else(|| from_docker::generated_name("container"), |it| it.trim_start_matches('/').to_owned());
    if name.starts_with("buildx_buildkit_") {
        return Err(Error::not_implemented("building images", "build"));
    }
    // The request ID becomes the service's ID.
    let id = Id::from_u128(rand::random()).to_string();
    let network_mode = &mut body.host_config.get_or_insert_default().network_mode;
    if let Some(other) = str_or_empty(network_mode).strip_prefix("container:") {
        let other = Container::find(cluster, other).await?;
        *network_mode = other.service.spec.as_ref().map(|spec| format!("container:{}", spec.name));
    } else if str_or_empty(network_mode) != "host" && !is_set(&body.hostname) {
        body.hostname = Some(id[..12].to_owned());
    }
    let image = str_or_empty(&body.image).to_owned();
    let runs_once = body.host_config.as_ref().is_some_and(|host| is_set(&host.auto_remove));
    let mut spec = from_docker::standalone_service(name.clone(), body, &cluster.catalog().await?)?;
    remove_abandoned_containers(cluster).await?;
    let result: Result<_> = async {
        if !runs_once {
            anonymous_volumes::assign_names(cluster, &id, &mut spec).await?;
        }
        Ok(cluster
            .services()
            .create(v1::CreateServiceRequest { spec: Some(spec), request_id: id.clone() })
            .await?)
    }
    .await;
    match result {
        // Omit the managers' warnings, which recommend flags that `docker run` does not have.
        Ok(_) => created(docker::ContainerCreateResponse { id, warnings: Vec::new() }),
        Err(error) if error.is_not_found() => {
            Err(Error::not_found(format!("No such image: {image}: {}", error.message)))
        }
        Err(error) if error.status == StatusCode::CONFLICT => {
            Err(name_conflict_error(cluster, &name).await.unwrap_or(error))
        }
        Err(error) => Err(error),
    }
}

/// Docker's error for a name that another container has. Clients match on this text.
async fn name_conflict_error(cluster: &Cluster, name: &str) -> Option<Error> {
    let other = Container::find(cluster, name).await.ok().filter(|other| other.name() == name)?;
    Some(Error::conflict(format!(
        "Conflict. The container name \"/{name}\" is already in use by container \"{}\". You have to remove that \
         container to be able to reuse that name.",
        other.id()
    )))
}

/// Removes exited `--rm` containers that outlived the API server process that started them.
async fn remove_abandoned_containers(cluster: &Cluster) -> Result<()> {
    for service in cluster.list_services().await?.into_iter().filter(crate::container::is_auto_removed) {
        if let Some(container) = none_if_not_found(Container::find(cluster, &service.id).await)?
            && container.state() == ContainerState::Exited
            && Duration::from_micros(now_micros().saturating_sub(container.status().at)) > OUTPUT_READ_TIMEOUT
        {
            // Ignore errors: removing this container may need a higher role than the caller's.
            let _ = cluster.remove_service(&service.id).await;
        }
    }
    Ok(())
}
