//! `--preview`: finds a preview's stack, and creates it before anything is built or stored for it.
//!
//! A new preview starts as a stack without services. Its images and volumes thus expire even if `up` is interrupted.

mod base_images;
mod copy_data;
mod serving;

use std::time::{Duration, Instant};

use swarm_compose::{Preview, PreviewOptions, Project};
use swarm_model::Stack;
use swarm_proto::v1;
use tonic::Code;

use super::seed_volumes;
use crate::cli::{PreviewArgs, ProjectArgs, StackSpecArgs};
use crate::connection::client::Client;
use crate::failure::{Failure, FailureCode, Result};
use crate::progress::route_urls::ProxyNodes;
pub use base_images::use_own_base_images;
pub use copy_data::DataCopy;
pub use serving::report_serving;

/// The least time that a new preview has for its builds and its data, whatever its TTL is.
const MIN_PREPARATION_TIME: Duration = Duration::from_hours(1);
/// How long to wait for the removal of an earlier preview with the same name.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The stack of a preview that is about to be deployed.
#[derive(Default)]
pub struct Reservation {
    /// The stack's name, if this command created the stack.
    created: Option<String>,
    /// The stack whose data must be copied before the first services are deployed.
    pub copy_source: Option<String>,
}

pub fn wire_spec(preview: &Preview, ttl: Duration) -> v1::PreviewSpec {
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    v1::PreviewSpec { of: preview.of.clone(), name: preview.name.clone(), ttl_ms }
}

/// Returns the project's arguments with all settings of the preview, if one is requested.
pub async fn project_args(client: &Client, args: &StackSpecArgs) -> Result<ProjectArgs> {
    let mut project = args.project.clone();
    if project.preview.is_none() {
        if args.preview != PreviewArgs::default() {
            return Err(Failure::usage("--ttl, --sleep-after and --copy-data-from require --preview NAME"));
        }
        return Ok(project);
    }
    let (ttl, sleep_after) = (args.preview.ttl, args.preview.sleep_after);
    let proxy = ProxyNodes::fetch(client).await?.options;
    project.preview_options = PreviewOptions { ttl, sleep_after, proxy, ..PreviewOptions::default() };
    Ok(project)
}

/// Returns the preview's stack, if it exists. Fails if an ordinary stack or another preview has that name.
pub async fn find(client: &Client, stack: &str, preview: &str) -> Result<Option<v1::Stack>> {
    let found = match client.stacks().get(v1::GetStackRequest { name: stack.to_owned() }).await {
        Err(status) if status.code() == Code::NotFound => return Ok(None),
        found => found?.into_inner(),
    };
    if found.preview.as_ref().is_none_or(|it| it.name != preview) {
        return Err(Failure::failed(format!("stack {stack} exists, but is not the preview {preview}"))
            .hint("nothing was changed; choose another name for the preview"));
    }
    Ok(Some(found))
}

/// Prints the URL as the only line on stdout, for scripts.
pub fn print_url(preview: &Preview) {
    match &preview.url {
        Some(url) => println!("{url}"),
        None => eprintln!(
            "warning: the preview has no URL and never sleeps, because no service has x-swarm.routes"
        ),
    }
}

/// Returns the stack of the project's preview, if it exists. Fails if the name is taken. Changes nothing.
pub async fn check(client: &Client, project: &Project) -> Result<Option<v1::Stack>> {
    let Some(preview) = &project.preview else { return Ok(None) };
    let (stack, deadline) = (preview.stack(), Instant::now() + REMOVAL_TIMEOUT);
    loop {
        match find(client, &stack, &preview.name).await? {
            Some(found) if found.state() != v1::stack::State::Removing => return Ok(Some(found)),
            Some(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            Some(_) => {
                let message = format!("timed out waiting for the removal of the earlier preview {stack}");
                return Err(Failure::new(FailureCode::Timeout, message).hint("swarmctl status"));
            }
            None => return check_no_volumes(client, &stack).await.map(|()| None),
        }
    }
}

/// Fails if the preview was removed during its builds. The deployment would otherwise recreate it with empty volumes.
pub fn check_not_removed(name: &str, current: Option<&v1::Stack>) -> Result<()> {
    if current.is_some_and(|stack| stack.state() != v1::stack::State::Removing) {
        return Ok(());
    }
    Err(Failure::failed(format!("the preview {name} expired or was removed during this deployment"))
        .hint("run the command again to create a new preview"))
}

/// `down` keeps the volumes of an ordinary stack. A preview with that stack's name would use and then delete them.
async fn check_no_volumes(client: &Client, stack: &str) -> Result<()> {
    let is_of_stack = |volume: &v1::Volume| match volume.labels.get(Stack::LABEL) {
        Some(owner) => owner == stack,
        None => volume.name.strip_prefix(stack).is_some_and(|rest| rest.starts_with(['_', '.'])),
    };
    match seed_volumes::list_volumes(client).await?.into_values().find(is_of_stack) {
        Some(v1::Volume { name, .. }) => {
            Err(Failure::failed(format!("cannot create the preview {stack}: volume {name} already exists"))
                .hint(format!("choose another name, or delete the data: swarmctl volume rm {name}")))
        }
        None => Ok(()),
    }
}

impl Reservation {
    /// Creates the project's preview without services, unless the preview has services. Does nothing for other projects.
    ///
    /// `current` is the result of [`check`]. A config of the stack records `copy_source`, so that the next `up` repeats an
    /// interrupted copy.
    pub async fn new(
        client: &Client,
        project: &Project,
        current: Option<v1::Stack>,
        copy_source: Option<&str>,
    ) -> Result<Self> {
        let Some(preview) = &project.preview else { return Ok(Self::default()) };
        let name = preview.stack();
        if current.as_ref().is_some_and(|stack| !stack.services.is_empty()) {
            if copy_source.is_some() {
                eprintln!("note: {name} keeps its data; --copy-data-from applies only to a new preview");
            }
            return Ok(Self::default());
        }
        let (kind, record) = (v1::FileKind::Config as i32, format!("{name}.swarm-copy-source"));
        let copy_source = match copy_source {
            Some(source) => Some(copy_data::check_source(client, source, &name).await?),
            None if current.as_ref().is_some_and(|stack| stack.configs.contains(&record)) => {
                let config = client.files().get(v1::GetFileRequest { kind, file: record.clone() }).await?;
                Some(String::from_utf8_lossy(&config.get_ref().content).into_owned())
            }
            None => None,
        };
        let config = |source: &String| v1::CreateFileRequest {
            kind,
            name: record.clone(),
            content: source.clone().into_bytes().into(),
            ..Default::default()
        };
        let spec = v1::StackSpec {
            name: name.clone(),
            files: copy_source.iter().map(config).collect(),
            preview: Some(wire_spec(preview, preview.ttl.max(MIN_PREPARATION_TIME))),
            ..Default::default()
        };
        let request = v1::DeployStackRequest {
            spec: Some(spec),
            keep_removed: true,
            knows_format: swarm_model::STATE_FORMAT,
            ..Default::default()
        };
        client.stacks().deploy(request).await?;
        Ok(Self { created: current.is_none().then_some(name), copy_source })
    }

    /// Removes a stack that this command created, unless another command has deployed services to it meanwhile.
    pub async fn cancel(self, client: &Client) {
        let Some(name) = self.created else { return };
        let found = client.stacks().get(v1::GetStackRequest { name: name.clone() }).await;
        if found.is_ok_and(|stack| stack.get_ref().services.is_empty()) {
            // Ignore errors, because the stack expires anyway.
            let _ = client.stacks().remove(v1::RemoveStackRequest { name, volumes: true, undo: None }).await;
        }
    }
}
