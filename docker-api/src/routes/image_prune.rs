//! `/images/prune` and `/build/prune`.

use std::collections::BTreeSet;

use bollard_stubs::models as docker;
use futures_util::StreamExt;
use swarm_proto::v1;

use crate::call::ApiCall;
use crate::error::{Error, Result};
use crate::from_docker::reject_if_set;
use crate::node_prune::{NodePruneError, prune_nodes};
use crate::response::json;
use crate::stored_image::{StoredImage, is_untagged};
use crate::to_docker::{now_micros, to_signed};

/// Removes unused images from the cluster's store; by default only untagged ones.
pub async fn prune_images(call: ApiCall) -> Result {
    let (cluster, filters) = (call.cluster(), call.filters(&["dangling", "until", "label", "label!"])?);
    let (only_untagged, until) = (filters.flag("dangling")?.unwrap_or(true), filters.until_micros()?);
    let mut images = StoredImage::list(cluster, |name| !only_untagged || is_untagged(name)).await?;
    let services = cluster.list_services().await?;
    let specs: Vec<_> = services.into_iter().filter_map(|service| service.spec?.task).collect();
    // Without its configuration, an image's labels and age are unknown, so a filter might be meant to protect it.
    let has_filters = ["until", "label", "label!"].iter().any(|key| filters.has(key));
    images.retain(|image| {
        !(has_filters && image.config.is_null())
            && image.created_micros() < until
            && filters.should_prune(&image.labels())
            && !specs.iter().any(|spec| image.is_used_by(spec))
    });
    let names = images.iter().flat_map(|image| &image.names).map(|it| (it.name.clone(), it.digest.clone()));
    let request = v1::PruneImagesRequest { images: names.collect() };
    let report = cluster.images().prune(request).await?.into_inner();
    let removed: BTreeSet<String> = report.removed.into_iter().collect();
    let deleted = images.iter().flat_map(|image| image.removal_report(|it| removed.contains(&it.name)));
    json(docker::ImagePruneResponse {
        images_deleted: Some(deleted.collect()),
        space_reclaimed: Some(to_signed(report.freed_bytes)),
    })
}

/// Deletes the unused build cache of all reachable nodes. `all` changes nothing, because no entry is internal.
pub async fn prune_build_cache(call: ApiCall) -> Result {
    // `docker system prune` passes on its label filters. Cache entries have no labels.
    let filters = call.filters(&["until", "label", "label!"])?;
    let limit =
        |name| call.query_number::<i64>(name).map(|bytes| u64::try_from(bytes.unwrap_or(0)).unwrap_or(0));
    // Ignoring this limit would delete more than the client requested.
    reject_if_set(&[("--min-free-space", limit("min-free-space")? > 0)])?;
    let request = v1::PruneNode {
        build_cache: true,
        kept_cache_bytes: limit("keep-storage")?.max(limit("reserved-space")?).max(limit("max-used-space")?),
        min_unused_seconds: now_micros().saturating_sub(filters.until_micros()?) / 1_000_000,
        ..Default::default()
    };
    let nodes = if filters.has("label") { Vec::new() } else { call.cluster().list_nodes().await? };
    let mut results = prune_nodes(call.cluster().clone(), nodes, request);
    let (mut caches, mut bytes, mut errors) = (Vec::new(), 0_u64, Vec::new());
    while let Some((node, result)) = results.next().await {
        let name = node.engine.map(|engine| engine.hostname).unwrap_or_default();
        match result {
            Ok(pruned) => {
                caches.extend((pruned.build_cache_bytes > 0).then_some(node.id));
                bytes = bytes.saturating_add(pruned.build_cache_bytes);
                errors.extend(pruned.errors.iter().map(|error| format!("{name}: {error}")));
            }
            Err(NodePruneError::Skipped(_)) => {}
            Err(NodePruneError::Failed(status)) => errors.push(format!("{name}: {}", status.message())),
        }
    }
    if !errors.is_empty() {
        return Err(Error::failed(format!(
            "cannot prune the build cache of some nodes: {}",
            errors.join("; ")
        )));
    }
    json(docker::BuildPruneResponse { caches_deleted: Some(caches), space_reclaimed: Some(to_signed(bytes)) })
}
