//! Reading containers: list, inspect and wait.

use std::sync::Arc;
use std::time::Duration;

use bollard_stubs::models as docker;
use futures_util::future::join_all;
use serde_json::{Value, json};
use swarm_client::ContainerState;
use swarm_proto::v1;

use super::archive::layer_bytes;
use super::create::referenced_containers;
use super::storage::resolve_volumes;
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::from_docker::{RunContext, RunRequest, is_covered_by, recreated_spec, sorted_map, str_or_empty};
use crate::image_defaults;
use crate::response::{JSON_CONTENT_TYPE, json, stream};
use crate::to_docker::container::run::{self, canonical_image_name};
use crate::to_docker::{self, Catalog, to_signed};
use crate::watch::{ContainerChange, Watch};

/// How long a node may take to send its health log. Traefik inspects every container, so a hung node must not delay it.
const HEALTH_LOG_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_CONCURRENT_SIZES: usize = 16;
const FILTERS: &[&str] = &[
    "id",
    "name",
    "label",
    "status",
    "health",
    "exited",
    "ancestor",
    "network",
    "volume",
    "publish",
    "expose",
    "is-task",
    "before",
    "since",
    "isolation",
];

pub async fn list(call: ApiCall) -> Result {
    let (cluster, filters) = (call.cluster(), call.filters(FILTERS)?);
    filters.check_values(
        "status",
        &["created", "running", "paused", "restarting", "removing", "exited", "dead"],
    )?;
    filters.check_values("health", &["none", "starting", "healthy", "unhealthy"])?;
    if let Some(bad) = filters.values("exited").iter().find(|code| code.parse::<i32>().is_err()) {
        return Err(Error::invalid(format!("invalid filter 'exited={bad}': must be a number")));
    }
    let (name, is_task) = (filters.regex_filter("name")?, filters.flag("is-task")?);
    let limit = call
        .query_number::<i64>("limit")?
        .and_then(|limit| usize::try_from(limit).ok())
        .filter(|limit| *limit > 0);
    let wanted = if call.query_flag("all") || limit.is_some() || filters.has("status") {
        |_| true
    } else {
        ContainerState::is_up
    };
    let (mut containers, networks) =
        tokio::try_join!(Container::list(cluster, wanted), cluster.list_networks())?;
    for (key, order) in [("before", std::cmp::Ordering::Less), ("since", std::cmp::Ordering::Greater)] {
        for other in filters.values(key).iter().map(String::as_str).chain(call.query_text(key)) {
            let created_at = Container::find(cluster, other).await?.created_at();
            containers.retain(|container| container.created_at().cmp(&created_at) == order);
        }
    }
    containers.retain(|it| {
        filters.matches_prefix("id", it.id())
            && (!filters.has("name")
                || it.names().iter().any(|it| name.is_match(it) || name.is_match(&format!("/{it}"))))
            && filters.matches_exact("status", it.state_name())
            && filters.matches_exact("health", it.health())
            && filters.matches_any("exited", |code| {
                it.state() == ContainerState::Exited && code.parse() == Ok(it.exit_code())
            })
            && filters.matches_exact("isolation", "default")
            && is_task != Some(it.is_standalone())
    });
    let images =
        join_all(containers.iter().map(|container| image_defaults::for_container(cluster, container))).await;
    let catalog = Catalog::new(networks, []);
    let summaries =
        containers.iter().zip(images).map(|(it, image)| to_docker::container::summary(it, &image, &catalog));
    let matching = containers.iter().zip(summaries).filter(|(_, summary)| matches_filters(&filters, summary));
    let mut listed = Vec::new();
    for batch in
        matching.take(limit.unwrap_or(usize::MAX)).collect::<Vec<_>>().chunks_mut(MAX_CONCURRENT_SIZES)
    {
        let sizes = join_all(batch.iter().map(|(container, _)| measure(&call, container))).await;
        for ((_, summary), size) in batch.iter_mut().zip(sizes) {
            (summary.size_rw, summary.size_root_fs) = size.unzip();
            listed.push(std::mem::take(summary));
        }
    }
    json(listed)
}

/// If the caller requested sizes, returns the bytes that the container has written, without and with its image.
async fn measure(call: &ApiCall, container: &Container) -> Option<(i64, i64)> {
    if !call.query_flag("size") {
        return None;
    }
    let (written, images) =
        tokio::join!(layer_bytes(call.cluster(), container), call.cluster().list_images());
    let digest = container.container_spec().image.as_ref().map(|image| &image.digest);
    let image = images.iter().flatten().find(|image| Some(&image.digest) == digest);
    Some((to_signed(written), to_signed(written.saturating_add(image.map_or(0, |image| image.total_bytes)))))
}

fn matches_filters(filters: &Filters, summary: &docker::ContainerSummary) -> bool {
    let networks =
        || summary.network_settings.iter().filter_map(|settings| settings.networks.as_ref()).flatten();
    let has_port = |wanted: &str, number: fn(&docker::PortSummary) -> Option<u16>| {
        let (range, protocol) = wanted.split_once('/').unwrap_or((wanted, "tcp"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let mut ports = summary
            .ports
            .iter()
            .flatten()
            .filter(|port| str_or_empty(&port.typ) == protocol)
            .filter_map(number);
        ports.any(|port| {
            first.parse().is_ok_and(|it: u16| it <= port) && last.parse().is_ok_and(|it: u16| it >= port)
        })
    };
    let image = str_or_empty(&summary.image);
    (!filters.has("label") || filters.matches_labels("label", &sorted_map(summary.labels.clone())))
        && filters.matches_any("ancestor", |name| {
            canonical_image_name(image) == canonical_image_name(name)
                || str_or_empty(&summary.image_id)
                    .starts_with(&format!("sha256:{}", name.trim_start_matches("sha256:")))
        })
        && filters.matches_any("network", |it| {
            networks().any(|(name, network)| name == it || str_or_empty(&network.network_id).starts_with(it))
        })
        && filters.matches_any("volume", |it| {
            summary
                .mounts
                .iter()
                .flatten()
                .any(|mount| [&mount.name, &mount.source, &mount.destination].map(str_or_empty).contains(&it))
        })
        && filters.matches_any("publish", |wanted| has_port(wanted, |port| port.public_port))
        && filters.matches_any("expose", |wanted| has_port(wanted, |port| Some(port.private_port)))
}

pub async fn inspect(call: ApiCall) -> Result {
    let cluster = call.cluster();
    let (container, networks) =
        tokio::try_join!(Container::find(cluster, &call.id), cluster.list_networks())?;
    let (image, health) =
        tokio::join!(image_defaults::for_container(cluster, &container), fetch_health(cluster, &container));
    let catalog = Catalog::new(networks, []);
    let request = create_request(cluster, &container, &image, &catalog).await;
    let mut details = to_docker::container::inspect(&container, request, &image, &catalog, health);
    if let Some((written, total)) = measure(&call, &container).await {
        details["SizeRw"] = json!(written);
        details["SizeRootFs"] = json!(total);
    }
    for mount in details["Mounts"].as_array_mut().into_iter().flatten().filter(|it| it["Type"] == "volume") {
        super::volumes::add_source(cluster, mount, container.is_of_compose()).await;
    }
    if cluster.is_restricted {
        let mut env: Vec<String> =
            serde_json::from_value(details["Config"]["Env"].take()).unwrap_or_default();
        cluster.redact_env(&mut env);
        details["Config"]["Env"] = json!(env);
        details["HostConfig"]["LogConfig"]["Config"] = json!({});
    }
    json(super::tasks::with_task_fields(cluster, &container, details).await?)
}

/// Returns the request that would create the container again, as its client spelled it if the spec confirms that.
async fn create_request(
    cluster: &Cluster,
    container: &Container,
    image: &docker::ImageConfig,
    catalog: &Catalog,
) -> Value {
    let spec = to_docker::container::own_spec(container);
    if !spec.docker_as_sent.is_empty() {
        let sent = run::read_back(&spec);
        if let Ok(request) = RunRequest::parse(&sent, catalog)
            && let Ok(containers) = referenced_containers(cluster, &request).await
            && let Some(mut shown) =
                recreated_spec(&spec.name, &request, RunContext { catalog, containers: &containers, image })
            // The options of a volume can make it another kind of mount. Most containers need no such lookup.
            && (is_covered_by(&shown, &spec)
                || resolve_volumes(cluster, &mut shown).await.is_ok() && is_covered_by(&shown, &spec))
        {
            return sent;
        }
    }
    run::canonical(&spec)
}

async fn fetch_health(cluster: &Cluster, container: &Container) -> Option<docker::Health> {
    let state = to_docker::non_default(&container.status().health())?;
    let request = v1::SubscribeLogsRequest {
        task_id: container.task_id().to_owned(),
        tail: Some(0),
        checks: true,
        ..Default::default()
    };
    let mut log = Vec::new();
    let read = async {
        let mut entries = cluster.logs().subscribe(request).await?.into_inner();
        while let Some(entry) = entries.message().await? {
            log.extend(entry.check.map(|_| entry));
        }
        Ok::<_, Error>(())
    };
    let _ = tokio::time::timeout(HEALTH_LOG_TIMEOUT, read).await;
    Some(to_docker::health(state, &log))
}

/// Sends the headers only after subscribing to changes, because `docker run` starts the container on receipt.
pub async fn wait(call: ApiCall) -> Result {
    let condition = call.query_text("condition").unwrap_or("not-running").to_owned();
    if !["not-running", "next-exit", "removed"].contains(&condition.as_str()) {
        return Err(Error::invalid(format!(
            "invalid condition {condition:?}: must be not-running, next-exit or removed"
        )));
    }
    let mut container = Container::find(call.cluster(), &call.id).await?;
    // This lock delays the `--rm` removal, which could otherwise be reported before the exit code is.
    let console = call.sessions().console(container.id());
    let mut reading = Arc::clone(&console.output_reader_lock).try_read_owned().ok();
    let mut watch = Watch::open(call.cluster(), &container.service.id).await?;
    stream(JSON_CONTENT_TYPE, |output| async move {
        let current = watch.containers.get(container.id()).cloned();
        let is_stopped = |it: &Container| it.task.is_none() || it.state() == ContainerState::Exited;
        let mut is_done = current.as_ref().is_none_or(|it| condition == "not-running" && is_stopped(it));
        container = current.unwrap_or(container);
        while !is_done {
            drop(reading.take_if(|_| container.state() == ContainerState::Exited));
            match watch.next().await? {
                ContainerChange { before, .. }
                    if before.as_ref().is_none_or(|it| it.id() != container.id()) => {}
                ContainerChange { after: None, .. } => is_done = true,
                ContainerChange { after: Some(after), .. } => {
                    is_done = condition != "removed" && after.has_exited_since(&container);
                    container = after;
                }
            }
        }
        drop((reading, console));
        let has_code = is_stopped(&container) || container.restart_count() > 0;
        let message = Some("the container was removed before its exit code was known".to_owned());
        let error = (!has_code).then_some(docker::ContainerWaitExitError { message });
        let status_code = if has_code { container.exit_code().into() } else { -1 };
        output.send_json(docker::ContainerWaitResponse { status_code, error }).await;
        Ok(())
    })
}
