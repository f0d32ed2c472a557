//! `/services`.

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use serde_json::{Value, json};
use swarm_client::standalone::is_standalone;
use swarm_proto::v1;

use super::{registry_auth, storage, volume_labels};
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::response::{created, empty, json};
use crate::service_as_sent::{
    Conversion, insert_defaults, items, read_back, set_if_absent, show_outdated_digest,
};
use crate::to_docker::Catalog;
use crate::{from_docker, lazy_image, to_docker};

pub fn mode_name(service: &v1::Service) -> &'static str {
    use v1::service_mode::Mode;
    match service.spec.as_ref().and_then(|spec| spec.mode?.mode) {
        None | Some(Mode::Replicated(_)) => "replicated",
        Some(Mode::Global(_)) => "global",
        Some(Mode::ReplicatedJob(_)) => "replicated-job",
        Some(Mode::GlobalJob(_)) => "global-job",
    }
}

pub async fn list(call: ApiCall) -> Result {
    let filters = call.filters(&["id", "name", "label", "mode", "runtime"])?;
    let cluster = call.cluster();
    let (services, catalog, images) =
        tokio::try_join!(cluster.list_services(), cluster.catalog(), cluster.list_images())?;
    let matches = |service: &&v1::Service| {
        !is_standalone(service)
            && filters.matches_prefix("id", &service.id)
            && filters.matches_exact("mode", mode_name(service))
            && filters.matches_exact("runtime", "container")
            && service.spec.iter().any(|spec| {
                filters.matches_prefix("name", &spec.name) && filters.matches_labels("label", &spec.labels)
            })
    };
    let with_status = call.query_flag("status");
    let convert = |service| to_json(cluster, service, &catalog, &images, with_status);
    json(services.iter().filter(matches).map(convert).collect::<Vec<_>>())
}

/// Returns a spec as it was sent. A restricted caller gets the canonical form, because a record can hold redacted values.
pub fn spec_json(cluster: &Cluster, spec: &v1::ServiceSpec, catalog: &Catalog) -> Value {
    if cluster.is_restricted {
        return read_back(&v1::ServiceSpec { docker_as_sent: String::new(), ..spec.clone() }, catalog);
    }
    read_back(spec, catalog)
}

fn to_json(
    cluster: &Cluster,
    service: &v1::Service,
    catalog: &Catalog,
    images: &[v1::Image],
    with_status: bool,
) -> Value {
    let mut converted = to_docker::service(service, catalog);
    converted.service_status.take_if(|_| !with_status);
    converted.spec = None;
    let mut object = json!(converted);
    set_if_absent(&mut object, "/ServiceStatus/CompletedTasks", json!(0));
    for (key, spec) in [("Spec", &service.spec), ("PreviousSpec", &service.spec_before_update)] {
        if let Some(spec) = spec {
            object[key] = spec_json(cluster, spec, catalog);
            show_outdated_digest(&mut object[key], spec, images);
        }
    }
    let endpoint = object["Spec"]["EndpointSpec"].clone();
    for port in items(&mut object, "/Endpoint/Ports") {
        let is_same =
            |it: &&Value| ["TargetPort", "Protocol", "PublishMode"].iter().all(|key| it[key] == port[key]);
        let sent = endpoint["Ports"].as_array().into_iter().flatten().find(is_same);
        if let Some(name) = sent.and_then(|it| it.get("Name")) {
            port["Name"] = name.clone();
        }
    }
    // Docker fills in the endpoint only when it allocates a port or a network for the service.
    let container = service.spec.as_ref().and_then(v1::ServiceSpec::container);
    if service.ports.is_empty() && container.is_none_or(|it| it.networks.is_empty()) {
        object["Endpoint"]["Spec"] = json!({});
    } else if !endpoint.is_null() {
        object["Endpoint"]["Spec"] = endpoint;
    }
    object
}

pub async fn inspect(call: ApiCall) -> Result {
    let cluster = call.cluster();
    let (service, catalog, images) =
        tokio::try_join!(cluster.service(&call.id), cluster.catalog(), cluster.list_images())?;
    let mut object = to_json(cluster, &service, &catalog, &images, false);
    if let Some(spec) = service.spec.as_ref().filter(|_| call.query_flag("insertDefaults")) {
        insert_defaults(&mut object["Spec"], spec, &catalog);
    }
    json(object)
}

pub async fn create(call: ApiCall) -> Result {
    let defaults = v1::ServiceSpec { name: from_docker::generated_name("service"), ..Default::default() };
    let (sent, catalog) = (call.json().await?, call.cluster().catalog().await?);
    let (spec, mut warnings) = convert(&call, sent, &defaults, &catalog).await?;
    warnings.extend(registry_auth::store_from_header(&call).await?);
    let response = lazy_image::create_service(call.cluster(), spec, call.version).await?;
    warnings.extend(response.warnings);
    let warnings = to_docker::non_default(&warnings);
    created(docker::ServiceCreateResponse { id: response.service.map(|service| service.id), warnings })
}

async fn convert(
    call: &ApiCall,
    sent: from_docker::SentServiceSpec,
    current: &v1::ServiceSpec,
    catalog: &Catalog,
) -> Result<(v1::ServiceSpec, Vec<String>)> {
    let mounts = sent.mounts().to_vec();
    let mut conversion = Conversion::new(sent, current, catalog)?;
    check_files_exist(&conversion.spec, catalog)?;
    storage::resolve_volumes(call.cluster(), &mut conversion.spec).await?;
    let (spec, mut warnings) = conversion.finish(current, catalog, call.version);
    warnings.extend(volume_labels::create_volumes(call.cluster(), &mounts, &spec).await?);
    Ok((spec, warnings))
}

/// Reports a missing secret or config with status 400, because clients take 404 to mean the service or its image.
fn check_files_exist(spec: &v1::ServiceSpec, catalog: &Catalog) -> Result<()> {
    let mut files = spec.task.iter().flat_map(|task| &task.container).flat_map(|container| &container.files);
    let Some(file) = files.find(|it| !catalog.file_ids.contains_key(&(it.kind, it.source.clone()))) else {
        return Ok(());
    };
    let kind = if file.kind() == v1::FileKind::Secret { "secret" } else { "config" };
    Err(Error::invalid(format!("{kind} not found: {}", file.source)))
}

pub async fn update(call: ApiCall) -> Result {
    let (cluster, version, sent) = (call.cluster(), call.object_version()?, call.json().await?);
    // Logins belong to the cluster, so both values select the same login.
    if let Some(other) =
        call.query_text("registryAuthFrom").filter(|it| !["spec", "previous-spec"].contains(it))
    {
        return Err(Error::invalid(format!(
            "invalid registryAuthFrom {other:?}: must be spec or previous-spec"
        )));
    }
    let (service, catalog) = tokio::try_join!(cluster.service(&call.id), cluster.catalog())?;
    let warnings = match call.query_text("rollback") {
        None | Some("none") => {
            let (is_stopped, current) = (service.is_stopped(), service.spec.unwrap_or_default());
            let (spec, mut warnings) = convert(&call, sent, &current, &catalog).await?;
            check_identity(&spec, &current)?;
            let name = &current.name;
            warnings.extend(registry_auth::store_from_header(&call).await?);
            warnings.extend(
                is_stopped.then(|| format!("service {name} is stopped; run `swarmctl start {name}`")),
            );
            let response =
                lazy_image::update_service(cluster, &service.id, version, spec, call.version).await?;
            warnings.extend(response.warnings);
            warnings
        }
        Some("previous") => {
            let warning = rollback_warning(&service);
            let request = v1::RollbackServiceRequest { service_id: service.id, version, to_revision: 0 };
            let response = cluster.services().rollback(request).await.map_err(precondition_error)?;
            response.into_inner().warnings.into_iter().chain(warning).collect()
        }
        Some(other) => {
            return Err(Error::invalid(format!(
                "invalid rollback option {other:?}: must be previous or none"
            )));
        }
    };
    json(json!({ "Warnings": to_docker::non_default(&warnings) }))
}

/// Docker undoes only the last update, even if it just scaled the service. A rollback here goes further back then.
fn rollback_warning(service: &v1::Service) -> Option<String> {
    let (spec, before) = (service.spec.as_ref()?, service.spec_before_update.as_ref()?);
    (spec.task == before.task && spec.ports == before.ports).then(|| {
        "the last update changed neither the tasks nor the ports, so the rollback undoes an earlier update; \
         the number of replicas stays the same"
            .to_owned()
    })
}

/// Rejects another name or mode with Docker's status code.
fn check_identity(spec: &v1::ServiceSpec, current: &v1::ServiceSpec) -> Result<()> {
    let mode = |spec: &v1::ServiceSpec| spec.mode.and_then(|it| it.mode).as_ref().map(std::mem::discriminant);
    let message = if spec.name != current.name {
        "renaming services is not supported; create a new service instead"
    } else if mode(spec) != mode(current) {
        "service mode change is not allowed; remove the service and create it again"
    } else {
        return Ok(());
    };
    Err(Error::new(StatusCode::NOT_IMPLEMENTED, message))
}

/// Docker's Swarm endpoints report a failed precondition with status 400.
pub fn precondition_error(status: tonic::Status) -> Error {
    let is_precondition = status.code() == tonic::Code::FailedPrecondition;
    match Error::from(status) {
        error if is_precondition && error.status == StatusCode::CONFLICT => Error::invalid(error.message),
        error => error,
    }
}

pub async fn remove(call: ApiCall) -> Result {
    call.cluster().remove_service(&call.id).await?;
    empty(StatusCode::OK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_warns_only_if_it_goes_past_the_last_update() {
        let spec = |force_update| {
            let task = v1::TaskSpec { force_update, ..Default::default() };
            Some(v1::ServiceSpec { task: Some(task), ..Default::default() })
        };
        for (spec_before_update, warns) in [(spec(1), true), (spec(0), false), (None, false)] {
            let service = v1::Service { spec: spec(1), spec_before_update, ..Default::default() };
            assert_eq!(rollback_warning(&service).is_some(), warns);
        }
    }
}
