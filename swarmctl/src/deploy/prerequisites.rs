//! Deploys the objects and services that a one-off container of `compose run` needs.

use swarm_model::SystemFields;
use swarm_proto::v1;

use super::images::BuildPurpose;
use super::prepare::{PreparedDeployment, prepare};
use super::progress::{self, FollowUntil, Rollout};
use super::seed_volumes;
use super::seed_volumes::edits::copy_edits;
use crate::cli::{StackSpecArgs, WaitArgs};
use crate::client::Client;
use crate::failure::{Failure, Result};
use crate::services::reruns::{self, Reruns};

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
        reruns::await_dependencies(client, &own, wait).await?;
    }
    use_deployed_files(client, &mut own).await?;
    seed_volumes::print_locations(client, &full_spec.name, &new_upload_volumes).await;
    Ok(own)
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
