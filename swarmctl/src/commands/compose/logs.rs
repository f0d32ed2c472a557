//! `compose logs`. Exact mode shows only the current containers, with Compose's prefixes.

use swarm_client::container::is_one_off;
use swarm_client::{Container, ProjectState, Watch};

use super::deployed::DeployedServices;
use crate::cli::{ComposeLogsArgs, LogDisplayArgs, ProjectArgs};
use crate::commands::logs::{self, LogFollower, LogTarget};
use crate::connection::client::Client;
use crate::deploy;
use crate::failure::{Failure, Result};

pub async fn run(client: &Client, project: &ProjectArgs, args: ComposeLogsArgs) -> Result<()> {
    let ComposeLogsArgs { services, index, lines, .. } = args;
    if index.is_some() && services.len() != 1 {
        return Err(Failure::usage("--index requires exactly one service"));
    }
    let searches = lines.grep.is_some() || lines.source.is_some();
    if !project.mode.prints_containers || searches {
        let stack = deploy::resolve_name(client, project.project_name.clone(), project).await?;
        let targets = match index {
            Some(slot) => vec![LogTarget::resolve(client, &format!("{stack}_{}.{slot}", services[0])).await?],
            None => LogTarget::project(client, stack, &services).await?,
        };
        return logs::show_merged(client, targets, &lines).await;
    }
    let mut deployed = DeployedServices::find(client, project, &services).await?;
    let shown = containers(&deployed, &services, index);
    if let Some(slot) = index.filter(|_| shown.is_empty()) {
        return Err(Failure::failed(format!("service {} has no container number {slot}", services[0])));
    }
    let mut prefixes = logs::container_prefixes(&deployed.state, &shown);
    let is_live = |id: &String| {
        lines.follow && shown.iter().any(|it| it.is_up() && it.task.is_some_and(|it| it.id == *id))
    };
    let (live, ended): (Vec<_>, Vec<_>) = prefixes.keys().cloned().partition(is_live);
    let stored = LogDisplayArgs { follow: false, prefixes: prefixes.clone(), ..lines.clone() };
    logs::show_merged(client, ended.iter().cloned().map(LogTarget::live_task).collect(), &stored).await?;
    let (mut follower, mut new, mut known) = (LogFollower::merged(client), live, prefixes.clone());
    if !lines.follow {
        return Ok(());
    }
    let (mut lines, mut watch) = (lines, Watch::stack(client, &deployed.state.stack).await?);
    loop {
        lines.prefixes = prefixes;
        new.iter().for_each(|task| follower.follow(task, &lines, async {}));
        let shown = containers(&deployed, &services, index);
        let is_starting = |it: &Container<'_>| deployed.state.tasks_of(it.service).any(|task| task.is_live());
        if !shown.iter().any(|it| it.is_up() || is_starting(it)) || has_passed(lines.until.as_deref())? {
            break;
        }
        follower.print_during(watch.refresh()).await?;
        deployed.state = ProjectState::from_watch(&deployed.state.stack, &watch);
        prefixes = logs::container_prefixes(&deployed.state, &containers(&deployed, &services, index));
        new = prefixes.keys().filter(|task| !known.contains_key(*task)).cloned().collect();
        known.extend(prefixes.clone());
        "all".clone_into(&mut lines.tail);
    }
    follower.drain().await;
    Ok(())
}

fn has_passed(time: Option<&str>) -> Result<bool> {
    let now = jiff::Timestamp::now().as_microsecond().unsigned_abs();
    time.map_or(Ok(false), |text| Ok(crate::commands::time_flag::parse_micros("--until", text)? <= now))
}

/// A service with `attach: false` is shown only if it is named.
fn containers<'a>(
    deployed: &'a DeployedServices,
    named: &[String],
    index: Option<u32>,
) -> Vec<Container<'a>> {
    let is_hidden =
        |name: &str| named.is_empty() && deployed.files.as_ref().is_some_and(|it| is_detached(it, name));
    let mut all = deployed.containers();
    all.retain(|it| {
        !is_one_off(it.service) && index.is_none_or(|slot| slot == it.slot) && !is_hidden(it.service_name())
    });
    all
}

/// Whether the service has `attach: false`.
pub fn is_detached(files: &swarm_compose::Project, service: &str) -> bool {
    let node = files.application.get("services").and_then(|services| services.get(service));
    node.is_some_and(|node| node.get("attach").is_some() && !node.is_true("attach"))
}
