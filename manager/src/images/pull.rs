//! Copies images from registries into the cluster's store.

use std::sync::Arc;

use swarm_image::{Credentials, ImageManifest, Platform, Progress, Reference};
use swarm_manager_core::api::{ApiError, GetBuildPlatforms};
use swarm_model::{Image, Principal};

use super::platforms::imported;
use super::retry::TransferRetry;
use super::{ImageError, Images, model_platform, parse_platform, parse_reference};

#[derive(Debug)]
pub struct PullRequest {
    pub name: String,
    /// E.g. `linux/amd64`. Empty means the platforms of the nodes.
    pub platform: String,
    /// Replaces the stored login for this pull.
    pub login: Option<Credentials>,
}

impl Images {
    /// Pulls an image from its registry.
    pub async fn pull(
        &self,
        by: Principal,
        request: PullRequest,
        progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<Arc<Image>, ImageError> {
        let pulled = self.for_caller(&by).pull_and_name(by, request, progress).await;
        self.collect_garbage();
        pulled
    }

    async fn pull_and_name(
        &self,
        by: Principal,
        PullRequest { name, platform, login }: PullRequest,
        progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<Arc<Image>, ImageError> {
        let (reference, mut platforms) = (parse_reference(&name)?, vec![parse_platform(&platform)?]);
        if let Some(scope) = self.scope_without_login(&reference) {
            return Err(ApiError::Denied(format!(
                "cannot store {name} for the whole cluster within your scope ({scope}): services and builds use public \
                 images without a pull; for a private image, ask an admin to add {} to the images of your scope",
                reference.name()
            ))
            .into());
        }
        self.check_name(&reference).await?;
        let _permit = self.0.transfer_permits.try_acquire().map_err(|_| ImageError::Busy)?;
        let _gc_guard = self.0.gc_lock.read().await;
        let mut source = reference.clone();
        let of_nodes = self.0.engine.query(GetBuildPlatforms(Vec::new())).await?.optional;
        if platform.is_empty() && of_nodes.iter().any(|it| *it != model_platform(&platforms[0])) {
            let resolved =
                self.registry_client_as(&reference, login.clone()).await?.resolve(&reference).await;
            let resolved = resolved.map_err(|error| ImageError::from_registry(&reference, error))?;
            let offered = Vec::from_iter(
                of_nodes
                    .iter()
                    .flat_map(|it| it.to_string().parse())
                    .filter(|it| resolved.supports_platform(it)),
            );
            if !offered.is_empty() && !resolved.platforms.is_empty() {
                (source, platforms) = (reference.with_digest(resolved.target.digest), offered);
            }
        }
        let name = reference.without_digest().unwrap_or(reference);
        let mut image = imported(
            &name,
            &self.download(&source, &platforms[0], login.clone(), &progress).await?,
            &platforms[0],
        );
        for platform in &platforms[1..] {
            image.merge(imported(
                &name,
                &self.download(&source, platform, login.clone(), &progress).await?,
                platform,
            ));
        }
        Ok(self.publish_all(by, &[image]).await?.remove(0))
    }

    /// Copies an image from its registry to this manager. The caller must protect the content from garbage collection.
    pub(super) async fn download(
        &self,
        reference: &Reference,
        platform: &Platform,
        login: Option<Credentials>,
        progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<ImageManifest, ImageError> {
        let (registry, mut retry) =
            (self.registry_client_as(reference, login).await?, TransferRetry::default());
        loop {
            let on_progress = |step| {
                retry.record_progress();
                progress(step);
            };
            let pulled = registry.pull(reference, platform, &self.0.content, on_progress).await;
            match pulled {
                Ok(manifest) => return Ok(manifest),
                Err(error) => match retry.next_delay(&error) {
                    Some(delay) => tokio::time::sleep(delay).await,
                    None => return Err(ImageError::from_registry(reference, error)),
                },
            }
        }
    }
}
