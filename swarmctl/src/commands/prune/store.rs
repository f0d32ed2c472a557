//! Prunes the cluster's image store, and explains which revisions keep the remaining space.

use std::collections::{BTreeMap, BTreeSet};

use swarm_docker::to_docker::familiar_name;
use swarm_model::Service;
use swarm_proto::v1;
use tonic::Code;

use crate::commands::image::inspect::blob_sizes;
use crate::connection::client::Client;
use crate::display::output::format_size;
use crate::failure::Result;

const MAX_LISTED_HOLDERS: usize = 20;

/// Returns the images of all services' current specs, including those of stopped services.
pub async fn used_images(client: &Client) -> Result<Vec<v1::ImageRef>> {
    let services = client.list_services().await?;
    Ok(distinct_images(services.into_iter().filter_map(|service| service.spec)))
}

/// Returns the images of the current specs, and of the specs that a rollback returns to.
pub async fn images_kept_on_nodes(client: &Client) -> Result<Vec<v1::ImageRef>> {
    let services = client.list_services().await?;
    let mut specs = Vec::new();
    for service in services {
        specs.extend(service.spec);
        if service.revisions.is_empty() {
            continue;
        }
        match client.services().get(v1::GetServiceRequest { service: service.id }).await {
            Err(status) if status.code() == Code::NotFound => {}
            found => specs.extend(found?.into_inner().previous_spec),
        }
    }
    Ok(distinct_images(specs.into_iter()))
}

fn distinct_images(specs: impl Iterator<Item = v1::ServiceSpec>) -> Vec<v1::ImageRef> {
    let images = specs.filter_map(|spec| spec.task?.container?.image);
    let distinct: BTreeMap<_, _> = images.map(|it| ((it.name.clone(), it.digest.clone()), it)).collect();
    distinct.into_values().collect()
}

/// Returns the stored images whose names are not `used`, and that were added no later than `before_micros`. Omits the
/// bases of used images: removing one frees nothing, and the next build needs it.
pub async fn unused_images(
    client: &Client,
    used: &[v1::ImageRef],
    before_micros: u64,
) -> Result<Vec<v1::Image>> {
    let used: BTreeSet<&str> = used.iter().map(|image| image.name.as_str()).collect();
    let images = client.images().list(v1::ListImagesRequest {}).await?.into_inner().images;
    let (used, mut others): (Vec<_>, Vec<_>) =
        images.into_iter().partition(|it| used.contains(it.name.as_str()));
    others.retain(|it| it.meta.is_none_or(|meta| meta.created_at <= before_micros));
    let (mut used_layers, mut unused) = (Vec::new(), Vec::new());
    for image in used.iter().filter(|_| !others.is_empty()) {
        used_layers.push(layers(client, image).await);
    }
    for image in others {
        let base = layers(client, &image).await;
        if base.is_empty() || !used_layers.iter().any(|it| it.len() > base.len() && it.starts_with(&base)) {
            unused.push(image);
        }
    }
    Ok(unused)
}

/// Returns an image's layers, or none if the image cannot be read.
async fn layers(client: &Client, image: &v1::Image) -> Vec<(String, u64)> {
    let mut blobs = blob_sizes(client, image.name.clone()).await.unwrap_or_default();
    // The last blob is the configuration.
    blobs.pop();
    blobs
}

/// Removes the names and all unreferenced content. Returns the bytes freed in one copy of the store.
pub async fn prune(client: &Client, unused: &[v1::Image]) -> Result<u64> {
    let images = unused.iter().map(|image| (image.name.clone(), image.digest.clone())).collect();
    let report = client.images().prune(v1::PruneImagesRequest { images }).await?.into_inner();
    let (removed, reserved): (BTreeSet<_>, BTreeSet<_>) =
        (report.removed.iter().collect(), report.reserved.iter().collect());
    for image in unused.iter().filter(|image| !removed.contains(&image.name)) {
        let name = familiar_name(&image.name);
        if reserved.contains(&image.name) {
            println!(
                "Kept {name}: it was built for a deployment that has not started; to remove it, run swarmctl image rm {name}"
            );
        } else {
            println!("Skipped {name}: it was deployed, replaced or removed meanwhile");
        }
    }
    report.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    if report.freed_bytes > 0 {
        println!("Image store: freed {}", format_size(report.freed_bytes));
    }
    print!("{}", describe_holders(&report));
    Ok(report.freed_bytes)
}

fn describe_holders(report: &v1::PruneImagesResponse) -> String {
    if report.holders.is_empty() {
        return String::new();
    }
    let size = format_size(report.retained_bytes);
    let mut lines =
        vec![format!("{size} stay in the image store, because these revisions need them for a rollback:")];
    for holder in report.holders.iter().take(MAX_LISTED_HOLDERS) {
        let kind = if holder.is_stack { "stack" } else { "service" };
        let noun = if holder.revisions.len() == 1 { "revision" } else { "revisions" };
        let revisions: Vec<String> = holder.revisions.iter().map(u64::to_string).collect();
        lines.push(format!(
            "  {kind} {}, {noun} {}: {}",
            holder.name,
            revisions.join(", "),
            format_size(holder.bytes)
        ));
    }
    if report.holders.len() > MAX_LISTED_HOLDERS {
        lines.push(format!("  and {} more", report.holders.len() - MAX_LISTED_HOLDERS));
    }
    lines.push(format!(
        "  A revision is released once {} newer ones exist. To release it now, remove its stack or service\n  \
         (swarmctl stack rm NAME, swarmctl service rm NAME), prune again and redeploy. Named volumes are kept.\n",
        Service::MAX_REVISIONS
    ));
    lines.join("\n")
}
