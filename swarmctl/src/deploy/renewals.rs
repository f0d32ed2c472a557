//! Reports and awaits the anonymous volumes that `up -V` renews.

use std::time::{Duration, Instant};

use swarm_proto::v1;

use crate::connection::client::Client;
use crate::failure::{Failure, FailureCode, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Prints the names of the recreated services and of the volumes to stdout, and the command that brings the data back.
pub fn print(before: Option<&v1::Stack>, changes: &[v1::Change]) {
    let created = changes.iter().filter(|it| it.kind == "service" && it.act() == v1::change::Act::Create);
    for change in created.filter(|it| before.is_some_and(|stack| stack.services.contains(&it.name))) {
        println!("{}", change.name);
    }
    for v1::Change { name, fields, .. } in changes.iter().filter(|it| it.kind == "volume") {
        for field in fields {
            match field.field.as_str() {
                "data" => println!("{name}"),
                "undo-id" => eprintln!(
                    "the trash keeps the data of volume {name} if a fifth of its disk is free; to undo: swarmctl volume undo --id {}",
                    field.after
                ),
                _ => {}
            }
        }
    }
}

/// Waits until the old data has left the renewed volumes, so that the next command can fill them or undo the renewal.
pub async fn wait(client: &Client, changes: &[v1::Change], timeout: Duration) -> Result<()> {
    let is_pending = |volume: &v1::Volume| {
        changes.iter().any(|it| it.kind == "volume" && it.name == volume.name)
            && volume.owner_id.is_empty()
            && volume.copies.iter().any(|it| it.being_deleted && it.node_state() != v1::NodeState::Down)
    };
    let started = Instant::now();
    while let Some(volume) = client.snapshot().list_volumes().await?.into_iter().find(is_pending) {
        if started.elapsed() >= timeout {
            let message = format!(
                "timed out waiting for volume {} to be renewed; the deployment continues",
                volume.name
            );
            return Err(Failure::new(FailureCode::Timeout, message).hint("swarmctl status"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
