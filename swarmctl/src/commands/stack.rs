//! `stack`: manages an application from Compose files as one cluster object.

pub mod config;
pub mod plan;
pub mod removal;
mod revisions;
mod verify;

use std::process::ExitCode;

use swarm_proto::v1;

use super::{for_each_name, logs, print_list, service};
use crate::cli::{ListArgs, ProjectArgs, ServiceCommand, StackCommand};
use crate::connection::client::Client;
use crate::deploy::apply::{self, ExitedServicePolicy};
use crate::deploy::progress::FollowUntil;
use crate::deploy::resolve_name;
use crate::display::output::{ANY_VALUE, Row, filter, relative_time, rfc3339, time_ago};
use crate::failure::Result;

pub async fn run(client: &Client, command: StackCommand) -> Result<ExitCode> {
    match command {
        StackCommand::Deploy { name, mut deploy } => {
            deploy.stack_args.project.project_name = name.or(deploy.stack_args.project.project_name);
            deploy.wait.detach &= !deploy.wait_anyway;
            apply::deploy(client, &deploy, &[], FollowUntil::MonitoringDone, ExitedServicePolicy::Keep)
                .await?;
        }
        StackCommand::Plan { name, mut stack_args, format } => {
            stack_args.project.project_name = name.or(stack_args.project.project_name);
            return plan::plan(client, &stack_args, &[], &format.format).await;
        }
        StackCommand::Ls(args) => list(client, &args).await?,
        StackCommand::Ps { name, list, no_resolve } => {
            let services = get(client, name).await?.services;
            service::run(client, ServiceCommand::Ps { services, list, no_resolve }).await?;
        }
        StackCommand::Services { name, list } => {
            let stack = get(client, name).await?;
            service::list(client, &list, |spec| stack.services.contains(&spec.name)).await?;
        }
        StackCommand::Logs { name, lines } => {
            let name = resolve_name(client, name, &ProjectArgs::default()).await?;
            logs::show(client, vec![logs::LogTarget::stack(client, name).await?], &lines).await?;
        }
        StackCommand::History { name, format } => {
            revisions::history(&get(client, name).await?, &format.format)?;
        }
        StackCommand::Rollback { name, to, dry_run, wait } => {
            let name = resolve_name(client, name, &ProjectArgs::default()).await?;
            return revisions::roll_back(client, name, to.unwrap_or(0), dry_run, &wait).await;
        }
        StackCommand::Verify(args) => verify::run(client, &args).await?,
        StackCommand::Restore(args) => super::stack_restore::run(client, &args).await?,
        StackCommand::Rm { names, volumes, purge, wait } => {
            for_each_name(&names, async |name| removal::remove(client, name, volumes, purge, &wait).await)
                .await?;
        }
        // `stack config` needs no cluster, so it was handled before connecting.
        StackCommand::Config(_) => {}
    }
    Ok(ExitCode::SUCCESS)
}

async fn get(client: &Client, name: Option<String>) -> Result<v1::Stack> {
    let name = resolve_name(client, name, &ProjectArgs::default()).await?;
    Ok(client.stacks().get(v1::GetStackRequest { name }).await?.into_inner())
}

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
    print_list(&rows, args, "Name", &["NAME", "SERVICES", "REVISION", "STATE", "DEPLOYED"])
}

fn state_name(stack: &v1::Stack) -> String {
    stack.state().as_str_name().to_lowercase().replace('_', " ")
}
