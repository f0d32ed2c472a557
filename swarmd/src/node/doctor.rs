//! What keeps this node from its work, or soon may: looked at on demand, changing nothing.
//!
//! Each check is a function that gives one finding or some; a check that cannot look says so as a finding. What needs
//! the cluster's state, quorum and other nodes, is the operator's tool's, which has that state.

mod kernel;
mod machine;
mod managers;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::time::{Duration, SystemTime};

use swarm_pki::Credentials;
use swarm_proto::v1;
use swarm_proto::v1::FindingSeverity::{self, Failure, Fine, Warning};

use super::membership::Examinee;

/// The part of a certificate's life that should be left.
const LEAST_LIFE_LEFT: u32 = 4;

/// Nodes in one line.
const MAX_NAMED: usize = 10;

/// One line of the report.
pub struct Finding {
    subject: &'static str,
    severity: FindingSeverity,
    found: String,
    advice: String,
}

impl Finding {
    fn fine(subject: &'static str, found: impl Into<String>) -> Self {
        Self { subject, severity: Fine, found: found.into(), advice: String::new() }
    }

    fn warning(subject: &'static str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { subject, severity: Warning, found: found.into(), advice: advice.into() }
    }

    fn failure(subject: &'static str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { subject, severity: Failure, found: found.into(), advice: advice.into() }
    }
}

impl From<Finding> for v1::Finding {
    fn from(finding: Finding) -> Self {
        let Finding { subject, severity, found, advice } = finding;
        Self { subject: subject.to_owned(), severity: severity as i32, found, advice, ..Self::default() }
    }
}

/// Of a manager that waits for its key.
pub fn locked() -> Finding {
    Finding::failure("lock", "this manager is locked; its containers keep running", "swarmctl cluster unlock")
}

/// Fails if the kernel cannot run a node.
pub async fn require_kernel() -> anyhow::Result<()> {
    let Finding { severity, found, advice, .. } = tokio::task::spawn_blocking(kernel::features).await?;
    anyhow::ensure!(severity != Failure, "this host cannot be a node: {found}; {advice}");
    Ok(())
}

/// Of the machine, in a cluster or not. Blocks for the time of some disk writes.
pub fn examine_machine(directory: &Path, data_address: Option<Ipv4Addr>) -> Vec<Finding> {
    let mut findings = vec![kernel::features(), machine::cgroups(), machine::overlay()];
    findings.extend(kernel::security_modules(data_address.is_some()));
    findings.extend(machine::disk(directory));
    findings.extend(data_address.map_or_else(machine::firewall_before_joining, machine::network));
    findings
}

/// Of the membership: the certificate, and the way to each manager and to each node.
pub async fn examine_membership(member: &Examinee) -> Vec<Finding> {
    let Examinee { credentials, managers, tunnels, .. } = member;
    let (managers, unanswered) =
        futures_util::join!(managers::examine(credentials, managers), tunnels.unanswered());
    let mut findings = vec![certificate(credentials, SystemTime::now())];
    findings.extend(managers);
    findings.push(tunnel(&unanswered));
    findings
}

/// Cut in one direction it looks well to everybody else: nodes talk to managers, and not through it.
fn tunnel(unanswered: &[SocketAddrV4]) -> Finding {
    const SUBJECT: &str = "tunnel";
    let Some(first) = unanswered.first() else {
        return Finding::fine(SUBJECT, "all other nodes are reachable through the overlay tunnel");
    };
    let nodes: Vec<String> = unanswered.iter().take(MAX_NAMED).map(|node| node.ip().to_string()).collect();
    let more = unanswered.len() - nodes.len();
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

fn certificate(credentials: &Credentials, now: SystemTime) -> Finding {
    const SUBJECT: &str = "certificate";
    const ADVICE: &str = "swarmctl cluster renew; if the managers reject the renewal: swarmctl cluster leave, then \
         swarmctl cluster join";
    match credentials.validity() {
        Err(error) => Finding::failure(SUBJECT, format!("cannot read the certificate: {error}"), ADVICE),
        Ok((from, _)) if from > now => Finding::failure(
            SUBJECT,
            format!("not valid yet: becomes valid in {}", days(from.duration_since(now).unwrap_or_default())),
            "correct this machine's clock",
        ),
        Ok((from, to)) => {
            let left = to.duration_since(now).unwrap_or_default();
            let life = to.duration_since(from).unwrap_or_default();
            let found = format!("valid for {}", days(left));
            if left.is_zero() {
                Finding::failure(
                    SUBJECT,
                    "has expired: the managers reject this node",
                    "run `swarmctl cluster join-token` on a manager, then run the printed command \
                     on this node; the node keeps its identity",
                )
            } else if left < life / LEAST_LIFE_LEFT {
                Finding::warning(SUBJECT, found, ADVICE)
            } else {
                Finding::fine(SUBJECT, found)
            }
        }
    }
}

fn days(time: Duration) -> String {
    let hours = time.as_secs() / 3600;
    if hours >= 48 { format!("{} days", hours / 24) } else { format!("{hours} hours") }
}
