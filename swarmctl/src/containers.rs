//! Reads the containers of a Compose project, and waits for them.

pub mod startup;
#[cfg(test)]
mod tests;

use std::time::Duration;

use swarm_client::{ProjectState, Watch};

use crate::connection::client::Client;
use crate::failure::{Failure, FailureCode, Result};

pub async fn fetch(client: &Client, stack: &str) -> Result<ProjectState> {
    if !client.has_listed_tasks() {
        return Ok(ProjectState::from_watch(stack, &Watch::stack(client, stack).await?));
    }
    Ok(ProjectState::new(stack, &client.list_services().await?, &client.list_tasks().await?))
}

/// Waits until `check` returns `None`. Otherwise `check` names what it waits for.
pub async fn wait_until(
    client: &Client,
    stack: &str,
    timeout: Duration,
    mut check: impl FnMut(&ProjectState) -> Result<Option<String>>,
) -> Result<ProjectState> {
    let mut watch = Watch::stack(client, stack).await?;
    match watch.wait(timeout, |watch| check(&ProjectState::from_watch(stack, watch))).await? {
        None => Ok(ProjectState::from_watch(stack, &watch)),
        Some(awaited) => Err(Failure::new(FailureCode::Timeout, format!("timed out waiting for {awaited}"))
            .hint(format!("swarmctl explain stack {stack}"))),
    }
}
