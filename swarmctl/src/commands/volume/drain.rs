//! `node update --availability drain --move-data`. The managers move the data even if the client disconnects.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use swarm_proto::v1;
use swarm_proto::v1::leaving_data::Prospect;

use super::moving;
use crate::connection::client::Client;
use crate::display::output::format_size;
use crate::failure::{Failure, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn print_plan(client: &Client, node: &str) -> Result<()> {
    let data = list_data_to_move(client, node).await?;
    let nodes = client.list_nodes().await?;
    let hostname = |node: v1::Node| (node.id, node.engine.unwrap_or_default().hostname);
    let hostnames: BTreeMap<String, String> = nodes.into_iter().map(hostname).collect();
    let planned_moves = |data: &v1::LeavingData| match &data.prospect {
        Some(Prospect::ToId(to) | Prospect::UnderWayToId(to)) => {
            let to = hostnames.get(to).map_or(to.as_str(), String::as_str);
            Some(format!("  {} ({}) to {to}", describe_data(data), format_size(data.bytes)))
        }
        Some(Prospect::Stays(_)) | None => None,
    };
    let planned_moves: Vec<String> = data.iter().filter_map(planned_moves).collect();
    if !planned_moves.is_empty() {
        eprintln!(
            "Moving volumes off {node} one at a time while their services run. Each service is then \
             down for its restart plus at most 10 s for the final sync. The destinations are a \
             forecast, because each is chosen by the free space when its move begins:\n{}",
            planned_moves.join("\n")
        );
    }
    let unmovable = describe_unmovable(&data);
    if !unmovable.is_empty() {
        eprintln!("The following data stays on {node}, where its tasks keep running:\n{unmovable}");
    }
    Ok(())
}

pub async fn wait_for_moves(client: &Client, node: &v1::Node) -> Result<()> {
    let hostname = node.engine.as_ref().map_or("", |engine| &engine.hostname);
    let mut last_response = Instant::now();
    let remaining = loop {
        let responses =
            async { Ok((client.list_volumes().await?, list_data_to_move(client, &node.id).await?)) };
        let (volumes, data) = match responses.await {
            Ok(responses) => responses,
            Err(_) if last_response.elapsed() < moving::UNREACHABLE_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(failure) => {
                return Err(Failure::hint(
                    failure,
                    "the drain continues in the background; see swarmctl volume ls",
                ));
            }
        };
        last_response = Instant::now();
        let is_moving = |volume: &&v1::Volume| volume.owner_id == node.id && volume.r#move.is_some();
        if let Some(volume) = volumes.iter().find(is_moving) {
            // Failed moves are reported together at the end.
            let _ = moving::wait_for_move(client, volume).await;
        } else if data.iter().all(|data| matches!(data.prospect, Some(Prospect::Stays(_)))) {
            break data;
        } else {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if remaining.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "some data could not be moved off {hostname}; the tasks that use it keep running there"
    ))
    .cause(describe_unmovable(&remaining).trim_start())
    .hint(format!(
        "retry this command, or stop those tasks: swarmctl node update --availability drain \
             {hostname}"
    )))
}

async fn list_data_to_move(client: &Client, node: &str) -> Result<Vec<v1::LeavingData>> {
    let request = v1::ListLeavingDataRequest { node: node.to_owned() };
    Ok(client.nodes().list_leaving_data(request).await?.into_inner().data)
}

fn describe_data(data: &v1::LeavingData) -> String {
    let services = data.services.join(", ");
    match (&data.volumes[..], services.as_str()) {
        ([], _) => services,
        (volumes, "") => volumes.join(", "),
        (volumes, services) => format!("{} used by {services}", volumes.join(", ")),
    }
}

fn describe_unmovable(data: &[v1::LeavingData]) -> String {
    let reason = |data: &v1::LeavingData| match &data.prospect {
        Some(Prospect::Stays(reason)) => Some(format!("  {}: {reason}", describe_data(data))),
        Some(Prospect::ToId(_) | Prospect::UnderWayToId(_)) | None => None,
    };
    data.iter().filter_map(reason).collect::<Vec<_>>().join("\n")
}
