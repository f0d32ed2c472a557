//! `node ls|inspect|ps|update|promote|demote|rm`.

use std::time::Duration;

use serde_json::Value;
use swarm_docker::inspect;
use swarm_proto::v1;

use super::cluster::{role_name, wire_availability, wire_role};
use super::doctor::hostname;
use super::relocate::{NodeEvent, warn_about_data};
use super::task;
use super::volume::drain;
use super::{node_drain, print_objects};
use crate::cli::{Availability, ListArgs, NodeChange, NodeCommand, Role};
use crate::connection::client::Client;
use crate::display::output::{
    ANY_VALUE, Format, Row, filter, format_cpus, format_memory, join_labels, print, rfc3339, short_id,
    time_ago,
};
use crate::failure::{Failure, Result};

/// The timeout of a promotion or demotion: the node gets a new certificate, and joins or leaves Raft.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn run(client: &Client, command: NodeCommand) -> Result<()> {
    match command {
        NodeCommand::Add(args) => super::provision::add(client, args).await,
        NodeCommand::Ls(args) => list(client, &args).await,
        NodeCommand::Inspect { nodes, pretty, format } => {
            let mut found = Vec::new();
            for name in &nodes {
                found.push(get(client, name).await?);
            }
            if pretty {
                found.iter().for_each(print_pretty);
                return Ok(());
            }
            print_objects(found.iter().map(to_json).collect(), format.as_ref())
        }
        NodeCommand::Ps { nodes, list, no_resolve } => {
            let mut tasks = Vec::new();
            for name in &nodes {
                let node_id = get(client, name).await?.id;
                let request = v1::ListTasksRequest { node_id, ..Default::default() };
                tasks.extend(client.tasks().list(request).await?.into_inner().tasks);
            }
            task::print_named_tasks(client, tasks, &list, task::Naming::new(no_resolve)).await
        }
        NodeCommand::Promote { nodes } => set_role(client, nodes, Role::Manager).await,
        NodeCommand::Demote { nodes } => set_role(client, nodes, Role::Worker).await,
        NodeCommand::Drain(args) => node_drain::run(client, args).await,
        NodeCommand::Update { node, change } => {
            let found = get(client, &node).await?;
            if change.availability == Some(Availability::Drain) {
                super::capacity::node_loss_warnings(client, &found.id)
                    .await
                    .iter()
                    .for_each(|it| eprintln!("{it}"));
            }
            if change.availability == Some(Availability::Drain) && !change.move_data {
                node_drain::print_warning(client, &found).await?;
            }
            update(client, &node, found, change).await
        }
        NodeCommand::Rm { nodes, force } => {
            for name in nodes {
                let found = get(client, &name).await?;
                let data = super::relocate::data_on_node(client, &found).await?;
                client.nodes().remove(v1::RemoveNodeRequest { node_id: found.id.clone(), force }).await?;
                if !data.is_empty() {
                    eprintln!("warning: this data stays only on the disk of {name}: {}", data.join(", "));
                }
                warn_about_data(client, &found, &NodeEvent::Removed).await?;
                println!("{name}");
            }
            Ok(())
        }
    }
}

pub(super) async fn update(client: &Client, name: &str, found: v1::Node, change: NodeChange) -> Result<()> {
    let NodeChange { availability, move_data, detach, role, label_add, label_rm } = change;
    let mut spec = found.spec.clone().unwrap_or_default();
    // The operator's choice replaces the availability that an interrupted `cluster maintain` would restore.
    if availability.is_some() {
        spec.labels.remove(node_drain::RESTORE_LABEL);
    }
    match availability {
        Some(Availability::Drain) if move_data => {
            drain::print_plan(client, name).await?;
            spec.set_availability(v1::NodeAvailability::DrainWithData);
        }
        Some(_) if move_data => {
            return Err(Failure::usage("--move-data requires --availability drain"));
        }
        Some(availability) => spec.availability = wire_availability(availability),
        None => {}
    }
    if let Some(role) = role {
        spec.role = wire_role(role);
    }
    for key in &label_rm {
        if spec.labels.remove(key).is_none() {
            return Err(Failure::failed(format!("node {name} has no label {key:?}")));
        }
        warn_about_data(client, &found, &NodeEvent::LabelRemoved(key)).await?;
    }
    spec.labels.extend(label_add);
    let is_active = |it: &v1::NodeSpec| it.availability() == v1::NodeAvailability::Active;
    if is_active(&spec) && !found.spec.as_ref().is_some_and(is_active) {
        // After an error, `status` still has its notice.
        let _ = crate::deploy::project_paths::fallback::unpin_corrected(client, &found).await;
    }
    let version = found.meta.map_or(0, |meta| meta.version);
    let request = v1::UpdateNodeRequest { node_id: found.id.clone(), version, spec: Some(spec) };
    client.nodes().update(request).await?;
    if move_data && !detach {
        drain::wait_for_moves(client, &found).await?;
    }
    println!("{name}");
    Ok(())
}

/// Promotes or demotes the nodes, and waits until each has its new role.
async fn set_role(client: &Client, nodes: Vec<String>, role: Role) -> Result<()> {
    for name in nodes {
        let found = get(client, &name).await?;
        let mut spec = found.spec.unwrap_or_default();
        if spec.role == wire_role(role) && has_role(found.manager_status, role) {
            println!("Node {name} is already a {}.", role_name(role));
            continue;
        }
        spec.role = wire_role(role);
        let version = found.meta.map_or(0, |meta| meta.version);
        let update = v1::UpdateNodeRequest { node_id: found.id.clone(), version, spec: Some(spec) };
        client.nodes().update(update).await?;
        wait_for_role(client, &found.id, &name, role).await?;
        println!("Node {name} is now a {}.", role_name(role));
    }
    if matches!(role, Role::Worker) {
        warn_if_two_managers(client).await?;
    }
    Ok(())
}

/// Warns if two managers remain. That is worse than one manager, because the quorum needs both.
async fn warn_if_two_managers(client: &Client) -> Result<()> {
    let nodes = client.list_nodes().await?;
    let managers = nodes
        .iter()
        .filter(|node| node.spec.as_ref().is_some_and(|spec| spec.role() == v1::NodeRole::Manager));
    if managers.count() == 2 {
        eprintln!(
            "Two managers are left: the cluster loses quorum if either fails. Add a third to \
             tolerate one failure: swarmctl node promote NODE"
        );
    }
    Ok(())
}

async fn wait_for_role(client: &Client, id: &str, name: &str, role: Role) -> Result<()> {
    let deadline = tokio::time::Instant::now() + ROLE_CHANGE_TIMEOUT;
    loop {
        // The request may fail during a leader change.
        if let Ok(node) = client.nodes().get(v1::GetNodeRequest { node: id.to_owned() }).await
            && has_role(node.get_ref().manager_status, role)
        {
            return Ok(());
        }
        if tokio::time::Instant::now() >= deadline {
            return Err(Failure::failed(format!(
                "timed out waiting for node {name} to become a {}; the change is still pending, and \
                 the node may be down",
                role_name(role)
            ))
            .hint("swarmctl node ls"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn has_role(status: i32, role: Role) -> bool {
    let status = v1::ManagerStatus::try_from(status).unwrap_or_default();
    match role {
        Role::Worker => status == v1::ManagerStatus::Unspecified,
        Role::Manager => matches!(status, v1::ManagerStatus::Leader | v1::ManagerStatus::Reachable),
    }
}

pub(super) async fn get(client: &Client, name: &str) -> Result<v1::Node> {
    let node = if name == "self" {
        client.local("node … self")?.status(v1::LocalStatusRequest {}).await?.into_inner().node_id
    } else {
        name.to_owned()
    };
    if node.is_empty() {
        return Err(Failure::failed("this node is not part of a cluster").hint("swarmctl cluster init"));
    }
    Ok(client.nodes().get(v1::GetNodeRequest { node }).await?.into_inner())
}

async fn list(client: &Client, args: &ListArgs) -> Result<()> {
    let local_id = if client.is_remote() {
        String::new()
    } else {
        client.local("node ls")?.status(v1::LocalStatusRequest {}).await?.into_inner().node_id
    };
    let mut nodes = client.list_nodes().await?;
    nodes.sort_by(|a, b| hostname(a).cmp(hostname(b)));
    let rows = nodes.iter().map(|node| node_row(node, &local_id, args)).collect();
    let keys = [
        ("id", "FullID", ANY_VALUE),
        ("name", "Hostname", ANY_VALUE),
        ("role", "Role", &["worker", "manager"]),
        ("label", "Labels", ANY_VALUE),
        ("availability", "Availability", &["active", "pause", "drain"]),
    ];
    let rows = filter(rows, &args.filter, &keys)?;
    if args.quiet {
        rows.iter().filter_map(|row| row.field_text("FullID")).for_each(|id| println!("{id}"));
        return Ok(());
    }
    print(
        &rows,
        &args.format.format,
        &[
            "ID",
            "HOSTNAME",
            "STATUS",
            "AVAILABILITY",
            "MANAGER STATUS",
            "MEMORY",
            "DISK",
            "TASKS",
            "ADDRESS",
            "VERSION",
        ],
    )?;
    // State messages are whole sentences, so they are printed below the table.
    if args.format.format == Format::Table {
        let with_message = nodes.iter().filter(|node| !node.state_message.is_empty());
        with_message.for_each(|node| eprintln!("{}: {}", hostname(node), state_reason(node)));
    }
    Ok(())
}

fn node_row(node: &v1::Node, local_id: &str, args: &ListArgs) -> Row {
    let engine = node.engine.clone().unwrap_or_default();
    let spec = node.spec.clone().unwrap_or_default();
    let id = short_id(&node.id, args.no_trunc);
    let id = if node.id == local_id && args.format.format == Format::Table { format!("{id} *") } else { id };
    let row = Row::default()
        .column("ID", "ID", id)
        .column("HOSTNAME", "Hostname", engine.hostname)
        .column("STATUS", "Condition", status_column(node))
        .column("AVAILABILITY", "Availability", availability_name(spec.availability()))
        .column("MANAGER STATUS", "ManagerStatus", manager_status(node));
    // These columns contain spaces. Scripts count the ones before them from the start, and the others from the end.
    super::node_usage::add_totals(row, node, node.usage.as_ref().and_then(v1::NodeUsage::fullest_disk))
        .column("TASKS", "Tasks", node.tasks)
        .column("ADDRESS", "Address", engine.data_address)
        .column("VERSION", "EngineVersion", engine.version)
        .field("FullID", node.id.clone())
        .field("Status", node_state_name(node))
        .field("Message", node.state_message.clone())
        .field("Since", rfc3339(node.state_since))
        .field("Self", node.id == local_id)
        .field("Role", node_role_name(spec.role()))
        .labels(&spec.labels)
}

/// Returns the text of the STATUS column. `node inspect` shows the reason.
fn status_column(node: &v1::Node) -> &'static str {
    match node.state() {
        v1::NodeState::Ready if !node.state_message.is_empty() => "Ready, no new tasks",
        _ => node_state_name(node),
    }
}

fn node_state_name(node: &v1::Node) -> &'static str {
    match node.state() {
        v1::NodeState::Unknown => "Unknown",
        v1::NodeState::Ready => "Ready",
        v1::NodeState::Away => "Away",
        v1::NodeState::Down => "Down",
    }
}

/// Returns the reason for the node's state. For a node that is away, adds since when.
pub fn state_reason(node: &v1::Node) -> String {
    match node.state() {
        v1::NodeState::Away => format!("{} ({})", node.state_message, time_ago(node.state_since)),
        v1::NodeState::Unknown | v1::NodeState::Ready | v1::NodeState::Down => node.state_message.clone(),
    }
}

fn availability_name(availability: v1::NodeAvailability) -> &'static str {
    match availability {
        v1::NodeAvailability::Unspecified | v1::NodeAvailability::Active => "Active",
        v1::NodeAvailability::Pause => "Pause",
        v1::NodeAvailability::Drain | v1::NodeAvailability::DrainWithData => "Drain",
    }
}

fn node_role_name(role: v1::NodeRole) -> &'static str {
    match role {
        v1::NodeRole::Unspecified | v1::NodeRole::Worker => "worker",
        v1::NodeRole::Manager => "manager",
    }
}

fn manager_status(node: &v1::Node) -> &'static str {
    match node.manager_status() {
        v1::ManagerStatus::Unspecified => "",
        v1::ManagerStatus::Joining => "Joining",
        v1::ManagerStatus::Reachable => "Reachable",
        v1::ManagerStatus::Unreachable => "Unreachable",
        v1::ManagerStatus::Leader => "Leader",
        v1::ManagerStatus::Leaving => "Leaving",
    }
}

pub(super) fn to_json(node: &v1::Node) -> Value {
    inspect::node(node).set("Status.Conditions", super::node_conditions::to_json(node)).into()
}

fn print_pretty(node: &v1::Node) {
    let engine = node.engine.clone().unwrap_or_default();
    let spec = node.spec.clone().unwrap_or_default();
    let (total, reserved) = (engine.resources.unwrap_or_default(), node.reserved.unwrap_or_default());
    let platform = engine.platform.unwrap_or_default();
    println!("ID:              {}", node.id);
    println!("Hostname:        {}", engine.hostname);
    println!("Role:            {}", node_role_name(spec.role()));
    println!("Joined:          {}", time_ago(node.meta.map_or(0, |meta| meta.created_at)));
    println!("Status:          {} {}", node_state_name(node), state_reason(node));
    super::node_conditions::print(node);
    println!("Availability:    {}", availability_name(spec.availability()));
    println!("Address:         {}", engine.data_address);
    println!("Labels:          {}", join_labels(&spec.labels));
    println!("Engine labels:   {}", join_labels(&engine.labels));
    println!("Platform:        {}/{}", platform.os, platform.arch);
    let cpus = format_cpus(total.cpu_nanos);
    println!("CPUs:            {cpus} ({} reserved)", format_cpus(reserved.cpu_nanos));
    println!(
        "Memory:          {} ({} reserved)",
        format_memory(total.memory_bytes),
        format_memory(reserved.memory_bytes)
    );
    super::node_usage::print_pretty(node);
    for v1::GenericResource { kind, amount, names } in &engine.generic_resources {
        let reserved = node.reserved_generic_resources.get(kind).copied().unwrap_or_default();
        let names = if names.is_empty() { String::new() } else { format!(": {}", names.join(" ")) };
        println!("{:<17}{amount} ({reserved} reserved){names}", format!("{kind}:"));
    }
    if !engine.devices.is_empty() {
        println!("Devices:         {}", engine.devices.join(" "));
    }
    println!("Tasks:           {}", node.tasks);
    println!("swarmd:          {}\n", engine.version);
}
