//! Limits a handle of the image store to the caller's scope.
//!
//! The core decides which tags a scope may read and write. This module decides which tags a name resolves to, and which
//! registries and logins a scope may use.

use std::sync::Arc;

use swarm_image::{Reference, RegistryError};
use swarm_manager_core::api::{ApiError, CheckImageName, GetImage, ListImages, ListOperators, ListServices};
use swarm_model::{Image, ImageRef, OperatorRole, Principal, PullSource, Scope, ServiceSpec};

use super::{ImageError, Images, ResolvedImage};

/// The party for which a handle acts.
#[derive(Clone)]
pub(super) struct Requester {
    pub by: Principal,
    /// The stack that new names belong to, and whose private tags are resolved.
    pub stack: Option<String>,
}

impl Images {
    /// Returns a handle that sees only the images that `by` may read.
    pub fn for_caller(&self, by: &Principal) -> Self {
        Self(Arc::clone(&self.0), Requester { by: by.clone(), ..self.1.clone() })
    }

    /// Returns a handle that acts for `stack`. An empty name means no stack.
    pub fn for_stack(&self, stack: &str) -> Self {
        let stack = (!stack.is_empty()).then(|| stack.to_owned());
        Self(Arc::clone(&self.0), Requester { stack, ..self.1.clone() })
    }

    pub(super) fn scope(&self) -> Option<&Scope> {
        self.1.by.scope().map(Arc::as_ref)
    }

    pub(super) async fn list(&self) -> Result<Vec<Arc<Image>>, ApiError> {
        self.0.engine.query_as(&self.1.by, ListImages).await
    }

    pub(super) async fn get(&self, name: String) -> Result<Arc<Image>, ApiError> {
        self.0.engine.query_as(&self.1.by, GetImage(name)).await
    }

    /// Fails if the caller may not write this tag, so that a build or transfer fails before it starts.
    pub async fn check_name(&self, name: &Reference) -> Result<(), ApiError> {
        if self.scope().is_none() {
            return Ok(());
        }
        let check = CheckImageName { name: name.to_string(), stack: self.1.stack.clone() };
        self.0.engine.command(self.1.by.clone(), check).await
    }

    /// Whether a tag that the caller may read takes precedence over the registry.
    pub(super) fn resolves_tag(&self, image: &Image) -> bool {
        !image.is_private || self.scope().is_some() || image.stack == self.1.stack
    }

    /// Returns the caller's scope if it does not allow the cluster's logins for `reference`.
    pub(super) fn scope_without_login(&self, reference: &Reference) -> Option<&Scope> {
        self.scope().filter(|scope| !scope.grants_repository_of(&reference.to_string()))
    }

    /// Whether the caller may control the registry, and make its documents refer to stored content of other stacks.
    /// Docker Hub rejects such documents.
    pub(super) fn distrusts_registry_of(&self, reference: &Reference) -> bool {
        self.scope_without_login(reference).is_some() && reference.domain() != "docker.io"
    }

    /// Returns a specific error if a registry rejected a request because the scope excludes the cluster's login.
    pub(super) fn login_error(&self, reference: &Reference, error: &RegistryError) -> Option<ImageError> {
        let scope = self
            .scope_without_login(reference)
            .filter(|_| matches!(error, RegistryError::Unauthorized { .. }))?;
        let message = format!(
            "registry {} denied access to {}, and the cluster's login is not used for it within your scope ({scope}): \
             check the name, or ask an admin to add {} to the images of your scope",
            reference.domain(),
            reference.familiar_name(),
            reference.name()
        );
        Some(ApiError::Denied(message).into())
    }

    /// Returns the image of a scoped caller's service that has this repository and digest. The caller can already read
    /// it in that service's containers.
    pub(super) async fn find_in_own_services(
        &self,
        reference: &Reference,
    ) -> Result<Option<ResolvedImage>, ApiError> {
        let (Some(_), Some(digest)) = (self.scope(), reference.digest()) else { return Ok(None) };
        let (name, digest) = (super::resolve::stored_name(reference), Some(digest.to_string()));
        let services = self.0.engine.query_as(&self.1.by, ListServices).await?;
        let mut tasks =
            services.iter().flat_map(|view| view.service.revisions.values()).map(|spec| &spec.task);
        let found =
            tasks.find(|task| task.container.image.name == name && task.container.image.digest == digest);
        Ok(found.map(|task| ResolvedImage {
            image: task.container.image.clone(),
            platforms: task.placement.platforms.clone(),
        }))
    }

    /// The leader follows a tag without a scope, so a scoped caller may start that only for a tag that stays readable.
    pub async fn check_followed_tag(
        &self,
        spec: &ServiceSpec,
        before: Option<&ServiceSpec>,
    ) -> Result<(), ApiError> {
        let ImageRef { name, source, .. } = &spec.task.container.image;
        let followed = before.filter(|it| it.follow_tag).map(|it| &it.task.container.image);
        let is_new = spec.follow_tag && followed.is_none_or(|it| it.name != *name || it.source != *source);
        let Some(scope) = self.scope().filter(|_| is_new) else { return Ok(()) };
        let is_own = |image: &Arc<Image>| image.name == *name && image.is_owned_by(scope);
        if scope.grants_repository_of(name)
            || *source == PullSource::Cluster && self.list().await?.iter().any(is_own)
        {
            return Ok(());
        }
        Err(ApiError::Denied(format!(
            "service {} cannot follow the tag {name}, which is outside your scope ({scope}): remove --follow-tag, or \
             ask an admin to add {} to the images of your scope",
            spec.name,
            Image::split_name(name).0
        )))
    }

    /// Whether a stored tag has passed to another stack, which a deployer who is limited to `stack` may not read.
    pub async fn has_left_scope_of(&self, stack: &str, name: &str) -> Result<bool, ApiError> {
        let image = self.get(name.to_owned()).await?;
        let accounts = self.0.engine.query(ListOperators).await?;
        let deployers = accounts.iter().filter(|account| account.role == OperatorRole::Deployer);
        let mut scopes =
            deployers.filter_map(|it| it.scope.as_ref()).filter(|scope| scope.allows_stack(stack));
        Ok(image.stack.is_some()
            && scopes.any(|scope| !image.is_owned_by(scope) && !scope.grants_repository_of(name)))
    }
}
