//! Admission of previews. A preview uses only its own objects, so it cannot change another stack, and its removal can
//! delete everything that it owns.

use std::time::Duration;

use swarm_model::{
    FileKind, MountKind, Preview, ServiceSpec, SpecError, StackState, SystemFields, UndoOptions,
    check_service_name,
};

use super::trial::DeploymentBuilder;
use super::{DeployStack, StackSpec};
use crate::admission::Admission;
use crate::admission::file::RemoveFile;
use crate::admission::image::RemoveImage;
use crate::admission::network::RemoveNetwork;
use crate::admission::remove_volume::RemoveVolume;
use crate::admission::service::RemoveService;
use crate::store::{Store, stack_of};
use crate::views::{ApiError, ChangeAction, ResourceKind, StackChange};

/// Deploys a stack as the preview `name` of the stack `of`.
#[derive(Debug, Clone)]
pub struct PreviewRequest {
    pub of: String,
    pub name: String,
    /// The time until the expiry. Zero keeps the expiry of an existing preview.
    pub ttl: Duration,
}

/// Checks a deployment against the rules for previews, and labels a preview's services. Returns the record to store.
pub(super) fn admit(
    admission: &Admission<'_>,
    request: &mut DeployStack,
) -> Result<Option<Preview>, ApiError> {
    let (store, stack) = (admission.store, &request.spec.name);
    let current = store.stack(stack).and_then(|it| it.preview.as_ref());
    let Some(PreviewRequest { of, name, ttl }) = request.preview.clone() else {
        return current.map_or(Ok(None), |Preview { of, name, .. }| {
            Err(ApiError::FailedPrecondition(format!(
                "stack {stack} is a preview of {of}; deploy {of} with --preview {name}, or choose another name"
            )))
        });
    };
    let invalid = |reason| Err(ApiError::Invalid(SpecError::Invalid { field: "preview", reason }));
    if check_service_name(&of).is_err() || name.is_empty() || *stack != Preview::stack_name(&of, &name) {
        return invalid(format!("its stack must be named STACK-PREVIEW, not {stack}"));
    }
    check_name_is_free(store, stack, &of)?;
    let is_live = store.stack(stack).is_some_and(|it| it.status.state != StackState::Removing);
    let expires_at = match current {
        Some(current) if ttl.is_zero() && is_live => current.expires_at,
        _ if ttl.is_zero() || ttl > Preview::MAX_TTL => {
            return invalid("a new preview needs a lifetime (--ttl), of at most a year".to_owned());
        }
        _ => admission.now + ttl,
    };
    if let Some(fault) = foreign_use(store, request) {
        return Err(ApiError::FailedPrecondition(format!(
            "a preview must not affect anything outside itself, but {fault}; nothing was changed"
        )));
    }
    for service in &mut request.spec.services {
        service.labels.set_preview(Some(&name));
    }
    let restored = current.filter(|_| ttl.is_zero()).and_then(|it| it.restored);
    Ok(Some(Preview { of, name, expires_at, restored }))
}

/// A new preview must not adopt anything, because it would delete it at expiry.
fn check_name_is_free(store: &Store, stack: &str, of: &str) -> Result<(), ApiError> {
    let holder = match store.stack(stack).map(|it| it.preview.as_ref()) {
        Some(Some(current)) if current.of == of => return Ok(()),
        Some(Some(current)) => format!("a preview of {}", current.of),
        Some(None) => "a stack that is not a preview".to_owned(),
        None => match store.owned_objects(stack).next() {
            Some((kind, name)) => format!("an earlier stack, whose {kind} {name} still exists"),
            None => return Ok(()),
        },
    };
    let advice = "choose another name for the preview";
    Err(ApiError::AlreadyExists { object: format!("the stack name {stack}"), holder, advice })
}

/// Describes the first part of the deployment that reaches outside the preview.
fn foreign_use(store: &Store, request: &DeployStack) -> Option<String> {
    let StackSpec { name: stack, services, networks, volumes, files } = &request.spec;
    let declared: Vec<(ResourceKind, &str)> = (services.iter().map(|it| (ResourceKind::Service, &it.name)))
        .chain(networks.iter().map(|it| (ResourceKind::Network, &it.name)))
        .chain(volumes.iter().map(|it| (ResourceKind::Volume, &it.name)))
        .chain(files.iter().map(|it| (it.kind.into(), &it.name)))
        .map(|(kind, name)| (kind, name.as_str()))
        .collect();
    let has_prefix =
        |name: &str| name.strip_prefix(stack.as_str()).is_some_and(|it| it.starts_with(['_', '.']));
    if let Some((kind, name)) = declared.iter().find(|(_, name)| !has_prefix(name)) {
        return Some(format!("the name of {kind} {name} does not start with {stack}_"));
    }
    for volume in volumes {
        if volume.host_path.is_some() {
            return Some(format!("volume {} is backed by a host path", volume.name));
        }
        // Unlike other objects, a volume of no stack would be adopted.
        if store.volume(&volume.name).is_some_and(|it| !it.removed && stack_of(&it.labels) != Some(stack)) {
            return Some(format!("volume {} already exists outside the preview", volume.name));
        }
    }
    if let Some(volume) = request.backups.keys().next() {
        return Some(format!("volume {volume} has a backup schedule"));
    }
    let own: Vec<(ResourceKind, &str)> = store.owned_objects(stack).chain(declared).collect();
    services.iter().find_map(|spec| {
        let foreign = references(spec).find(|reference| !own.contains(reference));
        let fault =
            foreign.map(|(kind, name)| format!("uses {kind} {name}, which is not part of the preview"));
        let fault = fault.or_else(|| shared_resource(spec)).or_else(|| taken_host(store, stack, spec))?;
        Some(format!("service {} {fault}", spec.name))
    })
}

/// Returns the objects that a service's containers use. The secrets and auth services of routes may be shared, because
/// only the proxy uses them.
fn references(spec: &ServiceSpec) -> impl Iterator<Item = (ResourceKind, &str)> {
    let container = &spec.task.container;
    let services = spec.depends_on.keys().chain(&container.network_of);
    (services.map(|name| (ResourceKind::Service, name.as_str())))
        .chain(container.networks.keys().map(|name| (ResourceKind::Network, name.as_str())))
        .chain(container.volumes().map(|name| (ResourceKind::Volume, name)))
        .chain(container.files.iter().map(|it| (it.file.kind.into(), it.file.name.as_str())))
}

/// Describes the first option that uses a resource of the nodes, or that acts without a request.
fn shared_resource(spec: &ServiceSpec) -> Option<String> {
    let container = &spec.task.container;
    let mount = container.mounts.iter().find_map(|mount| match &mount.kind {
        MountKind::Bind { source, .. } | MountKind::Nfs { source, .. } => Some(format!("mounts {source}")),
        MountKind::Volume { .. } | MountKind::Anonymous { .. } | MountKind::Tmpfs { .. } => None,
    });
    let has_fixed_port = spec.ports.iter().any(|it| it.published.is_some() || it.published_range.is_some());
    let options = [
        (has_fixed_port, "publishes a fixed port"),
        (spec.schedule.is_some(), "has a schedule"),
        (container.host_network, "uses the host's network"),
        (container.docker_api.is_some(), "uses the Docker API"),
    ];
    mount.or_else(|| options.iter().find(|(is_set, _)| *is_set).map(|(_, text)| (*text).to_owned()))
}

fn taken_host(store: &Store, stack: &str, spec: &ServiceSpec) -> Option<String> {
    let is_taken =
        |host: &&String| store.services_of_host(host).any(|it| stack_of(&it.spec.labels) != Some(stack));
    let host = spec.routes.iter().map(|route| &route.host).find(is_taken)?;
    Some(format!("has a route for {host}, which another stack serves"))
}

impl DeploymentBuilder<'_, '_> {
    /// Removes everything that the preview owns. An object that is still in use stays until a later attempt.
    pub(super) fn remove_preview_objects(&mut self) {
        let (store, stack) = (self.store.clone(), self.stack.clone());
        for (kind, name) in store.owned_objects(&stack) {
            let file = |kind| RemoveFile { kind, file: name.to_owned() };
            let removal = match kind {
                ResourceKind::Service => self.admit(RemoveService(name.to_owned())),
                ResourceKind::Volume => self.admit(RemoveVolume {
                    name: name.to_owned(),
                    undo: UndoOptions { id: None, purge: true },
                }),
                // The leader removes the stack's own networks and files once its tasks have stopped.
                _ if is_part_of_stack(&store, kind, name) => continue,
                ResourceKind::Network => self.admit(RemoveNetwork(name.to_owned())),
                ResourceKind::Secret => self.admit(file(FileKind::Secret)),
                _ => self.admit(file(FileKind::Config)),
            };
            let volume = store.volume(name).filter(|_| kind == ResourceKind::Volume && removal.is_ok());
            self.report_removal(kind, name, removal);
            if let Some(record) = volume.and_then(|volume| store.upload_record(volume)) {
                let removal = self.admit(RemoveFile { kind: record.kind, file: record.id.to_string() });
                self.report_removal(ResourceKind::Config, name, removal);
            }
        }
        let images: Vec<String> = self.store.unused_images_of(&stack).map(|it| it.name.clone()).collect();
        for name in images {
            let removal = self.admit(RemoveImage { name: name.clone(), force: false });
            self.report_removal(ResourceKind::Image, &name, removal);
        }
    }

    fn report_removal(&mut self, kind: ResourceKind, name: &str, removal: Result<bool, ApiError>) {
        match removal {
            Ok(_) => self.changes.push(StackChange::new(ChangeAction::Remove, kind, name.to_owned())),
            Err(_) => {
                self.warnings.push(format!("{kind} {name} will be removed when it is no longer in use"))
            }
        }
    }
}

fn is_part_of_stack(store: &Store, kind: ResourceKind, name: &str) -> bool {
    let file = |kind| store.file_by_name(kind, name).map(|it| &it.labels);
    let labels = match kind {
        ResourceKind::Network => store.network_by_name(name).map(|it| &it.spec.labels),
        ResourceKind::Secret => file(FileKind::Secret),
        _ => file(FileKind::Config),
    };
    labels.is_some_and(|labels| stack_of(labels).is_some())
}
