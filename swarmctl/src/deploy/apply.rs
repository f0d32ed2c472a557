//! Carries out a prepared deployment.

use std::time::Instant;

use futures_util::TryFutureExt;
use swarm_proto::v1;
use swarm_proto::v1::task_intent::Exited;

use super::images::BuildPurpose;
use super::prepare::{PreparedDeployment, prepare};
use super::progress::{self, FollowUntil, Rollout};
use super::project_paths::{self, fallback, remote};
use super::seed_volumes::edits::{confirm_deliveries, copy_edits};
use super::summary::print_summary;
use super::{colocated_members, intent, preview, renewals, seed_volumes, up_options};
use crate::cli::{DeployArgs, WaitArgs};
use crate::connection::client::Client;
use crate::containers::startup::{self, StartGoal, Startup};
use crate::failure::{Failure, FailureCode, Result};
use crate::services::reruns::await_reruns;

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
    let DeployArgs { stack_args, wait, .. } = args;
    let started = Instant::now();
    let mut prepared = prepare(client, stack_args, services, BuildPurpose::Deployment, wait.quiet).await?;
    print_summary(&mut prepared, wait.quiet);
    let (spec, preview) = (prepared.request.spec.clone().unwrap_or_default(), prepared.preview.clone());
    let (changes, new_upload_volumes) =
        (prepared.changes.clone(), std::mem::take(&mut prepared.new_upload_volumes));
    let deployed = async {
        let rejection = copy_data(client, args, &mut prepared).await?;
        if intent::exited_policy(stack_args) == Exited::Start {
            start_containers(client, args, &mut prepared).await?;
        } else {
            roll_out(client, args, &mut prepared, until, exited, started).await?;
        }
        rejection.map_or(Ok(()), Err)
    };
    let deployed = deployed.await;
    prepared.holds.release(client).await;
    deployed?;
    // The deployment has succeeded, so an error only drops the warning.
    let _ = colocated_members::warn(client, &spec.services, &changes).await;
    match &preview {
        Some(preview) => preview::print_url(preview),
        None if wait.quiet => {}
        None => seed_volumes::print_locations(client, &spec.name, &new_upload_volumes).await,
    }
    Ok(spec)
}

/// Prepares the volumes and the running tasks for the deployment. Returns the error for an edit that cannot be delivered,
/// which must not keep exited services from running again.
pub async fn copy_data(
    client: &Client,
    args: &DeployArgs,
    prepared: &mut PreparedDeployment,
) -> Result<Option<Failure>> {
    let (spec, quiet) = (prepared.request.spec.clone().unwrap_or_default(), args.wait.quiet);
    crate::progress::published_ports::warn_of_unknown_addresses(client, &spec.services).await;
    seed_volumes::refill::hold_users(client, &prepared.volume_seeds, &mut prepared.holds).await?;
    seed_volumes::fill_volumes(client, &spec, std::mem::take(&mut prepared.volume_seeds), quiet).await?;
    let has_edits = prepared.edits.iter().any(|it| it.summary().is_some());
    let deliveries = copy_edits(client, std::mem::take(&mut prepared.edits), quiet).await?;
    let mut rejection = None;
    if prepared.is_unchanged {
        // A new checkout has new modification times, so a CI job cannot tell an edit from a change on the node.
        let accepts_edits = args.stack_args.merge_local_files || has_edits || project_paths::is_ci_job();
        let (paths, edit) = remote::find_undelivered(client, &prepared.remote_paths).await;
        prepared.undelivered.extend(paths);
        rejection = edit.filter(|_| !accepts_edits);
    }
    prepared.is_unchanged &= deliveries.is_empty();
    prepared.request.spec.get_or_insert_default().project.get_or_insert_default().deliveries = deliveries;
    if let Some(copy) = prepared.data_copy.take() {
        copy.run(client, &spec, quiet).await?;
    }
    up_options::set_stop_timeout(client, &args.stack_args.up, prepared.current.as_ref(), &prepared.changes)
        .await?;
    let deployed_paths: Vec<_> = prepared.direct_paths.extract_if(.., |it| it.is_deployed).collect();
    fallback::store_files(client, &deployed_paths).await;
    Ok(rejection)
}

/// Sends the request, unless the stack is as requested already.
pub(super) async fn send(
    client: &Client,
    prepared: &mut PreparedDeployment,
    keep_failed: bool,
    exited: Exited,
    wait: &WaitArgs,
) -> Result<v1::DeployStackResponse> {
    let PreparedDeployment { request, current, .. } = prepared;
    request.tasks.get_or_insert_default().set_exited(exited);
    let has_reruns = exited != Exited::Keep && !prepared.reruns.is_empty();
    // The request confirms a rollback, so that the managers do not try the failed release again.
    let is_final =
        |it: &v1::Stack| !matches!(it.state(), v1::stack::State::Failed | v1::stack::State::RolledBack);
    let response = match current.clone().filter(|it| prepared.is_unchanged && !has_reruns && is_final(it)) {
        stack @ Some(_) => v1::DeployStackResponse { stack, ..Default::default() },
        None => {
            let request = v1::DeployStackRequest { dry_run: false, keep_failed, ..request.clone() };
            client.stacks().deploy(request).await.map_err(deployment_failure)?.into_inner()
        }
    };
    for name in response.reruns.iter().filter(|_| exited == Exited::Rerun && !wait.quiet) {
        eprintln!("{name} has exited and runs again");
    }
    prepared.holds.release(client).await;
    fallback::store_files(client, &prepared.direct_paths).await;
    if let Some(project) = prepared.request.spec.as_ref().and_then(|it| it.project.as_ref()) {
        confirm_deliveries(client, &project.deliveries)
            .await
            .map_err(|it| explain_disconnect(it, "continues"))?;
    }
    if prepared.request.tasks.as_ref().is_some_and(|it| !it.renew_anonymous_volumes.is_empty()) {
        renewals::print(prepared.current.as_ref(), &response.changes);
        renewals::wait(client, &response.changes, wait.timeout)
            .await
            .map_err(|it| explain_disconnect(it, "continues"))?;
    }
    Ok(response)
}

/// Deploys as Compose does: waits until the containers have started or were created, whatever becomes of them.
async fn start_containers(
    client: &Client,
    args: &DeployArgs,
    prepared: &mut PreparedDeployment,
) -> Result<()> {
    let v1::StackSpec { name, services, .. } = prepared.request.spec.clone().unwrap_or_default();
    let (timeout, startup) = (args.wait.timeout, Startup::begin(client).await?);
    let names: Vec<String> = services.iter().map(|spec| spec.name.clone()).collect();
    send(client, prepared, true, Exited::Start, &args.wait).await?;
    if args.stack_args.up.no_start {
        return startup::await_stop(client, &name, &names, timeout).await;
    }
    if args.wait.detach {
        return Ok(());
    }
    let goal = StartGoal { services: names, until_healthy: args.wait_anyway, ..StartGoal::default() };
    startup.finish(client, &name, &goal, timeout).await.map_err(|it| explain_disconnect(it, "continues"))
}

/// Deploys, and follows the rollout until its result is known.
async fn roll_out(
    client: &Client,
    DeployArgs { keep_failed, wait, .. }: &DeployArgs,
    prepared: &mut PreparedDeployment,
    until: FollowUntil,
    exited: ExitedServicePolicy,
    started: Instant,
) -> Result<()> {
    let PreparedDeployment { request, current, changes, monitored_services, .. } = prepared;
    let requested = request.spec.clone().unwrap_or_default().services;
    let supersedes_previous =
        current.as_ref().is_some_and(|stack| stack.state() == v1::stack::State::Deploying);
    let is_awaited = |name: &String| {
        supersedes_previous || changes.iter().any(|it| it.kind == "service" && it.name == *name)
    };
    let until = if monitored_services.iter().any(is_awaited) { FollowUntil::MonitoringDone } else { until };
    let exited = match exited {
        ExitedServicePolicy::Rerun => Exited::Rerun,
        ExitedServicePolicy::Keep => Exited::Keep,
    };
    let v1::DeployStackResponse { stack, reruns, .. } =
        send(client, prepared, *keep_failed, exited, wait).await?;
    let rollout = Rollout {
        changes: &prepared.changes,
        undelivered: &prepared.undelivered,
        supersedes_previous,
        until,
    };
    let follow = progress::follow(client, stack.unwrap_or_default(), &requested, &rollout, started, wait);
    let reruns = await_reruns(client, &reruns, &requested, wait);
    // The result of a rollout includes that of its reruns.
    let result = match supersedes_previous || !prepared.changes.is_empty() {
        true => follow.and_then(|()| reruns).await,
        false => reruns.and_then(|()| follow).await,
    };
    result.map_err(|it| explain_disconnect(it, "continues"))
}

/// Says what becomes of a deployment whose request was sent, if the cluster is out of reach.
fn explain_disconnect(failure: Failure, state: &str) -> Failure {
    match failure.code {
        FailureCode::Unreachable => failure
            .hint(format!("the deployment {state} in the cluster; to see its result: swarmctl stack ls")),
        _ => failure,
    }
}

/// Converts the error of a deployment. The managers abort it if the stack has changed since the dry run.
fn deployment_failure(status: tonic::Status) -> Failure {
    if status.code() != tonic::Code::Aborted {
        return explain_disconnect(status.into(), "may have started");
    }
    Failure::failed("the stack changed while this deployment was prepared, so the deployment was not applied")
        .cause("another command may be deploying the same stack")
        .hint("run this command again")
}
