//! `cluster ca`: prints the root certificate, or asks the cluster to rotate it and shows the progress.

use std::time::{Duration, Instant};

use swarm_proto::v1;

use crate::connection::client::Client;
use crate::display::interrupt::wait_for_ctrl_c;
use crate::failure::{Failure, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After this time, the nodes that have not renewed their certificates are listed with the reason.
const LIST_NODES_AFTER: Duration = Duration::from_secs(3);
/// The command fails if no manager responds for this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn run(client: &Client, rotate: bool, detach: bool, quiet: bool) -> Result<()> {
    if !rotate {
        let cluster = client.get_cluster().await?;
        print!("{}", cluster.root_certificate);
        if let (Some(rotation), false) = (cluster.rotation, quiet) {
            eprintln!("this root certificate is being replaced: {}", progress_line(&rotation));
            rotation.waiting.iter().for_each(|node| eprintln!("{}", waiting_line(node)));
        }
        return Ok(());
    }
    let started = client.clusters().rotate_root(v1::RotateRootRequest {}).await?.into_inner();
    let new_root = started.rotation.map(|rotation| rotation.root_certificate).unwrap_or_default();
    if detach {
        eprintln!("the root certificate is being replaced; to see the progress: swarmctl cluster ca");
        return Ok(());
    }
    let root = await_rotation(client, &new_root, quiet).await?;
    print!("{root}");
    if !quiet {
        eprintln!(
            "The root certificate and the join tokens were replaced. To show the new token: \
             swarmctl cluster join-token worker"
        );
        eprintln!(
            "Operators with a certificate from the old CA need a new token: swarmctl cluster \
             operator-token"
        );
    }
    Ok(())
}

/// Shows the progress until the cluster's root certificate is `new_root`.
async fn await_rotation(client: &Client, new_root: &str, quiet: bool) -> Result<String> {
    let interrupt = wait_for_ctrl_c();
    tokio::pin!(interrupt);
    let (started, mut responded_at) = (Instant::now(), Instant::now());
    let mut shown = Vec::new();
    loop {
        match client.get_cluster().await {
            Ok(cluster) if cluster.root_certificate == new_root => return Ok(new_root.to_owned()),
            Ok(cluster) => {
                responded_at = Instant::now();
                let rotation = cluster.rotation.filter(|rotation| rotation.root_certificate == new_root);
                let rotation = rotation.ok_or_else(|| {
                    Failure::failed("this root certificate rotation was superseded by another rotation")
                        .hint("swarmctl cluster ca")
                })?;
                let mut lines = vec![progress_line(&rotation)];
                if started.elapsed() >= LIST_NODES_AFTER {
                    lines.extend(rotation.waiting.iter().map(waiting_line));
                }
                // Print only changed lines, so that a rotation that waits for days does not flood a log.
                for line in &lines {
                    if !quiet && !shown.contains(line) {
                        eprintln!("{line}");
                    }
                }
                shown = lines;
            }
            // Errors are tolerated until `RESPONSE_TIMEOUT`, because calls may fail during a leader change.
            Err(failure) if responded_at.elapsed() >= RESPONSE_TIMEOUT => return Err(failure),
            Err(_) => {}
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = &mut interrupt => {
                return Err(Failure::failed("stopped watching; the rotation continues in the background").hint("swarmctl cluster ca"));
            }
        }
    }
}

fn progress_line(rotation: &v1::RootRotation) -> String {
    format!("rotated certificates: {}/{} nodes", rotation.done, rotation.nodes)
}

fn waiting_line(node: &v1::root_rotation::Waiting) -> String {
    format!("waiting for {}: {}", node.hostname, node.reason)
}
