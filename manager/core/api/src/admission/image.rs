//! Commands that change the names in the cluster's image store.

mod scope;

use std::sync::Arc;

use swarm_model::{Image, PullSource, Service, ServiceSpec, SpecError, SystemFields, check_service_name};

use super::{Admission, AdmissionDecision, Command, CommandSubject, MAX_IMAGES};
use crate::store::Action;
use crate::views::{ApiError, ClusterView, lookup};

const MAX_LISTED_SERVICES: usize = 5;
/// The recorded image names and error of a failed build are each truncated to this many characters.
const MAX_RECORDED_CHARS: usize = 256;

/// Creates a name in the image store, or points it to a new image. The image's blobs are already on disk.
#[derive(Debug, Clone)]
pub struct PutImage(pub Image);

impl Command for PutImage {
    type Response = Arc<Image>;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self(mut image) = self;
        admission.require_cluster()?;
        image
            .stack
            .as_deref()
            .map_or(Ok(()), check_service_name)
            .map_err(|it| ApiError::Invalid(SpecError::Name(it)))?;
        if image.name.is_empty() {
            return Err(ApiError::Invalid(SpecError::Missing { field: "image" }));
        }
        if image.name.len() > lookup::MAX_IMAGE_NAME_BYTES {
            let bytes = image.name.len();
            return Err(ApiError::Invalid(SpecError::TooLong {
                field: "image",
                bytes,
                limit: lookup::MAX_IMAGE_NAME_BYTES,
            }));
        }
        if let Some(limit) = admission.caller.scope() {
            (image.stack, image.is_private) =
                scope::claim_tag(admission.store, limit, &image.name, image.stack.as_deref())?;
        }
        let existing = admission.store.image(&image.name);
        let is_same = |it: &Arc<Image>| {
            (&it.digest, &it.platform, &it.stack) == (&image.digest, &image.platform, &image.stack)
                && it.other_platforms == image.other_platforms
                && (image.is_private || !it.is_private)
        };
        if existing.is_some_and(is_same) {
            return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Image(image.name)));
        }
        if existing.is_none() && admission.store.images().count() >= MAX_IMAGES {
            let limit = MAX_IMAGES as u64;
            return Err(ApiError::TooLarge { subject: "the number of images", size: limit + 1, limit });
        }
        let follows =
            |it: &&Arc<Service>| it.spec.follow_tag && it.spec.task.container.image.name == image.name;
        admission.store.services().filter(follows).try_for_each(|it| admission.check_input_access(it))?;
        let subject = CommandSubject::Image(image.name.clone());
        Ok(AdmissionDecision::propose_one(Action::PutImage(image), subject))
    }
}

/// Fails if the caller's scope does not allow a [`PutImage`] with this name and stack. Changes nothing.
#[derive(Debug, Clone)]
pub struct CheckImageName {
    pub name: String,
    pub stack: Option<String>,
}

impl Command for CheckImageName {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        if let Some(limit) = admission.caller.scope() {
            scope::claim_tag(admission.store, limit, &self.name, self.stack.as_deref())?;
        }
        Ok(AdmissionDecision::AlreadyDone(CommandSubject::Nothing))
    }
}

#[derive(Debug, Clone)]
pub struct RecordFailedBuild {
    /// The names that the image would have had.
    pub names: Vec<String>,
    pub reason: String,
}

impl Command for RecordFailedBuild {
    type Response = ();

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.require_cluster()?;
        let truncate = |text: &str| text.chars().take(MAX_RECORDED_CHARS).collect();
        let (names, reason) = (truncate(&self.names.join(", ")), truncate(&self.reason));
        Ok(AdmissionDecision::propose_one(
            Action::RecordFailedBuild { names, reason },
            CommandSubject::Nothing,
        ))
    }
}

impl Admission<'_> {
    /// A new image comes with all its platforms. A deployment narrows them itself, because it compares the specs first.
    pub(super) fn narrow_platforms(&self, spec: &mut Arc<ServiceSpec>, current: Option<&Service>) {
        let is_new = current.is_none_or(|it| it.spec.task.container.image != spec.task.container.image);
        if is_new && !self.is_stack_part && spec.labels.requested_platform().is_some() {
            self.store.apply_platform(Arc::make_mut(spec));
        }
    }
}

/// See [`swarm_model::Cluster::image_retention`].
#[derive(Debug, Clone)]
pub struct SetImageRetention(pub u32);

impl Command for SetImageRetention {
    type Response = ClusterView;
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.propose_cluster_change(Action::SetImageRetention { tags: self.0 })
    }
}

/// Removes an image. Without `force`, it fails if a service uses the image.
#[derive(Debug, Clone)]
pub struct RemoveImage {
    pub name: String,
    pub force: bool,
}

impl Command for RemoveImage {
    type Response = ();
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { name, force } = self;
        if let Some(limit) = admission.caller.scope() {
            scope::check_removal(admission.store, limit, &name)?;
        }
        if admission.store.image(&name).is_none() {
            return Err(lookup::image_not_found(admission.store, &name));
        }
        let users: Vec<&str> = admission
            .store
            .services()
            .filter(|service| {
                let image = &service.spec.task.container.image;
                image.source == PullSource::Cluster && image.name == name
            })
            .map(|service| service.spec.name.as_str())
            .take(MAX_LISTED_SERVICES)
            .collect();
        if !force && !users.is_empty() {
            return Err(ApiError::FailedPrecondition(format!(
                "image {name} is used by {}; remove or update them first, or remove the image with --force",
                users.join(", ")
            )));
        }
        Ok(AdmissionDecision::propose_one(Action::RemoveImage { name }, CommandSubject::Nothing))
    }
}
