//! Images and their names.

use bollard_stubs::models as docker;
use serde::Deserialize;
use serde_json::Value;
use swarm_model::Image;
use swarm_proto::v1;

use super::{format_time, to_signed};

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ImageDocument {
    pub created: Option<String>,
    author: Option<String>,
    architecture: Option<String>,
    variant: Option<String>,
    os: Option<String>,
    pub config: Option<docker::ImageConfig>,
    rootfs: RootFs,
}

#[derive(Default, Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

impl ImageDocument {
    pub fn parse(json: &[u8]) -> serde_json::Result<Self> {
        crate::go_json::from_slice(json)
    }
}

/// Shortens e.g. `docker.io/library/nginx:latest` to `nginx:latest`, and drops any digest. An untagged image is
/// shown as its ID.
pub fn familiar_name(image: &str) -> &str {
    let image = image.split('@').next().unwrap_or(image);
    let image = Image::untagged_id(image).unwrap_or(image);
    let image = image.strip_prefix("docker.io/").unwrap_or(image);
    image.strip_prefix("library/").unwrap_or(image)
}

/// The repository and tag of a name without a digest.
pub fn split_tag(image: &str) -> (&str, Option<&str>) {
    match image.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, Some(tag)),
        _ => (image, None),
    }
}

pub fn image_reference(image: &v1::ImageRef) -> String {
    match (familiar_name(&image.name), image.digest.as_str()) {
        (name, "") => name.to_owned(),
        (_, digest) if Image::untagged_id(&image.name).is_some() => digest.to_owned(),
        (name, digest) => format!("{name}@{digest}"),
    }
}

/// `RepoTags` and `RepoDigests`, from all names of one image.
pub fn tags_and_digests(names: &[v1::Image]) -> (Vec<String>, Vec<String>) {
    let names = names.iter().filter(|image| Image::untagged_id(&image.name).is_none());
    let tags =
        names.clone().map(|image| familiar_name(&image.name)).filter(|name| split_tag(name).1.is_some());
    let digest = |image: &v1::Image| format!("{}@{}", split_tag(familiar_name(&image.name)).0, image.digest);
    let mut digests: Vec<String> = names.map(digest).collect();
    digests.dedup();
    (tags.map(str::to_owned).collect(), digests)
}

pub fn image(names: &[v1::Image], document: ImageDocument) -> docker::ImageInspect {
    let first = names.first().cloned().unwrap_or_default();
    let (tags, digests) = tags_and_digests(names);
    docker::ImageInspect {
        id: Some(first.digest),
        repo_tags: Some(tags),
        repo_digests: Some(digests),
        created: document.created,
        author: document.author,
        config: Some(document.config.unwrap_or_default()),
        architecture: document.architecture,
        variant: document.variant,
        os: document.os,
        size: Some(to_signed(first.total_bytes)),
        root_fs: Some(docker::ImageInspectRootFs {
            typ: "layers".to_owned(),
            layers: document.rootfs.diff_ids,
        }),
        metadata: Some(docker::ImageInspectMetadata {
            last_tag_time: format_time(first.meta.unwrap_or_default().created_at),
        }),
        ..Default::default()
    }
}

/// Returns the digests and sizes of an image's layers, followed by those of its configuration.
pub fn blob_sizes(manifest: &Value) -> Vec<(String, u64)> {
    let blobs = manifest["layers"].as_array().into_iter().flatten().chain([&manifest["config"]]);
    blobs.filter_map(|blob| Some((blob["digest"].as_str()?.to_owned(), blob["size"].as_u64()?))).collect()
}

/// Returns the history entries with the sizes of their layers, newest first. A layer without an entry gets `null`.
pub fn history_steps(manifest: &Value, config: &Value) -> Vec<(Value, u64)> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut layers = list(&manifest["layers"]).into_iter().map(|layer| layer["size"].as_u64().unwrap_or(0));
    let mut entries = Vec::new();
    for step in list(&config["history"]) {
        let is_empty = step["empty_layer"].as_bool().unwrap_or(false);
        let size = if is_empty { 0 } else { layers.next().unwrap_or(0) };
        entries.push((step, size));
    }
    entries.extend(layers.map(|size| (Value::Null, size)));
    entries.reverse();
    entries
}
