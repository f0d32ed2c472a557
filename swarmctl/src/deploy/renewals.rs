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
                    "the node of volume {name} keeps its data in the trash if a fifth of its disk is free; to undo: swarmctl volume undo --id {}",
                    field.after
                ),
                _ => {}
            }
        }
    }
}

/// Waits until the old data has left the renewed volumes, so that the next command can fill them or undo the renewal.
pub async fn wait(client: &Client, changes: &[v1::Change], timeout: Duration) -> Result<()> {
    let is_pending = |volume: &&v1::Volume| {
        volume.owner_id.is_empty()
            && volume.copies.iter().any(|it| it.being_deleted && it.node_state() != v1::NodeState::Down)
    };
    let started = Instant::now();
    loop {
        let mut volumes = client.snapshot().list_volumes().await?;
        volumes.retain(|volume| changes.iter().any(|it| it.kind == "volume" && it.name == volume.name));
        let Some(volume) = volumes.iter().find(is_pending) else {
            volumes.iter().flat_map(down_node_warnings).for_each(|it| eprintln!("warning: {it}"));
            return Ok(());
        };
        if started.elapsed() >= timeout {
            let message = format!(
                "timed out waiting for volume {} to be renewed; the deployment continues",
                volume.name
            );
            return Err(Failure::new(FailureCode::Timeout, message).hint("swarmctl status"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The data of a node that misses the renewal becomes an old copy, which a plain undo does not bring back.
fn down_node_warnings(v1::Volume { name, copies, .. }: &v1::Volume) -> impl Iterator<Item = String> {
    copies.iter().filter(|it| it.being_deleted && it.node_state() == v1::NodeState::Down).map(move |it| {
        format!(
            "{0} is down, so that undo does not cover its data of volume {name}. When it is back: \
             swarmctl volume undo --node {0} --as {name}-old {name}",
            it.node_hostname
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_of_a_down_node_gets_its_own_undo_command() {
        let copies =
            [("a", v1::NodeState::Down), ("b", v1::NodeState::Ready)].map(|(host, state)| v1::VolumeCopy {
                node_hostname: host.to_owned(),
                node_state: state.into(),
                being_deleted: true,
                ..Default::default()
            });
        let volume = v1::Volume { name: "db".to_owned(), copies: copies.into(), ..Default::default() };
        let warnings = Vec::from_iter(down_node_warnings(&volume));
        assert!(
            matches!(&warnings[..], [only] if only.ends_with("undo --node a --as db-old db")),
            "{warnings:?}"
        );
    }
}
