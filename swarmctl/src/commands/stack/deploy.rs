//! `up`, `stack deploy` and `stack plan`: deploy Compose files. `stack plan` stops after the shared dry run.

use std::process::ExitCode;
use std::time::Instant;

use swarm_compose::{Preview, Project, cluster};
use swarm_proto::v1;

use super::host_directories::HostPathActions;
use super::host_directories::fallback::{self, DirectPath};
use super::images::BuildPurpose;
use super::preview::{self, DataCopy, Reservation};
use super::progress::{FollowUntil, Rollout};
use super::seed_volumes::edits::PendingEdits;
use super::seed_volumes::{self, VolumeSeed, Volumes, Workspace};
use super::{deploy_request, host_directories, images, name_clash, note_filter, print_changes, progress};
use crate::cli::{DeployArgs, Pull, StackSpecArgs, WaitArgs};
use crate::client::Client;
use crate::commands::stop_and_start::one_shot::{self, Reruns};
use crate::failure::{Failure, Result};
use crate::older_managers;
use crate::output::Format;

/// The exit code of `stack plan` if the deployment would change something.
pub const CHANGES_EXIT_CODE: u8 = 2;

/// A deployment request, and the changes that it would make.
struct PreparedDeployment {
    request: v1::DeployStackRequest,
    /// The deployed stack, or `None` if it does not exist yet.
    current: Option<v1::Stack>,
    changes: Vec<v1::Change>,
    volume_seeds: Vec<VolumeSeed>,
    edits: Vec<PendingEdits>,
    /// The names of the volumes that hold uploaded project paths, limited to new volumes unless the stack is new.
    new_upload_volumes: Vec<String>,
    direct_paths: Vec<DirectPath>,
    notes: Vec<cluster::Note>,
    /// The warning about Traefik labels that nothing serves.
    traefik_warning: Option<String>,
    /// Services whose file sets `update_config.monitor`.
    monitored_services: Vec<String>,
    preview: Option<Preview>,
    data_copy: Option<DataCopy>,
}

/// A project as a stack whose images are not built yet, and the volumes that the translation assumed.
struct Translation {
    project: Project,
    stack: cluster::Stack,
    host_paths: HostPathActions,
    volumes: Volumes,
}

pub async fn plan(
    client: &Client,
    stack_args: &StackSpecArgs,
    services: &[String],
    format: &Format,
) -> Result<ExitCode> {
    let mut plan_tags = Vec::new();
    let prepared = prepare(client, stack_args, services, BuildPurpose::Plan(&mut plan_tags), false).await;
    for name in plan_tags {
        // Ignore errors: the temporary image may not have been built, and `image prune` removes any that remains.
        let _ = client.images().remove(v1::RemoveImageRequest { name, force: false }).await;
    }
    let prepared = prepared?;
    prepared.traefik_warning.iter().for_each(|warning| eprintln!("{warning}"));
    let PreparedDeployment { request, current, changes, volume_seeds, edits, notes, .. } = &prepared;
    let edits: Vec<String> = edits.iter().filter_map(PendingEdits::summary).collect();
    let name = request.spec.as_ref().map_or("", |spec| &spec.name);
    let is_unchanged = changes.is_empty() && volume_seeds.is_empty() && edits.is_empty();
    if *format != Format::Table {
        print_changes::print_json(changes, format)?;
    } else if is_unchanged {
        println!("stack {name}: nothing would change");
        // Notes go to stderr, because scripts may check that stdout is exactly "nothing would change".
        print_changes::note_lines(notes).iter().for_each(|line| eprintln!("{line}"));
    } else {
        println!("{}", revision_heading(name, current.as_ref()));
        let services = request.spec.as_ref().map_or(&[][..], |spec| &spec.services);
        print_changes::detailed_change_lines(name, changes, services)
            .iter()
            .for_each(|line| println!("{line}"));
        for VolumeSeed { volume, path, stats, .. } in volume_seeds {
            println!(
                "  + volume {} would be initialized from {}",
                volume.name,
                seed_volumes::describe_source(path, stats)
            );
        }
        edits.iter().for_each(|line| println!("{line}"));
        print_changes::note_lines(notes).iter().for_each(|line| println!("{line}"));
    }
    for (path, record) in request.spec.iter().flat_map(|spec| &spec.project).flat_map(|it| &it.paths) {
        let storage = record.storage().as_str_name().trim_start_matches("PATH_STORAGE_").to_lowercase();
        let line = format!("storage of {path}: {storage}");
        if *format == Format::Table && !is_unchanged { println!("{line}") } else { eprintln!("{line}") }
    }
    // A rerun changes no object, so it changes neither the exit code nor the JSON.
    for service in Reruns::plan(client, &mut request.clone(), current.as_ref(), changes).await?.names() {
        let line = format!("  > service {service} has exited, and up would run it again");
        if *format == Format::Table { println!("{line}") } else { eprintln!("{line}") }
    }
    Ok(if is_unchanged { ExitCode::SUCCESS } else { CHANGES_EXIT_CODE.into() })
}

/// Runs `up`, which also reruns the services that have exited. Returns the deployed spec.
pub async fn up(
    client: &Client,
    args: &DeployArgs,
    services: &[String],
    until: FollowUntil,
) -> Result<v1::StackSpec> {
    apply(client, args, services, until, ExitedServicePolicy::Rerun).await
}

pub async fn deploy(
    client: &Client,
    args: &DeployArgs,
    services: &[String],
    until: FollowUntil,
) -> Result<()> {
    apply(client, args, services, until, ExitedServicePolicy::Keep).await.map(drop)
}

/// How a deployment treats unchanged services that have completed.
enum ExitedServicePolicy {
    Rerun,
    Keep,
}

async fn apply(
    client: &Client,
    args: &DeployArgs,
    services: &[String],
    until: FollowUntil,
    exited: ExitedServicePolicy,
) -> Result<v1::StackSpec> {
    let DeployArgs { stack_args, keep_failed, wait, .. } = args;
    let started = Instant::now();
    let mut prepared = prepare(client, stack_args, services, BuildPurpose::Deployment, wait.quiet).await?;
    print_summary(&mut prepared, wait.quiet);
    let PreparedDeployment {
        mut request,
        current,
        changes,
        volume_seeds,
        edits,
        new_upload_volumes,
        direct_paths,
        monitored_services,
        preview,
        data_copy,
        ..
    } = prepared;
    let spec = request.spec.clone().unwrap_or_default();
    // Even an unchanged deployment renews the expiry of a preview.
    let is_unchanged = changes.is_empty() && volume_seeds.is_empty() && preview.is_none();
    let supersedes_previous =
        current.as_ref().is_some_and(|stack| stack.state() == v1::stack::State::Deploying);
    let is_awaited = |name: &String| {
        supersedes_previous || changes.iter().any(|it| it.kind == "service" && it.name == *name)
    };
    let until = if monitored_services.iter().any(is_awaited) { FollowUntil::MonitoringDone } else { until };
    crate::published_ports::warn_of_unknown_addresses(client, &spec.services).await;
    seed_volumes::fill_volumes(client, &spec, volume_seeds, wait.quiet).await?;
    copy_edits(client, edits, wait.quiet).await?;
    if let Some(copy) = data_copy {
        copy.run(client, &spec, wait.quiet).await?;
    }
    super::up_options::set_stop_timeout(client, &stack_args.up, &changes).await?;
    let (deployed_paths, new_paths): (Vec<_>, _) = direct_paths.into_iter().partition(|it| it.is_deployed);
    fallback::store_files(client, &deployed_paths).await;
    let reruns = match exited {
        ExitedServicePolicy::Rerun => {
            Reruns::plan(client, &mut request, current.as_ref(), &changes)
                .await?
                .start(client, wait.quiet)
                .await?
        }
        ExitedServicePolicy::Keep => Reruns::default(),
    };
    let is_unchanged = is_unchanged && !reruns.are_in_request;
    let stack = match current.filter(|stack| is_unchanged && stack.state() != v1::stack::State::Failed) {
        Some(stack) => stack,
        None => {
            (request.dry_run, request.keep_failed) = (false, *keep_failed);
            let response = client.stacks().deploy(request).await.map_err(deployment_failure)?;
            response.into_inner().stack.unwrap_or_default()
        }
    };
    fallback::store_files(client, &new_paths).await;
    let rollout = Rollout { changes: &changes, supersedes_previous, until };
    let follow = progress::follow(client, stack, &spec.services, &rollout, started, wait);
    reruns.wait_with_rollout(client, follow, &spec.services, wait).await?;
    // The deployment has succeeded, so an error only drops the warning.
    let _ = super::colocated_members::warn(client, &spec.services, &changes).await;
    match &preview {
        Some(preview) => preview::print_url(preview),
        None if wait.quiet => {}
        None => seed_volumes::print_locations(client, &spec.name, &new_upload_volumes).await,
    }
    Ok(spec)
}

async fn copy_edits(client: &Client, edits: Vec<PendingEdits>, quiet: bool) -> Result<()> {
    for edits in edits {
        edits.summary().filter(|_| !quiet).into_iter().for_each(|line| eprintln!("{line}"));
        edits.apply(client).await?;
    }
    Ok(())
}

/// Prints the changes, notes and warnings of a deployment that is about to start.
fn print_summary(prepared: &mut PreparedDeployment, quiet: bool) {
    let PreparedDeployment { request, current, changes, volume_seeds, notes, traefik_warning, .. } = prepared;
    let name = request.spec.as_ref().map_or("", |spec| &spec.name);
    let current = current.as_ref().filter(|stack| stack.preview.is_none() || !stack.services.is_empty());
    current.and_then(earlier_failure_warning).iter().for_each(|warning| eprintln!("warning: {warning}"));
    if !(quiet || changes.is_empty() && volume_seeds.is_empty()) {
        eprintln!("{}", revision_heading(name, current));
        print_changes::brief_change_lines(name, changes).iter().for_each(|line| eprintln!("{line}"));
    }
    if quiet {
        notes.retain(|note| !matches!(note.subject, cluster::NoteSubject::Section(_)));
    } else if current.is_some() {
        notes.retain(|note| note_filter::should_print(note, name, changes));
    }
    print_changes::note_lines(notes).iter().for_each(|line| eprintln!("{line}"));
    traefik_warning.iter().for_each(|warning| eprintln!("{warning}"));
}

/// Returns a warning if the previous deployment failed, which can happen after its `up` has returned.
fn earlier_failure_warning(stack: &v1::Stack) -> Option<String> {
    use v1::stack::State;
    let result = match stack.state() {
        State::RollingBack | State::RolledBack => "was rolled back",
        State::Failed => "failed",
        State::Deploying | State::Done | State::Removing => return None,
    };
    Some(format!("the previous deployment of {} {result}: {}", stack.name, stack.message))
}

/// Deploys the networks, volumes, secrets and configs of `service` and, optionally, its dependencies.
///
/// Returns the spec of `service`, which is not deployed.
pub async fn deploy_prerequisites(
    client: &Client,
    stack_args: &StackSpecArgs,
    service: &str,
    with_dependencies: bool,
    wait: &WaitArgs,
) -> Result<v1::ServiceSpec> {
    let PreparedDeployment {
        mut request,
        current,
        volume_seeds,
        edits,
        new_upload_volumes,
        monitored_services,
        ..
    } = prepare(client, stack_args, &[service.to_owned()], BuildPurpose::Deployment, wait.quiet).await?;
    let full_spec = request.spec.clone().unwrap_or_default();
    let spec = request.spec.get_or_insert_default();
    // A one-off container does not renew the expiry.
    spec.preview.iter_mut().for_each(|preview| preview.ttl_ms = 0);
    let name = format!("{}_{service}", spec.name);
    let position = spec.services.iter().position(|spec| spec.name == name);
    let mut own =
        spec.services.remove(position.ok_or_else(|| Failure::failed(format!("service {name} not found")))?);
    if !with_dependencies {
        spec.services.clear();
    }
    let has_dependencies = !spec.services.is_empty();
    detach_anonymous_volumes(&mut own, &spec.volumes);
    // Dry-run first: a changed secret or config would also update other running services, which is rejected.
    let changes = client.stacks().deploy(request.clone()).await?.into_inner().changes;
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
    seed_volumes::fill_volumes(client, &full_spec, volume_seeds, wait.quiet).await?;
    copy_edits(client, edits, true).await?;
    Reruns::plan(client, &mut request, current.as_ref(), &changes).await?.start(client, wait.quiet).await?;
    request.dry_run = false;
    let response = client.stacks().deploy(request).await?.into_inner();
    let stack = response.stack.unwrap_or_default();
    // Do not wait for an unchanged stack that failed earlier, because the one-off command may be the repair.
    if has_dependencies && !(response.changes.is_empty() && stack.state() == v1::stack::State::Failed) {
        let until =
            if monitored_services.is_empty() { FollowUntil::Settled } else { FollowUntil::MonitoringDone };
        let rollout = Rollout { changes: &response.changes, supersedes_previous: false, until };
        progress::await_rollout(client, stack, &rollout, wait).await?;
    }
    if has_dependencies {
        one_shot::await_dependencies(client, &own, wait).await?;
    }
    use_deployed_files(client, &mut own).await?;
    seed_volumes::print_locations(client, &full_spec.name, &new_upload_volumes).await;
    Ok(own)
}

/// Pins the secrets and configs of the spec `own` to the versions that its deployed service uses, if any.
async fn use_deployed_files(client: &Client, own: &mut v1::ServiceSpec) -> Result<()> {
    let services = client.services().list(v1::ListServicesRequest {}).await?.into_inner().services;
    let deployed = services.into_iter().filter_map(|service| service.spec).find(|spec| spec.name == own.name);
    let deployed = deployed.and_then(|spec| spec.task?.container).unwrap_or_default().files;
    for file in &mut own.task.get_or_insert_default().container.get_or_insert_default().files {
        if let Some(same) = deployed.iter().find(|it| it.kind == file.kind && it.source == file.source) {
            file.version = same.version;
        }
    }
    Ok(())
}

/// A one-off container gets its own anonymous volumes, so that two databases never open the same files.
fn detach_anonymous_volumes(service: &mut v1::ServiceSpec, volumes: &[v1::CreateVolumeRequest]) {
    let own =
        volumes.iter().filter(|volume| volume.labels.get(cluster::ANONYMOUS_LABEL) == Some(&service.name));
    let own: Vec<&String> = own.map(|volume| &volume.name).collect();
    for mount in &mut service.task.get_or_insert_default().container.get_or_insert_default().mounts {
        if let Some(v1::mount::Kind::VolumeName(name)) = &mut mount.kind
            && own.contains(&&*name)
        {
            name.clear();
        }
    }
}

/// Reads the project, builds its images and gets the planned changes from a dry run on the managers.
async fn prepare(
    client: &Client,
    stack_args: &StackSpecArgs,
    services: &[String],
    purpose: BuildPurpose<'_>,
    quiet: bool,
) -> Result<PreparedDeployment> {
    let project = super::open_for_deployment(client, stack_args, services).await?;
    let current_preview = preview::check(client, &project).await?;
    let mut volumes = seed_volumes::list_volumes(client).await?;
    let (mut stack, host_paths) =
        host_directories::translate(client, &project, &mut volumes, stack_args).await?;
    add_origin_labels(&mut stack, &name_clash::check_origin(client, &project, &volumes).await?);
    super::one_off::mounts::check(client, &stack_args.project.run_mounts, &project, &stack, &volumes).await?;
    seed_volumes::check_external(&stack, &volumes)?;
    seed_volumes::check_hidden_data(client, &stack, &volumes).await?;
    seed_volumes::label_empty_volumes(&mut stack, &volumes);
    super::refresh::record_sources(client, &project, &mut stack).await?;
    seed_volumes::check_still_uploadable(client, &stack, &volumes).await?;
    deploy_request::scale(&mut stack, &stack_args.scale)?;
    stack.apply_container_defaults();
    super::up_options::apply(client, stack_args, &project, &mut stack).await?;
    older_managers::adapt_stack(client, &mut stack).await?;
    let reservation = match purpose {
        BuildPurpose::Plan(_) => Reservation::default(),
        BuildPurpose::Deployment | BuildPurpose::Store => {
            let source = stack_args.preview.copy_data_from.as_deref();
            Reservation::new(client, &project, current_preview, source).await?
        }
    };
    let translation = Translation { project, stack, host_paths, volumes };
    let copy_source = reservation.copy_source.as_deref();
    let prepared =
        build_and_plan(client, stack_args, services, translation, copy_source, purpose, quiet).await;
    if prepared.is_err() {
        reservation.cancel(client).await;
    }
    prepared
}

async fn build_and_plan(
    client: &Client,
    stack_args: &StackSpecArgs,
    services: &[String],
    Translation { project, mut stack, host_paths, volumes }: Translation,
    copy_source: Option<&str>,
    purpose: BuildPurpose<'_>,
    quiet: bool,
) -> Result<PreparedDeployment> {
    if let Some(source) = copy_source.filter(|_| !services.is_empty()) {
        return Err(Failure::usage(format!("cannot copy the data of stack {source} for only some services"))
            .hint("deploy the whole preview first"));
    }
    let is_deployment = matches!(purpose, BuildPurpose::Deployment);
    if !stack_args.images.no_build {
        images::build(client, &mut stack, purpose, quiet).await?;
    }
    if stack_args.force_recreate {
        force_recreate(client, &mut stack, services).await?;
    }
    if !host_paths.remounted_services.is_empty() {
        force_recreate(client, &mut stack, &host_paths.remounted_services).await?;
    }
    let mut request = dry_run_request(stack_args, services, &project, &mut stack);
    let response =
        deploy_request::dry_run(client, &mut stack, &mut request, stack_args.images.pull, &volumes).await?;
    if is_deployment && project.preview.is_some() {
        preview::check_not_removed(&project.project_name, response.stack.as_ref())?;
    }
    response.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    // The version makes the deployment fail if the stack has changed since the dry run.
    request.version = response.stack.as_ref().and_then(|stack| stack.meta).map_or(0, |meta| meta.version);
    let spec = request.spec.as_ref().expect("it was just put there");
    let workspace = Workspace::new(&project, stack_args.merge_local_files);
    let mut volume_seeds =
        seed_volumes::find_volume_seeds(client, &workspace, &stack, spec, &volumes).await?;
    let edits = seed_volumes::find_local_changes(client, &workspace, &stack, &volumes, &volume_seeds).await?;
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
        changes: response.changes,
        volume_seeds,
        edits,
        new_upload_volumes,
        direct_paths: host_paths.direct_paths,
        monitored_services: monitored_services(&project, &stack),
        traefik_warning: super::traefik::unserved_labels_warning(client, &project, &stack).await?,
        notes: stack.notes,
        preview: project.preview,
        data_copy,
    })
}

/// Returns a request whose spec has no objects yet.
fn dry_run_request(
    stack_args: &StackSpecArgs,
    services: &[String],
    project: &Project,
    stack: &mut cluster::Stack,
) -> v1::DeployStackRequest {
    let preview = project.preview.as_ref().map(|preview| preview::wire_spec(preview, preview.ttl));
    v1::DeployStackRequest {
        spec: Some(v1::StackSpec { name: project.project_name.clone(), preview, ..Default::default() }),
        dry_run: true,
        // Deploying only some services must not remove the others.
        keep_removed: !stack_args.remove_orphans || !services.is_empty(),
        keep: std::mem::take(&mut stack.inactive_services),
        keep_failed: false,
        version: 0,
        ask_registries: stack_args.images.pull == Pull::Always,
        list_image_volumes: false,
        knows_format: swarm_model::STATE_FORMAT,
        unmount_volumes: stack_args.unmount_volume.clone(),
    }
}

/// Converts the error of a deployment. The managers abort it if the stack has changed since the dry run.
fn deployment_failure(status: tonic::Status) -> Failure {
    if status.code() != tonic::Code::Aborted {
        return status.into();
    }
    Failure::failed("the stack changed while this deployment was prepared, so the deployment was not applied")
        .cause("another command may be deploying the same stack")
        .hint("run this command again")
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
        labels.insert(swarm_model::Stack::ORIGIN_LABEL.to_owned(), origin.to_owned());
    }
}

/// Forces the replacement of all tasks of `services`.
///
/// An empty list selects all services except scheduled jobs, which a forced update would run immediately.
async fn force_recreate(client: &Client, stack: &mut cluster::Stack, services: &[String]) -> Result<()> {
    let all = client.services().list(v1::ListServicesRequest {}).await?.into_inner().services;
    let specs: Vec<_> = all.into_iter().filter_map(|service| service.spec).collect();
    let is_selected = |name: &String, member: &cluster::StackService| match services {
        [] => member.spec.schedule.is_none(),
        named => named.contains(member.pre_start_of.as_ref().unwrap_or(name)),
    };
    for (_, member) in stack.services.iter_mut().filter(|(name, member)| is_selected(name, member)) {
        let current = specs.iter().find(|spec| spec.name == member.spec.name);
        let forced = current.and_then(|spec| spec.task.as_ref()).map_or(0, |task| task.force_update);
        member.spec.task.force_update = forced + 1;
    }
    Ok(())
}

/// Returns a heading such as `stack shop (revision 41 -> 42)`.
fn revision_heading(name: &str, current: Option<&v1::Stack>) -> String {
    match current {
        Some(stack) => format!("stack {name} (revision {} -> {})", stack.revision, stack.revision + 1),
        None => format!("stack {name} (new)"),
    }
}
