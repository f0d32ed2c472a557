//! `restart` and `kill -s HUP` in a project directory: uploads the changed mounted files first.
//!
//! The deployed specs decide which files are refreshed, so changes in the Compose file stay undeployed.

mod files;
mod plan;

use std::path::Path;

use swarm_compose::Project;
use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;

use super::seed_volumes::edits::{PendingEdits, confirm_deliveries, copy_edits};
use super::seed_volumes::{self, Volumes, Workspace};
use super::{local_files, project};
use crate::cli::{ProjectArgs, WaitArgs};
use crate::connection::client::Client;
use crate::failure::{Failure, Result};
use crate::services::{self, control, restart};
use files::Upload;
use plan::ServicePlan;
pub use plan::record_sources;

/// Refreshes the mounted files of the named services, and restarts the services.
pub async fn restart(
    client: &Client,
    project: &ProjectArgs,
    names: &[String],
    wait: &WaitArgs,
) -> Result<()> {
    restart::restart(client, &before_restart(client, project, names, wait).await?, wait).await
}

/// Refreshes the mounted files of the named services. Returns the services whose tasks that has not replaced.
pub async fn before_restart(
    client: &Client,
    project: &ProjectArgs,
    names: &[String],
    wait: &WaitArgs,
) -> Result<Vec<String>> {
    warn_of_transient_mounts(client, names).await;
    let RefreshOutcome { replaced_services, uploads } = refresh(client, project, names, wait).await?;
    replaced_services.iter().for_each(|name| println!("{name}"));
    // Only warn if the new files do not arrive: the task may be hung, and the restart must still go ahead.
    if let Err(failure) = files::await_delivery(client, &uploads, &replaced_services).await {
        eprintln!("warning: {}", failure.to_one_line());
    }
    Ok(names_except(names, &replaced_services))
}

pub async fn start(client: &Client, names: &[String], wait: &WaitArgs) -> Result<()> {
    warn_of_transient_mounts(client, names).await;
    control::start(client, names, wait).await
}

/// Warns if services are about to run on a CI job's checkout. Only a deployment converts such a mount.
pub async fn warn_of_transient_mounts(client: &Client, names: &[String]) {
    for volume in seed_volumes::list_volumes(client).await.unwrap_or_default().values() {
        if let Some(service) = volume.services.iter().find(|it| volume.has_pinned_files && names.contains(it))
        {
            let path = volume.labels.project_path().unwrap_or(&volume.name);
            eprintln!(
                "warning: {service} uses an earlier copy of {path} since a rollback; to deploy your edits: swarmctl up"
            );
        }
        if let Some(directory) = local_files::transient_directory(volume)
            && let Some(service) = volume.services.iter().find(|it| names.contains(it))
        {
            eprintln!(
                "warning: {service} keeps its data in {}, which is lost with that CI job's checkout; to copy the \
                 data to a volume: swarmctl up",
                directory.path
            );
        }
    }
}

/// Sends `signal` to the named services. SIGHUP is sent only after their tasks have the refreshed files.
pub async fn kill(
    client: &Client,
    project: &ProjectArgs,
    names: &[String],
    signal: &str,
    wait: &WaitArgs,
) -> Result<()> {
    if !["HUP", "SIGHUP", "1"].iter().any(|name| signal.eq_ignore_ascii_case(name)) {
        return control::kill(client, names, signal, wait).await;
    }
    let RefreshOutcome { replaced_services, uploads } = refresh(client, project, names, wait).await?;
    for name in &replaced_services {
        eprintln!("warning: {name} was not sent {signal}, because its new tasks started with the new files");
        println!("{name}");
    }
    files::await_delivery(client, &uploads, &replaced_services).await?;
    match names_except(names, &replaced_services) {
        remaining if remaining.is_empty() && !replaced_services.is_empty() => Ok(()),
        remaining => control::kill(client, &remaining, signal, wait).await,
    }
}

fn names_except(names: &[String], excluded: &[String]) -> Vec<String> {
    names.iter().filter(|name| !excluded.contains(name)).cloned().collect()
}

#[derive(Default)]
struct RefreshOutcome {
    replaced_services: Vec<String>,
    uploads: Vec<Upload>,
}

/// The uploads and mount changes that bring services' files up to date, collected before any is applied.
#[derive(Default)]
struct PendingRefresh {
    stack: String,
    service_plans: Vec<ServicePlan>,
    uploads: Vec<Upload>,
    edits: Vec<PendingEdits>,
}

async fn refresh(
    client: &Client,
    args: &ProjectArgs,
    names: &[String],
    wait: &WaitArgs,
) -> Result<RefreshOutcome> {
    let found = plan_refresh(client, args, names).await.inspect_err(|_| {
        eprintln!(
            "note: nothing was changed. Outside the project directory, this command does not refresh files"
        );
    });
    let PendingRefresh { stack, service_plans, uploads, edits } = found?;
    confirm_deliveries(client, &copy_edits(client, edits, wait.quiet).await?).await?;
    for upload in &uploads {
        if !wait.quiet {
            eprintln!("{}", upload.summary());
        }
        upload.send(client).await?;
    }
    let mut replaced_services = Vec::new();
    for plan in service_plans.iter().filter(|plan| plan.changes_mounts()) {
        let name = &plan.service;
        let changed = files::change_mounts(client, &stack, plan).await?;
        if !changed.is_stopped() {
            eprintln!(
                "warning: replacing the tasks of {name}, because mounted files were added, removed or given another mode"
            );
            services::follow_update(client, name, wait).await?;
            replaced_services.push(name.clone());
        }
    }
    Ok(RefreshOutcome { replaced_services, uploads })
}

async fn plan_refresh(client: &Client, args: &ProjectArgs, names: &[String]) -> Result<PendingRefresh> {
    let mut specs = Vec::new();
    for name in names {
        let spec = services::get(client, name).await?.spec;
        specs.extend(spec.filter(|spec| spec.labels.contains_key(Stack::LABEL)));
    }
    if specs.is_empty() {
        return Ok(PendingRefresh::default());
    }
    let volumes = seed_volumes::list_volumes(client).await?;
    specs.retain(|spec| uses_uploads(spec, &volumes));
    let translated = open_origin_project(args, &mut specs).and_then(|project| {
        let Some(project) = project else { return Ok(None) };
        let stack = super::project_paths::to_stack(&project, &volumes).map_err(project::to_failure)?;
        Ok(Some((project, stack)))
    });
    let (project, mut stack) = match translated {
        Ok(Some(translated)) => translated,
        Ok(None) => return Ok(PendingRefresh::default()),
        Err(failure) => {
            eprintln!("warning: mounted files are not refreshed: {}", failure.to_one_line());
            return Ok(PendingRefresh::default());
        }
    };
    let service_plans: Vec<_> = specs.iter().map(|spec| ServicePlan::new(&project, &stack, spec)).collect();
    let uploads = files::changed_files(client, &service_plans).await?;
    let is_mounted = |name: &str| specs.iter().any(|it| it.volume_mounts().any(|(_, it)| it == name));
    stack.volumes.retain(|name, _| is_mounted(name));
    let edits =
        seed_volumes::find_local_changes(client, &Workspace::new(&project, false), &stack, &volumes, &[])
            .await?;
    Ok(PendingRefresh { stack: project.project_name, service_plans, uploads, edits })
}

fn uses_uploads(spec: &v1::ServiceSpec, volumes: &Volumes) -> bool {
    let is_uploaded = |name| volumes.get(name).is_some_and(|it| it.labels.project_path().is_some());
    spec.container()
        .is_some_and(|it| !it.files.is_empty() || it.mounts.iter().any(plan::is_uploaded_directory))
        || spec.volume_mounts().any(|(_, name)| is_uploaded(name))
}

/// Opens the current Compose project and drops the `specs` of other stacks. `None` if no spec came from it.
fn open_origin_project(args: &ProjectArgs, specs: &mut Vec<v1::ServiceSpec>) -> Result<Option<Project>> {
    if specs.is_empty() {
        return Ok(None);
    }
    let project = match project::open(args) {
        Ok(project) => project,
        Err(failure) if !args.file.is_empty() || specs.iter().any(is_deployed_from_here) => {
            return Err(failure);
        }
        Err(_) => return Ok(None),
    };
    let is_own = |spec: &&v1::ServiceSpec| {
        project.has_explicit_name && spec.labels.get(Stack::LABEL) == Some(&project.project_name)
            || args.project_name.is_none() && origin_file(spec) == Some(Path::new(&project.file))
    };
    let Some(name) = specs.iter().find(is_own).and_then(|spec| spec.labels.get(Stack::LABEL)).cloned() else {
        return Ok(None);
    };
    specs.retain(|spec| spec.labels.get(Stack::LABEL) == Some(&name));
    let short_names = specs.iter().filter_map(|spec| spec.name.strip_prefix(&format!("{name}_")));
    let is_defined = |short: &&str| {
        project.entries("services").chain(&project.disabled_services).any(|(it, _)| it == short)
    };
    let selected: Vec<String> = short_names.filter(is_defined).map(str::to_owned).collect();
    if name == project.project_name
        && !selected.iter().any(|short| project.disabled_services.contains_key(short))
    {
        return Ok(Some(project));
    }
    let preview = specs.iter().find_map(|spec| spec.labels.preview()).cloned();
    let of = preview.as_ref().and_then(|preview| name.strip_suffix(&format!("-{preview}"))).unwrap_or(&name);
    let args = ProjectArgs { project_name: Some(of.to_owned()), preview, ..args.clone() };
    project::open_selected(&args, &selected).map(Some)
}

/// The Compose file from which the service's stack was first deployed, if that was on this machine.
fn origin_file(spec: &v1::ServiceSpec) -> Option<&Path> {
    let (host, file) = spec.labels.origin()?.split_once(':')?;
    crate::connection::config_directory::host_names().iter().any(|it| it == host).then(|| Path::new(file))
}

fn is_deployed_from_here(spec: &v1::ServiceSpec) -> bool {
    let directory = origin_file(spec).and_then(Path::parent);
    directory.is_some_and(|directory| std::env::current_dir().is_ok_and(|here| here.starts_with(directory)))
}

fn read_failure(path: &str, error: &std::io::Error) -> Failure {
    Failure::failed(format!("cannot read {}", seed_volumes::display_path(path))).cause(error.to_string())
}
