//! Logs of services, tasks and containers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use swarm_proto::v1;
use tonic::Streaming;

use super::earlier_runs;
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Error, Result, none_if_not_found};
use crate::response::{Framing, Output, Stream, empty, stream};
use crate::to_docker::now_micros;

/// The maximum number of tasks whose node ID is cached while a service's logs are followed.
const MAX_CACHED_TASKS: usize = 20_000;

pub async fn service_logs(call: ApiCall) -> Result {
    let service = Container::from_service(call.cluster().service(&call.id).await?.into(), None);
    stream_logs(&call, &service, true).await
}

pub async fn task_logs(call: ApiCall) -> Result {
    stream_logs(&call, &call.cluster().task(&call.id).await?.into(), true).await
}

pub async fn container_logs(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    if container.task.is_none() { empty(StatusCode::OK) } else { stream_logs(&call, &container, false).await }
}

/// Streams the logs of `source`. If it has no task, the logs of all tasks of its service are streamed.
async fn stream_logs(call: &ApiCall, source: &Container, details_have_ids: bool) -> Result {
    let framing = Framing {
        tty: source.container_spec().tty,
        stdout: call.query_flag("stdout"),
        stderr: call.query_flag("stderr"),
    };
    if !framing.stdout && !framing.stderr {
        return Err(Error::invalid("select at least one of the streams stdout and stderr"));
    }
    let until_micros =
        call.query_time("until")?.filter(|until_micros| *until_micros != 0).unwrap_or(u64::MAX);
    let request = v1::SubscribeLogsRequest {
        service_id: if source.task.is_none() { source.service.id.clone() } else { String::new() },
        task_id: source.task_id().to_owned(),
        follow: call.query_flag("follow") && until_micros > now_micros(),
        // Docker treats any non-numeric value as "all".
        tail: call.query_text("tail").and_then(|tail| tail.parse().ok()),
        since: call.query_time("since")?.unwrap_or(0),
        ..Default::default()
    };
    let duration = if request.follow {
        Duration::from_micros(until_micros.saturating_sub(now_micros()))
    } else {
        Duration::MAX
    };
    let cluster = call.cluster().clone();
    let console = call.sessions().console(source.id());
    let reading = Arc::clone(&console.log_reader_lock).read_owned().await;
    let earlier = earlier_runs::log_requests(&cluster, source, &request).await?;
    let entries = cluster.logs().subscribe(request).await?.into_inner();
    let has_details = call.query_flag("details");
    let mut format = LogFormatter {
        framing,
        timestamps: call.query_flag("timestamps"),
        until_micros,
        id_prefixes: (has_details && details_have_ids)
            .then(|| IdPrefixes { cluster: call.cluster().clone(), by_task: BTreeMap::new() }),
        attributes: has_details.then(|| attributes(source)),
    };
    stream(framing.content_type(call.version), |output| async move {
        let _reading = (reading, console);
        for request in earlier {
            format.write(cluster.logs().subscribe(request).await?.into_inner(), &output).await?;
        }
        tokio::time::timeout(duration, format.write(entries, &output)).await.unwrap_or(Ok(()))
    })
}

/// Returns the `KEY=VALUE` pairs that the logging options `labels` and `env` select.
fn attributes(source: &Container) -> Vec<String> {
    let container = source.container_spec();
    let is_selected = |option: &str, key: &str| {
        let keys = container.log_driver.as_ref().and_then(|driver| driver.options.get(option));
        keys.is_some_and(|keys| keys.split(',').any(|it| it == key))
    };
    let labels = container.labels.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let env = container.env.iter().filter_map(|variable| variable.split_once('='));
    let selected: BTreeMap<_, _> = labels
        .filter(|it| is_selected("labels", it.0))
        .chain(env.filter(|it| is_selected("env", it.0)))
        .collect();
    let encode =
        |(key, value)| form_urlencoded::Serializer::new(String::new()).append_pair(key, value).finish();
    selected.into_iter().map(encode).collect()
}

/// Writes a task's output as the container wrote it.
pub async fn replay(
    cluster: &Cluster,
    request: v1::SubscribeLogsRequest,
    framing: Framing,
    output: &Output,
) -> Result<()> {
    let entries = cluster.logs().subscribe(request).await?.into_inner();
    LogFormatter { framing, timestamps: false, until_micros: u64::MAX, id_prefixes: None, attributes: None }
        .write(entries, output)
        .await
}

struct LogFormatter {
    framing: Framing,
    timestamps: bool,
    until_micros: u64,
    id_prefixes: Option<IdPrefixes>,
    /// Present if the client requested details.
    attributes: Option<Vec<String>>,
}

/// Caches the node, service and task IDs that `docker service logs` requires at the start of each log line.
struct IdPrefixes {
    cluster: Cluster,
    by_task: BTreeMap<String, Option<String>>,
}

impl LogFormatter {
    async fn write(&mut self, mut entries: Streaming<v1::LogEntry>, output: &Output) -> Result<()> {
        let mut missing = None;
        while let Some(entry) = entries.message().await? {
            if !entry.notice.is_empty() {
                missing = Some(entry.notice);
            } else if entry.at <= self.until_micros
                && let Some(prefix) = self.line_prefix(&entry).await?
            {
                let line = [prefix.as_bytes(), &entry.line, if entry.partial { b"" } else { b"\n" }].concat();
                let stream = if entry.stderr { Stream::Stderr } else { Stream::Stdout };
                output.send_frame(self.framing, stream, &line).await;
            }
        }
        if let Some(reason) = missing {
            let warning = format!("the logs may be incomplete: {reason}\n");
            output.send_frame(self.framing, Stream::Error, warning.as_bytes()).await;
        }
        Ok(())
    }

    /// Returns a log line's prefix. `None` skips the line of a deleted task, which the client could not look up.
    async fn line_prefix(&mut self, entry: &v1::LogEntry) -> Result<Option<String>> {
        let at = jiff::Timestamp::from_microsecond(entry.at.try_into().unwrap_or(0)).unwrap_or_default();
        let time = if self.timestamps { format!("{at:.9} ") } else { String::new() };
        let Some(attributes) = &self.attributes else { return Ok(Some(time)) };
        let Some(IdPrefixes { cluster, by_task }) = &mut self.id_prefixes else {
            return Ok(Some(format!("{time}{} ", attributes.join(","))));
        };
        if !by_task.contains_key(&entry.task_id) {
            if by_task.len() >= MAX_CACHED_TASKS {
                by_task.clear();
            }
            let ids = none_if_not_found(cluster.task(&entry.task_id).await)?.map(|found| {
                let v1::Task { id, node_id, service_id, .. } = found.task;
                format!("com.docker.swarm.node.id={node_id},com.docker.swarm.service.id={service_id},com.docker.swarm.task.id={id}")
            });
            by_task.insert(entry.task_id.clone(), ids);
        }
        Ok(by_task[&entry.task_id]
            .as_ref()
            .map(|ids| format!("{time}{} ", [std::slice::from_ref(ids), attributes].concat().join(","))))
    }
}
