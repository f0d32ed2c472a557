//! Warns about the task data that a node change affects, and implements `service relocate`, which leaves data behind.

use std::collections::BTreeSet;

use swarm_model::ServiceSpec;
use swarm_proto::v1;

use super::node_drain::format_names;
use super::volume::restore_lost::is_lost;
use super::volume::warm_copies;
use crate::cli::{RelocateArgs, WaitArgs};
use crate::connection::client::Client;
use crate::display::prompt::confirm;
use crate::failure::{Failure, Result};
use crate::progress::{self, Goal};

const MAX_LISTED_TASKS: usize = 10;

/// A change to a node that affects the tasks with data on that node.
pub enum NodeEvent<'a> {
    Removed,
    /// The node loses a label that placement constraints may require.
    LabelRemoved(&'a str),
}

/// Lists the node's volumes, also unused ones, and the host paths that services wrote to there.
pub async fn data_on_node(client: &Client, node: &v1::Node) -> Result<Vec<String>> {
    // A drain removes the records of a global service's tasks.
    let runs_on_node = |spec: &v1::ServiceSpec| {
        ServiceSpec::try_from(spec.clone()).is_ok_and(|spec| {
            spec.mode.is_global() && spec.task.placement.constraints.iter().all(|it| node.satisfies(it))
        })
    };
    let node = node.id.as_str();
    let has_copy = |volume: &&v1::Volume| {
        ["", node].contains(&&*volume.owner_id)
            && volume.copies.iter().any(|it| it.node_id == node && !it.being_deleted)
    };
    let volumes = super::volume::backup::all_volumes(client).await?;
    let mut data = Vec::from_iter(volumes.iter().filter(has_copy).map(|it| format!("volume {}", it.name)));
    for service in client.list_services().await? {
        let paths = Vec::from_iter(service.spec.iter().flat_map(super::overview::backups::writable_binds));
        if !paths.is_empty()
            && (service.spec.iter().any(runs_on_node)
                || client.tasks_of(&service.id).await?.iter().any(|it| it.node_id == node))
        {
            data.extend(paths.iter().map(|path| format!("{path} of service {}", service.name())));
        }
    }
    Ok(data)
}

/// Prints the tasks that have data on the node, and how the change affects them.
pub async fn warn_about_data(client: &Client, node: &v1::Node, event: &NodeEvent<'_>) -> Result<()> {
    let services = client.list_services().await?;
    let affected = services.iter().filter(|service| match event {
        NodeEvent::Removed => true,
        NodeEvent::LabelRemoved(key) => has_label_constraint(service, key),
    });
    let task_names: Vec<String> = affected.flat_map(|service| tasks_with_data(service, &node.id)).collect();
    if task_names.is_empty() {
        return Ok(());
    }
    let hostname = node.engine.as_ref().map_or("", |engine| &engine.hostname);
    let what = match event {
        NodeEvent::Removed => "These tasks will not start on another node until you relocate them",
        NodeEvent::LabelRemoved(_) => {
            "These tasks keep running, but their constraints use the removed label, so they will \
             not restart after they exit"
        }
    };
    eprintln!(
        "Tasks with data on {hostname}: {}. {what}.\nTo start a task on another node without its \
         data: swarmctl service relocate SERVICE",
        format_names(&task_names)
    );
    Ok(())
}

/// Prints a note for each task that stays on the node with its data although the new constraints exclude it.
pub async fn print_placement_notes(client: &Client, service: &v1::Service) -> Result<()> {
    let placement = service.spec.as_ref().and_then(|spec| spec.task.as_ref()?.placement.as_ref());
    if service.data.is_empty()
        || placement.is_none_or(|it| it.constraints.is_empty() && it.max_replicas_per_node == 0)
    {
        return Ok(());
    }
    let tasks = client.tasks_of(&service.id).await?;
    let runs = |it: &&v1::TaskStatus| it.state() == v1::TaskState::Running && !it.message.is_empty();
    let with_message = tasks.iter().filter_map(|task| Some((task, task.status.as_ref().filter(runs)?)));
    for (task, status) in with_message.take(MAX_LISTED_TASKS) {
        eprintln!("note: {}.{}: {}", task.service_name, task.slot, status.message);
    }
    Ok(())
}

fn has_label_constraint(service: &v1::Service, key: &str) -> bool {
    let placement = service.spec.as_ref().and_then(|spec| spec.task.as_ref()?.placement.as_ref());
    let uses_label = |constraint: &String| {
        constraint.split(['=', '!']).next().is_some_and(|label| label.trim() == format!("node.labels.{key}"))
    };
    placement.is_some_and(|placement| placement.constraints.iter().any(uses_label))
}

fn tasks_with_data<'a>(service: &'a v1::Service, node: &'a str) -> impl Iterator<Item = String> + 'a {
    let name = service.name();
    let here = service.data.iter().filter(move |owner| owner.node_id == node);
    here.map(move |owner| format!("{name}.{}", owner.slot))
}

pub async fn relocate(client: &Client, args: &RelocateArgs, wait: &WaitArgs) -> Result<()> {
    let name = &args.service;
    let service = client.services().get(v1::GetServiceRequest { service: name.clone() }).await?.into_inner();
    let nodes = client.list_nodes().await?;
    let node_of = |owner: &v1::DataOwner| nodes.iter().find(|node| node.id == owner.node_id);
    let selected: Vec<&v1::DataOwner> = match args.slot {
        Some(slot) => service.data.iter().filter(|owner| owner.slot == slot).collect(),
        None => {
            let slots = slots_in_use(client, &service.id).await?;
            let lost = |owner: &&v1::DataOwner| {
                slots.contains(&owner.slot)
                    && !owner.node_id.is_empty()
                    && !node_of(owner).is_some_and(accepts_tasks)
            };
            service.data.iter().filter(lost).collect()
        }
    };
    if selected.is_empty() {
        let what = match args.slot {
            Some(slot) => format!("cannot relocate: replica {name}.{slot} has no data on any node"),
            None if service.data.iter().filter_map(node_of).any(|it| it.state() == v1::NodeState::Away) => {
                format!(
                    "nothing to relocate: the node with the data of {name} is expected back; to relocate anyway, pass --slot"
                )
            }
            None => format!("nothing to relocate: no task of {name} has its data on an unavailable node"),
        };
        return Err(Failure::failed(what).hint(format!("swarmctl service ps {name}")));
    }
    let volumes = client.list_volumes().await?;
    for owner in &selected {
        let engine = node_of(owner).and_then(|node| node.engine.as_ref());
        let hostname = engine.map_or("a removed node", |engine| &engine.hostname);
        let task = format!("{name}.{}", owner.slot);
        match volumes.iter().find(|volume| volume.services.contains(name) && !volume.warm.is_empty()) {
            Some(volume) => println!(
                "{task} will fail over to the newest warm copy (standby replica) of volume {}, on \
                 {}. Data written after that copy remains only on {hostname}.",
                volume.name,
                warm_copies::summary(volume)
            ),
            None => {
                println!("{task} will start on another node WITHOUT its data, which stays on {hostname}.")
            }
        }
    }
    for volume in volumes.iter().filter(|it| it.services.contains(name) && it.warm.is_empty()) {
        let is_abandoned = |node: &str| selected.iter().any(|owner| owner.node_id == node);
        let older =
            volume.copies.iter().filter(|it| !it.node_hostname.is_empty() && !is_abandoned(&it.node_id));
        for v1::VolumeCopy { node_hostname: host, .. } in older {
            println!(
                "{host} has an OUTDATED copy of volume {}, which {name} will use if it starts on \
                 that node. To prevent this, first run: swarmctl node update --availability pause \
                 {host}",
                volume.name
            );
        }
    }
    warn_about_backups(name, &volumes);
    confirm(args.yes).await?;
    let slots = selected.iter().map(|owner| owner.slot).collect();
    let request = v1::RelocateServiceRequest { service_id: service.id.clone(), slots };
    let response = client.services().relocate(request).await?.into_inner();
    let service = response.service.ok_or_else(Failure::missing_service)?;
    if wait.detach { Ok(()) } else { progress::wait(client, &service, Goal::Running, wait).await }
}

fn warn_about_backups(name: &str, volumes: &[v1::Volume]) {
    let is_backed_up = |it: &&v1::Volume| {
        it.services.iter().any(|service| service == name) && it.warm.is_empty() && it.backups.is_some()
    };
    for backed_up in volumes.iter().filter(is_backed_up) {
        let volume = &backed_up.name;
        if is_lost(backed_up) {
            println!(
                "Relocating pauses the scheduled backups of volume {volume}. To start with the \
                 newest backup instead: swarmctl volume restore {volume}"
            );
            continue;
        }
        println!(
            "Relocating pauses the scheduled backups of volume {volume}. To restore the newest backup afterwards: \
             swarmctl service scale {name}=0; swarmctl volume restore {volume}; then scale the service up again."
        );
    }
}

fn accepts_tasks(node: &v1::Node) -> bool {
    let availability = node.spec.as_ref().map(v1::NodeSpec::availability).unwrap_or_default();
    let active = matches!(availability, v1::NodeAvailability::Unspecified | v1::NodeAvailability::Active);
    active && node.state() != v1::NodeState::Down
}

/// Returns the replica slots that should run. Scaled-down slots are left out, so that they keep their data.
async fn slots_in_use(client: &Client, service: &str) -> Result<BTreeSet<u32>> {
    let tasks = client.tasks_of(service).await?;
    let selected = |task: &&v1::Task| task.desired() <= v1::DesiredState::Running;
    Ok(tasks.iter().filter(selected).map(|task| task.slot).collect())
}
