//! Adapts a deployment to an earlier `compose pull`, `up --no-deps`, `up -t` and an `up` that waits for an exit.

use std::collections::BTreeSet;

use swarm_compose::Project;
use swarm_compose::cluster::{Content, Stack};
use swarm_model::{DependencyCondition, FailureAction, RestartCondition, SystemFields};
use swarm_proto::v1;

use super::pulled_images;
use crate::cli::{DockerFacts, Pull, StackSpecArgs, UpOptions};
use crate::connection::client::Client;
use crate::connection::local_node;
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
    complete_containers(client, options, project, stack).await?;
    match &options.adopted {
        Some(facts) => apply_docker_facts(facts, stack),
        None if args.project.mode.keeps_data_here => {
            stack.project.home_node = home_node(client, project).await?
        }
        None => {}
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

/// Completes the services of exact mode.
async fn complete_containers(
    client: &Client,
    options: &UpOptions,
    project: &Project,
    stack: &mut Stack,
) -> Result<()> {
    let deployed = client.list_services().await?;
    for (name, service) in project.entries("services") {
        let spec = stack.services.get_mut(name).map(|it| &mut it.spec);
        let Some(spec) = spec.filter(|it| it.labels.has_containers()) else { continue };
        spec.labels.set_config_hash(Some(&super::project::config_hash(service)?));
        // `run` plans these services without deploying them, so their ports need not be free.
        spec.stopped |= options.run_target.iter().any(|it| it.service == *name || !it.with_dependencies);
        // A log driver without effect must not replace the tasks that an earlier release has deployed.
        if deployed.iter().any(|it| it.name() == spec.name && !swarm_client::container::has_containers(it)) {
            spec.task.container.log_driver.take_if(|it| !it.forwards_logs() && it.name != "none");
        }
    }
    Ok(())
}

fn apply_docker_facts(facts: &DockerFacts, stack: &mut Stack) {
    for (name, member) in &mut stack.services {
        member.spec.stopped |= facts.stopped.contains(name);
        if let Some(digest) = facts.images.get(name) {
            (member.build, member.spec.task.container.image.digest) = (None, digest.clone());
        }
    }
    for (key, content) in &facts.files {
        stack.files.entry(key.clone()).and_modify(|it| it.content = Content::CommandOutput(content.clone()));
    }
    (stack.project.home_node, stack.project.path_nodes) = (facts.home_node, facts.path_nodes.clone());
}

/// Returns the node on which this command runs, if the stack is new.
async fn home_node(client: &Client, project: &Project) -> Result<Option<swarm_model::NodeId>> {
    let exists = |it: &v1::Stack| it.name == project.project_name && it.state() != v1::stack::State::Removing;
    if project.preview.is_some() || client.list_stacks().await?.iter().any(exists) {
        return Ok(None);
    }
    let id = match client.local("up") {
        Ok(mut local) => local.status(v1::LocalStatusRequest {}).await.ok().map(|it| it.into_inner().node_id),
        Err(_) => {
            let nodes = client.list_nodes().await?;
            let found = local_node::find(client, nodes.iter().collect(), &[&project.directory]).await;
            found.ok().flatten().map(|it| it.id.clone())
        }
    };
    Ok(id.and_then(|it| it.parse().ok()))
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
