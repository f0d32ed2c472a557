//! The parts of the image retention that need the store's content or its disk.

use std::collections::BTreeMap;

use swarm_image::{ContentStore, Digest, DiskSpace, ImageManifest};
use swarm_manager_core::api::{CountSurplusImages, ListServices};
use swarm_model::{Principal, PullSource};
use swarm_proto::v1;

use super::{ImageError, Images};

const SUGGESTED_TAGS: u32 = 10;

impl Images {
    async fn layers_of(&self, digest: &str) -> Result<Vec<Digest>, ImageError> {
        let read = |content: &ContentStore, target: &_| {
            ImageManifest::load_any_platform(content, target).map_err(ImageError::Incomplete)
        };
        Ok(self.with_image_content(digest, read).await?.layers.iter().map(|it| it.diff_id).collect())
    }

    /// Removes the tags, except the base images of the images that services run.
    pub async fn apply_retention(&self, surplus: BTreeMap<String, String>) -> Result<(), ImageError> {
        let (mut used, mut removed) = (Vec::new(), BTreeMap::new());
        for view in self.0.engine.query(ListServices).await? {
            let image = &view.service.spec.task.container.image;
            if let (Some(digest), PullSource::Cluster) = (&image.digest, image.source) {
                used.extend(self.layers_of(digest).await);
            }
        }
        for (name, digest) in surplus {
            let is_base =
                |own: Vec<Digest>| used.iter().any(|it| it.len() > own.len() && it.starts_with(&own));
            if !self.layers_of(&digest).await.is_ok_and(is_base) {
                removed.insert(name, digest);
            }
        }
        if removed.is_empty() { Ok(()) } else { self.prune(Principal::Manager, removed).await.map(drop) }
    }

    pub async fn retention_notice(&self) -> Option<v1::Problem> {
        let disk = DiskSpace::for_path(&self.0.directory).ok()?;
        if self.scope().is_some() || disk.free_bytes > disk.total_bytes / 3 {
            return None;
        }
        let tags = self.0.engine.query(CountSurplusImages(SUGGESTED_TAGS)).await.ok().filter(|it| *it > 0)?;
        let bytes: u64 = self.with_content(ContentStore::list).await.ok()?.ok()?.iter().map(|it| it.1).sum();
        (bytes > disk.free_bytes).then(|| v1::Problem {
            id: "image retention".to_owned(),
            subject: Some(v1::Subject {
                kind: v1::ObjectKind::Cluster.into(),
                id: String::new(),
                name: "cluster".to_owned(),
            }),
            is_warning: true,
            state: "old images fill the disk".to_owned(),
            since: self.0.engine.clock().now().as_micros(),
            cause: format!(
                "the image store takes {} MiB on the leader, where {} MiB are free",
                bytes >> 20,
                disk.free_bytes >> 20
            ),
            remedies: vec![v1::Remedy {
                command: format!("swarmctl cluster update --image-retention {SUGGESTED_TAGS}"),
                host: String::new(),
                caution: format!("removes up to {tags} unused tags now, and others as they get old"),
            }],
            ..Default::default()
        })
    }
}
