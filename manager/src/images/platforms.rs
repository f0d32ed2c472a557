//! Images with several platforms. Each platform is built separately, and the parts are then named together.

use std::io::Read;
use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_image::archive::ImportedImage;
use swarm_image::{Digest, ImageManifest, Platform, Reference};
use swarm_model::{Image, Principal, Scope, Timestamp};

use super::resolve::distinct_platforms;
use super::{ImageError, Images, PinnedLayers, model_platform};

/// A part waits this long for the builds of the other platforms.
const PART_TTL: Duration = Duration::from_hours(5);
const MAX_WAITING_PARTS: usize = 64;

pub(super) struct BuildPart {
    image: ImportedImage,
    /// Knowing a digest gives no access to another scope's part.
    scope: Option<Arc<Scope>>,
    built_at: Instant,
}

pub(super) fn imported(name: &Reference, image: &ImageManifest, requested: &Platform) -> ImportedImage {
    let stated = &image.config.platform;
    ImportedImage {
        names: vec![name.clone()],
        target: image.root_descriptor().clone(),
        manifests: vec![image.manifest.clone()],
        platforms: vec![if stated.os.is_empty() { requested } else { stated }.clone()],
        blobs: image.blobs().cloned().collect(),
    }
}

/// This manager's platform comes first.
pub(super) fn describe(name: &Reference, image: &ImportedImage) -> Result<Image, ImageError> {
    let (mut others, own) = (distinct_platforms(&image.platforms), model_platform(&Platform::current()));
    let platform = if others.contains(&own) {
        own
    } else {
        model_platform(image.platforms.first().ok_or(ImageError::Unnamed)?)
    };
    others.retain(|it| *it != platform);
    Ok(Image {
        name: name.to_string(),
        version: 0,
        created_at: Timestamp::ZERO,
        digest: image.target.digest.to_string(),
        manifest_bytes: image.target.size,
        total_bytes: image.blobs.iter().map(|blob| blob.size).sum(),
        platform,
        other_platforms: others,
        stack: None,
        is_private: false,
    })
}

impl Images {
    pub(super) async fn with_own_target(
        &self,
        mut image: ImportedImage,
    ) -> Result<ImportedImage, ImageError> {
        Ok(self.with_content(move |content| image.rewrite_target(content).map(|()| image)).await??)
    }

    /// Keeps a built image for [`Self::combine`], and returns its digest.
    pub async fn load_part(
        &self,
        by: &Principal,
        source: impl Read + Send + 'static,
        pinned: Option<PinnedLayers>,
    ) -> Result<Digest, ImageError> {
        let _gc_guard = self.0.gc_lock.read().await;
        let image = self.read_only_image(source, pinned).await?;
        let (digest, mut parts) = (image.target.digest, self.0.build_parts.lock().await);
        parts.insert(0, BuildPart { image, scope: by.scope().cloned(), built_at: Instant::now() });
        parts.truncate(MAX_WAITING_PARTS);
        Ok(digest)
    }

    pub(super) async fn part_digests(&self) -> Vec<Digest> {
        let mut parts = self.0.build_parts.lock().await;
        parts.retain(|it| it.built_at.elapsed() < PART_TTL);
        parts.iter().map(|it| it.image.target.digest).collect()
    }

    /// Returns the newest image of the same repository that has all platforms of `parts`, unchanged.
    async fn find_superset(&self, parts: &ImportedImage) -> Result<Option<Arc<Image>>, ImageError> {
        let (mut stored, manifests) = (self.list().await?, parts.manifests.clone());
        stored.retain(|it| {
            !it.other_platforms.is_empty()
                && it.name.parse::<Reference>().ok().map(|it| it.name())
                    == parts.names.first().map(Reference::name)
        });
        stored.sort_by_key(|it| it.version);
        self.with_content(move |content| {
            stored.into_iter().rfind(|image| {
                let index =
                    image.digest.parse().ok().and_then(|it| super::garbage::read_references(content, &it));
                index.is_some_and(|index| manifests.iter().all(|it| index.documents.contains(&it.digest)))
            })
        })
        .await
    }

    /// The same parts give the same digest, in any order. The result is empty if the platforms of `required`, which
    /// have no part, do not come from an earlier image.
    pub async fn combine(
        &self,
        by: Principal,
        mut digests: Vec<String>,
        names: Vec<Reference>,
        keeps_earlier: bool,
        required: &[String],
    ) -> Result<Vec<Arc<Image>>, ImageError> {
        let _gc_guard = self.0.gc_lock.read().await;
        let gone = || {
            ImageError::InvalidOption(
                "the leader no longer has all parts of the image; repeat the build".to_owned(),
            )
        };
        let mut images = Vec::new();
        digests.sort();
        for digest in digests {
            let mut parts = self.0.build_parts.lock().await;
            let at = parts.iter().position(|it| {
                it.scope.as_ref() == by.scope() && it.image.target.digest.to_string() == digest
            });
            images.push(parts.remove(at.ok_or_else(gone)?).image);
        }
        let mut whole = ImportedImage { names, ..images.pop().ok_or_else(gone)? };
        images.into_iter().for_each(|it| whole.merge(it));
        // Another digest would replace the tasks of an unchanged image, only because some node is away.
        let earlier = if keeps_earlier { self.for_caller(&by).find_superset(&whole).await? } else { None };
        let stored = earlier.iter().flat_map(|it| it.other_platforms.iter().chain([&it.platform]));
        let stored = Vec::from_iter(stored.map(ToString::to_string));
        if required.iter().any(|it| !stored.contains(it)) {
            return Ok(Vec::new());
        }
        if let Some(earlier) = earlier {
            let mut named = Vec::new();
            for name in &whole.names {
                named.push(
                    self.store_name(by.clone(), Image { name: name.to_string(), ..(*earlier).clone() })
                        .await?,
                );
            }
            return Ok(named);
        }
        self.publish_all(by, &[self.with_own_target(whole).await?]).await
    }
}
