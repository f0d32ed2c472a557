//! `stack plan` and `up --dry-run`: print what a deployment would change.

use std::process::ExitCode;

use swarm_proto::v1;

use crate::cli::StackSpecArgs;
use crate::connection::client::Client;
use crate::deploy::change_text;
use crate::deploy::images::BuildPurpose;
use crate::deploy::prepare::{PreparedDeployment, prepare};
use crate::deploy::project_paths::remote;
use crate::deploy::seed_volumes::edits::PendingEdits;
use crate::deploy::seed_volumes::{self, VolumeSeed};
use crate::deploy::summary::revision_heading;
use crate::display::output::Format;
use crate::failure::Result;

/// The exit code of `stack plan` if the deployment would change something.
pub const CHANGES_EXIT_CODE: u8 = 2;

/// Prepares a deployment without changing the cluster.
pub async fn dry_run(
    client: &Client,
    stack_args: &StackSpecArgs,
    services: &[String],
) -> Result<PreparedDeployment> {
    let mut plan_tags = Vec::new();
    let prepared = prepare(client, stack_args, services, BuildPurpose::Plan(&mut plan_tags), false).await;
    for name in plan_tags {
        // Ignore errors: the temporary image may not have been built, and `image prune` removes any that remains.
        let _ = client.images().remove(v1::RemoveImageRequest { name, force: false }).await;
    }
    prepared
}

pub async fn plan(
    client: &Client,
    stack_args: &StackSpecArgs,
    services: &[String],
    format: &Format,
) -> Result<ExitCode> {
    let prepared = dry_run(client, stack_args, services).await?;
    crate::deploy::events::print_plan(client, &prepared).await?;
    prepared.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    prepared.traefik_warning.iter().for_each(|warning| eprintln!("{warning}"));
    let PreparedDeployment { request, current, changes, volume_seeds, edits, notes, .. } = &prepared;
    if prepared.is_unchanged
        && let (_, Some(rejection)) = remote::find_undelivered(client, &prepared.remote_paths).await
    {
        eprintln!("warning: {}", rejection.to_one_line());
    }
    let edits: Vec<String> = edits.iter().filter_map(PendingEdits::summary).collect();
    let name = request.spec.as_ref().map_or("", |spec| &spec.name);
    let is_unchanged = changes.is_empty() && volume_seeds.is_empty() && edits.is_empty();
    if *format != Format::Table {
        change_text::print_json(changes, format)?;
    } else if is_unchanged {
        println!("stack {name}: nothing would change");
        // Notes go to stderr, because scripts may check that stdout is exactly "nothing would change".
        change_text::note_lines(notes).iter().for_each(|line| eprintln!("{line}"));
    } else {
        println!("{}", revision_heading(name, current.as_ref()));
        let services = request.spec.as_ref().map_or(&[][..], |spec| &spec.services);
        change_text::detailed_change_lines(name, changes, services)
            .iter()
            .for_each(|line| println!("{line}"));
        for VolumeSeed { volume, path, stats, .. } in volume_seeds {
            println!(
                "  + volume {} would be initialized from {}",
                volume.name,
                seed_volumes::describe_source(path, stats)
            );
        }
        edits.iter().for_each(|line| println!("{line}"));
        change_text::note_lines(notes).iter().for_each(|line| println!("{line}"));
    }
    for (path, record) in request.spec.iter().flat_map(|spec| &spec.project).flat_map(|it| &it.paths) {
        let storage = record.storage().as_str_name().trim_start_matches("PATH_STORAGE_").to_lowercase();
        let line = format!("storage of {path}: {storage}");
        if *format == Format::Table && !is_unchanged { println!("{line}") } else { eprintln!("{line}") }
    }
    // A rerun changes no object, so it changes neither the exit code nor the JSON.
    for service in &prepared.reruns {
        let line = format!("  > service {service} has exited, and up would run it again");
        if *format == Format::Table { println!("{line}") } else { eprintln!("{line}") }
    }
    Ok(if is_unchanged { ExitCode::SUCCESS } else { CHANGES_EXIT_CODE.into() })
}
