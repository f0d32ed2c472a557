//! `status` and `explain`: show problems, their causes and the commands that fix them.
//!
//! The managers produce the text. This module only lays it out.

pub mod backups;
mod explain_text;
mod json;
mod status_text;

use std::io::IsTerminal;
use std::process::ExitCode;

use swarm_client::is_transient;
use swarm_proto::v1;
use tokio_stream::StreamExt;

use super::print_objects;
use super::volume::backup;
use crate::cli::{ExplainArgs, StatusArgs};
use crate::connection::client::Client;
use crate::display::interrupt::wait_for_ctrl_c;
use crate::display::output::Format;
use crate::failure::{Failure, FailureCode, Result};
use status_text::Page;

const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J\x1b[3J";

/// Prints the cluster overview. The exit code is 0 if there are no problems, otherwise 1.
pub async fn status(client: &Client, args: &StatusArgs) -> Result<ExitCode> {
    if args.backups {
        return backups::show(client, &args.format.format).await.map(|()| ExitCode::SUCCESS);
    }
    if args.watch {
        return watch(client, &args.format.format).await;
    }
    let overview = client.get_overview().await?;
    show(client, &overview, &args.format.format, "").await?;
    Ok(exit_code(&overview))
}

fn exit_code(overview: &v1::ClusterOverview) -> ExitCode {
    if overview.problems.is_empty() { ExitCode::SUCCESS } else { FailureCode::Failed.into() }
}

async fn show(
    client: &Client,
    overview: &v1::ClusterOverview,
    format: &Format,
    prefix: &'static str,
) -> Result<()> {
    let unscheduled = backup::unscheduled_volumes(client).await;
    if *format != Format::Table {
        return print_objects(vec![json::overview_json(overview, &unscheduled)], Some(format));
    }
    let mut page = Page::new();
    page.add_overview(overview);
    if let Some(note) = backup::unscheduled_note(&unscheduled) {
        page.add_wrapped(0, &note);
    }
    page.print(prefix);
    Ok(())
}

/// Reprints the overview whenever it changes. Reconnects after a manager failure or a leader change.
async fn watch(client: &Client, format: &Format) -> Result<ExitCode> {
    let prefix = if std::io::stdout().is_terminal() && *format == Format::Table { CLEAR_SCREEN } else { "" };
    let interrupt = wait_for_ctrl_c();
    tokio::pin!(interrupt);
    let mut last: Option<v1::ClusterOverview> = None;
    loop {
        let response = client.retry(|| {
            let mut overviews = client.overview();
            async move { overviews.watch(v1::GetOverviewRequest::default()).await }
        });
        let mut overviews = response.await?.into_inner();
        loop {
            let next = tokio::select! {
                next = overviews.next() => next,
                () = &mut interrupt => return Ok(last.as_ref().map_or(ExitCode::SUCCESS, exit_code)),
            };
            match next {
                Some(Ok(overview)) => {
                    let at = overview.at;
                    let has_changed = last
                        .as_ref()
                        .is_none_or(|last| v1::ClusterOverview { at, ..last.clone() } != overview);
                    if has_changed {
                        show(client, &overview, format, prefix).await?;
                    }
                    last = Some(overview);
                }
                Some(Err(status)) if is_transient(&status) => break,
                Some(Err(status)) => return Err(status.into()),
                None => break,
            }
        }
    }
}

pub async fn explain(client: &Client, args: &ExplainArgs) -> Result<()> {
    let (kind, object) = match &args.object[..] {
        [name] => (v1::ObjectKind::Unspecified, name),
        [kind, name] => (parse_kind(kind)?, name),
        _ => {
            return Err(Failure::usage(
                "explain requires the name of exactly one service, task, node or stack",
            ));
        }
    };
    let request = v1::ExplainRequest { object: object.clone(), kind: kind as i32 };
    let response = client.retry(|| async { client.overview().explain(request.clone()).await });
    let explanation = response.await?.into_inner();
    if args.format.format != Format::Table {
        let profile = super::cluster::fetch_privilege_profile(client).await?;
        return print_objects(vec![json::explanation_json(&explanation, profile)], Some(&args.format.format));
    }
    let mut page = Page::new();
    page.add_explanation(&explanation);
    page.print("");
    Ok(())
}

fn parse_kind(word: &str) -> Result<v1::ObjectKind> {
    Ok(match word {
        "service" => v1::ObjectKind::Service,
        "task" => v1::ObjectKind::Task,
        "node" => v1::ObjectKind::Node,
        "stack" => v1::ObjectKind::Stack,
        _ => {
            let failure =
                Failure::usage(format!("invalid object type {word:?}: must be service, task, node or stack"));
            return Err(failure.hint("swarmctl explain service NAME, or just: swarmctl explain NAME"));
        }
    })
}
