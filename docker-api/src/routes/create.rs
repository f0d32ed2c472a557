//! Creating a container.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use swarm_model::Id;
use swarm_proto::v1;

use super::lifecycle::edit_service;
use super::{anonymous_volumes, storage, volume_labels};
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Error, Result, none_if_not_found};
use crate::from_docker::{self, RunContext, RunRequest, Warnings, is_set, str_or_empty};
use crate::image_defaults;
use crate::response::created;
use crate::to_docker::{self};

/// The maximum number of containers in `--link` and `--volumes-from`. Each costs several calls to the managers.
const MAX_REFERENCED_CONTAINERS: usize = 256;

/// A container that is being created.
struct Draft<'a> {
    cluster: &'a Cluster,
    /// The request ID, which becomes the service's ID.
    id: &'a str,
    name: &'a str,
    platform: Option<&'a str>,
    request: &'a RunRequest,
}

pub async fn create(call: ApiCall) -> Result {
    let (cluster, body) = (call.cluster(), call.json().await?);
    let name = call
        .query_text("name")
        .map_or_else(|| from_docker::generated_name("container"), |it| it.trim_start_matches('/').to_owned());
    if name.starts_with("buildx_buildkit_") {
        return Err(Error::not_implemented("building images", "build"));
    }
    let (id, catalog) = (Id::from_u128(rand::random()).to_string(), cluster.catalog().await?);
    let mut request = RunRequest::parse(&body, &catalog)?;
    request.set_default_hostname(&id);
    let containers = referenced_containers(cluster, &request).await?;
    let context =
        RunContext { catalog: &catalog, containers: &containers, image: &docker::ImageConfig::default() };
    let draft =
        Draft { cluster, id: &id, name: &name, platform: call.query_text("platform"), request: &request };
    let mut warnings = Warnings::default();
    let spec = draft.spec(context, &mut warnings).await?;
    let service = draft.create(spec, &mut warnings).await?;
    if request.needs_image()
        && let Err(error) = draft.apply_image(service, context, &mut warnings).await
    {
        cluster.remove_service(&id).await?;
        return Err(error);
    }
    created(docker::ContainerCreateResponse { id, warnings: warnings.into_vec() })
}

/// Looks up the other containers that a request names. Missing containers are omitted.
pub async fn referenced_containers(
    cluster: &Cluster,
    request: &RunRequest,
) -> Result<BTreeMap<String, Container>> {
    let names = request.referenced_containers();
    if names.len() > MAX_REFERENCED_CONTAINERS {
        return Err(Error::invalid(format!(
            "a container can refer to at most {MAX_REFERENCED_CONTAINERS} other containers"
        )));
    }
    let mut containers = BTreeMap::new();
    for name in names.into_iter().filter(|name| !name.is_empty()) {
        let found = none_if_not_found(Container::find(cluster, name).await)?;
        containers.extend(found.map(|container| (name.to_owned(), container)));
    }
    Ok(containers)
}

impl Draft<'_> {
    async fn spec(&self, context: RunContext<'_>, warnings: &mut Warnings) -> Result<v1::ServiceSpec> {
        let mut spec = from_docker::standalone_service(self.name, self.request, context, warnings)?;
        if !is_set(&self.request.host.auto_remove) {
            let named = anonymous_volumes::assign_names(self.cluster, self.id, &mut spec).await;
            named.map_err(|error| self.image_error(error))?;
        }
        storage::prepare_container(self.cluster, &mut spec).await?;
        let constraints =
            &mut spec.task.get_or_insert_default().placement.get_or_insert_default().constraints;
        // Nodes run the image of their own platform. `OS[/ARCH[/VARIANT]]` therefore chooses the node.
        let parts = ["os", "arch"].into_iter().zip(self.platform.into_iter().flat_map(|it| it.split('/')));
        constraints.extend(parts.map(|(key, value)| format!("node.platform.{key}=={value}")));
        constraints.extend(self.cluster.node_constraint());
        spec.docker_as_sent = to_docker::container::run::record(self.request.to_json(), &spec);
        Ok(spec)
    }

    async fn create(&self, spec: v1::ServiceSpec, warnings: &mut Warnings) -> Result<v1::Service> {
        let mounts = self.request.host.mounts.as_deref().unwrap_or_default();
        for warning in volume_labels::create_volumes(self.cluster, mounts, &spec).await? {
            warnings.push(warning);
        }
        let request = v1::CreateServiceRequest { spec: Some(spec), request_id: self.id.to_owned() };
        // Omit the managers' warnings, which recommend flags that `docker run` does not have.
        match self.cluster.services().create(request).await.map_err(Error::from) {
            Ok(response) => Ok(response.into_inner().service.unwrap_or_default()),
            Err(error) if error.status == StatusCode::CONFLICT => {
                Err(name_conflict_error(self.cluster, self.name).await.unwrap_or(error))
            }
            Err(error) => Err(self.image_error(error)),
        }
    }

    /// Completes the spec with the image's defaults, which the managers provide only for the image of a service.
    async fn apply_image(
        &self,
        service: v1::Service,
        context: RunContext<'_>,
        warnings: &mut Warnings,
    ) -> Result<()> {
        let container = Container::from_service(Arc::new(service), None);
        let image = image_defaults::fetch(self.cluster, &container).await?;
        let mut spec = self.spec(RunContext { image: &image, ..context }, warnings).await?;
        let options = spec.task.get_or_insert_default().container.get_or_insert_default();
        options.image.clone_from(&container.container_spec().image);
        edit_service(self.cluster, self.id, |stored| stored.clone_from(&spec)).await?;
        Ok(())
    }

    /// Words "not found" as Docker does, because clients then pull the image.
    fn image_error(&self, error: Error) -> Error {
        if !error.is_not_found() {
            return error;
        }
        Error::not_found(format!(
            "No such image: {}: {}",
            str_or_empty(&self.request.body.image),
            error.message
        ))
    }
}

/// Docker's error for a name that another container has. Clients match on this text.
pub async fn name_conflict_error(cluster: &Cluster, name: &str) -> Option<Error> {
    let other = Container::find(cluster, name).await.ok().filter(|other| other.name() == name)?;
    Some(Error::conflict(format!(
        "Conflict. The container name \"/{name}\" is already in use by container \"{}\". You have to remove that \
         container to be able to reuse that name.",
        other.id()
    )))
}
