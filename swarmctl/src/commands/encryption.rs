//! Enables and disables cluster-wide encryption of container traffic, and reports the nodes that cannot encrypt.

use std::time::{Duration, Instant};

use swarm_proto::v1;
use swarm_proto::v1::ClusterEncryption::{Off, On, Starting};
use swarm_proto::v1::FindingSeverity::{Failure as Failed, Fine, Warning};

use super::doctor::new_finding;
use crate::connection::client::Client;
use crate::failure::{Failure, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for the nodes to set up encrypted tunnels, which normally takes a few seconds.
const SETUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Enables or disables encryption. When enabling, waits until no traffic is unencrypted.
pub async fn set(client: &Client, encrypt: bool) -> Result<()> {
    client.clusters().set_encryption(v1::SetEncryptionRequest { encrypt }).await?;
    if !encrypt {
        println!(
            "Cluster-wide encryption is disabled. Only networks created with --opt encrypted are \
             encrypted."
        );
        return Ok(());
    }
    let deadline = Instant::now() + SETUP_TIMEOUT;
    loop {
        let cluster = client.get_cluster().await?;
        match cluster.encryption() {
            On => {
                println!("All container traffic between nodes is now encrypted.");
                return Ok(());
            }
            Off => return Err(Failure::failed("cluster-wide encryption was disabled by another command")),
            Starting if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            Starting => {
                let problems = cluster.unencrypted.iter().map(|it| format!("{}: {}", it.hostname, it.reason));
                let next = "fix the problems on these nodes; encryption setup then resumes automatically. To see the \
                     progress: swarmctl cluster doctor";
                return Err(Failure::failed("traffic between some nodes is still unencrypted")
                    .cause(problems.collect::<Vec<_>>().join("; "))
                    .hint(next));
            }
        }
    }
}

pub const fn status_text(encryption: v1::ClusterEncryption) -> &'static str {
    match encryption {
        Off => "as networks ask for it",
        Starting => "starting",
        On => "everything",
    }
}

/// Returns the encryption findings for `cluster doctor`. There are none if nothing needs encryption.
pub fn findings(cluster: &v1::Cluster) -> Vec<v1::Finding> {
    let (severity, consequence) = match cluster.encryption() {
        Starting => (Warning, "container traffic to and from this node may be unencrypted"),
        Off | On => (Failed, "encrypted traffic cannot reach this node"),
    };
    let advice = "fix this problem; encryption setup then resumes automatically; see docs/guides/operate/operating.md, \
         Encryption";
    let problem = |node: &v1::root_rotation::Waiting| {
        let found = format!("{}: {}; {consequence}", node.hostname, node.reason);
        new_finding("encryption", severity, &found, advice)
    };
    let problems: Vec<v1::Finding> = cluster.unencrypted.iter().map(problem).collect();
    match cluster.encryption() {
        On if problems.is_empty() => {
            vec![new_finding("encryption", Fine, "all container traffic between nodes is encrypted", "")]
        }
        Off | Starting | On => problems,
    }
}
