//! `image inspect` and `image history`, in Docker's output formats.

use serde_json::Value;
use swarm_docker::{inspect, to_docker};
use swarm_proto::v1;

use super::super::print_objects;
use crate::connection::client::Client;
use crate::display::output::{Format, Row, format_size, print, rfc3339, short_id, time_ago};
use crate::failure::{Failure, Result};

/// The maximum width of the CREATED BY column, unless `--no-trunc` is set.
const MAX_COMMAND_CHARS: usize = 45;

struct ImageDocuments {
    images: Vec<v1::Image>,
    manifest: Value,
    config: Value,
}

async fn fetch_documents(client: &Client, name: String) -> Result<ImageDocuments> {
    let found = client.images().inspect(v1::InspectImageRequest { name }).await?.into_inner();
    let read = |document: &[u8]| {
        let malformed = |error: serde_json::Error| {
            Failure::failed("cannot inspect the image: its manifest or config is invalid")
                .cause(error.to_string())
        };
        serde_json::from_slice(document).map_err(malformed)
    };
    let (manifest, config) = (read(&found.manifest)?, read(&found.config)?);
    Ok(ImageDocuments { images: found.images, manifest, config })
}

pub async fn inspect(client: &Client, names: Vec<String>, format: Option<&Format>) -> Result<()> {
    let mut objects = Vec::new();
    for name in names {
        objects.push(get(client, name).await?);
    }
    print_objects(objects, format)
}

pub async fn get(client: &Client, name: String) -> Result<Value> {
    let ImageDocuments { images, config, .. } = fetch_documents(client, name).await?;
    Ok(inspect::image(&images, &config))
}

/// The digests and sizes of an image's layers and configuration.
pub async fn blob_sizes(client: &Client, name: String) -> Result<Vec<(String, u64)>> {
    Ok(to_docker::blob_sizes(&fetch_documents(client, name).await?.manifest))
}

pub struct HistoryOptions {
    pub no_trunc: bool,
    pub quiet: bool,
    pub format: Format,
}

pub async fn history(client: &Client, name: String, options: &HistoryOptions) -> Result<()> {
    let documents = fetch_documents(client, name).await?;
    let rows = history_rows(&documents, options.no_trunc);
    if options.quiet {
        rows.iter().filter_map(|row| row.field_text("ID")).for_each(|id| println!("{id}"));
        return Ok(());
    }
    print(&rows, &options.format, &["IMAGE", "CREATED", "CREATED BY", "SIZE", "COMMENT"])
}

/// Returns the history, newest first. A layer without a history entry gets an extra row.
fn history_rows(ImageDocuments { images, manifest, config }: &ImageDocuments, full: bool) -> Vec<Row> {
    let entries = to_docker::history_steps(manifest, config);
    let id = images.first().map(|image| image.digest.trim_start_matches("sha256:")).unwrap_or_default();
    let ids = std::iter::once(short_id(id, full)).chain(std::iter::repeat("<missing>".to_owned()));
    entries.iter().zip(ids).map(|((step, size), id)| history_row(step, *size, id, full)).collect()
}

fn history_row(step: &Value, bytes: u64, id: String, full: bool) -> Row {
    let text = |key: &str| step[key].as_str().unwrap_or_default().to_owned();
    let created: Option<jiff::Timestamp> = text("created").parse().ok();
    let created = created.and_then(|time| u64::try_from(time.as_microsecond()).ok()).unwrap_or(0);
    let by = text("created_by");
    let by = if full || by.chars().count() <= MAX_COMMAND_CHARS {
        by
    } else {
        by.chars().take(MAX_COMMAND_CHARS - 1).chain(['…']).collect()
    };
    Row::default()
        .column("IMAGE", "ID", id)
        .column("CREATED", "CreatedSince", time_ago(created))
        .column("CREATED BY", "CreatedBy", by)
        .column("SIZE", "Size", format_size(bytes))
        .column("COMMENT", "Comment", text("comment"))
        .field("CreatedAt", rfc3339(created))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn history_pairs_layers_with_the_steps_that_created_them() {
        let documents = ImageDocuments {
            images: vec![v1::Image { digest: "sha256:0123456789abcdef".into(), ..Default::default() }],
            manifest: json!({ "layers": [{ "size": 10 }, { "size": 20 }, { "size": 30 }] }),
            config: json!({ "history": [
                { "created_by": "ADD rootfs" },
                { "created_by": "ENV A=1", "empty_layer": true },
                { "created_by": "RUN make", "created": "2023-11-14T22:13:20Z" },
            ] }),
        };
        let rows = history_rows(&documents, false);
        let entries = |field: &str| rows.iter().filter_map(|row| row.field_text(field)).collect::<Vec<_>>();
        assert_eq!(entries("CreatedBy"), ["", "RUN make", "ENV A=1", "ADD rootfs"]);
        assert_eq!(entries("Size"), ["30B", "20B", "0B", "10B"]);
        assert_eq!(entries("ID")[..2], ["0123456789ab", "<missing>"]);
    }
}
