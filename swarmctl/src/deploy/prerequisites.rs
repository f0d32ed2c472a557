//! Deploys the objects and services that a one-off container of `compose run` needs.

use swarm_model::SystemFields;
use swarm_proto::v1;
use swarm_proto::v1::task_intent::Exited;

use super::apply::send;
use super::images::BuildPurpose;
use super::prepare::{PreparedDeployment, prepare};
use super::progress::{self, FollowUntil, Rollout};
use super::seed_volumes::edits::copy_edits;
use super::{intent, seed_volumes};
use crate::cli::{StackSpecArgs, WaitArgs};
use crate::connection::client::Client;
use crate::containers::startup::{StartGoal, Startup};
use crate::failure::{Failure, Result};
use crate::services::reruns;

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
    let deployed = deploy(client, stack_args, service, with_dependencies, &mut prepared, wait).await;
    prepared.holds.release(client).await;
    deployed
}

async fn deploy(
    client: &Client,
    stack_args: &StackSpecArgs,
    service: &str,
    with_dependencies: bool,
    prepared: &mut PreparedDeployment,
    wait: &WaitArgs,
) -> Result<(v1::ServiceSpec, v1::StackSpec)> {
    let PreparedDeployment { request, volume_seeds, edits, holds, .. } = prepared;
    // See `up_options::complete_containers`.
    let planned = request.spec.iter_mut().flat_map(|it| &mut it.services);
    planned.filter(|it| it.labels.has_containers()).for_each(|it| it.stopped = false);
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
    let services: Vec<String> = spec.services.iter().map(|spec| spec.name.clone()).collect();
    // Dry-run first: a changed secret or config would also update other running services, which is rejected.
    let v1::DeployStackResponse { changes, warnings, .. } = client.plan_stack(request).await?;
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    super::prepare::check_run_changes(service, request, &changes)?;
    seed_volumes::refill::hold_users(client, volume_seeds, holds).await?;
    seed_volumes::fill_volumes(client, &full_spec, std::mem::take(volume_seeds), wait.quiet).await?;
    if with_dependencies {
        seed_volumes::place_shared_volumes(client, &full_spec).await?;
    }
    copy_edits(client, std::mem::take(edits), true).await?;
    // A one-off container leaves the fallback files as they are.
    (prepared.changes, prepared.is_unchanged, prepared.direct_paths) = (changes, false, Vec::new());
    if intent::exited_policy(stack_args) == Exited::Start {
        let conditions = if with_dependencies { own.depends_on.clone() } else { Vec::new() };
        let (goal, startup) =
            (StartGoal { services, conditions, until_healthy: false }, Startup::begin(client).await?);
        send(client, prepared, true, Exited::Start, wait).await?;
        startup.finish(client, &full_spec.name, &goal, wait.timeout).await?;
    } else {
        let response = send(client, prepared, false, Exited::Rerun, wait).await?;
        if !services.is_empty() {
            await_rollout(client, prepared, response, wait).await?;
            reruns::await_dependencies(client, &own, wait).await?;
        }
    }
    use_deployed_files(client, &mut own).await?;
    seed_volumes::print_locations(client, &full_spec.name, &prepared.new_upload_volumes).await;
    Ok((own, full_spec))
}

async fn await_rollout(
    client: &Client,
    prepared: &PreparedDeployment,
    response: v1::DeployStackResponse,
    wait: &WaitArgs,
) -> Result<()> {
    let stack = response.stack.unwrap_or_default();
    // Do not wait for an unchanged stack that failed earlier, because the one-off command may be the repair.
    if response.changes.is_empty() && stack.state() == v1::stack::State::Failed {
        return Ok(());
    }
    let until = if prepared.monitored_services.is_empty() {
        FollowUntil::SETTLED
    } else {
        FollowUntil::MonitoringDone
    };
    let rollout = Rollout { changes: &response.changes, undelivered: &[], supersedes_previous: false, until };
    progress::await_rollout(client, stack, &rollout, wait).await.map(drop)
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
