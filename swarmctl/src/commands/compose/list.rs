//! `compose ps|images|ls`: lists of tasks, of their images and of projects.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use swarm_docker::to_docker::{familiar_name, split_tag};
use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;

use super::deployed::DeployedServices;
use crate::cli::{ComposeImagesArgs, ComposeLsArgs, ProjectArgs, PsArgs};
use crate::client::Client;
use crate::commands::task;
use crate::failure::Result;
use crate::output::{ANY_VALUE, Format, Row, filter, format_size, print, short_id};

pub async fn list_tasks(
    client: &Client,
    deployed: &DeployedServices,
    names_only: bool,
    args: &PsArgs,
) -> Result<()> {
    let tasks = deployed.tasks(client).await?;
    if !names_only {
        return task::ps(client, tasks, args).await;
    }
    let shown = tasks.iter().filter(|task| args.all || task.has_container());
    let names: BTreeSet<_> = shown.map(|task| task.service_name.as_str()).collect();
    for name in names {
        println!("{}", name.strip_prefix(&deployed.prefix).unwrap_or(name));
    }
    Ok(())
}

/// Prints one row per replica, from its running or newest task.
pub async fn list_images(client: &Client, project: &ProjectArgs, args: &ComposeImagesArgs) -> Result<()> {
    let mut tasks = DeployedServices::find(client, project, &args.services).await?.tasks(client).await?;
    tasks.retain(|task| task.desired() != v1::DesiredState::Remove);
    tasks.sort_by_key(|task| (task.has_container(), task.meta.map(|meta| meta.created_at)));
    let newest: BTreeMap<_, _> = tasks.iter().map(|task| ((&task.service_name, task.slot), task)).collect();
    // Listed tasks have no specs, so each task is fetched.
    let mut replicas = Vec::new();
    for task in newest.values() {
        replicas.push(client.tasks().get(v1::GetTaskRequest { task: task.id.clone() }).await?.into_inner());
    }
    if args.quiet {
        let digests: BTreeSet<&str> = replicas.iter().filter_map(image_digest).collect();
        digests.iter().for_each(|digest| println!("{}", digest.trim_start_matches("sha256:")));
        return Ok(());
    }
    let stored = client.images().list(v1::ListImagesRequest {}).await?.into_inner().images;
    let rows: Vec<Row> = replicas.iter().map(|task| image_row(task, &stored, &args.format.format)).collect();
    print_array(&rows, &args.format.format, &["CONTAINER", "REPOSITORY", "TAG", "IMAGE ID", "SIZE"])
}

/// Returns the digest of the task's image, or `None` if its tag was not resolved.
fn image_digest(task: &v1::Task) -> Option<&str> {
    let image = task.spec.as_ref()?.container.as_ref()?.image.as_ref()?;
    Some(image.digest.as_str()).filter(|digest| !digest.is_empty())
}

/// Returns the task's row. The size is available only for images in the cluster's image store.
fn image_row(task: &v1::Task, stored: &[v1::Image], format: &Format) -> Row {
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
        .column("CONTAINER", "ContainerName", task.name())
        .column("REPOSITORY", "Repository", repository)
        .column("TAG", "Tag", tag.unwrap_or("<none>"))
        .column("IMAGE ID", "ID", id)
        .column("SIZE", "Size", size)
}

/// A project's replica counts by state, and the Compose file that the project was deployed from.
#[derive(Default)]
struct ProjectSummary<'a> {
    running_replicas: usize,
    asleep_replicas: usize,
    exited_replicas: usize,
    created_replicas: usize,
    file: &'a str,
}

pub async fn list_projects(client: &Client, args: &ComposeLsArgs) -> Result<()> {
    let services = client.list_services().await?;
    let tasks = client.list_tasks().await?;
    let mut slots: BTreeMap<&str, BTreeMap<u32, Vec<&v1::Task>>> = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.desired() != v1::DesiredState::Remove) {
        slots.entry(&task.service_id).or_default().entry(task.slot).or_default().push(task);
    }
    let mut projects: BTreeMap<&String, ProjectSummary<'_>> = BTreeMap::new();
    for (service, spec) in services.iter().filter_map(|service| Some((service, service.spec.as_ref()?))) {
        let Some(name) = spec.labels.get(Stack::LABEL) else { continue };
        let summary = projects.entry(name).or_default();
        if let Some((_host, file)) = spec.labels.origin().and_then(|it| it.split_once(':')) {
            summary.file = file;
        }
        if service.asleep {
            summary.asleep_replicas += service.desired_tasks as usize;
            continue;
        }
        let replicas = slots.get(service.id.as_str()).into_iter().flat_map(BTreeMap::values);
        replicas.for_each(|it| summary.add_replica(it));
    }
    projects.retain(|_, summary| args.all || summary.running_replicas + summary.asleep_replicas > 0);
    let rows = projects.iter().map(|(name, summary)| summary.row(name)).collect();
    let rows = filter(rows, &args.filter, &[("name", "Name", ANY_VALUE)])?;
    if args.quiet {
        rows.iter().filter_map(|row| row.field_text("Name")).for_each(|name| println!("{name}"));
        return Ok(());
    }
    print_array(&rows, &args.format.format, &["NAME", "STATUS", "CONFIG FILES"])
}

impl ProjectSummary<'_> {
    /// Counts one replica, given all tasks of its slot.
    fn add_replica(&mut self, tasks: &[&v1::Task]) {
        if tasks.iter().any(|task| task.has_container()) {
            self.running_replicas += 1;
        } else if tasks.iter().all(|task| task.has_ended()) {
            self.exited_replicas += 1;
        } else {
            self.created_replicas += 1;
        }
    }

    fn row(&self, name: &str) -> Row {
        let states = [
            ("asleep", self.asleep_replicas),
            ("created", self.created_replicas),
            ("exited", self.exited_replicas),
            ("running", self.running_replicas),
        ];
        let states = states.iter().filter(|(_, count)| *count > 0);
        let status: Vec<_> = states.map(|(state, count)| format!("{state}({count})")).collect();
        Row::default().column("NAME", "Name", name).column("STATUS", "Status", status.join(", ")).column(
            "CONFIG FILES",
            "ConfigFiles",
            self.file,
        )
    }
}

/// Prints the rows. As in Compose, the JSON format is one array instead of one object per line.
fn print_array(rows: &[Row], format: &Format, headers: &[&str]) -> Result<()> {
    if *format == Format::Json {
        crate::stdio::print_raw(&format!("{}\n", Value::Array(rows.iter().map(Row::json).collect())));
        return Ok(());
    }
    print(rows, format, headers)
}
