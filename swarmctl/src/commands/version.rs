//! The `version` command.

use swarm_proto::v1;

use crate::connection::client::Client;
use crate::connection::context::Target;
use crate::display::output::{Format, Row, print};
use crate::failure::Result;

/// Prints the versions of `swarmctl` and `swarmd`. An unreachable node is shown in the table and is not an error.
pub async fn show(target: Result<Target>, format: &Format) -> Result<()> {
    let node = match server_version(target).await {
        Ok((version, hostname)) => [version, hostname],
        Err(failure) => ["not reached".to_owned(), failure.to_string().replace('\n', " ")],
    };
    let row = |component: &str, version: &str, at: &str| {
        Row::default()
            .column("COMPONENT", "Component", component)
            .column("VERSION", "Version", version)
            .column("AT", "At", at)
    };
    let rows =
        [row("swarmctl", env!("CARGO_PKG_VERSION"), "this machine"), row("swarmd", &node[0], &node[1])];
    print(&rows, format, &[])
}

/// Returns the version and host name of the local node or, for a remote cluster, of the leader.
async fn server_version(target: Result<Target>) -> Result<(String, String)> {
    let client = Client::connect(&target?).await?;
    if client.is_remote() {
        let nodes = client.list_nodes().await?;
        let leader = nodes.into_iter().find(|node| node.leader).and_then(|node| node.engine);
        let leader = leader.unwrap_or_default();
        return Ok((leader.version, leader.hostname));
    }
    let status = client.local("version")?.status(v1::LocalStatusRequest {}).await?.into_inner();
    Ok((status.version, status.hostname))
}
