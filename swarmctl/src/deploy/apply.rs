//! Carries out a prepared deployment.

use std::time::Instant;

use swarm_proto::v1;

use super::host_directories::fallback;
use super::images::BuildPurpose;
use super::prepare::{PreparedDeployment, prepare};
use super::progress::{self, FollowUntil, Rollout};
use super::seed_volumes::edits::copy_edits;
use super::summary::print_summary;
use super::{colocated_members, preview, seed_volumes, up_options};
use crate::cli::DeployArgs;
use crate::client::Client;
use crate::failure::{Failure, Result};
use crate::services::reruns::Reruns;

/// How a deployment treats unchanged services that have completed.
pub enum ExitedServicePolicy {
    Rerun,
    Keep,
}

/// Deploys `services`, or the whole project if the list is empty. Returns the deployed spec.
pub async fn deploy(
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
    up_options::set_stop_timeout(client, &stack_args.up, &changes).await?;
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
    let _ = colocated_members::warn(client, &spec.services, &changes).await;
    match &preview {
        Some(preview) => preview::print_url(preview),
        None if wait.quiet => {}
        None => seed_volumes::print_locations(client, &spec.name, &new_upload_volumes).await,
    }
    Ok(spec)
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
