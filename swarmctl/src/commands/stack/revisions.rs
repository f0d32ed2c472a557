//! `stack history` and `stack rollback`.

use std::process::ExitCode;
use std::time::Instant;

use swarm_proto::v1;

use super::plan;
use crate::cli::WaitArgs;
use crate::connection::client::Client;
use crate::deploy::change_text;
use crate::deploy::progress::{self, FollowUntil, Rollout};
use crate::display::output::{Format, Row, print, rfc3339, time_ago};
use crate::failure::{Failure, Result};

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
        let lines = change_text::detailed_change_lines(&stack.name, &response.changes, &[]);
        lines.iter().for_each(|line| println!("{line}"));
        let is_unchanged = response.changes.is_empty();
        return Ok(if is_unchanged { ExitCode::SUCCESS } else { plan::CHANGES_EXIT_CODE.into() });
    }
    if !wait.quiet {
        change_text::brief_change_lines(&stack.name, &response.changes)
            .iter()
            .for_each(|line| eprintln!("{line}"));
    }
    let until = FollowUntil::MonitoringDone;
    let rollout = Rollout { changes: &response.changes, undelivered: &[], supersedes_previous: false, until };
    progress::follow(client, stack, &[], &rollout, started, wait).await.map(|()| ExitCode::SUCCESS)
}
