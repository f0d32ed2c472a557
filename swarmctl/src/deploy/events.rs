//! The events of Compose's `--progress json`, from which tools such as Ansible learn what has changed.

use swarm_client::container::replica_count;
use swarm_client::{Container, ProjectState, Watch};
use swarm_proto::v1;

use super::prepare::PreparedDeployment;
use crate::connection::client::Client;
use crate::failure::Result;
use crate::stdio::{has_json_progress, print_event};

pub type Step = &'static [&'static str];

pub const CREATE: Step = &["Creating", "Created"];
pub const RECREATE: Step = &["Recreate", "Recreated"];
pub const START: Step = &["Starting", "Started"];
pub const RESTART: Step = &["Restarting", "Started"];
pub const STOP: Step = &["Stopping", "Stopped"];
pub const REMOVE: Step = &["Removing", "Removed"];
pub const RUNNING: Step = &["Running"];

/// `id` is e.g. `Container shop-web-1`.
pub fn print(id: &str, steps: &[Step], is_dry_run: bool) {
    for status in steps.concat().iter().filter(|_| has_json_progress()) {
        let mut event = serde_json::json!({"id": id, "status": status});
        if is_dry_run {
            event["dry-run"] = true.into();
        }
        print_event(&event);
    }
}

pub fn container_id(container: &Container<'_>) -> String {
    format!("Container {}", container.name())
}

/// Prints the events that a deployment would cause.
pub async fn print_plan(client: &Client, prepared: &PreparedDeployment) -> Result<()> {
    let Some(stack) = prepared.request.spec.as_ref().filter(|_| has_json_progress()) else { return Ok(()) };
    let state = ProjectState::from_watch(&stack.name, &Watch::stack(client, &stack.name).await?);
    let containers = |name: &str| state.service(name).map(|it| state.containers_of(it)).unwrap_or_default();
    let starts = prepared.request.tasks.as_ref().is_none_or(|it| !it.no_start);
    let (start, running) = if starts { (START, RUNNING) } else { Default::default() };
    for change in &prepared.changes {
        match (change.kind.as_str(), change.act()) {
            ("network", v1::change::Act::Create) => {
                print(&format!("Network {}", change.name), &[CREATE], true)
            }
            ("volume", v1::change::Act::Create) => print(&format!("Volume {}", change.name), &[CREATE], true),
            ("service", v1::change::Act::Remove) => {
                containers(&change.name).iter().for_each(|it| print(&container_id(it), &[STOP, REMOVE], true))
            }
            _ => {}
        }
    }
    for spec in &stack.services {
        let mut wanted = v1::Service {
            spec: Some(spec.clone()),
            ..state.service(&spec.name).cloned().unwrap_or_default()
        };
        wanted
            .spec
            .get_or_insert_default()
            .labels
            .insert(swarm_model::Stack::LABEL.to_owned(), stack.name.clone());
        let (existing, count) = (containers(&spec.name), replica_count(&wanted));
        let is_replaced = prepared.changes.iter().any(|it| {
            it.kind == "service" && it.name == spec.name && it.tasks >= count.max(existing.len() as u32)
        });
        for (container, number) in existing.iter().zip(1..) {
            let steps: &[Step] = match container.is_up() {
                _ if number > count && wanted.completed_tasks.is_none() => &[STOP, REMOVE],
                true if is_replaced => &[RECREATE, start],
                true => &[running],
                false => &[start],
            };
            print(&container_id(container), steps, true);
        }
        for slot in (1..=count).skip(existing.len()) {
            print(&container_id(&Container::of_slot(&wanted, slot, &[])), &[CREATE, start], true);
        }
    }
    Ok(())
}
