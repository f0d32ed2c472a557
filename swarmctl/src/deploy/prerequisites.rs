//! Deploys the objects and services that a one-off container of `compose run` needs.

use swarm_model::SystemFields;
use swarm_proto::v1;

use super::images::BuildPurpose;
use super::prepare::{PreparedDeployment, prepare};
use super::progress::{self, FollowUntil, Rollout};
use super::project_paths::MountHolds;
use super::seed_volumes;
use super::seed_volumes::edits::copy_edits;
use crate::cli::{StackSpecArgs, WaitArgs};
use crate::client::Client;
use crate::containers::startup::{self, StartGoal, Startup};
use crate::failure::{Failure, Result};
use crate::services::reruns::{self, Reruns};

/// Deploys the networks, volumes, secrets and configs of `service` and, optionally, its dependencies.
///
/// Returns the spec of `service`, which is not deployed, and that of the stack.
pub async fn deploy_prerequisites(
    client: &Client,
    stack_args: &StackSpecArgs,
    service: &str,
    with_dependencies: bool,
    wait: &WaitArgs,
) -> Result<(v1::ServiceSpec, v1::StackSpec)> {
    let mut prepared =
        prepare(client, stack_args, &[service.to_owned()], BuildPurpose::Deployment, wait.quiet).await?;
    let mut holds = std::mem::take(&mut prepared.holds);
    let deployed = deploy(client, stack_args, service, with_dependencies, prepared, &mut holds, wait).await;
    holds.release(client).await;
    deployed
}

async fn deploy(
    client: &Client,
    stack_args: &StackSpecArgs,
    service: &str,
    with_dependencies: bool,
    prepared: PreparedDeployment,
    holds: &mut MountHolds,
    wait: &WaitArgs,
) -> Result<(v1::ServiceSpec, v1::StackSpec)> {
    let PreparedDeployment {
        mut request,
        current,
        volume_seeds,
        edits,
        new_upload_volumes,
        monitored_services,
        ..
    } = prepared;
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
    detach_anonymous_volumes(&mut own, &spec.volumes);
    // Dry-run first: a changed secret or config would also update other running services, which is rejected.
    let v1::DeployStackResponse { changes, warnings, .. } =
        client.stacks().deploy(request.clone()).await?.into_inner();
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    super::prepare::check_run_changes(service, &request, &changes)?;
    seed_volumes::refill::hold_users(client, &volume_seeds, holds).await?;
    seed_volumes::fill_volumes(client, &full_spec, volume_seeds, wait.quiet).await?;
    if with_dependencies {
        seed_volumes::place_shared_volumes(client, &full_spec).await?;
    }
    copy_edits(client, edits, true).await?;
    request.dry_run = false;
    if stack_args.project.mode.is_exact() {
        let conditions = if with_dependencies { own.depends_on.clone() } else { Vec::new() };
        start_dependencies(client, request, conditions, holds, wait).await?;
    } else {
        Reruns::plan(client, &mut request, current.as_ref(), &changes)
            .await?
            .start(client, wait.quiet)
            .await?;
        let until =
            if monitored_services.is_empty() { FollowUntil::SETTLED } else { FollowUntil::MonitoringDone };
        roll_out_dependencies(client, request, &own, until, holds, wait).await?;
    }
    use_deployed_files(client, &mut own).await?;
    seed_volumes::print_locations(client, &full_spec.name, &new_upload_volumes).await;
    Ok((own, full_spec))
}

async fn roll_out_dependencies(
    client: &Client,
    request: v1::DeployStackRequest,
    own: &v1::ServiceSpec,
    until: FollowUntil,
    holds: &mut MountHolds,
    wait: &WaitArgs,
) -> Result<()> {
    let has_dependencies = request.spec.as_ref().is_some_and(|spec| !spec.services.is_empty());
    let response = client.stacks().deploy(request).await?.into_inner();
    holds.release(client).await;
    let stack = response.stack.unwrap_or_default();
    if !has_dependencies {
        return Ok(());
    }
    // Do not wait for an unchanged stack that failed earlier, because the one-off command may be the repair.
    if !(response.changes.is_empty() && stack.state() == v1::stack::State::Failed) {
        let rollout =
            Rollout { changes: &response.changes, undelivered: &[], supersedes_previous: false, until };
        progress::await_rollout(client, stack, &rollout, wait).await?;
    }
    reruns::await_dependencies(client, own, wait).await
}

/// Starts the dependencies as `up -d` does in exact mode, and waits for the `conditions` on them.
async fn start_dependencies(
    client: &Client,
    request: v1::DeployStackRequest,
    conditions: Vec<v1::Dependency>,
    holds: &mut MountHolds,
    wait: &WaitArgs,
) -> Result<()> {
    let v1::StackSpec { name, services, .. } = request.spec.clone().unwrap_or_default();
    let services = services.into_iter().map(|spec| spec.name).collect();
    let (goal, startup) =
        (StartGoal { services, conditions, until_healthy: false }, Startup::begin(client).await?);
    startup::stop_exited(client, &name, &goal.services, wait.timeout).await?;
    client.stacks().deploy(v1::DeployStackRequest { keep_failed: true, ..request }).await?;
    holds.release(client).await;
    startup.finish(client, &name, &goal, wait.timeout).await
}

/// Pins the secrets and configs of the spec `own` to the versions that its deployed service uses, if any.
async fn use_deployed_files(client: &Client, own: &mut v1::ServiceSpec) -> Result<()> {
    let deployed = client.list_service_specs().await?.into_iter().find(|spec| spec.name == own.name);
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
    let own = volumes.iter().filter(|volume| volume.labels.anonymous_owner() == Some(&service.name));
    let own: Vec<&String> = own.map(|volume| &volume.name).collect();
    for mount in &mut service.task.get_or_insert_default().container.get_or_insert_default().mounts {
        if let Some(v1::mount::Kind::VolumeName(name)) = &mut mount.kind
            && own.contains(&&*name)
        {
            name.clear();
        }
    }
}
