//! `compose events`: Docker's container events, derived from the tasks. The past reaches as far as their history.

use std::collections::BTreeSet;

use serde_json::json;
use swarm_client::container::{is_one_off, is_up};
use swarm_client::watch::WatchOptions;
use swarm_client::{Container, ProjectState, Watch};
use swarm_proto::v1;

use super::deployed::DeployedServices;
use crate::cli::{ComposeEventsArgs, ProjectArgs};
use crate::commands::time_flag::parse_micros;
use crate::connection::client::Client;
use crate::display::output::rfc3339;
use crate::failure::Result;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ContainerEvent {
    at_micros: u64,
    key: EventKey,
    service: String,
    name: String,
    image: String,
    exit_code: Option<i32>,
}

/// The task's ID, the number of its container's restarts, and the action.
type EventKey = (String, u32, &'static str);

pub async fn run(client: &Client, project: &ProjectArgs, args: &ComposeEventsArgs) -> Result<()> {
    let time = |flag, text: &Option<String>| text.as_deref().map(|text| parse_micros(flag, text)).transpose();
    let (mut since, until) =
        (time("--since", &args.since)?.unwrap_or(u64::MAX), time("--until", &args.until)?);
    let mut deployed = DeployedServices::find_in_cluster(client, project, &args.services).await?;
    let mut seen: BTreeSet<EventKey> = BTreeSet::new();
    let stack = deployed.state.stack.clone();
    let mut watch =
        Watch::open(client, WatchOptions { stack, keeps_known_status: true, ..Default::default() }).await?;
    loop {
        let containers = deployed.containers();
        let regular = containers.iter().filter(|it| !is_one_off(it.service));
        let events: BTreeSet<_> = regular.flat_map(|it| events_of(&deployed.state, it)).collect();
        let is_due =
            |it: &&ContainerEvent| it.at_micros >= since && until.is_none_or(|until| it.at_micros <= until);
        events.iter().filter(is_due).filter(|it| !seen.contains(&it.key)).for_each(|it| print(it, args.json));
        (seen, since) = (events.into_iter().map(|event| event.key).collect(), 0);
        if until.is_some_and(|until| until <= jiff::Timestamp::now().as_microsecond().unsigned_abs()) {
            return Ok(());
        }
        watch.refresh().await?;
        deployed.state = ProjectState::from_watch(&deployed.state.stack, &watch);
    }
}

fn events_of(state: &ProjectState, container: &Container<'_>) -> Vec<ContainerEvent> {
    let mut events = Vec::new();
    for task in state.tasks_of(container.service).filter(|task| task.slot == container.slot) {
        let Some(status) = &task.status else { continue };
        let (run, has_exited) = (
            task.container_restarts().count,
            task.has_ended() && status.exit_code.is_some() && !task.container_restarts().is_waiting,
        );
        let health = match status.health() {
            v1::HealthState::Healthy => Some("health_status: healthy"),
            v1::HealthState::Unhealthy => Some("health_status: unhealthy"),
            v1::HealthState::Unspecified | v1::HealthState::Starting => None,
        };
        let has_started = has_exited || is_up(task) && !task.container_restarts().is_waiting;
        let started_at = status.at.saturating_sub(status.ran_micros.unwrap_or(0));
        let actions = [
            (Some("create"), 0, task.meta.unwrap_or_default().created_at, None),
            (
                (run > 0).then_some("die"),
                run.saturating_sub(1),
                started_at.saturating_sub(1),
                task.container_restarts().last_exit_code,
            ),
            (has_started.then_some("start"), run, started_at, None),
            (health.filter(|_| is_up(task)), run, status.at.max(started_at + 1), None),
            (status.is_paused.then_some("pause"), run, status.at, None),
            (has_exited.then_some("die"), run, status.at, status.exit_code),
        ];
        events.extend(actions.into_iter().filter_map(|(action, run, at_micros, exit_code)| {
            Some(ContainerEvent {
                at_micros,
                key: (task.id.clone(), run, action?),
                service: container.service_name().to_owned(),
                name: container.name(),
                image: task.image.split('@').next().unwrap_or_default().to_owned(),
                exit_code,
            })
        }));
    }
    events
}

fn print(event: &ContainerEvent, as_json: bool) {
    let ContainerEvent { at_micros, key: (id, _, action), service, name, image, exit_code } = event;
    let code = exit_code.map(|code| ("exitCode", code.to_string()));
    let attributes = code.into_iter().chain([("image", image.clone()), ("name", name.clone())]);
    let time = rfc3339(*at_micros);
    if as_json {
        let attributes: serde_json::Map<_, _> =
            attributes.map(|(key, value)| (key.to_owned(), value.into())).collect();
        let event = json!({"action": action, "attributes": attributes, "id": id, "service": service, "time": time, "type": "container"});
        return println!("{event}");
    }
    let attributes: Vec<_> = attributes.map(|(key, value)| format!("{key}={value}")).collect();
    println!(
        "{} container {action} {id} ({})",
        time.replace('T', " ").trim_end_matches('Z'),
        attributes.join(", ")
    );
}
