//! Adapts a deployment to an earlier `compose pull`, `up --no-deps`, `up -t` and an `up` that waits for an exit.

use std::collections::BTreeSet;

use swarm_compose::Project;
use swarm_compose::cluster::Stack;
use swarm_model::{DependencyCondition, FailureAction, RestartCondition};
use swarm_proto::v1;

use super::pulled_images;
use crate::cli::{Pull, StackSpecArgs, UpOptions};
use crate::connection::client::Client;
use crate::failure::{Failure, Result};
use crate::services::stop_timeout;

pub async fn apply(
    client: &Client,
    args: &StackSpecArgs,
    project: &Project,
    stack: &mut Stack,
) -> Result<()> {
    let options = &args.up;
    if args.images.pull != Pull::Always {
        pulled_images::apply(client, stack).await?;
    }
    if let Some((flag, name)) = options.named_services.iter().find(|it| !stack.services.contains_key(&it.1)) {
        let available: Vec<&str> = stack.services.keys().map(String::as_str).collect();
        return Err(Failure::failed(format!("{flag}: service {name:?} is not among the services to start"))
            .hint(format!("available services: {}", available.join(", "))));
    }
    if !options.no_deps && !options.expects_exits {
        return Ok(());
    }
    let tasks = client.list_tasks().await?;
    if options.no_deps {
        skip_unmet_dependencies(stack, &tasks);
    }
    if options.expects_exits {
        disable_retries(project, stack, &tasks);
    }
    Ok(())
}

/// Applies `-t` (the stop timeout) to the services whose tasks the deployment replaces or removes.
pub async fn set_stop_timeout(
    client: &Client,
    options: &UpOptions,
    current: Option<&v1::Stack>,
    changes: &[v1::Change],
) -> Result<()> {
    let stopping = changes.iter().filter(|it| {
        it.kind == "service"
            && (it.act() != v1::change::Act::Create
                || current.is_some_and(|stack| stack.services.contains(&it.name)))
            && it.tasks > 0
    });
    stop_timeout::set(
        client,
        &stopping.map(|change| change.name.clone()).collect::<Vec<_>>(),
        options.stop_timeout,
    )
    .await
}

/// Drops unmet dependencies on services outside the deployment, because the managers would wait for them. Met
/// dependencies stay, because dropping them would make the next `up` see a changed spec.
fn skip_unmet_dependencies(stack: &mut Stack, tasks: &[v1::Task]) {
    let deployed: BTreeSet<String> = stack.services.values().map(|member| member.spec.name.clone()).collect();
    let meets = |task: &v1::Task, condition| {
        let Some(status) = &task.status else { return false };
        match condition == DependencyCondition::Completed {
            true => status.state() == v1::TaskState::Complete,
            false => {
                status.state() == v1::TaskState::Running && status.health() != v1::HealthState::Unhealthy
            }
        }
    };
    for member in stack.services.values_mut() {
        member.spec.depends_on.retain(|name, dependency| {
            deployed.contains(name)
                || tasks.iter().any(|task| task.service_name == *name && meets(task, dependency.condition))
        });
    }
}

/// Disables restarts and rollbacks, because a foreground `up` expects containers to exit. A running service keeps its
/// restart policy, because a change would replace its tasks.
fn disable_retries(project: &Project, stack: &mut Stack, tasks: &[v1::Task]) {
    for (name, node) in project.entries("services") {
        let Some(spec) = stack.services.get_mut(name).map(|member| &mut member.spec) else { continue };
        spec.update.failure_action = FailureAction::Continue;
        let is_running = tasks.iter().any(|task| task.service_name == spec.name && !task.has_ended());
        let policy = node.get("restart").or_else(|| node.get("deploy")?.get("restart_policy"));
        if policy.is_none() && spec.schedule.is_none() && !is_running {
            spec.task.restart.condition = RestartCondition::None;
        }
    }
}
