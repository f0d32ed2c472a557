//! `compose images|volumes|ls`: lists of a project's images and volumes, and of projects.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use swarm_client::container::is_one_off;
use swarm_client::{Container, ContainerState, ProjectState};
use swarm_docker::to_docker::{familiar_name, split_tag};
use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;

use super::deployed::DeployedServices;
use crate::cli::compose_mode::ComposeMode;
use crate::cli::{ComposeImagesArgs, ComposeLsArgs, ProjectArgs};
use crate::commands::stack::removal::volumes_of;
use crate::connection::client::Client;
use crate::display::output::{ANY_VALUE, Format, Row, filter, format_size, print, short_id};
use crate::failure::Result;

/// Prints one row per replica, from its running or newest task.
pub async fn list_images(client: &Client, project: &ProjectArgs, args: &ComposeImagesArgs) -> Result<()> {
    let deployed = DeployedServices::find_in_cluster(client, project, &args.services).await?;
    // Listed tasks have no specs, so each task is fetched.
    let mut replicas = Vec::new();
    for container in deployed.containers().iter().filter(|it| !is_one_off(it.service)) {
        let Some(task) = container.task else { continue };
        let name = if project.mode.prints_containers { container.name() } else { task.name() };
        replicas.push((
            name,
            client.tasks().get(v1::GetTaskRequest { task: task.id.clone() }).await?.into_inner(),
        ));
    }
    if args.quiet {
        let digests: BTreeSet<&str> = replicas.iter().filter_map(|(_, task)| image_digest(task)).collect();
        digests.iter().for_each(|digest| println!("{}", digest.trim_start_matches("sha256:")));
        return Ok(());
    }
    let stored = client.images().list(v1::ListImagesRequest {}).await?.into_inner().images;
    let rows: Vec<Row> =
        replicas.iter().map(|(name, task)| image_row(name, task, &stored, &args.format.format)).collect();
    print_array(&rows, &args.format.format, &["CONTAINER", "REPOSITORY", "TAG", "IMAGE ID", "SIZE"])
}

/// Returns the digest of the task's image, or `None` if its tag was not resolved.
fn image_digest(task: &v1::Task) -> Option<&str> {
    let image = task.spec.as_ref()?.container.as_ref()?.image.as_ref()?;
    Some(image.digest.as_str()).filter(|digest| !digest.is_empty())
}

/// Returns the task's row. The size is available only for images in the cluster's image store.
fn image_row(name: &str, task: &v1::Task, stored: &[v1::Image], format: &Format) -> Row {
    let (repository, tag) = split_tag(familiar_name(task.image.split('@').next().unwrap_or_default()));
    let digest = image_digest(task).unwrap_or_default();
    let bytes = stored.iter().find(|image| image.digest == digest).map(|image| image.total_bytes);
    let (id, size) = match format {
        Format::Json => (digest.to_owned(), Value::from(bytes.unwrap_or(0))),
        Format::Table | Format::Template { .. } => {
            let id = short_id(digest.trim_start_matches("sha256:"), false);
            (id, bytes.map_or_else(|| "N/A".to_owned(), format_size).into())
        }
    };
    Row::default()
        .column("CONTAINER", "ContainerName", name)
        .column("REPOSITORY", "Repository", repository)
        .column("TAG", "Tag", tag.unwrap_or("<none>"))
        .column("IMAGE ID", "ID", id)
        .column("SIZE", "Size", size)
}

pub async fn list_volumes(client: &Client, project: &ProjectArgs, args: &ComposeImagesArgs) -> Result<()> {
    let deployed = DeployedServices::find(client, project, &args.services).await?;
    let mut volumes = volumes_of(client, &deployed.state.stack).await?;
    let is_mounted = |volume: &v1::Volume| {
        deployed.services().any(|it| volume.services.iter().any(|name| name == it.name()))
    };
    volumes.retain(|it| {
        !it.removed && it.labels.project_path().is_none() && (args.services.is_empty() || is_mounted(it))
    });
    if args.quiet {
        volumes.iter().for_each(|volume| println!("{}", volume.name));
        return Ok(());
    }
    let row = |volume: &v1::Volume| {
        Row::default()
            .column("DRIVER", "Driver", "local")
            .column("VOLUME NAME", "Name", &*volume.name)
            .labels(&volume.labels)
    };
    print(&volumes.iter().map(row).collect::<Vec<_>>(), &args.format.format, &["DRIVER", "VOLUME NAME"])
}

pub async fn list_projects(client: &Client, mode: ComposeMode, args: &ComposeLsArgs) -> Result<()> {
    let (services, tasks) = (client.list_services().await?, client.list_tasks().await?);
    let stacks: BTreeSet<_> =
        services.iter().filter_map(|it| it.spec.as_ref()?.labels.get(Stack::LABEL)).collect();
    let states = stacks.into_iter().map(|stack| ProjectState::new(stack, &services, &tasks));
    let rows = states.filter_map(|state| project_row(&state, mode, args.all)).collect();
    let rows = filter(rows, &args.filter, &[("name", "Name", ANY_VALUE)])?;
    if args.quiet {
        rows.iter().filter_map(|row| row.field_text("Name")).for_each(|name| println!("{name}"));
        return Ok(());
    }
    print_array(&rows, &args.format.format, &["NAME", "STATUS", "CONFIG FILES"])
}

/// Returns the project's container counts by state, and the Compose file that it was deployed from.
fn project_row(state: &ProjectState, mode: ComposeMode, shows_all: bool) -> Option<Row> {
    let is_active = |it: &Container<'_>| it.is_up() || it.service.is_asleep();
    let mut containers = state.containers();
    containers.retain(|it| {
        if mode.prints_containers { shows_all || is_active(it) } else { !is_one_off(it.service) }
    });
    if !containers.iter().any(|it| shows_all || is_active(it)) && (mode.prints_containers || !shows_all) {
        return None;
    }
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for container in &containers {
        let name = match container.state {
            _ if container.service.is_asleep() => "asleep",
            ContainerState::Running | ContainerState::Restarting if !mode.prints_containers => "running",
            _ => container.state_name(),
        };
        *counts.entry(name).or_default() += 1;
    }
    let status: Vec<_> = counts.iter().map(|(state, count)| format!("{state}({count})")).collect();
    let mut origins =
        state.services.iter().filter_map(|it| it.spec.as_ref()?.labels.origin()?.split_once(':'));
    let row =
        Row::default().column("NAME", "Name", &*state.stack).column("STATUS", "Status", status.join(", "));
    Some(row.column("CONFIG FILES", "ConfigFiles", origins.next().map_or("", |(_host, file)| file)))
}

/// Prints the rows. As in Compose, the JSON format is one array instead of one object per line.
fn print_array(rows: &[Row], format: &Format, headers: &[&str]) -> Result<()> {
    if *format == Format::Json {
        crate::stdio::print_raw(&format!("{}\n", Value::Array(rows.iter().map(Row::json).collect())));
        return Ok(());
    }
    print(rows, format, headers)
}
