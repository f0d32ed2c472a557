//! Turns a Compose project into a deployment request, and gets the planned changes from a dry run.

use swarm_compose::{Preview, Project, cluster};
use swarm_model::SystemFields;
use swarm_proto::v1;

use super::images::{self, BuildPurpose};
use super::preview::{self, DataCopy, Reservation};
use super::project::open_selected;
use super::project_paths::fallback::DirectPath;
use super::project_paths::remote::RemotePath;
use super::project_paths::{self, MountHolds, PathActions};
use super::seed_volumes::edits::PendingEdits;
use super::seed_volumes::{self, VolumeSeed, Volumes, Workspace};
use super::{intent, name_clash, refresh, request, run_mounts, secret_commands, traefik, up_options};
use crate::cli::{Pull, StackSpecArgs};
use crate::connection::client::Client;
use crate::failure::{Failure, Result};

/// A deployment request, and the changes that it would make.
pub struct PreparedDeployment {
    pub request: v1::DeployStackRequest,
    /// The deployed stack, or `None` if it does not exist yet.
    pub current: Option<v1::Stack>,
    pub changes: Vec<v1::Change>,
    /// Whether the request need not be sent. Even an unchanged deployment renews the expiry of a preview.
    pub is_unchanged: bool,
    pub volume_seeds: Vec<VolumeSeed>,
    pub edits: Vec<PendingEdits>,
    /// The names of the volumes that hold uploaded project paths, limited to new volumes unless the stack is new.
    pub new_upload_volumes: Vec<String>,
    pub direct_paths: Vec<DirectPath>,
    pub remote_paths: Vec<RemotePath>,
    /// The paths whose local changes the services do not get.
    pub undelivered: Vec<String>,
    pub notes: Vec<cluster::Note>,
    pub warnings: Vec<String>,
    /// The warning about Traefik labels that nothing serves.
    pub traefik_warning: Option<String>,
    /// Services whose file sets `update_config.monitor`.
    pub monitored_services: Vec<String>,
    pub preview: Option<Preview>,
    pub data_copy: Option<DataCopy>,
    /// Release these once the request has been sent, or has failed.
    pub holds: MountHolds,
    /// The exited services that would run again.
    pub reruns: Vec<String>,
}

/// A project as a stack whose images are not built yet, and the volumes that the translation assumed.
struct Translation<'a> {
    project: Project,
    stack: cluster::Stack,
    host_paths: PathActions,
    volumes: Volumes,
    holds: &'a mut MountHolds,
}

/// Reads the project, builds its images and gets the planned changes from a dry run on the managers.
pub async fn prepare(
    client: &Client,
    stack_args: &StackSpecArgs,
    services: &[String],
    purpose: BuildPurpose<'_>,
    quiet: bool,
) -> Result<PreparedDeployment> {
    let project = open_for_deployment(client, stack_args, services).await?;
    let current_preview = preview::check(client, &project).await?;
    let (live, client) = (client, &read_cluster(client).await);
    let mut volumes = seed_volumes::list_volumes(client).await?;
    let (mut stack, host_paths) =
        project_paths::translate(client, &project, &mut volumes, stack_args).await?;
    add_origin_labels(&mut stack, &name_clash::check_origin(client, &project, &volumes).await?);
    run_mounts::check(client, &stack_args.project.run_mounts, &project, &stack, &volumes).await?;
    seed_volumes::check_external(&stack, &volumes)?;
    seed_volumes::check_hidden_data(client, &stack, &volumes).await?;
    seed_volumes::label_empty_volumes(&mut stack, &volumes);
    refresh::record_sources(client, &project, &mut stack).await?;
    seed_volumes::check_still_uploadable(client, &stack, &volumes).await?;
    request::scale(&mut stack, &stack_args.scale)?;
    stack.apply_container_defaults();
    if stack_args.project.mode.starts_containers {
        stack.apply_exact_defaults(&project.project_name).map_err(super::project::to_failure)?;
    }
    up_options::apply(client, stack_args, &project, &mut stack).await?;
    let reservation = match purpose {
        BuildPurpose::Plan(_) => Reservation::default(),
        BuildPurpose::Deployment | BuildPurpose::Store => {
            let source = stack_args.preview.copy_data_from.as_deref();
            Reservation::new(live, &project, current_preview, source).await?
        }
    };
    // The snapshot stays in use only if no step before the deployment changes the cluster or takes long.
    let is_quick = project.preview.is_none()
        && host_paths.conversion.mounts.is_empty()
        && stack.services.values().all(|it| it.build.is_none());
    let client = if is_quick { client } else { live };
    let mut holds = MountHolds::default();
    let translation = Translation { project, stack, host_paths, volumes, holds: &mut holds };
    let copy_source = reservation.copy_source.as_deref();
    let prepared =
        build_and_plan(client, stack_args, services, translation, copy_source, purpose, quiet).await;
    if prepared.is_err() {
        holds.release(live).await;
        reservation.cancel(live).await;
    }
    prepared
}

/// Fetches in one round trip what a deployment is planned from. The step that needs a list reports its error.
async fn read_cluster(client: &Client) -> Client {
    let it = client.snapshot();
    let operators = async {
        if it.role() == swarm_model::OperatorRole::Admin {
            drop(it.list_operators().await)
        }
    };
    let _ = tokio::join!(
        it.get_cluster(),
        it.list_nodes(),
        it.list_services(),
        it.list_stacks(),
        it.list_volumes(),
        operators
    );
    it
}

async fn build_and_plan(
    client: &Client,
    stack_args: &StackSpecArgs,
    services: &[String],
    Translation { project, mut stack, host_paths, mut volumes, holds }: Translation<'_>,
    copy_source: Option<&str>,
    purpose: BuildPurpose<'_>,
    quiet: bool,
) -> Result<PreparedDeployment> {
    if let Some(source) = copy_source.filter(|_| !services.is_empty()) {
        return Err(Failure::usage(format!("cannot copy the data of stack {source} for only some services"))
            .hint("deploy the whole preview first"));
    }
    let is_deployment = matches!(purpose, BuildPurpose::Deployment);
    provide_images(client, stack_args, &project, &mut stack, purpose, quiet).await?;
    let intent = intent::task_intent(&stack, stack_args, services, &host_paths.remounted_services);
    let mut request = dry_run_request(stack_args, services, &project, &mut stack, intent);
    let (mut workspace, conversion) =
        (Workspace::new(&project, stack_args.merge_local_files), &host_paths.conversion);
    // A transient mount may become an upload, which leaves the data in its directory.
    request.unmount_volumes.extend(conversion.mounts.iter().map(|it| it.name.clone()));
    if is_deployment && !conversion.mounts.is_empty() {
        let (mut stack, mut request) = (stack.clone(), request.clone());
        let trial =
            request::dry_run(client, &mut stack, &mut request, stack_args.images.pull, &volumes).await?;
        if let Some(target) = &stack_args.up.run_target {
            check_run_changes(&target.service, &request, &trial.changes)?;
        }
        let spec = request.spec.unwrap_or_default();
        conversion.run(client, &mut workspace, (&stack, &spec), &mut volumes, holds).await?;
    }
    let response =
        request::dry_run(client, &mut stack, &mut request, stack_args.images.pull, &volumes).await?;
    if is_deployment && project.preview.is_some() {
        preview::check_not_removed(&project.project_name, response.stack.as_ref())?;
    }
    // The version makes the deployment fail if the stack has changed since the dry run.
    request.version = response.stack.as_ref().and_then(|stack| stack.meta).map_or(0, |meta| meta.version);
    let spec = request.spec.as_ref().expect("it was just put there");
    let mut volume_seeds =
        seed_volumes::find_volume_seeds(client, &workspace, &stack, spec, &volumes).await?;
    let edits =
        seed_volumes::find_local_changes(&client.live(), &workspace, &stack, &volumes, &volume_seeds).await?;
    let data_copy = match copy_source {
        Some(source) => Some(DataCopy::plan(client, source, &stack, spec, &volumes).await?),
        None => None,
    };
    volume_seeds.retain(|seed| data_copy.as_ref().is_none_or(|it| !it.reads(&seed.volume.name, &seed.path)));
    let uploads = seed_volumes::uploaded_volumes(&stack, &volumes).into_iter().map(|(name, _)| name.clone());
    let new_upload_volumes =
        uploads.filter(|name| response.stack.is_none() || !volumes.contains_key(name)).collect();
    if is_deployment {
        host_paths.create_missing()?;
    }
    Ok(PreparedDeployment {
        request,
        current: response.stack,
        is_unchanged: response.changes.is_empty() && volume_seeds.is_empty() && project.preview.is_none(),
        changes: response.changes,
        volume_seeds,
        edits,
        new_upload_volumes,
        direct_paths: host_paths.direct_paths,
        remote_paths: host_paths.remote_paths,
        undelivered: Vec::from_iter(workspace.undelivered.take()),
        monitored_services: monitored_services(&project, &stack),
        traefik_warning: traefik::unserved_labels_warning(client, &project, &stack).await?,
        notes: stack.notes,
        warnings: response.warnings,
        preview: project.preview,
        data_copy,
        holds: std::mem::take(holds),
        reruns: response.reruns,
    })
}

async fn provide_images(
    client: &Client,
    stack_args: &StackSpecArgs,
    project: &Project,
    stack: &mut cluster::Stack,
    purpose: BuildPurpose<'_>,
    quiet: bool,
) -> Result<()> {
    if matches!(purpose, BuildPurpose::Deployment) && stack_args.images.with_registry_auth {
        let pulled = stack.services.values().filter(|it| it.build.is_none() || stack_args.images.no_build);
        crate::connection::registry_auth::store_logins(
            client,
            pulled.map(|it| &*it.spec.task.container.image.name),
        )
        .await;
    }
    images::keep_existing(client, stack, stack_args, project, quiet).await;
    if !stack_args.images.no_build {
        images::build(client, stack, purpose, quiet).await?;
    }
    Ok(())
}

/// Rejects `compose run` if its deployment would change a service that `request` does not list.
pub(super) fn check_run_changes(
    service: &str,
    request: &v1::DeployStackRequest,
    changes: &[v1::Change],
) -> Result<()> {
    let dependencies = request.spec.as_ref().map_or(&[][..], |spec| &spec.services);
    let is_other = |change: &&v1::Change| {
        change.kind == "service" && dependencies.iter().all(|dependency| dependency.name != change.name)
    };
    if let Some(change) = changes.iter().find(is_other) {
        let what = format!(
            "cannot run {service}: the Compose project has undeployed changes that would also update the service {}; deploy those changes first",
            change.name
        );
        return Err(Failure::failed(what).hint("swarmctl up"));
    }
    Ok(())
}

/// Returns a request whose spec has no objects yet.
fn dry_run_request(
    stack_args: &StackSpecArgs,
    services: &[String],
    project: &Project,
    stack: &mut cluster::Stack,
    intent: v1::TaskIntent,
) -> v1::DeployStackRequest {
    let preview = project.preview.as_ref().map(|preview| preview::wire_spec(preview, preview.ttl));
    v1::DeployStackRequest {
        spec: Some(v1::StackSpec { name: project.project_name.clone(), preview, ..Default::default() }),
        dry_run: true,
        // Deploying only some services must not remove the others.
        keep_removed: !stack_args.remove_orphans || !services.is_empty(),
        keep: std::mem::take(&mut stack.inactive_services),
        keep_failed: false,
        tasks: Some(intent),
        version: 0,
        ask_registries: stack_args.images.pull == Pull::Always,
        list_image_volumes: false,
        knows_format: swarm_model::STATE_FORMAT,
        unmount_volumes: stack_args.unmount_volume.clone(),
    }
}

fn monitored_services(project: &Project, stack: &cluster::Stack) -> Vec<String> {
    let monitor = |name: &str| {
        project.application.get("services")?.get(name)?.get("deploy")?.get("update_config")?.get("monitor")
    };
    // A preview is ready when it serves. The managers monitor its tasks anyway.
    let members =
        stack.services.iter().filter(|(name, _)| monitor(name).is_some() && project.preview.is_none());
    members.map(|(_, member)| member.spec.name.clone()).collect()
}

/// Labels all services and volumes with the host and Compose file that the stack was deployed from.
fn add_origin_labels(stack: &mut cluster::Stack, origin: &str) {
    let service_labels = stack.services.values_mut().map(|member| &mut member.spec.labels);
    for labels in service_labels.chain(stack.volumes.values_mut().map(|volume| &mut volume.labels)) {
        labels.set_origin(Some(&origin.to_owned()));
    }
}

/// Loads the selected services of the project, and creates the undeclared volumes that `compose run -v` names.
async fn open_for_deployment(
    client: &Client,
    stack_args: &StackSpecArgs,
    services: &[String],
) -> Result<swarm_compose::Project> {
    let mut project = open_selected(&preview::project_args(client, stack_args).await?, services)?;
    if stack_args.up.no_deps {
        project.skip_dependencies(services);
    }
    secret_commands::check_deployed(client, &project, &stack_args.secrets).await?;
    secret_commands::run(&mut project, &stack_args.secrets).await?;
    // A preview declares these volumes as its own.
    if project.preview.is_none() {
        run_mounts::create_missing_volumes(client, &project).await?;
    }
    Ok(project)
}
