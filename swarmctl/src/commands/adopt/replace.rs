//! `adopt --replace`: asks the leader to remove the cluster's stack and volumes. It restores them if the move fails.

use std::time::{Duration, Instant};

use swarm_model::AdoptionPhase;
use swarm_proto::v1;

use super::plan::Plan;
use super::source::Source;
use crate::cli::AdoptArgs;
use crate::commands::volume::trash::Removal;
use crate::connection::client::Client;
use crate::connection::task_stream::undo::undo_options;
use crate::failure::{Failure, Result};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs `submit` once the old objects are gone. If that fails, returns after the leader has restored them.
pub async fn run<T>(
    client: &Client,
    plan: &Plan,
    source: &Source,
    args: &AdoptArgs,
    submit: impl Future<Output = Result<T>>,
) -> Result<T> {
    let name = &source.docker.name;
    let request = v1::ReplaceForAdoptionRequest {
        name: name.clone(),
        volumes: plan.replaced_volumes.iter().cloned().collect(),
        force: args.force,
        undo: undo_options(false),
    };
    client.adoptions().replace(request).await?;
    eprintln!("{name}: {}", AdoptionPhase::Replacing.description());
    let work = async {
        await_removal(client, name, plan, args.timeout + super::OBSTACLE_TIMEOUT).await?;
        let volumes =
            plan.replaced_volumes.iter().filter_map(|it| source.cluster.volumes.get(it)).cloned().collect();
        Removal { volumes, purge: false, quiet: false, detach: false }.report(client).await?;
        if !plan.replaced_volumes.is_empty() {
            eprintln!(
                "once the move has succeeded, a disk with less than a fifth free purges that data at once"
            );
        }
        super::bring::create_volumes(client, plan, true).await?;
        submit.await
    };
    let result = tokio::select! {
        result = work => result,
        never = renew(client, name) => match never {},
    };
    if result.is_err() {
        warn_on_failure(name, cancel(client, name, args.timeout).await);
    }
    result
}

pub fn warn_on_failure(name: &str, restored: Result<()>) {
    if let Err(failure) = restored {
        eprintln!("warning: {name} MAY BE DOWN: {}; see: swarmctl status", failure.to_one_line());
    }
}

async fn renew(client: &Client, name: &str) -> std::convert::Infallible {
    loop {
        let request = v1::RenewAdoptionRequest { name: name.to_owned() };
        let _ = tokio::time::timeout(2 * RENEWAL_INTERVAL, client.adoptions().renew(request)).await;
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
}

async fn await_removal(client: &Client, name: &str, plan: &Plan, timeout: Duration) -> Result<()> {
    let deadline = Instant::now() + timeout;
    while client.list_stacks().await?.iter().any(|it| it.name == name)
        || client.list_volumes().await?.iter().any(|it| plan.replaced_volumes.contains(&it.name))
    {
        if Instant::now() >= deadline {
            return Err(Failure::failed(format!("timed out removing stack {name} and its volumes")));
        }
        tokio::time::sleep(super::POLL_INTERVAL).await;
    }
    Ok(())
}

/// A move whose request has arrived, although its response has not, is left to the leader.
async fn cancel(client: &Client, name: &str, timeout: Duration) -> Result<()> {
    if super::get(client, name).await?.is_some_and(|it| it.phase == AdoptionPhase::Replacing) {
        client
            .adoptions()
            .undo(v1::UndoAdoptionRequest { name: name.to_owned(), ..Default::default() })
            .await?;
    }
    super::follow(client, name).await?;
    await_restored_stack(client, name, timeout).await
}

/// Fails if the leader has restored a stack that does not start.
pub async fn await_restored_stack(client: &Client, name: &str, timeout: Duration) -> Result<()> {
    let deadline = Instant::now() + timeout.max(super::OBSTACLE_TIMEOUT);
    while let Some(stack) = client.list_stacks().await?.into_iter().find(|it| it.name == name) {
        match stack.state() {
            v1::stack::State::Removing => break,
            v1::stack::State::Done => {
                eprintln!("the cluster runs stack {name}");
                break;
            }
            v1::stack::State::Deploying if Instant::now() < deadline => {
                tokio::time::sleep(super::POLL_INTERVAL).await
            }
            _ => return Err(Failure::failed(format!("the restored stack {name} has not started"))),
        }
    }
    Ok(())
}
