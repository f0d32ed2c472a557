//! `/system/df`: the image store, containers, volumes and each node's build cache.

use std::collections::BTreeMap;

use bollard_stubs::models as docker;
use futures_util::future::join_all;
use serde_json::{Value, json};
use swarm_proto::v1;
use swarm_proto::v1::file_system_usage::Kind;

use super::archive::layer_bytes;
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::image_defaults;
use crate::response::json;
use crate::stored_image::StoredImage;
use crate::to_docker::{self, Catalog, format_time, to_signed};

const TYPES: [&str; 4] = ["container", "image", "volume", "build-cache"];
const MAX_CONCURRENT_MEASUREMENTS: usize = 32;

pub async fn report(call: ApiCall) -> Result {
    let (cluster, types) = (call.cluster(), call.query_values("type").collect::<Vec<_>>());
    if let Some(unknown) = types.iter().find(|it| !TYPES.contains(it)) {
        return Err(Error::invalid(format!("unknown object type: {unknown}")));
    }
    let wants = |kind| types.is_empty() || types.contains(&kind);
    let containers = Container::list(cluster, |_| true).await?;
    let mut usage =
        json!({ "LayersSize": 0, "Images": [], "Containers": [], "Volumes": [], "BuildCache": [] });
    if wants("image") {
        let (images, bytes) = image_usage(cluster, &containers).await?;
        (usage["Images"], usage["LayersSize"]) = (json!(images), json!(bytes));
    }
    if wants("container") {
        usage["Containers"] = container_usage(cluster, &containers).await?;
    }
    if wants("volume") {
        let volumes = cluster.volumes().list(v1::ListVolumesRequest {}).await?.into_inner().volumes;
        usage["Volumes"] = volumes.iter().filter(|volume| !volume.removed).map(volume_usage).collect();
    }
    if wants("build-cache") {
        usage["BuildCache"] = cluster.list_nodes().await?.iter().filter_map(build_cache_usage).collect();
    }
    json(usage)
}

/// Returns the images and their total size, in which a shared layer counts once.
async fn image_usage(
    cluster: &Cluster,
    containers: &[Container],
) -> Result<(Vec<docker::ImageSummary>, u64)> {
    let images = StoredImage::list(cluster, |_| true).await?;
    let blobs = |image: &StoredImage| BTreeMap::from_iter(to_docker::blob_sizes(&image.manifest));
    let mut users_by_blob: BTreeMap<(String, u64), usize> = BTreeMap::new();
    for blob in images.iter().flat_map(blobs) {
        *users_by_blob.entry(blob).or_default() += 1;
    }
    let summary = |image: &StoredImage| {
        let shared = blobs(image).into_iter().filter(|blob| users_by_blob[blob] > 1);
        docker::ImageSummary {
            shared_size: to_signed(shared.map(|(_, bytes)| bytes).sum()),
            containers: to_signed(containers.iter().filter(|it| image.is_used_by(&it.spec)).count() as u64),
            ..image.summary()
        }
    };
    let summaries: Vec<_> = images.iter().map(summary).collect();
    // The sizes of images include their manifests, which are never shared.
    let unique: u64 = summaries.iter().map(|it| u64::try_from(it.size - it.shared_size).unwrap_or(0)).sum();
    let shared: u64 =
        users_by_blob.iter().filter(|(_, users)| **users > 1).map(|((_, bytes), _)| bytes).sum();
    Ok((summaries, unique + shared))
}

async fn container_usage(cluster: &Cluster, containers: &[Container]) -> Result<Value> {
    let catalog = &Catalog::new(cluster.list_networks().await?, []);
    let mut usage = Vec::new();
    for batch in containers.chunks(MAX_CONCURRENT_MEASUREMENTS) {
        let measure = batch.iter().map(|container| async move {
            let image = image_defaults::for_container(cluster, container).await;
            let mut summary = json!(to_docker::container::summary(container, &image, catalog));
            summary["SizeRw"] = json!(layer_bytes(cluster, container).await);
            summary
        });
        usage.extend(join_all(measure).await);
    }
    Ok(usage.into())
}

/// The size is the sum of the volume's copies on all nodes, or -1 until one is measured.
fn volume_usage(volume: &v1::Volume) -> Value {
    let bytes = volume.copies.iter().filter_map(|copy| copy.bytes).reduce(u64::saturating_add);
    let size = bytes.map_or(if volume.copies.is_empty() { 0 } else { -1 }, to_signed);
    let mut usage = json!(to_docker::volume(volume));
    usage["UsageData"] = json!({ "Size": size, "RefCount": volume.services.len() });
    usage
}

/// Reports a node's whole build cache as one record.
fn build_cache_usage(node: &v1::Node) -> Option<Value> {
    let parts = node.usage.iter().flat_map(|usage| &usage.disks).flat_map(|disk| &disk.parts);
    let bytes: u64 = parts.filter(|part| part.kind() == Kind::BuildCache).map(|part| part.bytes).sum();
    let hostname = node.engine.as_ref().map_or("", |engine| &engine.hostname);
    (bytes > 0).then(|| {
        json!({
            "ID": node.id, "Type": "regular", "Description": format!("build cache of {hostname}"), "Size": bytes,
            "InUse": false, "Shared": false, "UsageCount": 0,
            "CreatedAt": format_time(node.meta.unwrap_or_default().created_at),
        })
    })
}
