//! Creates and updates services. This module resolves their images; `swarm-manager-core` does the rest.

use std::sync::Arc;

use swarm_manager_core::api::{
    AnyCommand, ApiError, CreateService, GetService, ServiceView, UpdateService, check_client_format,
};
use swarm_model::{Id, ImageRef, MountKind, Principal, PullSource, Scope, Service, ServiceSpec, UpdateOrder};

use super::{OperationError, Operations};
use crate::images::{ImageError, Images, QueryRegistry};

impl Operations {
    /// Creates a service, and returns it with warnings for the operator. See [`CreateService`] for `request_id`.
    pub async fn create_service(
        &self,
        by: Principal,
        (spec, query_registry): (ServiceSpec, QueryRegistry),
        request_id: Option<Id>,
    ) -> Result<(ServiceView, Vec<String>), OperationError> {
        self.check_scope(&by, || CreateService { spec: Arc::new(spec.clone()), request_id }.into()).await?;
        let _no_prune = self.images.guard_deployment(std::slice::from_ref(&spec)).await;
        let requested = spec.task.container.image.clone();
        let images = self.images_for(&by, &spec);
        let spec = Arc::new(resolve_spec(&images, spec, query_registry).await?);
        images.check_followed_tag(&spec, None).await?;
        let mut warnings = spec_warnings(&spec);
        warnings.extend(image_warning(&requested, &spec));
        Self::check_digest_pin(&images, &requested, &spec, None).await?;
        let service = self.command(by, CreateService { spec, request_id }).await?;
        warnings.extend(Some(service.colocation_reason.clone()).filter(|text| !text.is_empty()));
        Ok((service, warnings))
    }

    /// Updates a service, and returns it with any new warnings. An unchanged image keeps its digest, even if the tag
    /// has moved. Fails if the client would drop fields newer than `client_format`, the newest spec format it can read.
    pub async fn update_service(
        &self,
        by: Principal,
        service: String,
        version: u64,
        (mut spec, query_registry): (ServiceSpec, QueryRegistry),
        client_format: u32,
        all_at_once: bool,
    ) -> Result<(ServiceView, Vec<String>), OperationError> {
        let update = || {
            UpdateService { service: service.clone(), version, spec: Arc::new(spec.clone()), all_at_once }
                .into()
        };
        self.check_scope(&by, update).await?;
        let _no_prune = self.images.guard_deployment(std::slice::from_ref(&spec)).await;
        let before = self.query(&by, GetService(service.clone())).await?;
        let current = before.service.spec.clone();
        check_client_format(&current, client_format)?;
        let images = self.images_for(&by, &current);
        let (requested, mut warnings) = (spec.task.container.image.clone(), Vec::new());
        // A forced update finds an unresolved image that has been loaded into the cluster's store since.
        let looks_again = requested.digest.is_none() && spec.task.force_update != current.task.force_update;
        if keeps_image(&requested, &current.task.container.image, query_registry) && !looks_again {
            spec.task.placement.platforms.clone_from(&current.task.placement.platforms);
        } else {
            spec = resolve_spec(&images, spec, query_registry).await?;
            warnings.extend(image_warning(&requested, &spec));
            Self::check_digest_pin(&images, &requested, &spec, Some(&before.service)).await?;
        }
        images.check_followed_tag(&spec, Some(&current)).await?;
        warnings.extend(spec_warnings(&spec));
        let old_warnings = spec_warnings(&current);
        warnings.retain(|warning| !old_warnings.contains(warning));
        let service =
            self.command(by, UpdateService { service, version, spec: Arc::new(spec), all_at_once }).await?;
        warnings.extend(service.warnings.iter().cloned());
        warnings.extend(
            Some(service.colocation_reason.clone())
                .filter(|text| !text.is_empty() && *text != before.colocation_reason),
        );
        Ok((service, warnings))
    }

    /// Rejects a command outside the caller's scope before any image is resolved or reserved for it.
    pub(super) async fn check_scope(
        &self,
        by: &Principal,
        command: impl FnOnce() -> AnyCommand,
    ) -> Result<(), OperationError> {
        match by.scope() {
            Some(_) => self.command(by.clone(), command().into_scope_check()).await,
            None => Ok(()),
        }
    }

    fn images_for(&self, by: &Principal, spec: &ServiceSpec) -> Images {
        self.images.for_caller(by).for_stack(Scope::owner(&spec.labels).unwrap_or_default())
    }

    /// Rejects a digest for a `--follow-tag` service if the tag points elsewhere, unless an earlier revision used it.
    async fn check_digest_pin(
        images: &Images,
        requested: &ImageRef,
        spec: &ServiceSpec,
        service: Option<&Service>,
    ) -> Result<(), ApiError> {
        let image = &spec.task.container.image;
        let has_run = service
            .iter()
            .flat_map(|it| it.revisions.values())
            .any(|it| it.task.container.image.digest == image.digest);
        let may_be_undone = spec.follow_tag && is_pinned(requested) && !has_run;
        if may_be_undone && matches!(images.resolve_if_changed(image, QueryRegistry::Yes).await, Ok(Some(_)))
        {
            return Err(ApiError::FailedPrecondition(format!(
                "cannot pin service {} to this digest: it uses --follow-tag, and the tag {} points to a \
                 different image; add --follow-tag=false",
                spec.name, image.name
            )));
        }
        Ok(())
    }
}

pub(super) async fn resolve_spec(
    images: &Images,
    mut spec: ServiceSpec,
    query_registry: QueryRegistry,
) -> Result<ServiceSpec, ImageError> {
    let image = &mut spec.task.container.image;
    let requested = match &image.digest {
        Some(digest) if !image.name.contains('@') => format!("{}@{digest}", image.name),
        _ => std::mem::take(&mut image.name),
    };
    let resolved = images.resolve(&requested, query_registry).await?;
    *image = resolved.image;
    spec.task.placement.platforms = resolved.platforms;
    Ok(spec)
}

pub(super) fn spec_warnings(spec: &ServiceSpec) -> Vec<String> {
    [data_warnings(spec), spec.ineffective_settings()].concat()
}

/// Returns warnings for a service whose tasks are tied to their data. Does not check whether a host path is shared by
/// all nodes, because accessing a dead file server blocks forever.
fn data_warnings(spec: &ServiceSpec) -> Vec<String> {
    if !spec.keeps_data() {
        return Vec::new();
    }
    let host_path = spec.task.container.mounts.iter().filter(|mount| mount.holds_data()).find_map(|mount| {
        match &mount.kind {
            MountKind::Bind { source, .. } => Some(source),
            MountKind::Volume { .. }
            | MountKind::Anonymous { .. }
            | MountKind::Nfs { .. }
            | MountKind::Tmpfs { .. } => None,
        }
    });
    let host_path = host_path.filter(|_| spec.on_node_loss.is_none()).map(|source| {
        format!(
            "bind mount {source} is treated as node-local data: if the node goes down, the task is \
             not rescheduled and waits for the node. If the path is a network file system mounted on \
             all nodes, add --on-node-loss fence, or --on-node-loss replace if concurrent writes are \
             safe"
        )
    });
    let start_first = spec.update.order == Some(UpdateOrder::StartFirst);
    let order = start_first.then(|| {
        "--update-order start-first is ignored because the old and new tasks would write to the \
         same data. If concurrent writes are safe, add --on-node-loss replace"
            .to_owned()
    });
    host_path.into_iter().chain(order).collect()
}

/// Warns if a registry tag resolves to a copy that `image pull` or `image push` left in the cluster's store.
pub(super) fn image_warning(requested: &ImageRef, spec: &ServiceSpec) -> Option<String> {
    let image = &spec.task.container.image;
    let is_of_registry = !["docker.io/", "localhost/"].iter().any(|prefix| image.name.starts_with(prefix));
    (image.source == PullSource::Cluster && is_of_registry && !is_pinned(requested)).then(|| {
        format!(
            "using the cluster's copy of {name}, which may differ from the registry's: refresh \
                 it with `swarmctl image pull {name}`, or run `swarmctl image rm --force {name}` to \
                 use the registry instead",
            name = image.name
        )
    })
}

pub(super) fn is_pinned(requested: &ImageRef) -> bool {
    requested.digest.is_some() || requested.name.contains('@')
}

/// Whether the image stays as it is. An image without a digest is resolved again if the registry may be queried.
fn keeps_image(requested: &ImageRef, current: &ImageRef, query_registry: QueryRegistry) -> bool {
    requested == current && (current.digest.is_some() || query_registry == QueryRegistry::No)
}
