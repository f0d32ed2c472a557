//! `stack ls|history|rollback|rm`: the commands for deployed stacks.

mod down;

use std::process::ExitCode;
use std::time::Instant;

use swarm_proto::v1;

use super::progress::{FollowUntil, Rollout};
use super::{print_changes, progress};
use crate::cli::{ListArgs, WaitArgs};
use crate::client::Client;
use crate::commands::volume::trash::{Removal, undo_options};
use crate::failure::{Failure, Result};
use crate::output::{ANY_VALUE, Format, Row, filter, print, relative_time, rfc3339, time_ago};
pub use down::down;

pub async fn list(client: &Client, args: &ListArgs) -> Result<()> {
    let stacks = client.stacks().list(v1::ListStacksRequest {}).await?.into_inner().stacks;
    let has_previews = stacks.iter().any(|stack| stack.preview.is_some());
    let row = |stack: &v1::Stack| {
        let updated = stack.meta.map_or(0, |meta| meta.updated_at);
        let v1::Preview { of, name, expires_at } = stack.preview.clone().unwrap_or_default();
        let row = Row::default()
            .column("NAME", "Name", stack.name.clone())
            .column("SERVICES", "Services", stack.services.len())
            .column("REVISION", "Revision", stack.revision)
            .column("STATE", "State", state_name(stack))
            .column("DEPLOYED", "DeployedSince", time_ago(updated))
            .field("DeployedAt", rfc3339(updated))
            .field("Message", stack.message.clone())
            .field("Orchestrator", "Swarm")
            .field("Preview", name)
            .field("ExpiresAt", if expires_at == 0 { String::new() } else { rfc3339(expires_at) });
        let expiry = relative_time(expires_at);
        match has_previews {
            true => row.column("PREVIEW OF", "PreviewOf", of).column("EXPIRES", "Expires", expiry),
            false => row.field("PreviewOf", of).field("Expires", expiry),
        }
    };
    let rows = filter(stacks.iter().map(row).collect(), &args.filter, &[("name", "Name", ANY_VALUE)])?;
    if args.quiet {
        rows.iter().filter_map(|row| row.field_text("Name")).for_each(|name| println!("{name}"));
        return Ok(());
    }
    print(&rows, &args.format.format, &["NAME", "SERVICES", "REVISION", "STATE", "DEPLOYED"])
}

fn state_name(stack: &v1::Stack) -> String {
    stack.state().as_str_name().to_lowercase().replace('_', " ")
}

pub fn history(stack: &v1::Stack, format: &Format) -> Result<()> {
    let row = |revision: &v1::stack::Revision| {
        let current = if revision.number == stack.revision { " (current)" } else { "" };
        Row::default()
            .column("REVISION", "Revision", format!("{}{current}", revision.number))
            .column("DEPLOYED", "DeployedSince", time_ago(revision.at))
            .column("BY", "By", revision.author())
            .column("CHANGES", "Changes", revision.summary.clone())
            .column("STATUS", "Status", revision.status())
            .field("Outcome", revision.outcome_name())
            .field("Reason", revision.reason.clone())
            .field("Automatic", revision.is_automatic_rollback)
            .field("DeployedAt", rfc3339(revision.at))
            .field("Number", revision.number)
    };
    let rows: Vec<Row> = stack.revisions.iter().rev().map(row).collect();
    print(&rows, format, &["REVISION", "DEPLOYED", "BY", "CHANGES", "STATUS"])
}

pub async fn roll_back(
    client: &Client,
    name: String,
    to_revision: u64,
    dry_run: bool,
    wait: &WaitArgs,
) -> Result<ExitCode> {
    let started = Instant::now();
    let request = v1::RollbackStackRequest { name, to_revision, dry_run, ..Default::default() };
    let response = client.stacks().rollback(request).await?.into_inner();
    response.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let stack = response
        .stack
        .ok_or_else(|| Failure::failed("invalid response from the manager: the stack is missing"))?;
    if dry_run {
        let lines = print_changes::detailed_change_lines(&stack.name, &response.changes, &[]);
        lines.iter().for_each(|line| println!("{line}"));
        let is_unchanged = response.changes.is_empty();
        return Ok(if is_unchanged { ExitCode::SUCCESS } else { super::deploy::CHANGES_EXIT_CODE.into() });
    }
    if !wait.quiet {
        print_changes::brief_change_lines(&stack.name, &response.changes)
            .iter()
            .for_each(|line| eprintln!("{line}"));
    }
    let until = FollowUntil::MonitoringDone;
    let rollout = Rollout { changes: &response.changes, supersedes_previous: false, until };
    progress::follow(client, stack, &[], &rollout, started, wait).await.map(|()| ExitCode::SUCCESS)
}

pub async fn remove(client: &Client, name: &str, volumes: bool, purge: bool, wait: &WaitArgs) -> Result<()> {
    let stack = client.stacks().get(v1::GetStackRequest { name: name.to_owned() }).await?.into_inner();
    remove_stack(client, stack, volumes, purge, wait).await?;
    print_kept_volumes(client, name, wait).await
}

async fn remove_stack(
    client: &Client,
    stack: v1::Stack,
    volumes: bool,
    purge: bool,
    wait: &WaitArgs,
) -> Result<()> {
    let name = stack.name.clone();
    let all = client.services().list(v1::ListServicesRequest {}).await?.into_inner().services;
    let is_in_stack =
        |service: &v1::Service| service.spec.as_ref().is_some_and(|spec| stack.services.contains(&spec.name));
    let services = all.into_iter().filter(is_in_stack).collect();
    let request = v1::RemoveStackRequest { name: name.clone(), volumes, undo: undo_options(purge) };
    let mut before = super::seed_volumes::list_volumes(client).await?;
    let changes = client.stacks().remove(request).await?.into_inner().changes;
    let volumes =
        changes.iter().filter(|it| it.kind == "volume").filter_map(|it| before.remove(&it.name)).collect();
    let removal =
        Removal { volumes, purge: purge || stack.preview.is_some(), quiet: wait.quiet, detach: wait.detach };
    if !wait.detach {
        progress::await_removal(client, stack, services, wait).await?;
    }
    println!("{name}");
    removal.report(client).await
}

async fn print_kept_volumes(client: &Client, name: &str, wait: &WaitArgs) -> Result<()> {
    let kept = client.volumes().list(v1::ListVolumesRequest {}).await?.into_inner().volumes;
    let is_kept = |volume: &&v1::Volume| {
        volume.labels.get(swarm_model::Stack::LABEL).is_some_and(|stack| stack == name)
            && !volume.removed
            && volume.directory.is_none()
    };
    let kept: Vec<&str> = kept.iter().filter(is_kept).map(|volume| volume.name.as_str()).collect();
    if !kept.is_empty() && !wait.quiet {
        let (list, arguments) = (kept.join(", "), kept.join(" "));
        eprintln!("volumes kept: {list}   to delete them: swarmctl volume rm {arguments}");
    }
    Ok(())
}
