//! `/images`, which is the cluster's image store, and `/distribution`.

use std::cmp::Ordering;

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use serde_json::{Value, json};
use swarm_proto::v1;

use super::image_transfers::{self, tagged_name};
use super::{image_layers, registry_auth};
use crate::call::{ApiCall, ApiVersion};
use crate::cluster::Cluster;
use crate::error::{Error, Result, none_if_not_found};
use crate::response::{empty, json};
use crate::stored_image::{StoredImage, is_untagged, no_such_image};
use crate::to_docker::{self, ImageDocument, familiar_name, split_tag};

/// `all` changes nothing, because the store has no intermediate images.
pub async fn list(call: ApiCall) -> Result {
    let filters = call.filters(&["reference", "label", "dangling", "before", "since", "until"])?;
    let (reference, dangling) = (filters.glob_filter("reference")?, filters.flag("dangling")?);
    let (cluster, until, old_filter) = (call.cluster(), filters.until_micros()?, call.query_text("filter"));
    let is_wanted = |image: &v1::Image| {
        let name = familiar_name(&image.name);
        let matches = |name| reference.is_match(name) && old_filter.is_none_or(|wanted| wanted == name);
        match is_untagged(image) {
            true => dangling != Some(false) && !filters.has("reference") && old_filter.is_none(),
            false => dangling != Some(true) && (matches(name) || matches(split_tag(name).0)),
        }
    };
    let mut images = StoredImage::list(cluster, is_wanted).await?;
    images.retain(|image| image.created_micros() < until && filters.matches_labels("label", &image.labels()));
    for (key, order) in [("before", Ordering::Less), ("since", Ordering::Greater)] {
        for other in filters.values(key) {
            let created = StoredImage::find(cluster, other).await?.created_micros();
            images.retain(|image| image.created_micros().cmp(&created) == order);
        }
    }
    let mut summaries: Vec<_> = images.iter().map(StoredImage::summary).collect();
    for summary in
        summaries.iter_mut().filter(|it| it.repo_digests.is_empty() && call.version < ApiVersion(1, 43))
    {
        summary.repo_tags.push("<none>:<none>".to_owned());
        summary.repo_digests.push("<none>@<none>".to_owned());
    }
    json(summaries)
}

async fn inspect(cluster: &Cluster, name: &str) -> Result {
    let image = StoredImage::find(cluster, name).await?;
    let mut document = ImageDocument::parse(image.config.to_string().as_bytes())
        .map_err(|error| Error::failed(format!("the configuration of image {name} is invalid: {error}")))?;
    for env in document.config.iter_mut().filter_map(|config| config.env.as_mut()) {
        cluster.redact_env(env);
    }
    let mut details = json!(to_docker::image(&image.names, document));
    // Clients index these fields, which newer API versions have removed or omit when they are empty.
    for key in ["Cmd", "Entrypoint", "Env", "Labels", "OnBuild", "Volumes"] {
        details["Config"][key] = details["Config"][key].take();
    }
    let text = |value: &Value| Value::from(value.as_str().unwrap_or_default());
    for key in ["User", "WorkingDir"] {
        details["Config"][key] = text(&details["Config"][key]);
    }
    for (key, source) in [
        ("Author", "author"),
        ("Comment", "comment"),
        ("Container", "container"),
        ("DockerVersion", "docker_version"),
        ("Parent", "parent"),
    ] {
        details[key] = text(&image.config[source]);
    }
    let container = &image.config["container_config"];
    details["ContainerConfig"] = json!({ "Image": text(&container["Image"]) });
    details["VirtualSize"] = details["Size"].clone();
    json(details)
}

async fn history(cluster: &Cluster, name: &str) -> Result {
    let mut items = StoredImage::find(cluster, name).await?.history();
    // The instructions contain the values of `ENV` and `ARG`, so restricted callers get only the first word.
    for item in items.iter_mut().filter(|_| cluster.is_restricted) {
        item.created_by.truncate(item.created_by.find([' ', '=']).unwrap_or(item.created_by.len()));
    }
    json(items)
}

/// Dispatches a GET request by the last path segment. The router cannot, because image names may contain slashes.
pub async fn dispatch_get(call: ApiCall) -> Result {
    match call.id.rsplit_once('/') {
        Some((name, "json")) => inspect(call.cluster(), name).await,
        Some((name, "get")) => image_transfers::stream_archive(call.cluster(), vec![name.to_owned()]).await,
        Some((name, "history")) => history(call.cluster(), name).await,
        _ => Err(Error::not_found("page not found")),
    }
}

pub async fn dispatch_post(call: ApiCall) -> Result {
    match call.id.rsplit_once('/') {
        Some((name, "tag")) => {
            let request = v1::TagImageRequest {
                source: name.to_owned(),
                target: tagged_name(&call, call.required_query("repo")?),
            };
            none_if_not_found(call.cluster().images().tag(request).await)?
                .ok_or_else(|| no_such_image(name))?;
            empty(StatusCode::CREATED)
        }
        Some((name, "push")) => image_transfers::push(&call, name).await,
        _ => Err(Error::not_found("page not found")),
    }
}

pub async fn create(call: ApiCall) -> Result {
    match call.query_text("fromSrc") {
        Some(_) => image_layers::import(call).await,
        None => image_transfers::pull(call).await,
    }
}

/// `noprune` changes nothing, because the store has no intermediate images.
pub async fn remove(call: ApiCall) -> Result {
    let (cluster, force) = (call.cluster(), call.query_flag("force"));
    // The lookup fails for an image with damaged content, which must still be removable.
    let image = StoredImage::find(cluster, &call.id).await.ok();
    if let Some(image) = image.as_ref().filter(|image| !force && image.names.len() == 1) {
        // The managers only check for services that use the removed name, but the last name takes the image with it.
        let mut specs = cluster.list_services().await?.into_iter().filter_map(|service| service.spec);
        if let Some(user) = specs.find(|spec| spec.task.as_ref().is_some_and(|task| image.is_used_by(task))) {
            return Err(Error::conflict(format!(
                "conflict: unable to delete {} (must be forced) - image is being used by {}",
                call.id, user.name
            )));
        }
    }
    let request = v1::RemoveImageRequest { name: call.id.clone(), force };
    none_if_not_found(cluster.images().remove(request).await)?.ok_or_else(|| no_such_image(&call.id))?;
    let Some(image) = image else {
        return json([docker::ImageDeleteResponseItem { untagged: Some(call.id.clone()), deleted: None }]);
    };
    let remaining = cluster.list_images().await?;
    json(
        image.removal_report(|name| {
            !remaining.iter().any(|it| it.name == name.name && it.digest == name.digest)
        }),
    )
}

pub async fn inspect_distribution(call: ApiCall) -> Result {
    let name = call.id.strip_suffix("/json").ok_or_else(|| Error::not_found("page not found"))?.to_owned();
    let request =
        v1::ResolveImageRequest { name, login: registry_auth::request_login(&call), ..Default::default() };
    let resolved = call.cluster().images().resolve(request).await?.into_inner();
    let platform = |it: v1::Platform| docker::OciPlatform {
        architecture: Some(it.arch),
        os: Some(it.os),
        ..Default::default()
    };
    json(docker::DistributionInspect {
        descriptor: docker::OciDescriptor { digest: Some(resolved.digest), ..Default::default() },
        platforms: resolved.platforms.into_iter().map(platform).collect(),
    })
}
