//! `stats` and `top`: the resource usage and the processes of tasks.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use futures_util::stream::{SelectAll, StreamExt, select_all};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use tonic::Streaming;

use crate::cli::StatsArgs;
use crate::commands::network;
use crate::connection::client::Client;
use crate::connection::task_stream::{TaskSender, disconnected_error, new_request_stream};
use crate::display::output::{Format, Row, format_memory, format_size, print};
use crate::failure::{Failure, Result};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for task states: a new leader has them only after the nodes have reported.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a slow node can delay the first table.
const FIRST_SAMPLES_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of nodes to query, with one stream each. This is half of a manager's stream limit.
const MAX_QUERIED_NODES: usize = 64;

/// A task and its last two usage samples.
struct TaskSamples {
    task: v1::Task,
    previous: Option<v1::TaskUsage>,
    latest: Option<v1::TaskUsage>,
}

pub async fn stats(client: &Client, args: StatsArgs) -> Result<()> {
    if args.connections {
        return network::connections(client, &args.targets, &args.format).await;
    }
    let mut samples = running_tasks(client, &args.targets).await?;
    let (_outbound, mut stats) = open_streams(client, &mut samples).await?;
    let mut seconds = tokio::time::interval(REFRESH_INTERVAL);
    let started_at = Instant::now();
    let redraw = args.format == Format::Table && std::io::stdout().is_terminal() && !args.no_stream;
    loop {
        tokio::select! {
            said = stats.next() => match said {
                Some(Ok(v1::FromTask { message: Some(TaskReply::Figures(stats)) })) => record_samples(&mut samples, stats.tasks),
                // The stream of one node failed. The other streams continue.
                Some(Err(status)) => eprintln!("{}", Failure::from(status)),
                Some(Ok(_)) => {}
                None => return Ok(()),
            },
            _ = seconds.tick() => {
                if awaits_samples(&samples, started_at.elapsed()) {
                    continue;
                }
                let rows: Vec<Row> = samples.values().filter_map(usage_row).collect();
                if rows.is_empty() {
                    continue;
                }
                if redraw {
                    crate::stdio::clear_screen();
                }
                print(&rows, &args.format, &[])?;
                if args.no_stream {
                    for v1::Task { service_name, slot, node_hostname, .. } in samples.values().filter(|it| it.previous.is_none()).map(|it| &it.task) {
                        eprintln!("warning: node {node_hostname} has sent no usage for {service_name}.{slot}");
                    }
                    return Ok(());
                }
            }
        }
    }
}

/// The CPU percentage needs two samples of each task.
fn awaits_samples(samples: &BTreeMap<String, TaskSamples>, elapsed: Duration) -> bool {
    elapsed < FIRST_SAMPLES_TIMEOUT && samples.values().any(|it| it.previous.is_none())
}

/// Returns the running tasks of `targets` (services or tasks), or all running tasks if `targets` is empty.
async fn running_tasks(client: &Client, targets: &[String]) -> Result<BTreeMap<String, TaskSamples>> {
    use v1::TaskState::{Assigned, New, Running, Starting};
    let state = |task: &v1::Task| task.status.as_ref().map_or(New, |status| status.state());
    let deadline = Instant::now() + NEW_LEADER_TIMEOUT;
    let mut tasks = resolve_tasks(client, targets).await?;
    while tasks.iter().any(|task| state(task) == Assigned) && Instant::now() < deadline {
        tokio::time::sleep(REFRESH_INTERVAL / 5).await;
        tasks = resolve_tasks(client, targets).await?;
    }
    tasks.retain(|task| (Starting..=Running).contains(&state(task)));
    if tasks.is_empty() {
        return Err(Failure::failed("no running tasks found").hint("swarmctl service ls"));
    }
    Ok(tasks
        .into_iter()
        .map(|task| (task.id.clone(), TaskSamples { task, previous: None, latest: None }))
        .collect())
}

async fn resolve_tasks(client: &Client, targets: &[String]) -> Result<Vec<v1::Task>> {
    let mut tasks = Vec::new();
    if targets.is_empty() {
        tasks = client.tasks().list(v1::ListTasksRequest::default()).await?.into_inner().tasks;
    }
    for target in targets {
        let service_id = target.clone();
        let of_service = client.tasks().list(v1::ListTasksRequest { service_id, ..Default::default() }).await;
        match of_service {
            Ok(listed) => tasks.extend(listed.into_inner().tasks),
            Err(status) if status.code() == tonic::Code::NotFound => {
                let task = v1::GetTaskRequest { task: target.clone() };
                tasks.push(client.tasks().get(task).await?.into_inner());
            }
            Err(status) => return Err(status.into()),
        }
    }
    Ok(tasks)
}

type StatsStreams = SelectAll<Streaming<v1::FromTask>>;

/// Opens one stats stream per node. A stream stays open until its sender is dropped.
async fn open_streams(
    client: &Client,
    samples: &mut BTreeMap<String, TaskSamples>,
) -> Result<(Vec<TaskSender>, StatsStreams)> {
    let mut nodes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (id, TaskSamples { task, .. }) in &*samples {
        nodes.entry(task.node_id.clone()).or_default().push(id.clone());
    }
    if nodes.len() > MAX_QUERIED_NODES {
        let what = format!(
            "cannot show stats for tasks on {} nodes: the limit is {MAX_QUERIED_NODES} nodes",
            nodes.len()
        );
        return Err(Failure::usage(what).hint("swarmctl stats SERVICE"));
    }
    let (mut all, mut streams) = (Vec::new(), Vec::new());
    for (node, task_ids) in nodes {
        let task = task_ids[0].clone();
        let what = Some(What::Stats(v1::StatsRequest { task_ids }));
        let (outbound, queue) = new_request_stream(v1::BeginTaskStream { task, what }).await;
        match client.task_streams().stats(queue).await {
            Ok(stats) => {
                streams.push(stats.into_inner());
                all.push(outbound);
            }
            Err(status) if status.code() == tonic::Code::PermissionDenied => return Err(status.into()),
            Err(status) => {
                eprintln!("{}", status.message());
                samples.retain(|_, it| it.task.node_id != node);
            }
        }
    }
    Ok((all, select_all(streams)))
}

/// Records one node's samples. The node's tasks that have no sample have exited, and are removed.
fn record_samples(samples: &mut BTreeMap<String, TaskSamples>, stats: Vec<v1::TaskUsage>) {
    let node = stats
        .first()
        .and_then(|usage| samples.get(&usage.task_id))
        .map(|samples| samples.task.node_id.clone());
    let is_reported = |id: &String| stats.iter().any(|usage| usage.task_id == *id);
    samples.retain(|id, samples| Some(&samples.task.node_id) != node.as_ref() || is_reported(id));
    for usage in stats {
        if let Some(samples) = samples.get_mut(&usage.task_id) {
            samples.previous = samples.latest.replace(usage);
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "two digits are shown")]
fn usage_row(samples: &TaskSamples) -> Option<Row> {
    let (before, now) = (samples.previous.as_ref()?, samples.latest.as_ref()?);
    let nanos = now.at.saturating_sub(before.at).max(1) * 1_000;
    let cpu = now.cpu_nanos.saturating_sub(before.cpu_nanos) as f64 / nanos as f64 * 100.0;
    let share = now.memory_bytes as f64 / now.memory_limit_bytes.max(1) as f64 * 100.0;
    let pair = |one: u64, other: u64| format!("{} / {}", format_size(one), format_size(other));
    let v1::Task { id, service_name, slot, node_hostname, .. } = &samples.task;
    Some(
        Row::default()
            .column("NAME", "Name", format!("{service_name}.{slot}"))
            .column("NODE", "Node", node_hostname.clone())
            .column("CPU %", "CPUPerc", format!("{cpu:.2}%"))
            .column(
                "MEM USAGE / LIMIT",
                "MemUsage",
                format!("{} / {}", format_memory(now.memory_bytes), format_memory(now.memory_limit_bytes)),
            )
            .column("MEM %", "MemPerc", format!("{share:.2}%"))
            .column("NET I/O", "NetIO", pair(now.received_bytes, now.sent_bytes))
            .column("BLOCK I/O", "BlockIO", pair(now.read_bytes, now.written_bytes))
            .column("PIDS", "PIDs", now.pids)
            .field("ID", id.clone()),
    )
}

pub async fn top(client: &Client, task: String, format: &Format) -> Result<()> {
    let what = Some(What::Top(v1::TopRequest {}));
    let (_outbound, queue) = new_request_stream(v1::BeginTaskStream { task, what }).await;
    let mut inbound = client.task_streams().top(queue).await?.into_inner();
    match inbound.message().await?.and_then(|message| message.message) {
        Some(TaskReply::Processes(v1::TaskProcesses { processes })) => {
            let rows: Vec<Row> = processes.into_iter().map(process_row).collect();
            print(&rows, format, &["PID", "UID", "TIME", "MEM", "COMMAND"])
        }
        Some(TaskReply::Refused(refused)) => Err(Failure::failed(refused.reason)),
        _ => Err(disconnected_error()),
    }
}

fn process_row(process: v1::TaskProcess) -> Row {
    let v1::TaskProcess { pid, uid, cpu_millis, memory_bytes, command } = process;
    let (minutes, seconds) = (cpu_millis / 60_000, cpu_millis / 1_000 % 60);
    // A process controls its command line, so control characters must not reach the terminal.
    let command: String = command.chars().map(|c| if c.is_control() { '?' } else { c }).collect();
    Row::default()
        .column("PID", "PID", pid)
        .column("UID", "UID", uid)
        .column("TIME", "Time", format!("{minutes}:{seconds:02}"))
        .column("MEM", "Mem", format_memory(memory_bytes))
        .column("COMMAND", "Command", command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_table_waits_a_limited_time_for_a_node_that_has_sent_nothing() {
        let task = |id: &str| v1::Task { node_id: id.to_owned(), ..Default::default() };
        let mut samples = ["a", "b"]
            .map(|id| (id.to_owned(), TaskSamples { task: task(id), previous: None, latest: None }))
            .into();
        for id in ["a", "a", "b", "b"] {
            assert!(
                awaits_samples(&samples, Duration::ZERO) && !awaits_samples(&samples, FIRST_SAMPLES_TIMEOUT)
            );
            record_samples(
                &mut samples,
                vec![v1::TaskUsage { task_id: id.to_owned(), ..Default::default() }],
            );
        }
        assert!(!awaits_samples(&samples, Duration::ZERO));
    }
}
