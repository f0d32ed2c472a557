//! Deploys a Compose project as a stack.
//!
//! [`prepare`] turns the project into a request and its planned changes. [`apply`] uploads data, sends the request and
//! follows the rollout. Nothing here imports `commands`, which handles the arguments.

mod addresses;
pub mod apply;
pub mod change_text;
mod colocated_members;
mod directory_stats;
pub mod events;
mod failure_logs;
pub mod file_rollbacks;
pub mod images;
mod intent;
pub mod local_files;
pub mod name_clash;
mod note_filter;
pub mod prepare;
pub mod prerequisites;
pub mod preview;
pub mod progress;
pub mod project;
pub mod project_paths;
pub mod pulled_images;
pub mod refresh;
mod renewals;
pub mod request;
pub mod run_mounts;
pub mod secret_commands;
pub mod seed_volumes;
pub mod summary;
mod traefik;
mod up_options;

use crate::cli::ProjectArgs;
use crate::connection::client::Client;
use crate::failure::Result;

/// Returns `name`, or without it the name of the Compose project that `here` selects. With `--preview`, returns the
/// stack of that project's preview.
pub async fn resolve_name(client: &Client, name: Option<String>, here: &ProjectArgs) -> Result<String> {
    if let Some(preview) = &here.preview {
        let stack = match name {
            Some(of) => swarm_model::Preview::stack_name(&of, preview),
            None => project::open(here)?.project_name,
        };
        return preview::find(client, &stack, preview).await.map(|_| stack);
    }
    if let Some(name) = name {
        return Ok(name);
    }
    let project = project::open(here)?;
    name_clash::check_origin(client, &project, &seed_volumes::list_volumes(client).await?).await?;
    Ok(project.project_name)
}
