//! Deploys stacks. This module resolves the services' images concurrently; `swarm-manager-core` does the rest.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use swarm_manager_core::api::{ApiError, DeployStack, DeploymentView, GetStack};
use swarm_model::{ImageRef, Principal, Service, ServiceSpec, SystemFields};

use super::services::{image_warning, is_pinned, resolve_spec, spec_warnings};
use super::{OperationError, Operations};
use crate::images::{ImageError, Images, QueryRegistry, ResolvedImage};

const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// A deployment is retried if the stack changes meanwhile, e.g. when a service is removed or follows its tag.
const MAX_DEPLOY_ATTEMPTS: usize = 4;

/// A service's `VOLUME` paths, or the reason why they are unknown.
type DeclaredVolumes = Result<Vec<String>, String>;

impl Operations {
    /// Deploys a stack, and also returns each service's resolved image. An error changes nothing.
    /// Afterwards `deploy` has the resolved images too.
    ///
    /// An existing service keeps its resolved image unless `refresh` is `Yes`. `lookup_modes` sets for each service
    /// whether a new image is looked up in its registry.
    pub async fn deploy_stack(
        &self,
        by: Principal,
        deploy: &mut DeployStack,
        lookup_modes: Vec<QueryRegistry>,
        refresh: QueryRegistry,
    ) -> Result<(DeploymentView, Vec<(String, ImageRef)>), OperationError> {
        self.check_scope(&by, || deploy.clone().into()).await?;
        let deployed: &[ServiceSpec] = if deploy.dry_run { &[] } else { &deploy.spec.services };
        let _no_prune = self.images.guard_deployment(deployed).await;
        let current = match self.query(&by, GetStack(deploy.spec.name.clone())).await {
            Ok(view) => view.services,
            Err(OperationError::Api(ApiError::NotFound { .. })) => Vec::new(),
            Err(error) => return Err(error),
        };
        let current: BTreeMap<&str, &Arc<Service>> =
            current.iter().map(|service| (service.spec.name.as_str(), service)).collect();
        let images: Vec<ImageRef> =
            deploy.spec.services.iter().map(|it| it.task.container.image.clone()).collect();
        let services = std::mem::take(&mut deploy.spec.services).into_iter().zip(lookup_modes);
        let store = self.images.for_caller(&by).for_stack(&deploy.spec.name);
        let resolved = services.map(|(spec, requested)| {
            let existing = current.get(spec.name.as_str()).map(|service| &*service.spec);
            Self::resolve_or_keep_image(&store, spec, requested, existing, refresh)
        });
        deploy.spec.services = stream::iter(resolved).buffered(MAX_CONCURRENT_LOOKUPS).try_collect().await?;
        for spec in &deploy.spec.services {
            let existing = current.get(spec.name.as_str()).map(|service| &*service.spec);
            store.check_followed_tag(spec, existing).await?;
        }
        let warnings_for = |spec: &ServiceSpec| {
            let name = spec.name.clone();
            let new = match current.get(name.as_str()) {
                None => spec_warnings(spec),
                Some(service) => {
                    let known = service.spec.ineffective_settings();
                    spec.ineffective_settings().into_iter().filter(|it| !known.contains(it)).collect()
                }
            };
            new.into_iter().map(move |warning| format!("{name}: {warning}"))
        };
        let mut warnings: Vec<String> = deploy.spec.services.iter().flat_map(warnings_for).collect();
        warnings.extend(
            images
                .iter()
                .zip(&deploy.spec.services)
                .filter_map(|(requested, spec)| image_warning(requested, spec)),
        );
        let services = deploy.spec.services.iter();
        let images = services.map(|spec| (spec.name.clone(), spec.task.container.image.clone())).collect();
        let result = async {
            warnings.extend(self.survey_for_stack(&by, deploy).await?);
            self.with_current_ports(&deploy.spec.services, || self.deploy_with_retries(by.clone(), deploy))
                .await
        };
        let result = result.await;
        // No deployment follows a dry run that fails or finds no changes.
        if result.as_ref().ok().is_none_or(|view| view.changes.is_empty()) {
            self.images.end_reservations(&deploy.spec.services).await;
        }
        let mut view = result?;
        view.warnings.extend(warnings);
        Ok((view, images))
    }

    pub async fn image_volumes(&self, images: Vec<(String, ImageRef)>) -> Vec<(String, DeclaredVolumes)> {
        let lookups = images.into_iter().map(|(service, image)| self.volumes_of_image(service, image));
        stream::iter(lookups).buffered(MAX_CONCURRENT_LOOKUPS).collect().await
    }

    async fn volumes_of_image(&self, service: String, image: ImageRef) -> (String, DeclaredVolumes) {
        let paths = match self.images.declared_volumes(&image).await {
            Ok(Some(paths)) => Ok(paths),
            Ok(None) => Err("internal error: the image was not resolved to a digest".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        (service, paths)
    }

    /// Deploys, and retries after a concurrent change unless the caller required a specific stack version.
    async fn deploy_with_retries(
        &self,
        by: Principal,
        deploy: &DeployStack,
    ) -> Result<DeploymentView, OperationError> {
        for _ in 1..MAX_DEPLOY_ATTEMPTS {
            match self.command(by.clone(), deploy.clone()).await {
                Err(OperationError::Api(ApiError::VersionMismatch { .. })) if deploy.version.is_none() => {}
                result => return result,
            }
        }
        self.command(by, deploy.clone()).await
    }

    async fn resolve_or_keep_image(
        images: &Images,
        mut spec: ServiceSpec,
        requested: QueryRegistry,
        current: Option<&ServiceSpec>,
        refresh: QueryRegistry,
    ) -> Result<ServiceSpec, ImageError> {
        let image = &spec.task.container.image;
        // An image without a digest is kept only as long as registries are not queried.
        let stays = |existing: &ImageRef| {
            is_same_image(image, existing) && (existing.digest.is_some() || refresh == QueryRegistry::No)
        };
        let Some(current) = current.filter(|current| stays(&current.task.container.image)) else {
            return resolve_spec(images, spec, requested).await;
        };
        let newer = match is_pinned(image) {
            true => None,
            false => images.resolve_if_changed(&current.task.container.image, refresh).await?,
        };
        let ResolvedImage { image, platforms } = newer.unwrap_or_else(|| ResolvedImage {
            image: current.task.container.image.clone(),
            platforms: current.task.placement.platforms.clone(),
        });
        spec.task.container.image = image;
        spec.task.placement.platforms = platforms;
        // The stored list may be narrowed to the former `platform`.
        if current.labels.requested_platform().is_some_and(|it| Some(it) != spec.labels.requested_platform())
            && let Ok(resolved) = resolve_spec(images, spec.clone(), requested).await
        {
            spec.task.placement.platforms = resolved.task.placement.platforms;
        }
        Ok(spec)
    }
}

/// Whether the requested image has the current name and does not specify another digest.
fn is_same_image(requested: &ImageRef, current: &ImageRef) -> bool {
    let digest = requested.digest.as_deref().or_else(|| Some(requested.name.split_once('@')?.1));
    let digest = digest.is_none() || digest == current.digest.as_deref();
    digest && ResolvedImage::normalize_name(&requested.name).is_some_and(|name| name == current.name)
}
