//! `task ls|inspect|kill`, and the task table that `service ps` and `node ps` print.

mod health;

use serde_json::Value;
use swarm_docker::inspect;
use swarm_docker::to_docker::{desired_state, familiar_name};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use super::{print_list, print_objects};
use crate::cli::{ListArgs, PsArgs, TaskCommand};
use crate::connection::client::Client;
use crate::connection::task_stream::send_request;
use crate::display::output::{ANY_VALUE, Row, filter, rfc3339, short_id, time_ago};
use crate::failure::Result;
use crate::progress::{TASK_STATES, task_state};

pub async fn run(client: &Client, command: TaskCommand) -> Result<()> {
    match command {
        TaskCommand::Ls(args) => print_tasks(client, client.list_tasks().await?, &args).await,
        TaskCommand::Inspect { tasks, format } => {
            let mut objects = Vec::new();
            for task in tasks {
                objects.push(inspect(client, task).await?);
            }
            print_objects(objects, format.as_ref())
        }
        TaskCommand::Kill { tasks } => {
            for task in tasks {
                send_request(client, task.clone(), What::Kill(v1::KillTask {})).await?;
                println!("{task}");
            }
            Ok(())
        }
    }
}

pub async fn inspect(client: &Client, task: String) -> Result<Value> {
    let task = client.tasks().get(v1::GetTaskRequest { task }).await?.into_inner();
    let mut object = inspect::task(&task, super::cluster::fetch_privilege_profile(client).await?);
    object["Status"]["Health"] = health::fetch(client, &task).await;
    Ok(object)
}

/// Prints the running `tasks`. As in Docker, a filter on the state implies `--all`.
pub async fn ps(client: &Client, mut tasks: Vec<v1::Task>, args: &PsArgs) -> Result<()> {
    let all = args.all || args.list.filter.iter().any(|(key, _)| key == "state" || key == "desired-state");
    let asleep = asleep_services(client, &tasks).await;
    tasks.retain(|task| all || task.has_container());
    print_tasks(client, tasks, &args.list).await?;
    if !asleep.is_empty() && !args.list.quiet {
        eprintln!("asleep until the next request: {}", asleep.join(", "));
    }
    Ok(())
}

/// Returns the names of the tasks' services that are asleep. The note is optional, so a failed query yields none.
async fn asleep_services(client: &Client, tasks: &[v1::Task]) -> Vec<String> {
    let mut idle: std::collections::BTreeSet<&String> = tasks.iter().map(|task| &task.service_id).collect();
    for task in tasks.iter().filter(|task| task.is_live()) {
        idle.remove(&task.service_id);
    }
    if idle.is_empty() {
        return Vec::new();
    }
    let Ok(listed) = client.services().list(v1::ListServicesRequest {}).await else { return Vec::new() };
    let asleep =
        listed.into_inner().services.into_iter().filter(|it| it.is_asleep() && idle.contains(&it.id));
    asleep.filter_map(|service| Some(service.spec?.name)).collect()
}

/// How the task table refers to services and nodes.
#[derive(Clone, Copy)]
pub enum Naming {
    Names,
    Ids,
}

impl Naming {
    pub fn new(no_resolve: bool) -> Self {
        if no_resolve { Self::Ids } else { Self::Names }
    }
}

pub async fn print_tasks(client: &Client, tasks: Vec<v1::Task>, args: &ListArgs) -> Result<()> {
    print_named_tasks(client, tasks, args, Naming::Names).await
}

/// Prints the tasks by slot: the current task first, then the others, which may be newer after a rollback.
pub async fn print_named_tasks(
    client: &Client,
    mut tasks: Vec<v1::Task>,
    args: &ListArgs,
    naming: Naming,
) -> Result<()> {
    let rank = |task: &v1::Task| {
        (matches!(desired_state(task), "ready" | "running"), task.meta.map_or(0, |meta| meta.created_at))
    };
    tasks.sort_by(|a, b| {
        (&a.service_name, a.slot, rank(b), &b.id).cmp(&(&b.service_name, b.slot, rank(a), &a.id))
    });
    let mut previous = None;
    let rows = tasks.iter().map(|task| {
        let slot = Some((task.service_id.clone(), task.slot));
        let is_history = previous == slot;
        previous = slot;
        task_row(task, is_history, args.no_trunc, naming)
    });
    let rows = rows.collect();
    let keys = [
        ("id", "FullID", ANY_VALUE),
        ("name", "FullName", ANY_VALUE),
        ("node", "NodeID", ANY_VALUE),
        ("service", "Service", ANY_VALUE),
        ("desired-state", "DesiredState", &["ready", "running", "shutdown", "remove"]),
        ("state", "State", &TASK_STATES),
    ];
    let mut filters = args.filter.clone();
    for (_, node) in filters.iter_mut().filter(|(key, _)| key == "node") {
        *node = super::node::get(client, node).await?.id;
    }
    let rows = filter(rows, &filters, &keys)?;
    print_list(
        &rows,
        args,
        "FullID",
        &["ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR", "PORTS"],
    )
}

fn task_row(task: &v1::Task, is_history: bool, no_trunc: bool, naming: Naming) -> Row {
    let status = task.status.clone().unwrap_or_default();
    let (name, node) = match naming {
        Naming::Names => (task.name(), &task.node_hostname),
        Naming::Ids => (task.name().replacen(&task.service_name, &task.service_id, 1), &task.node_id),
    };
    let state = if status.is_paused { "Paused".to_owned() } else { capitalize(&task_state(status.state())) };
    let shown = if status.restarts.is_some_and(|it| it.is_waiting) { "Restarting" } else { &state };
    let current = format!("{shown} {}", time_ago(status.at));
    // A pending task has its reason in the message, and a finished task has it in the error.
    let reason = if status.error.is_empty() { status.message } else { status.error };
    Row::default()
        .column("ID", "ID", short_id(&task.id, no_trunc))
        .column("NAME", "Name", if is_history { format!(" \\_ {name}") } else { name })
        .column("IMAGE", "Image", familiar_name(&task.image))
        .column("NODE", "Node", node.clone())
        .column("DESIRED STATE", "DesiredState", capitalize(desired_state(task)))
        .column("CURRENT STATE", "CurrentState", current.trim_end().to_owned())
        .column("ERROR", "Error", reason)
        .column("PORTS", "Ports", host_ports(task))
        .field("FullID", task.id.clone())
        .field("FullName", task.name())
        .field("NodeID", task.node_id.clone())
        .field("Slot", task.slot)
        .field("Service", task.service_name.clone())
        .field("State", state)
        .field("Address", task.address.clone())
        .field("ExitCode", status.exit_code)
        .field("CreatedAt", rfc3339(task.meta.map_or(0, |meta| meta.created_at)))
}

fn host_ports(task: &v1::Task) -> String {
    let host = task.ports.iter().filter(|port| port.mode() == v1::port_spec::Mode::Host);
    crate::progress::published_ports::list(host)
}

fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}
