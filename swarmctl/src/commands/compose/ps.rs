//! `compose ps`: the project's tasks or, in exact mode, its containers with Compose's columns and fields.

use std::collections::BTreeMap;

use clap::ValueEnum;
use serde_json::{Value, json};
use swarm_client::container::{ONE_OFF_LABEL, SERVICE_LABEL, is_one_off};
use swarm_client::{Container, ContainerState};
use swarm_docker::Cluster;
use swarm_proto::v1;

use super::deployed::DeployedServices;
use crate::cli::{ComposePsArgs, ContainerStatus, ProjectArgs};
use crate::commands::task;
use crate::connection::client::Client;
use crate::deploy::project;
use crate::display::output::{Row, print, short_id, time_ago};
use crate::failure::{Failure, Result};

const HEADERS: [&str; 7] = ["NAME", "IMAGE", "COMMAND", "SERVICE", "CREATED", "STATUS", "PORTS"];
const MAX_COMMAND_CHARS: usize = 20;
const MAX_MOUNT_CHARS: usize = 15;

pub async fn run(client: &Client, project: &ProjectArgs, mut args: ComposePsArgs) -> Result<()> {
    for (_, value) in args.ps.list.filter.extract_if(.., |(key, _)| key == "status") {
        let invalid =
            |_| Failure::usage(format!("invalid filter status={value}")).hint("swarmctl compose ps --help");
        args.status.push(ContainerStatus::from_str(&value, false).map_err(invalid)?);
    }
    if let Some((key, _)) =
        args.ps.list.filter.first().filter(|_| project.mode.prints_containers || args.names_only)
    {
        return Err(Failure::usage(format!("unknown filter {key}")).hint("the supported filter is status"));
    }
    let client = &client.snapshot();
    let _ = tokio::join!(client.list_volumes(), client.list_services(), client.list_tasks());
    let mut deployed = DeployedServices::find(client, project, &args.services).await?;
    if args.services.is_empty() && args.orphans {
        deployed.select_all();
    }
    let shows_all = args.ps.all || !args.status.is_empty();
    let mut containers = deployed.containers();
    containers.retain(|it| match args.status[..] {
        [] => shows_all || it.is_up() && !(project.mode.prints_containers && is_one_off(it.service)),
        _ => args.status.iter().any(|status| status.has_name(it.state_name())),
    });
    if !args.orphans && !project.mode.selects_from_files {
        let orphans = deployed.orphans(&project::open(project)?);
        containers.retain(|it| !orphans.iter().any(|name| name == it.service.name()));
    }
    if project.mode.prints_containers {
        return print_containers(client, &deployed.state.stack, &containers, &args).await;
    }
    containers.retain(|it| !is_one_off(it.service));
    if args.names_only {
        service_names(&containers).iter().for_each(|name| println!("{name}"));
        return Ok(());
    }
    let mut tasks = deployed.tasks();
    if args.ps.list.quiet {
        v1::Task::remove_standbys(&mut tasks);
    }
    if !args.status.is_empty() || !args.orphans {
        tasks = containers.iter().filter_map(|it| it.task).cloned().collect();
        args.ps.all = true;
    }
    task::ps(client, tasks, &args.ps).await
}

fn service_names<'a>(containers: &[Container<'a>]) -> Vec<&'a str> {
    let mut names = Vec::new();
    for name in containers.iter().map(Container::service_name) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

async fn print_containers(
    client: &Client,
    stack: &str,
    containers: &[Container<'_>],
    args: &ComposePsArgs,
) -> Result<()> {
    let list = &args.ps.list;
    if list.quiet {
        containers.iter().for_each(|container| println!("{}", container.id()));
        return Ok(());
    }
    if args.names_only {
        println!("{}", service_names(containers).join("\n"));
        return Ok(());
    }
    let cluster = Cluster::new(client.channel(), client.role());
    let summaries = containers.iter().map(|it| swarm_docker::summarize(&cluster, it.service, it.task));
    let summaries = futures_util::future::join_all(summaries).await;
    let rows = containers.iter().zip(&summaries).map(|(it, summary)| row(stack, it, summary, list.no_trunc));
    print(&rows.collect::<Vec<_>>(), &list.format.format, &HEADERS)
}

/// `summary` is the container's entry in the Docker API's list.
fn row(stack: &str, container: &Container<'_>, summary: &Value, no_trunc: bool) -> Row {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let items = |key: &str| summary[key].as_array().into_iter().flatten();
    let shorten = |text: String, limit: usize| match text.chars().count() > limit && !no_trunc {
        true => text.chars().take(limit - 1).chain(['…']).collect(),
        false => text,
    };
    let created = summary["Created"].as_i64().unwrap_or(0);
    let created_at = jiff::Timestamp::from_second(created)
        .unwrap_or_default()
        .to_zoned_datetime(jiff::tz::TimeZone::system());
    let publishers: Vec<Value> = items("Ports").map(publisher).collect();
    let mounts =
        items("Mounts").map(|it| shorten(text(it.get("Name").unwrap_or(&it["Source"])), MAX_MOUNT_CHARS));
    let networks =
        summary["NetworkSettings"]["Networks"].as_object().into_iter().flat_map(|it| it.keys().cloned());
    let health = match container.health() {
        v1::HealthState::Unspecified => "",
        v1::HealthState::Starting => "starting",
        v1::HealthState::Healthy => "healthy",
        v1::HealthState::Unhealthy => "unhealthy",
    };
    let status = if container.state == ContainerState::Created {
        "Created".to_owned()
    } else {
        text(&summary["Status"])
    };
    Row::default()
        .column("NAME", "Name", container.name())
        .column("IMAGE", "Image", text(&summary["Image"]).split('@').next().unwrap_or_default())
        .column(
            "COMMAND",
            "Command",
            json!(shorten(text(&summary["Command"]), MAX_COMMAND_CHARS)).to_string(),
        )
        .column("SERVICE", "Service", container.service_name())
        .column("CREATED", "RunningFor", time_ago(created.unsigned_abs() * 1_000_000))
        .column("STATUS", "Status", status)
        .column("PORTS", "Ports", publishers.iter().map(describe_port).collect::<Vec<_>>().join(", "))
        .field("CreatedAt", created_at.strftime("%Y-%m-%d %H:%M:%S %z %Z").to_string())
        .field("ExitCode", container.exit_code().unwrap_or(0))
        .field("Health", health)
        .field("ID", short_id(container.id(), no_trunc))
        .labels(&labels(stack, container, summary))
        .field("LocalVolumes", items("Mounts").filter(|it| it["Driver"] == "local").count().to_string())
        .field("Mounts", mounts.collect::<Vec<_>>().join(","))
        .field("Names", container.name())
        .field("Networks", networks.collect::<Vec<_>>().join(","))
        .field("Project", stack)
        .field("Publishers", publishers)
        .field("Size", "0B")
        .field("State", container.state_name())
}

fn labels(stack: &str, container: &Container<'_>, summary: &Value) -> BTreeMap<String, String> {
    let mut labels: BTreeMap<String, String> =
        serde_json::from_value(summary["Labels"].clone()).unwrap_or_default();
    labels.insert(swarm_model::Stack::COMPOSE_PROJECT_LABEL.to_owned(), stack.to_owned());
    labels.insert(SERVICE_LABEL.to_owned(), container.service_name().to_owned());
    if !is_one_off(container.service) {
        labels.insert(ONE_OFF_LABEL.to_owned(), "False".to_owned());
        labels.insert("com.docker.compose.container-number".to_owned(), container.slot.to_string());
    }
    labels
}

fn publisher(port: &Value) -> Value {
    json!({
        "URL": port["IP"].as_str().unwrap_or_default(),
        "TargetPort": port["PrivatePort"],
        "PublishedPort": port["PublicPort"].as_u64().unwrap_or(0),
        "Protocol": port["Type"],
    })
}

/// Formats a [`publisher`], e.g. as `0.0.0.0:8080->80/tcp`.
fn describe_port(port: &Value) -> String {
    let target = format!("{}/{}", port["TargetPort"], port["Protocol"].as_str().unwrap_or_default());
    match port["URL"].as_str().unwrap_or_default() {
        "" => target,
        address if address.contains(':') => format!("[{address}]:{}->{target}", port["PublishedPort"]),
        address => format!("{address}:{}->{target}", port["PublishedPort"]),
    }
}
