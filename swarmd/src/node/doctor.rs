//! The checks of `cluster doctor` that need this node's membership. The checks of the host are in
//! [`swarm_agent::host_checks`], and those that need the cluster state, such as quorum, are in `swarmctl`.

mod managers;

use std::net::SocketAddrV4;
use std::time::SystemTime;

use swarm_agent::host_checks::{Finding, check_kernel};
use swarm_model::units::{Precision, duration_in_words};
use swarm_pki::Credentials;
use swarm_proto::v1::FindingSeverity::Failure;

use super::membership::DiagnosticInputs;

/// A warning is reported when less than 1/N of the certificate's lifetime remains.
const MIN_LIFETIME_DIVISOR: u32 = 4;

/// The maximum number of nodes that one finding lists.
const MAX_LISTED_NODES: usize = 10;

pub fn locked_finding() -> Finding {
    Finding::failure("lock", "this manager is locked; its containers keep running", "swarmctl cluster unlock")
}

/// It is no warning, because the host's firewall must protect such an address from the whole internet anyway.
pub fn check_public_addresses(
    data_address: std::net::Ipv4Addr,
    all: &[(String, std::net::Ipv4Addr)],
) -> Option<Finding> {
    let (_, public) = all.iter().find(|(_, it)| {
        let is_shared = matches!(it.octets(), [100, 64..128, ..] | [198, 18..20, ..]);
        !(*it == data_address || it.is_private() || it.is_loopback() || it.is_link_local() || is_shared)
    })?;
    Some(Finding::ok(
        "address",
        format!(
            "containers of other nodes can reach host programs at {public}, unless those nodes set guard-public-addresses"
        ),
    ))
}

/// Fails if the kernel cannot run a node.
pub async fn require_kernel() -> anyhow::Result<()> {
    let Finding { severity, description, advice, .. } = tokio::task::spawn_blocking(check_kernel).await?;
    anyhow::ensure!(severity != Failure, "this host cannot be a node: {description}; {advice}");
    Ok(())
}

/// Checks the node's certificate, and its connectivity to each manager and each node.
pub async fn check_membership(member: &DiagnosticInputs) -> Vec<Finding> {
    let DiagnosticInputs { credentials, managers, tunnels, .. } = member;
    let (managers, unreachable) =
        futures_util::join!(managers::check_managers(credentials, managers), tunnels.unreachable_peers());
    let mut findings = vec![check_certificate(credentials, SystemTime::now())];
    findings.extend(managers);
    findings.push(check_tunnel(&unreachable));
    findings
}

/// Reports nodes that the overlay tunnel cannot reach. Managers miss this, because heartbeats bypass it.
fn check_tunnel(unreachable: &[SocketAddrV4]) -> Finding {
    const SUBJECT: &str = "tunnel";
    let Some(first) = unreachable.first() else {
        return Finding::ok(SUBJECT, "all other nodes are reachable through the overlay tunnel");
    };
    let nodes: Vec<String> =
        unreachable.iter().take(MAX_LISTED_NODES).map(|node| node.ip().to_string()).collect();
    let more = unreachable.len() - nodes.len();
    let more = if more == 0 { String::new() } else { format!(" and {more} more") };
    Finding::warning(
        SUBJECT,
        format!("no overlay traffic passes between this node and {}{more}", nodes.join(", ")),
        format!(
            "if those hosts are up, allow UDP port {} between them and this node, in both directions",
            first.port()
        ),
    )
}

fn check_certificate(credentials: &Credentials, now: SystemTime) -> Finding {
    const SUBJECT: &str = "certificate";
    const ADVICE: &str = "swarmctl cluster renew; if the managers reject the renewal: swarmctl cluster leave, then \
         swarmctl cluster join";
    match credentials.validity() {
        Err(error) => Finding::failure(SUBJECT, format!("cannot read the certificate: {error}"), ADVICE),
        Ok((from, _)) if from > now => Finding::failure(
            SUBJECT,
            format!(
                "not valid yet: becomes valid in {}",
                duration_in_words(from.duration_since(now).unwrap_or_default(), Precision::Hours)
            ),
            "correct this machine's clock",
        ),
        Ok((from, to)) => {
            let remaining = to.duration_since(now).unwrap_or_default();
            let lifetime = to.duration_since(from).unwrap_or_default();
            let found = format!("valid for {}", duration_in_words(remaining, Precision::Hours));
            if remaining.is_zero() {
                Finding::failure(
                    SUBJECT,
                    "has expired: the managers reject this node",
                    "run `swarmctl cluster join-token` on a manager, then run the printed command \
                     on this node; the node keeps its identity",
                )
            } else if remaining < lifetime / MIN_LIFETIME_DIVISOR {
                Finding::warning(SUBJECT, found, ADVICE)
            } else {
                Finding::ok(SUBJECT, found)
            }
        }
    }
}
