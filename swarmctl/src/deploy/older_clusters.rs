//! Carries out a `TaskIntent` with several requests, for clusters before state format 16.

mod recreation;

use std::time::Duration;

use swarm_compose::cluster::Stack;
use swarm_proto::v1;
use swarm_proto::v1::task_intent::Exited;

use crate::cli::UpOptions;
use crate::cli::flags::Mode;
use crate::connection::client::Client;
use crate::connection::older_managers;
use crate::containers::startup;
use crate::failure::Result;
use crate::services::reruns::{RunOutcome, run_again, sort_by_dependencies};

const TASK_INTENT_FORMAT: u32 = 16;

pub async fn supports_intent(client: &Client) -> Result<bool> {
    older_managers::has_format(client, TASK_INTENT_FORMAT).await
}

/// Returns the intent if the cluster supports it. Otherwise puts the forced updates into the specs.
pub async fn adapt_intent(
    client: &Client,
    stack: &mut Stack,
    intent: v1::TaskIntent,
) -> Result<Option<v1::TaskIntent>> {
    if supports_intent(client).await? {
        return Ok(Some(intent));
    }
    let deployed = client.list_service_specs().await?;
    for member in stack.services.values_mut().filter(|it| intent.recreate.contains(&it.spec.name)) {
        member.spec.task.force_update = next_forced_update(&deployed, &member.spec.name);
    }
    Ok(None)
}

fn next_forced_update(deployed: &[v1::ServiceSpec], name: &str) -> u64 {
    deployed.iter().find(|it| it.name == name).and_then(|it| it.task.as_ref()).map_or(0, |it| it.force_update)
        + 1
}

/// Applies the options to `request`, and to `plan`, which is the result of its dry run.
pub async fn complete_plan(
    client: &Client,
    options: &UpOptions,
    stack: &Stack,
    request: &mut v1::DeployStackRequest,
    mut plan: v1::DeployStackResponse,
) -> Result<v1::DeployStackResponse> {
    if recreation::adjust(client, options, stack, request, &plan.changes).await? {
        let adjusted = client.plan_stack(request).await?;
        let warnings = if options.no_recreate { adjusted.warnings } else { plan.warnings };
        plan = v1::DeployStackResponse { warnings, ..adjusted };
    }
    plan.reruns = find_reruns(client, request, plan.stack.as_ref(), &plan.changes).await?;
    Ok(plan)
}

/// Prepares the exited services for the deployment. Returns the reruns, and whether they need the request to be sent.
pub async fn run_exited(
    client: &Client,
    request: &mut v1::DeployStackRequest,
    (current, changes): (Option<&v1::Stack>, &[v1::Change]),
    exited: Exited,
    timeout: Duration,
) -> Result<(Vec<String>, bool)> {
    let reruns = if exited == Exited::Rerun {
        find_reruns(client, request, current, changes).await?
    } else {
        Vec::new()
    };
    let stack = request.spec.get_or_insert_default();
    if exited == Exited::Start {
        let names: Vec<String> = stack.services.iter().map(|spec| spec.name.clone()).collect();
        return Ok((reruns, startup::stop_exited(client, &stack.name, &names, timeout).await?));
    }
    if reruns.is_empty() || !has_revision(current, changes) {
        for name in &reruns {
            run_again(client, name).await?;
        }
        return Ok((reruns, false));
    }
    let deployed = client.list_service_specs().await?;
    for spec in stack.services.iter_mut().filter(|it| reruns.contains(&it.name)) {
        spec.task.get_or_insert_default().force_update = next_forced_update(&deployed, &spec.name);
    }
    Ok((reruns, true))
}

fn has_revision(current: Option<&v1::Stack>, changes: &[v1::Change]) -> bool {
    !changes.is_empty() || current.is_some_and(|it| it.state() == v1::stack::State::Deploying)
}

/// Returns the completed services, dependencies first.
async fn find_reruns(
    client: &Client,
    request: &v1::DeployStackRequest,
    current: Option<&v1::Stack>,
    changes: &[v1::Change],
) -> Result<Vec<String>> {
    // Managers before format 14 may treat the exit of a service that runs again as a failure, and roll the stack back.
    let (Some(wanted), Some(stack), true) =
        (&request.spec, current, older_managers::has_format_14(client).await?)
    else {
        return Ok(Vec::new());
    };
    let mut stored = client.list_services().await?;
    stored.retain(|it| stack.services.iter().any(|name| name == it.name()));
    let only_servers = !has_revision(current, changes) && stored.iter().any(|it| it.is_asleep());
    let mut specs = Vec::new();
    for service in stored.iter().filter(|it| it.running_tasks == 0 && it.desired_tasks > 0 && !it.is_asleep())
    {
        let Some(old) = service.spec.as_ref().filter(|it| !it.stopped && !Mode::from_spec(it).is_job())
        else {
            continue;
        };
        if !(only_servers && old.routes.is_empty() && old.ports.is_empty())
            && RunOutcome::from_tasks(service, &client.tasks_of(&service.id).await?) == RunOutcome::Completed
        {
            specs.extend(wanted.services.iter().find(|it| it.name == old.name).cloned());
        }
    }
    Ok(sort_by_dependencies(specs).into_iter().map(|spec| spec.name).collect())
}
