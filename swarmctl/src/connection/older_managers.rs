//! Rejects options that older managers would silently ignore, e.g. the host address of a published port.

use swarm_compose::cluster::Stack;
use swarm_model::{BindFlags, Ejection, Mount, MountKind, ServiceSpec, empty_values};
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::failure::{Failure, Result};

/// Fails if the managers would ignore a part of `spec`.
pub async fn check_service(client: &Client, spec: &v1::ServiceSpec) -> Result<()> {
    let has_rules =
        spec.routes.iter().any(|it| it.rules.as_ref().is_some_and(|it| *it != Default::default()));
    let has_node_scope = spec.task.iter().flat_map(|it| &it.container).any(|it| it.docker_api_node_scope);
    let has_launched = spec.depends_on.iter().any(|it| it.condition() == v1::dependency::Condition::Launched);
    let needs_format_14 =
        has_rules || has_launched || spec.readiness.is_some() || spec.sleep.is_some() || has_node_scope;
    check_format_14_support(client, needs_format_14.then_some(spec.name.as_str())).await?;
    let handles_outliers = spec.replace_outliers.is_some()
        || spec.readiness.is_some_and(|it| it.ignore_requests)
        || spec.routes.iter().flat_map(|it| &it.rules).any(|it| it.retry);
    if handles_outliers && !has_format(client, Ejection::FORMAT).await? {
        return Err(unsupported_failure(&spec.name));
    }
    let mut mounts = spec.mounts();
    if mounts.any(|it| it.bind_no_exec || it.bind_no_symfollow)
        && !has_format(client, BindFlags::FORMAT).await?
    {
        return Err(unsupported_failure(&spec.name));
    }
    // Check routes and policies separately: older managers ignore even invalid ones, instead of failing.
    let is_new = !spec.routes.is_empty()
        || spec.autoscale.is_some()
        || spec.canary.is_some()
        || ServiceSpec::try_from(spec.clone()).is_ok_and(|spec| spec.needs_format_13());
    if is_new && predate_format_13(client).await? { Err(unsupported_failure(&spec.name)) } else { Ok(()) }
}

/// Removes an empty entrypoint and unset variables, with a warning, if a node would reject them.
pub async fn adapt_service(
    client: &Client,
    spec: &mut v1::ServiceSpec,
    stored: Option<&v1::ServiceSpec>,
) -> Result<()> {
    let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else { return Ok(()) };
    let (mut entrypoint, mut env) = (container.entrypoint.clone(), container.env.clone());
    let removed = empty_values::remove(&mut entrypoint, &mut env);
    if !removed.is_empty() && !has_format(client, empty_values::FORMAT).await? {
        let stored_env = stored.and_then(v1::ServiceSpec::container).into_iter().flat_map(|it| &it.env);
        let was_unset = |entry: &&String| {
            entry.split_once('=').is_some_and(|(name, _)| container.env.iter().any(|it| it == name))
        };
        env.extend(stored_env.filter(was_unset).cloned());
        (container.entrypoint, container.env) = (entrypoint, env);
        removed.iter().for_each(|it| eprintln!("warning: {it} has no effect until all nodes are upgraded"));
    }
    Ok(())
}

/// Removes defaults that older managers do not support. Fails if such managers would ignore another option.
pub async fn adapt_stack(client: &Client, stack: &mut Stack) -> Result<()> {
    let mut specs = stack.services.values().map(|member| &member.spec);
    let needs_format_14 = |spec: &&ServiceSpec| {
        !spec.readiness.is_default()
            || spec.sleep.is_some()
            || spec.task.container.docker_api_node_scope
            || spec.routes.iter().any(|it| !it.rules.is_empty())
    };
    check_format_14_support(client, specs.find(needs_format_14).map(|it| it.name.as_str())).await?;
    // Managers before format 13 report no format.
    let format = state_format(client).await?.unwrap_or(12);
    if stack.backup_schedules().next().is_some() {
        require_format(client, 14, "x-swarm.backup").await?;
    }
    if stack.services.values().any(|it| stack.follows_data(&it.spec)) {
        require_format(client, swarm_model::WarmGroup::FORMAT, "x-swarm.warm_copies").await?;
    }
    for member in stack.services.values_mut() {
        member.spec.adapt_to_format(format).iter().for_each(|warning| eprintln!("warning: {warning}"));
        let has_flags =
            |it: &Mount| matches!(it.kind, MountKind::Bind { flags, .. } if flags != BindFlags::default());
        let spec = &member.spec;
        let handles_outliers = spec.replace_outliers.is_some()
            || spec.readiness.ignores_requests
            || spec.routes.iter().any(|it| it.rules.retry);
        if format < 13 && member.spec.needs_format_13()
            || format < Ejection::FORMAT && handles_outliers
            || format < BindFlags::FORMAT && member.spec.task.container.mounts.iter().any(has_flags)
        {
            return Err(unsupported_failure(&member.spec.name));
        }
    }
    Ok(())
}

/// Fails if the managers do not have the RPCs that `feature` needs.
pub async fn require_format_13(client: &Client, feature: &str) -> Result<()> {
    if predate_format_13(client).await? {
        return Err(outdated_managers(format!("the managers do not support {feature}")));
    }
    Ok(())
}

/// Fails if `service`, which has an option of state format 14, is set and the managers would ignore them.
async fn check_format_14_support(client: &Client, service: Option<&str>) -> Result<()> {
    match service {
        Some(service) if state_format(client).await? < Some(14) => Err(unsupported_failure(service)),
        Some(_) | None => Ok(()),
    }
}

/// Whether all nodes support version 14 of the cluster state's format.
pub async fn has_format_14(client: &Client) -> Result<bool> {
    has_format(client, 14).await
}

/// Whether all nodes support this version of the cluster state's format.
pub async fn has_format(client: &Client, format: u32) -> Result<bool> {
    Ok(state_format(client).await? >= Some(format))
}

async fn predate_format_13(client: &Client) -> Result<bool> {
    Ok(state_format(client).await?.is_none())
}

async fn state_format(client: &Client) -> Result<Option<u32>> {
    Ok(client.snapshot().get_cluster().await?.state_format)
}

fn unsupported_failure(service: &str) -> Failure {
    outdated_managers(format!("service {service} uses an option that the managers do not support"))
}

/// Fails if the managers would deploy a preview as an ordinary stack, which never expires.
pub async fn require_previews(client: &Client, stack: &str) -> Result<()> {
    require_format(client, swarm_model::Preview::FORMAT, "previews").await?;
    // Managers that know previews reject this one, because it has no name.
    let spec =
        v1::StackSpec { name: stack.to_owned(), preview: Some(Default::default()), ..Default::default() };
    let probe = v1::DeployStackRequest { spec: Some(spec), keep_removed: true, ..Default::default() };
    match client.plan_stack(&probe).await {
        Ok(_) => Err(outdated_managers("the managers do not support previews")),
        Err(status) if swarm_client::is_transient(&status) => Err(status.into()),
        Err(_) => Ok(()),
    }
}

/// Fails unless the cluster state has at least the format version that `feature` needs.
pub async fn require_format(client: &Client, format: u32, feature: &str) -> Result<()> {
    if state_format(client).await? < Some(format) {
        return Err(Failure::failed(format!("the cluster does not support {feature}"))
            .cause("some nodes run an older version than this swarmctl; nothing was changed")
            .hint("upgrade swarmd on all nodes, then repeat the command"));
    }
    Ok(())
}

fn outdated_managers(message: impl Into<String>) -> Failure {
    Failure::failed(message)
        .cause("the managers run an older version than this swarmctl; nothing was changed")
        .hint("upgrade swarmd on all nodes, then repeat the command")
}

/// Nodes before format 16 do not list replaced directories, so this compares their creation with the tasks' starts.
pub async fn replaced_mounts(
    client: &Client,
    directories: &[(&str, &v1::Volume)],
) -> Result<Vec<v1::ReplacedMount>> {
    let time = |micros| Some(std::time::UNIX_EPOCH + std::time::Duration::from_micros(micros));
    let mut replaced = Vec::new();
    for (path, volume) in directories {
        let created = std::fs::metadata(path).and_then(|it| it.created()).ok();
        let is_older = |it: &v1::TaskStatus| it.state() == v1::TaskState::Running && time(it.at) < created;
        if created <= time(volume.directory_since) {
            continue;
        }
        for service in client
            .list_services()
            .await?
            .iter()
            .filter(|it| volume.services.iter().any(|name| name == it.name()))
        {
            let tasks = client.tasks_of(&service.id).await?;
            if tasks
                .iter()
                .any(|it| it.node_id == volume.owner_id && it.status.as_ref().is_some_and(is_older))
            {
                replaced
                    .push(v1::ReplacedMount { service: service.name().to_owned(), path: (*path).to_owned() });
            }
        }
    }
    Ok(replaced)
}
