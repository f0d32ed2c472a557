//! Has all nodes delete their unused images or build cache, and prints what each one freed.

use futures_util::StreamExt;
use swarm_docker::{Cluster, NodePruneError, prune_nodes};
use swarm_model::OperatorRole;
use swarm_proto::v1;

use crate::commands::doctor::hostname;
use crate::connection::client::Client;
use crate::display::output::format_size;
use crate::failure::Result;

#[derive(Default)]
pub struct PrunedNodes {
    pub freed_bytes: u64,
    pub errors: Vec<String>,
}

pub async fn prune(client: &Client, request: v1::PruneNode) -> Result<PrunedNodes> {
    let mut nodes = client.list_nodes().await?;
    nodes.sort_by(|a, b| hostname(a).cmp(hostname(b)));
    let mut results = prune_nodes(Cluster::new(client.channel(), OperatorRole::Deployer), nodes, request);
    let mut all = PrunedNodes::default();
    while let Some((node, result)) = results.next().await {
        let name = hostname(&node);
        match result {
            Ok(pruned) => {
                for (bytes, kind) in
                    [(pruned.image_bytes, "cached images"), (pruned.build_cache_bytes, "build cache")]
                {
                    if bytes > 0 {
                        println!("{name}: freed {} of {kind}", format_size(bytes));
                    }
                    all.freed_bytes = all.freed_bytes.saturating_add(bytes);
                }
                if pruned.is_pulling {
                    eprintln!(
                        "warning: {name} kept its images, because it is pulling one; repeat the command later"
                    );
                }
                all.errors.extend(pruned.errors.iter().map(|error| format!("{name}: {error}")));
            }
            Err(NodePruneError::Skipped(reason)) => eprintln!("warning: {name} was not pruned: {reason}"),
            Err(NodePruneError::Failed(status)) => all.errors.push(format!("{name}: {}", status.message())),
        }
    }
    Ok(all)
}
