//! Admission of the commands that deploy, roll back and remove stacks.
//!
//! A deployment is admitted part by part (see [`trial`]) and becomes one Raft log entry.

mod older_client;
mod preview;
mod replacement;
mod rollback;
mod rollback_target;
mod service_diff;
mod task_intent;
mod trial;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    BackupSchedule, NetworkSpec, ProjectRecord, Service, ServiceSpec, SpecError, StackRevision, StackState,
    SystemFields, UndoOptions, VolumeSpec, check_service_name,
};

use super::file::CreateFile;
use super::remove_volume::RemoveVolume;
use super::{Admission, AdmissionDecision, Command, data_rule, routes};
use crate::store::stack_of;
use crate::views::{ApiError, ChangeAction, DeploymentView, ResourceKind, StackChange, lookup};
pub use older_client::check_client_format;
pub use preview::PreviewRequest;
pub use rollback::RollbackStack;
pub use task_intent::{CountDefaults, ExitedPolicy, TaskIntent};
use trial::{DeploymentBuilder, FinishOptions};
pub use verify::{VerifyStack, VerifyStep};

const MAX_STACKS: usize = 10_000;
/// Size limits per stack. The leader validates each object of a deployment in turn, and does nothing else then.
const MAX_STACK_SERVICES: usize = 500;
const MAX_OTHER_OBJECTS: usize = 1_000;

/// The desired state of a stack. The specs have already passed the checks that need no cluster state.
#[derive(Debug, Clone)]
pub struct StackSpec {
    pub name: String,
    pub services: Vec<ServiceSpec>,
    pub networks: Vec<NetworkSpec>,
    pub volumes: Vec<VolumeSpec>,
    pub files: Vec<CreateFile>,
}

#[derive(Debug, Clone)]
pub struct DeployStack {
    pub spec: StackSpec,
    /// The stack version that the request is based on. `None` accepts any version.
    pub version: Option<u64>,
    pub dry_run: bool,
    /// Keeps all services of the stack that are missing from the spec.
    pub keep_removed: bool,
    /// The names of services to keep although they are missing from the spec, even without `keep_removed`.
    pub keep_services: Vec<String>,
    /// Disables the automatic rollback of the stack. A failed service then follows only its own update policy.
    pub keep_failed: bool,
    /// The backup schedules of the spec's volumes, by volume name.
    pub backups: BTreeMap<String, BackupSchedule>,
    pub client: ClientIntent,
    pub preview: Option<PreviewRequest>,
}

/// The options that the deploying client supports, and the changes to data that its user accepts.
#[derive(Debug, Clone)]
pub struct ClientIntent {
    /// The newest state format whose service options the client supports.
    pub supported_format: u32,
    /// The request is a dry run that may still lack the volumes for the `VOLUME` paths of images.
    pub is_draft: bool,
    /// The deployment may unmount these volumes even though they hold data.
    pub unmount_volumes: BTreeSet<String>,
    /// Where the client has decided to store the paths of the Compose project.
    pub project: ProjectRecord,
    pub tasks: Box<TaskIntent>,
}

impl Default for ClientIntent {
    fn default() -> Self {
        Self {
            supported_format: swarm_model::STATE_FORMAT,
            is_draft: false,
            unmount_volumes: BTreeSet::new(),
            project: ProjectRecord::default(),
            tasks: Box::default(),
        }
    }
}

impl Command for DeployStack {
    type Response = DeploymentView;

    fn admit(mut self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.require_cluster()?;
        validate_stack_spec(&self.spec)?;
        admission.check_stack_version(&self.spec.name, self.version)?;
        admission.check_no_adoption(&self.spec.name, self.client.tasks.replaces_docker)?;
        admission.check_no_mixed_data(&self.spec.services)?;
        let preview = preview::admit(admission, &mut self)?;
        older_client::check(admission.store, &self)?;
        let kept_mounts = data_rule::deployment::protect_data(admission, &mut self)?;
        let Self { spec, dry_run, keep_removed, keep_services, keep_failed, backups, client, .. } = self;
        if admission.store.stack(&spec.name).is_none() && admission.store.stacks().len() >= MAX_STACKS {
            let limit = MAX_STACKS as u64;
            return Err(ApiError::TooLarge { subject: "the number of stacks", size: limit + 1, limit });
        }
        let StackSpec { name, mut services, networks, volumes, files } = spec;
        let mut trial = DeploymentBuilder::new(admission, name);
        trial.set_intent(*client.tasks, dry_run, &mut services)?;
        trial.remove_services(&services, |name| {
            keep_removed || keep_services.iter().any(|kept| kept == name)
        })?;
        trial.renew_anonymous_volumes()?;
        let networks = trial.deploy_networks(networks)?;
        let volume_names: Vec<String> = volumes.iter().map(|volume| volume.name.clone()).collect();
        let kept_volumes = trial.volumes_of_kept_services(&services);
        let mut volumes = trial.deploy_volumes(volumes)?;
        trial.protect_volumes(&mut volumes, &mut services)?;
        let volumes = kept_volumes.into_iter().chain(volumes).collect();
        let files = trial.deploy_files(files, &services)?;
        trial.deploy_backups(&volume_names, backups)?;
        trial.start_exited(&services)?;
        trial.force_updates(&mut services);
        trial.fit_platforms(&mut services, &client.project);
        let plaintext = services.iter().filter_map(|spec| routes::plaintext_warning(&trial.store, spec));
        trial.warnings.extend(plaintext);
        let services = trial.deploy_services(services, &files)?;
        for (service, warning) in kept_mounts {
            if trial.changes.iter().any(|it| it.kind == ResourceKind::Service && it.name == service) {
                trial.warnings.push(warning);
            }
        }
        let files = trial.with_kept_files(files);
        let mut project = trial.with_kept_paths(client.project, keep_removed);
        trial.keep_data_nodes(&mut project, &services);
        project.deliveries = trial.record_uploads(project.deliveries);
        let shared =
            data_rule::project_paths::shared_directory_warnings(&trial.store, &trial.stack, &project);
        trial.warnings.extend(shared.into_iter().filter(|_| trial.admission.caller.scope().is_none()));
        let revision = StackRevision { services, networks, volumes, files, project, ..trial.new_revision() };
        trial.finish(FinishOptions {
            dry_run,
            keep_failed,
            preview,
            ..FinishOptions::for_deployment(revision)
        })
    }
}

/// Removes a stack and stops its services. The leader removes its networks, secrets and configs once they are unused.
/// A preview always loses its volumes and images too.
#[derive(Debug, Clone)]
pub struct RemoveStack {
    pub name: String,
    /// `None` keeps the volumes.
    pub remove_volumes: Option<UndoOptions>,
}

impl Command for RemoveStack {
    type Response = DeploymentView;
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let stack = Arc::clone(lookup::stack(admission.store, &self.name)?);
        let mut trial = DeploymentBuilder::new(admission, self.name);
        trial.remove_services(&[], |_| false)?;
        trial.remove_fallback_files()?;
        if stack.preview.is_some() {
            trial.remove_preview_objects();
        } else if let Some(undo) = &self.remove_volumes {
            trial.remove_volumes(undo)?;
        }
        trial.report_remaining_objects();
        if stack.status.state == StackState::Removing && trial.is_empty() {
            return Ok(AdmissionDecision::AlreadyDone(trial.into_subject()));
        }
        trial.finish(FinishOptions::for_removal())
    }
}

impl Admission<'_> {
    fn check_stack_version(&self, name: &str, version: Option<u64>) -> Result<(), ApiError> {
        let current = self.store.stack(name).map_or(0, |stack| stack.version);
        match version {
            Some(base_version) if base_version != current => {
                Err(ApiError::VersionMismatch { kind: ResourceKind::Stack, base_version, current })
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl DeploymentBuilder<'_, '_> {
    /// A partial deployment records only the paths of its own services, so the other paths keep their records.
    fn with_kept_paths(&self, mut project: ProjectRecord, is_partial: bool) -> ProjectRecord {
        if let Some(current) =
            self.store.stack(&self.stack).and_then(|it| it.current_revision()).filter(|_| is_partial)
        {
            project.paths = current.project.paths.clone().into_iter().chain(project.paths).collect();
        }
        project
    }

    /// Keeps a `platform` from separating a service from its host paths or from the other users of its volumes.
    fn fit_platforms(&mut self, services: &mut [ServiceSpec], project: &ProjectRecord) {
        let earlier = self.store.stack(&self.stack).and_then(|it| it.current_revision());
        for spec in services.iter_mut() {
            let paths =
                project.path_nodes.get(&spec.name).or_else(|| earlier?.project.path_nodes.get(&spec.name));
            if let Some((paths, wanted)) =
                paths.filter(|it| !it.nodes.is_empty()).zip(spec.labels.requested_platform())
                && paths
                    .nodes
                    .iter()
                    .filter_map(|it| self.store.node(*it))
                    .all(|it| it.engine.platform != wanted)
            {
                self.warnings.push(format!(
                    "{}: platform {wanted} is ignored, because no such node has its host paths",
                    spec.name
                ));
                spec.labels.set_requested_platform(None);
            }
        }
        self.store.align_platforms(services);
    }

    /// Carries the preferred nodes of earlier deployments over.
    fn keep_data_nodes(&self, project: &mut ProjectRecord, services: &BTreeMap<String, Arc<ServiceSpec>>) {
        if let Some(current) = self.store.stack(&self.stack).and_then(|it| it.current_revision()) {
            project.home_node = current.project.home_node;
            let newer = std::mem::replace(&mut project.path_nodes, current.project.path_nodes.clone());
            project.path_nodes.extend(newer);
        }
        project.path_nodes.retain(|name, it| services.contains_key(name) && !it.nodes.is_empty());
    }

    fn remove_volumes(&mut self, undo: &UndoOptions) -> Result<(), ApiError> {
        // Volumes that the Compose files now declare external, or no longer list, are kept.
        let current = self.store.stack(&self.stack).and_then(|stack| stack.current_revision().cloned());
        let is_named = |name: &String| current.as_ref().is_some_and(|it| it.volumes.contains_key(name));
        let is_removable = |labels: &BTreeMap<String, String>| {
            stack_of(labels) == Some(self.stack.as_str()) && labels.project_path().is_none()
        };
        let volumes = self.store.volumes().filter(|it| !it.removed && is_removable(&it.labels));
        let volumes = volumes.filter(|it| is_named(&it.name) || it.labels.anonymous_owner().is_some());
        let names: Vec<String> = volumes.map(|volume| volume.name.clone()).collect();
        for name in names {
            self.admit(RemoveVolume { name: name.clone(), undo: undo.clone() })?;
            self.changes.push(StackChange::new(ChangeAction::Remove, ResourceKind::Volume, name));
        }
        Ok(())
    }

    /// Returns the stack's volumes that only services outside this partial deployment mount. They stay in the stack.
    fn volumes_of_kept_services(&self, deployed: &[ServiceSpec]) -> BTreeMap<String, VolumeSpec> {
        let of_deployed: BTreeSet<&str> =
            deployed.iter().flat_map(|spec| spec.task.container.volumes()).collect();
        let is_kept = |service: &Arc<Service>| {
            stack_of(&service.spec.labels) == Some(self.stack.as_str())
                && deployed.iter().all(|spec| spec.name != service.spec.name)
        };
        let current = self.store.stack(&self.stack).and_then(|stack| stack.current_revision());
        let others = current
            .into_iter()
            .flat_map(|it| &it.volumes)
            .filter(|(name, _)| !of_deployed.contains(name.as_str()));
        let kept = others.filter(|(name, _)| self.store.services_mounting(name).any(is_kept));
        kept.map(|(name, spec)| (name.clone(), spec.clone())).collect()
    }

    /// Reports which networks, secrets and configs will be removed, and which stay because other services use them.
    fn report_remaining_objects(&mut self) {
        let Some(stack) = self.store.stack(&self.stack) else { return };
        let is_ours = |labels| stack_of(labels) == Some(stack.name.as_str());
        let describe = |service: &Arc<Service>| self.admission.describe_service(service);
        let networks = self.store.networks().filter(|network| is_ours(&network.spec.labels)).map(|network| {
            let name = &network.spec.name;
            (ResourceKind::Network, name, self.store.services_on_network(name).next().map(describe))
        });
        let files = self.store.files().filter(|file| is_ours(&file.labels)).map(|file| {
            let service = self.store.services_with_file(file.kind, &file.name).next().map(describe);
            let schedule = || self.store.is_backup_secret(file).then(|| "a backup schedule".to_owned());
            (file.kind.into(), &file.name, service.or_else(schedule))
        });
        for (kind, name, user) in networks.chain(files) {
            match user {
                Some(user) => {
                    self.warnings.push(format!("keeping {kind} {name} because {user} still uses it"))
                }
                None => self.changes.push(StackChange::new(ChangeAction::Remove, kind, name.clone())),
            }
        }
    }
}

/// Runs the checks that need no cluster state: the name, the limits and duplicate definitions.
fn validate_stack_spec(spec: &StackSpec) -> Result<(), ApiError> {
    check_service_name(&spec.name).map_err(|error| ApiError::Invalid(SpecError::Name(error)))?;
    let others = spec.networks.len() + spec.volumes.len() + spec.files.len();
    for (subject, size, limit) in [
        ("the number of services in the stack", spec.services.len(), MAX_STACK_SERVICES),
        ("the number of networks, volumes, secrets and configs in the stack", others, MAX_OTHER_OBJECTS),
    ] {
        if size > limit {
            return Err(ApiError::TooLarge { subject, size: size as u64, limit: limit as u64 });
        }
    }
    let named = |kind, name| (kind, name);
    let services = spec.services.iter().map(|it| named(ResourceKind::Service, &it.name));
    let networks = spec.networks.iter().map(|it| named(ResourceKind::Network, &it.name));
    let volumes = spec.volumes.iter().map(|it| named(ResourceKind::Volume, &it.name));
    let files = spec.files.iter().map(|it| named(it.kind.into(), &it.name));
    let mut seen = BTreeSet::new();
    match services
        .chain(networks)
        .chain(volumes)
        .chain(files)
        .find(|(kind, name)| !seen.insert((kind.to_string(), *name)))
    {
        Some((kind, name)) => {
            let reason = format!("{kind} {name} is defined twice");
            Err(ApiError::Invalid(SpecError::Invalid { field: "stack", reason }))
        }
        None => Ok(()),
    }
}
