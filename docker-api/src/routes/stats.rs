//! `docker stats` and `docker top`.

use std::collections::HashMap;

use bollard_stubs::models as docker;
use swarm_client::ContainerState;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as Received;

use crate::call::ApiCall;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::response::{JSON_CONTENT_TYPE, json, stream};
use crate::task_stream::TaskStream;
use crate::to_docker::container::ZERO_TIME;
use crate::to_docker::format_time;

pub async fn stats(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    let mut previous = v1::TaskUsage::default();
    let Some(task) = container.task.as_ref().filter(|_| container.state() == ContainerState::Running) else {
        return json(stats_response(&container, 0, &previous, &previous));
    };
    let resources = call.cluster().node(&task.node_id).await?.engine.and_then(|engine| engine.resources);
    let cpus = resources.unwrap_or_default().cpu_nanos.div_ceil(1_000_000_000);
    let mut samples =
        TaskStream::open(call.cluster(), &task.id, What::Stats(v1::StatsRequest::default())).await?;
    if call.query_text("stream").is_some() && !call.query_flag("stream") {
        // A CPU percentage needs two samples.
        if !call.query_flag("one-shot") {
            previous = next_usage(&mut samples).await?.unwrap_or_default();
        }
        let usage = next_usage(&mut samples).await?.unwrap_or_default();
        return json(stats_response(&container, cpus, &previous, &usage));
    }
    stream(JSON_CONTENT_TYPE, |output| async move {
        while let Some(usage) = next_usage(&mut samples).await? {
            output.send_json(stats_response(&container, cpus, &previous, &usage)).await;
            previous = usage;
        }
        Ok(())
    })
}

async fn next_usage(samples: &mut TaskStream) -> Result<Option<v1::TaskUsage>> {
    let Some(Received::Figures(mut stats)) = samples.try_next().await? else { return Ok(None) };
    Ok(stats.tasks.pop())
}

fn stats_response(
    container: &Container,
    cpus: u64,
    previous: &v1::TaskUsage,
    usage: &v1::TaskUsage,
) -> docker::ContainerStatsResponse {
    let cpu = |usage: &v1::TaskUsage| docker::ContainerCpuStats {
        cpu_usage: Some(docker::ContainerCpuUsage {
            total_usage: Some(usage.cpu_nanos),
            ..Default::default()
        }),
        // The node's CPU time including idle time. Its origin is arbitrary: clients only subtract two samples.
        system_cpu_usage: Some(
            usage.at.saturating_sub(container.started_at().unwrap_or(0)).saturating_mul(1_000 * cpus),
        ),
        online_cpus: cpus.try_into().ok(),
        throttling_data: None,
    };
    let io = |op: &str, bytes| docker::ContainerBlkioStatEntry {
        op: Some(op.to_owned()),
        value: Some(bytes),
        ..Default::default()
    };
    let network = docker::ContainerNetworkStats {
        rx_bytes: Some(usage.received_bytes),
        tx_bytes: Some(usage.sent_bytes),
        ..Default::default()
    };
    docker::ContainerStatsResponse {
        id: Some(container.id().to_owned()),
        name: Some(format!("/{}", container.name())),
        os_type: Some("linux".to_owned()),
        read: format_time(usage.at).or_else(|| Some(ZERO_TIME.to_owned())),
        preread: format_time(previous.at).or_else(|| Some(ZERO_TIME.to_owned())),
        cpu_stats: Some(cpu(usage)),
        precpu_stats: Some(cpu(previous)),
        memory_stats: Some(docker::ContainerMemoryStats {
            usage: Some(usage.memory_bytes),
            limit: Some(usage.memory_limit_bytes),
            stats: Some(HashMap::new()),
            ..Default::default()
        }),
        networks: Some([("eth0".to_owned(), network)].into()),
        pids_stats: Some(docker::ContainerPidsStats { current: Some(usage.pids), limit: None }),
        blkio_stats: Some(docker::ContainerBlkioStats {
            io_service_bytes_recursive: Some(vec![
                io("read", usage.read_bytes),
                io("write", usage.written_bytes),
            ]),
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub async fn top(call: ApiCall) -> Result {
    // Restricted callers may not see environment values, which a shell can expand into command lines.
    if call.cluster().is_restricted {
        return Err(Error::denied(
            "permission denied: listing processes requires --docker-api read-only or higher",
        ));
    }
    let columns = ps_columns(call.query_text("ps_args").unwrap_or("-ef"))?;
    let container = Container::find(call.cluster(), &call.id).await?;
    let reply =
        TaskStream::request(call.cluster(), container.running_task_id()?, What::Top(v1::TopRequest {}))
            .await?;
    let Received::Processes(list) = reply else {
        return Err(Error::failed("protocol error: the node sent no process list"));
    };
    let row = |process| columns.iter().map(|(_, _, value)| value(process)).collect();
    json(docker::ContainerTopResponse {
        titles: Some(columns.iter().map(|(_, title, _)| (*title).to_owned()).collect()),
        processes: Some(list.processes.iter().map(row).collect()),
    })
}

/// A column of `ps`: its name in `-o`, its title and its value.
type Column = (&'static str, &'static str, fn(&v1::TaskProcess) -> String);

const COLUMNS: [Column; 9] = [
    ("uid", "UID", |it| it.uid.to_string()),
    ("user", "USER", |it| if it.uid == 0 { "root".to_owned() } else { it.uid.to_string() }),
    ("pid", "PID", |it| it.pid.to_string()),
    ("rss", "RSS", |it| (it.memory_bytes >> 10).to_string()),
    ("time", "TIME", |it| {
        let seconds = it.cpu_millis / 1_000;
        format!("{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
    }),
    ("cmd", "CMD", |it| it.command.clone()),
    ("args", "COMMAND", |it| it.command.clone()),
    ("command", "COMMAND", |it| it.command.clone()),
    ("comm", "COMMAND", |it| {
        it.command.split(' ').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default().to_owned()
    }),
];

/// Returns the columns that the options of `ps` select. All processes of the container are always listed.
fn ps_columns(arguments: &str) -> Result<Vec<Column>> {
    let (mut words, mut names, mut default) =
        (arguments.split_whitespace(), Vec::<&str>::new(), "uid,pid,rss,time,cmd");
    while let Some(word) = words.next() {
        let (flags, list) = word.split_once('o').map_or((word, None), |(flags, list)| (flags, Some(list)));
        if !flags.chars().all(|flag| "-Aaefuwx".contains(flag)) {
            return Err(Error::invalid(format!("ps option {word:?} is not supported: use -ef, aux or -o")));
        }
        if flags.contains('u') {
            default = "user,pid,rss,time,command";
        }
        names.extend(list.and_then(|list| if list.is_empty() { words.next() } else { Some(list) }));
    }
    let column = |name: &str| {
        COLUMNS.into_iter().find(|(known, ..)| *known == name).ok_or_else(|| {
            let known = COLUMNS.map(|(name, ..)| name).join(", ");
            Error::invalid(format!("ps column {name:?} is not supported: must be one of {known}"))
        })
    };
    let names = if names.is_empty() { default.to_owned() } else { names.join(",") };
    names.split(',').map(column).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ps_options_select_columns() {
        for (arguments, expected) in [
            ("-ef", Some("UID PID RSS TIME CMD")),
            ("aux", Some("USER PID RSS TIME COMMAND")),
            ("-eopid,user", Some("PID USER")),
            ("-e -o pid -o comm", Some("PID COMMAND")),
            ("-o wchan", None),
            ("--forest", None),
        ] {
            let titles = |columns: Vec<Column>| Vec::from_iter(columns.iter().map(|it| it.1)).join(" ");
            assert_eq!(ps_columns(arguments).ok().map(titles).as_deref(), expected, "{arguments}");
        }
    }
}
