//! An image as Docker clients see it: one digest of the cluster's store, with all of its names.

use std::collections::BTreeMap;

use bollard_stubs::models as docker;
use serde_json::Value;
use swarm_proto::v1;

use crate::cluster::Cluster;
use crate::error::{Error, Result, none_if_not_found};
use crate::to_docker::{self, to_hash_map, to_seconds, to_signed};

pub struct StoredImage {
    pub id: String,
    pub names: Vec<v1::Image>,
    /// The manifest and the configuration are `null` if the image's content is damaged.
    pub manifest: Value,
    pub config: Value,
}

/// Returns Docker's error for a missing image. Clients match on its exact text.
pub fn no_such_image(name: &str) -> Error {
    Error::not_found(format!("No such image: {name}"))
}

impl StoredImage {
    /// Finds an image by name, ID or ID prefix.
    pub async fn find(cluster: &Cluster, name: &str) -> Result<Self> {
        let found = match cluster.images().inspect(v1::InspectImageRequest { name: name.to_owned() }).await {
            // An invalid image name counts as not found, because `docker inspect` tries any object name as an image.
            Err(status) if status.code() == tonic::Code::InvalidArgument => None,
            found => none_if_not_found(found)?,
        };
        let found = found.ok_or_else(|| no_such_image(name))?.into_inner();
        let parse = |document: &[u8]| {
            serde_json::from_slice(document).map_err(|error| {
                Error::failed(format!("the configuration of image {name} is invalid: {error}"))
            })
        };
        let id = found.images.first().ok_or_else(|| no_such_image(name))?.digest.clone();
        Ok(Self { id, manifest: parse(&found.manifest)?, config: parse(&found.config)?, names: found.images })
    }

    /// Lists the images that have a name for which `is_wanted` holds, newest first and with only those names.
    pub async fn list(cluster: &Cluster, is_wanted: impl Fn(&v1::Image) -> bool) -> Result<Vec<Self>> {
        let mut by_digest: BTreeMap<String, Vec<v1::Image>> = BTreeMap::new();
        for image in cluster.list_images().await?.into_iter().filter(is_wanted) {
            by_digest.entry(image.digest.clone()).or_default().push(image);
        }
        let mut images = Vec::new();
        for (id, names) in by_digest {
            // An image whose content is damaged is still listed.
            let found = Self::find(cluster, &id).await;
            let (manifest, config) = found.map(|it| (it.manifest, it.config)).unwrap_or_default();
            images.push(Self { id, names, manifest, config });
        }
        images.sort_by_cached_key(|image| std::cmp::Reverse(image.created_micros()));
        Ok(images)
    }

    pub fn created_micros(&self) -> u64 {
        let named_at = || self.names.first().and_then(|name| name.meta).map_or(0, |meta| meta.created_at);
        parse_micros(&self.config["created"]).unwrap_or_else(named_at)
    }

    pub fn labels(&self) -> BTreeMap<String, String> {
        serde_json::from_value(self.config["config"]["Labels"].clone()).unwrap_or_default()
    }

    /// Whether a spec refers to this image, by its digest or by one of its names.
    pub fn is_used_by(&self, spec: &v1::TaskSpec) -> bool {
        let image = spec.container.as_ref().and_then(|container| container.image.as_ref());
        image.is_some_and(|image| {
            image.digest == self.id
                || image.digest.is_empty() && self.names.iter().any(|it| it.name == image.name)
        })
    }

    pub fn summary(&self) -> docker::ImageSummary {
        let (repo_tags, repo_digests) = to_docker::tags_and_digests(&self.names);
        docker::ImageSummary {
            id: self.id.clone(),
            parent_id: self.config["parent"].as_str().unwrap_or_default().to_owned(),
            repo_tags,
            repo_digests,
            created: to_seconds(self.created_micros()),
            size: to_signed(self.names.first().map_or(0, |name| name.total_bytes)),
            labels: to_hash_map(&self.labels()),
            // Docker's value for "not calculated".
            shared_size: -1,
            containers: -1,
            ..Default::default()
        }
    }

    pub fn history(&self) -> Vec<docker::ImageHistoryResponseItem> {
        let steps = to_docker::history_steps(&self.manifest, &self.config).into_iter();
        let mut items: Vec<_> = steps
            .map(|(step, bytes)| docker::ImageHistoryResponseItem {
                id: "<missing>".to_owned(),
                created: to_seconds(parse_micros(&step["created"]).unwrap_or(0)),
                created_by: step["created_by"].as_str().unwrap_or_default().to_owned(),
                tags: Vec::new(),
                size: to_signed(bytes),
                comment: step["comment"].as_str().unwrap_or_default().to_owned(),
            })
            .collect();
        if let Some(newest) = items.first_mut() {
            (newest.id, newest.tags) = (self.id.clone(), to_docker::tags_and_digests(&self.names).0);
        }
        items
    }

    /// Reports the removal of some of the image's names. The image is deleted with its last name.
    pub fn removal_report(
        &self,
        is_removed: impl Fn(&v1::Image) -> bool,
    ) -> Vec<docker::ImageDeleteResponseItem> {
        let removed: Vec<_> = self.names.iter().filter(|name| is_removed(name)).cloned().collect();
        let untagged = to_docker::tags_and_digests(&removed).0.into_iter().map(|tag| (Some(tag), None));
        let deleted = (removed.len() == self.names.len()).then(|| (None, Some(self.id.clone())));
        untagged
            .chain(deleted)
            .map(|(untagged, deleted)| docker::ImageDeleteResponseItem { untagged, deleted })
            .collect()
    }
}

pub fn is_untagged(name: &v1::Image) -> bool {
    swarm_model::Image::untagged_id(&name.name).is_some()
}

fn parse_micros(time: &Value) -> Option<u64> {
    u64::try_from(time.as_str()?.parse::<jiff::Timestamp>().ok()?.as_microsecond()).ok()
}
