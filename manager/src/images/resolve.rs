//! Resolves an image name to a digest and a pull source when a service is admitted.
//!
//! The cluster's store is checked first, then the registry, with a timeout. A service keeps the resolved image until it
//! is updated, even if the tag moves.

use std::time::Duration;

use swarm_image::{Credentials, Platform, Reference, RegistryError};
use swarm_manager_core::api::ApiError;
use swarm_model::{Image, ImageRef, PullSource};

use super::{ImageError, Images, model_platform, parse_reference};

/// The time limit for a registry lookup, including connection and authorisation.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of an ID in `image ls`. A shorter text may be the name of a registry's image.
const SHORT_ID_DIGITS: usize = 12;
/// The text does not depend on whether the store has a hidden image with the name.
const SCOPE_HINT: &str = "; your scope hides the stored images of others, so an admin must load such an image with \
                          --stack STACK, or add it to your scope with --image";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedImage {
    pub image: ImageRef,
    /// The image's platforms. Empty if they are unknown, which allows any platform.
    pub platforms: Vec<swarm_model::Platform>,
}

/// Whether the registry is queried for an image that the cluster's store lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryRegistry {
    Yes,
    /// `--no-resolve-image`: each node resolves the tag when it pulls.
    No,
}

impl ResolvedImage {
    /// Returns `name` as a spec stores it, or `None` if the name is invalid.
    pub fn normalize_name(name: &str) -> Option<String> {
        parse_reference(name).ok().map(|reference| stored_name(&reference))
    }
}

impl Images {
    /// Resolves an image name, or the ID of an image in the cluster's store. Fails if the image is not found, the
    /// registry is unreachable, or the ID is ambiguous.
    pub async fn resolve(&self, name: &str, lookup: QueryRegistry) -> Result<ResolvedImage, ImageError> {
        self.resolve_as(name, lookup, None).await
    }

    /// Like [`Self::resolve`], but `login` replaces the stored login.
    pub async fn resolve_as(
        &self,
        name: &str,
        lookup: QueryRegistry,
        login: Option<Credentials>,
    ) -> Result<ResolvedImage, ImageError> {
        let by_id = self.find_by_id(name).await?;
        if let Some(image) = by_id.iter().find(|it| name.len() >= SHORT_ID_DIGITS || self.resolves_tag(it)) {
            return Ok(resolved_from_store(&parse_reference(&image.name)?, image));
        }
        let reference = parse_reference(name)?;
        if let Some(found) = self.find_in_own_services(&reference).await? {
            return Ok(found);
        }
        let candidates = match self.find_in_store(&reference).await? {
            StoreLookup::Found(image) => return Ok(resolved_from_store(&reference, &image)),
            StoreLookup::SimilarNames(candidates) => candidates,
        };
        // A node pulls with the cluster's login, and finds any digest among the images that it already has.
        let needs_proof = self.scope_without_login(&reference).is_some()
            || self.scope().is_some() && reference.digest().is_some();
        match if needs_proof { QueryRegistry::Yes } else { lookup } {
            QueryRegistry::Yes => self.resolve_in_registry(&reference, candidates, login).await,
            QueryRegistry::No => Ok(ResolvedImage {
                image: ImageRef {
                    name: stored_name(&reference),
                    digest: reference.digest().map(ToString::to_string),
                    source: PullSource::Registry,
                },
                platforms: Vec::new(),
            }),
        }
    }

    /// Returns the image that the tag of `image` now points to, if it has changed.
    pub async fn resolve_if_changed(
        &self,
        image: &ImageRef,
        query_registry: QueryRegistry,
    ) -> Result<Option<ResolvedImage>, ImageError> {
        let reference = parse_reference(&image.name)?;
        let is_new = |digest: &str| image.digest.as_deref().is_some_and(|current| current != digest);
        match (image.source, query_registry) {
            (PullSource::Cluster, _) => Ok(match self.find_in_store(&reference).await? {
                StoreLookup::Found(found) => {
                    is_new(&found.digest).then(|| resolved_from_store(&reference, &found))
                }
                StoreLookup::SimilarNames(_) => None,
            }),
            (PullSource::Registry, QueryRegistry::No) => Ok(None),
            (PullSource::Registry, QueryRegistry::Yes) => {
                let client = self.registry_client_as(&reference, None).await?;
                let digest = tokio::time::timeout(RESOLVE_TIMEOUT, client.fetch_digest(&reference)).await;
                match digest.map_err(|_| ImageError::Interrupted)? {
                    Ok(digest) if !is_new(&digest.to_string()) => Ok(None),
                    Ok(_) => self.resolve_in_registry(&reference, Vec::new(), None).await.map(Some),
                    Err(error) => Err(self
                        .login_error(&reference, &error)
                        .unwrap_or_else(|| ImageError::from_registry(&reference, error))),
                }
            }
        }
    }

    async fn find_in_store(&self, reference: &Reference) -> Result<StoreLookup, ImageError> {
        if let Some(digest) = reference.digest() {
            let digest = digest.to_string();
            let images = self.list().await?;
            let stored = images.iter().find(|image| image.digest == digest).cloned();
            // The spec keeps the tag, and a tag that a service uses is closed to other scopes.
            if let Some(tagged) = reference.without_digest().filter(|_| stored.is_some())
                && images.iter().all(|image| image.name != tagged.to_string())
            {
                self.check_name(&tagged).await?;
            }
            return Ok(stored.map_or(StoreLookup::SimilarNames(Vec::new()), |image| {
                StoreLookup::Found((*image).clone())
            }));
        }
        match self.get(reference.to_string()).await {
            Ok(image) if self.resolves_tag(&image) => Ok(StoreLookup::Found((*image).clone())),
            Ok(image) => {
                Ok(StoreLookup::SimilarNames(vec![format!("{}@{}", reference.familiar_name(), image.digest)]))
            }
            Err(ApiError::NotFound { candidates, .. }) => Ok(StoreLookup::SimilarNames(candidates)),
            Err(error) => Err(error.into()),
        }
    }

    async fn resolve_in_registry(
        &self,
        reference: &Reference,
        candidates: Vec<String>,
        login: Option<Credentials>,
    ) -> Result<ResolvedImage, ImageError> {
        let (name, registry) = (reference.familiar_name(), reference.domain().to_owned());
        let client = self.registry_client_as(reference, login).await?;
        let lookup = async {
            let resolved = client.resolve(reference).await?;
            if self.distrusts_registry_of(reference) {
                client.check_manifests(&reference.with_digest(resolved.target.digest)).await?;
            }
            Ok::<_, RegistryError>(resolved)
        };
        let response = tokio::time::timeout(RESOLVE_TIMEOUT, lookup).await;
        if let Ok(Err(error)) = &response
            && let Some(denied) = self.login_error(reference, error)
        {
            return Err(denied);
        }
        let scope_hint = if self.scope_without_login(reference).is_some() { SCOPE_HINT } else { "" };
        match response {
            Ok(Ok(resolved)) => Ok(ResolvedImage {
                image: ImageRef {
                    name: stored_name(reference),
                    digest: Some(resolved.target.digest.to_string()),
                    source: PullSource::Registry,
                },
                platforms: distinct_platforms(&resolved.platforms),
            }),
            Ok(Err(RegistryError::NotFound { .. })) => {
                Err(ImageError::NotFound { name, registry, candidates, scope_hint })
            }
            Ok(Err(source)) if source.is_transient() => Err(ImageError::Unreachable {
                name,
                registry,
                candidates,
                scope_hint,
                source: Some(Box::new(source)),
            }),
            Ok(Err(source)) => {
                Err(ImageError::RegistryRejected { name, registry, candidates, source: Box::new(source) })
            }
            Err(_) => Err(ImageError::Unreachable { name, registry, candidates, scope_hint, source: None }),
        }
    }
}

enum StoreLookup {
    Found(Image),
    SimilarNames(Vec<String>),
}

fn resolved_from_store(reference: &Reference, image: &Image) -> ResolvedImage {
    let (name, digest) = (stored_name(reference), Some(image.digest.clone()));
    ResolvedImage {
        image: ImageRef { name, digest, source: PullSource::Cluster },
        platforms: image.platforms(),
    }
}

/// Returns the name with its tag but without its digest, which a spec stores separately. A digest-only name keeps it.
pub(super) fn stored_name(reference: &Reference) -> String {
    reference.without_digest().unwrap_or_else(|| reference.clone()).to_string()
}

/// The placeholder platform of index entries that are not runnable, such as signatures and attestations.
const UNKNOWN_PLATFORM: &str = "unknown";

/// Returns the distinct runnable platforms. The scheduler treats variants of an architecture as one platform.
pub(super) fn distinct_platforms(platforms: &[Platform]) -> Vec<swarm_model::Platform> {
    let real = platforms.iter().filter(|platform| platform.os != UNKNOWN_PLATFORM);
    let mut distinct: Vec<_> = real.map(model_platform).collect();
    distinct.sort();
    distinct.dedup();
    distinct
}
