//! `node drain`, and the tasks that a drain or a reboot stops because their data is on the node.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;

use swarm_proto::v1;

use super::doctor::hostname;
use super::node;
use super::volume::drain;
use crate::cli::flags::Mode;
use crate::cli::{Availability, DrainArgs, NodeChange};
use crate::connection::client::Client;
use crate::display::prompt::confirm;
use crate::failure::Result;

const MAX_LISTED_NAMES: usize = 10;
/// While `cluster maintain` has drained a node, this label holds the availability to restore.
pub const RESTORE_LABEL: &str = "swarmctl.maintain.restore";

pub async fn run(client: &Client, args: DrainArgs) -> Result<()> {
    let DrainArgs { node: name, move_data, detach, dry_run, yes } = args;
    let found = node::get(client, &name).await?;
    super::capacity::node_loss_warnings(client, &found.id)
        .await
        .iter()
        .for_each(|warning| eprintln!("{warning}"));
    if !move_data {
        let stops_tasks = print_warning(client, &found).await?;
        if stops_tasks && !dry_run && std::io::stdin().is_terminal() {
            confirm(yes).await?;
        } else if !stops_tasks && dry_run {
            eprintln!("No task with data on {} stops.", hostname(&found));
        }
    } else if dry_run {
        drain::print_plan(client, &name).await?;
    }
    if dry_run {
        return Ok(());
    }
    let availability = Some(Availability::Drain);
    node::update(
        client,
        &name,
        found,
        NodeChange { availability, move_data, detach, ..NodeChange::default() },
    )
    .await
}

/// Prints the tasks with data that a drain stops, and returns whether there are any.
pub async fn print_warning(client: &Client, node: &v1::Node) -> Result<bool> {
    let services = client.list_services().await?;
    let names = tasks_with_data(&services, &client.list_tasks().await?, &node.id);
    if !names.is_empty() {
        eprintln!(
            "Tasks with data on {}: {}. These tasks stop until the node is active again. To move their volumes to \
             other nodes, drain with --move-data.\nTo start a task on another node without its data: swarmctl \
             service relocate SERVICE",
            hostname(node),
            format_names(&names)
        );
    }
    Ok(!names.is_empty())
}

/// Returns the names of the live tasks that can run only on the node, because it has their data. The
/// replicas of asleep services count as live, because a request may wake them at any time.
pub fn tasks_with_data(services: &[v1::Service], tasks: &[v1::Task], node_id: &str) -> Vec<String> {
    let mut names = BTreeSet::new();
    for service in services.iter().filter(|it| it.is_asleep()) {
        let Some(spec) = &service.spec else { continue };
        let owners = service.data.iter().filter(|owner| owner.node_id == node_id);
        names.extend(owners.map(|owner| format!("{}.{}", spec.name, owner.slot)));
    }
    let services: BTreeMap<&str, &v1::Service> = services.iter().map(|it| (it.id.as_str(), it)).collect();
    let name = |task: &v1::Task| {
        let service = services.get(task.service_id.as_str())?;
        let spec = service.spec.as_ref()?;
        let is_owner = service.data.iter().any(|owner| owner.slot == task.slot && owner.node_id == node_id);
        match Mode::from_spec(spec) {
            Mode::Global | Mode::GlobalJob => {
                (task.node_id == node_id && (is_owner || writes_to_volume(spec))).then(|| spec.name.clone())
            }
            Mode::Replicated | Mode::ReplicatedJob => {
                is_owner.then(|| format!("{}.{}", spec.name, task.slot))
            }
        }
    };
    names.extend(tasks.iter().filter(|task| task.is_live()).filter_map(name));
    names.into_iter().collect()
}

fn writes_to_volume(spec: &v1::ServiceSpec) -> bool {
    spec.volume_mounts().any(|(mount, _)| !mount.read_only)
}

pub fn format_names(names: &[String]) -> String {
    let shown = names[..names.len().min(MAX_LISTED_NAMES)].join(", ");
    match names.len().saturating_sub(MAX_LISTED_NAMES) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
