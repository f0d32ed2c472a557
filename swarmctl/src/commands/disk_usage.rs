//! `system df`: Docker's summary of the cluster's images and volumes, and the disk use of each node.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1;

use super::{image, node_usage};
use crate::cli::DfArgs;
use crate::connection::client::Client;
use crate::display::output::{Format, Row, format_size, print};
use crate::failure::Result;

pub async fn run(client: &Client, args: &DfArgs) -> Result<()> {
    let format = &args.format.format;
    if args.nodes {
        return node_usage::print_disks(client, format).await;
    }
    let rows = [image_usage(client).await?.row("Images"), volume_usage(client).await?.row("Local Volumes")];
    print(&rows, format, &[])?;
    // Scripts read JSON and templates, and expect only the summary's rows.
    if *format == Format::Table {
        println!();
        node_usage::print_disks(client, format).await?;
    }
    Ok(())
}

struct Usage {
    total_count: usize,
    active_count: usize,
    bytes: u64,
    active_bytes: u64,
}

impl Usage {
    fn row(&self, kind: &str) -> Row {
        let unused = self.bytes.saturating_sub(self.active_bytes);
        let percent = unused.saturating_mul(100).checked_div(self.bytes).unwrap_or(0);
        Row::default()
            .column("TYPE", "Type", kind)
            .column("TOTAL", "TotalCount", self.total_count.to_string())
            .column("ACTIVE", "Active", self.active_count.to_string())
            .column("SIZE", "Size", format_size(self.bytes))
            .column("RECLAIMABLE", "Reclaimable", format!("{} ({percent}%)", format_size(unused)))
    }
}

/// Counts a layer once, however many images share it.
async fn image_usage(client: &Client) -> Result<Usage> {
    let services = client.list_services().await?;
    let used: Vec<_> =
        services.into_iter().filter_map(|service| service.spec?.task?.container?.image).collect();
    let images = client.images().list(v1::ListImagesRequest {}).await?.into_inner().images;
    let is_used =
        |image: &&v1::Image| used.iter().any(|it| it.digest == image.digest || it.name == image.name);
    let active: BTreeSet<_> = images.iter().filter(is_used).map(|image| &image.digest).collect();
    let all: BTreeSet<_> = images.iter().map(|image| &image.digest).collect();
    let (mut blobs, mut active_blobs) = (BTreeMap::new(), BTreeMap::new());
    for digest in &all {
        let image_blobs = image::inspect::blob_sizes(client, (*digest).clone()).await?;
        if active.contains(digest) {
            active_blobs.extend(image_blobs.clone());
        }
        blobs.extend(image_blobs);
    }
    let (bytes, active_bytes) = (blobs.values().sum(), active_blobs.values().sum());
    Ok(Usage { total_count: all.len(), active_count: active.len(), bytes, active_bytes })
}

/// Sums the sizes of the volumes' copies on all nodes.
async fn volume_usage(client: &Client) -> Result<Usage> {
    let mut volumes = client.list_volumes().await?;
    volumes.retain(|volume| !volume.removed);
    if volumes.iter().flat_map(|volume| &volume.copies).any(|copy| copy.bytes.is_none() || copy.more) {
        eprintln!("note: some volumes have not been measured completely, so their size is a lower bound");
    }
    let bytes = |volume: &v1::Volume| volume.copies.iter().filter_map(|copy| copy.bytes).sum::<u64>();
    let active = volumes.iter().filter(|volume| !volume.services.is_empty());
    Ok(Usage {
        total_count: volumes.len(),
        active_count: active.clone().count(),
        bytes: volumes.iter().map(bytes).sum(),
        active_bytes: active.map(bytes).sum(),
    })
}
