//! Waits until a joined, upgraded or rebooted node is healthy, before the command continues with the next node.

use std::time::Duration;

use swarm_proto::v1::{self, FindingSeverity, ManagerStatus, NodeCheck, NodeState};
use tokio::time::Instant;

use super::host::{DaemonConnection, Host};
use crate::commands::doctor::hostname;
use crate::commands::{network, node_conditions};
use crate::connection::client::Client;
use crate::failure::{Failure, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node must stay healthy, so that a daemon that crashes soon after its start does not pass.
const STABLE_PERIOD: Duration = Duration::from_secs(3);
const WAITING_NOTICE_DELAY: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HealthGoal {
    /// The node is connected to the leader and, if it is a manager, is a voter.
    Ready,
    /// The node is ready and all its checks pass. Some checks also fail if another node is down.
    Healthy,
}

/// Runs the checks of `cluster doctor` on the node and returns the warnings. Fails if a check fails.
pub async fn run_doctor_checks(daemon: &DaemonConnection) -> Result<Vec<String>> {
    let findings = daemon.local.clone().examine(v1::ExamineRequest {}).await?.into_inner().findings;
    let lines = |severity: FindingSeverity| -> Vec<String> {
        let findings = findings.iter().filter(|it| it.severity() == severity);
        findings.map(|it| format!("{}: {}; {}", it.subject, it.found, it.advice)).collect()
    };
    match lines(FindingSeverity::Failure) {
        failures if failures.is_empty() => Ok(lines(FindingSeverity::Warning)),
        failures => Err(Failure::failed("host checks failed, so this host is not ready to be a node")
            .cause(failures.join("\n       "))),
    }
}

/// Waits until the overlay tunnel between the nodes works. It has its own port, which a firewall may block.
pub async fn wait_for_tunnel(manager: &Client, limit: Duration) -> Result<()> {
    eprintln!("Checking the network between the nodes");
    let start = Instant::now();
    loop {
        let findings = network::doctor::check_networks(manager, None).await?;
        let is_broken = |it: &v1::Finding| {
            it.severity() == FindingSeverity::Failure && it.network_part() == v1::NetworkPart::Tunnel
        };
        let Some(broken) = findings.into_iter().find(is_broken) else { return Ok(()) };
        if start.elapsed() >= limit {
            return Err(Failure::failed("the nodes have joined, but cannot exchange container traffic")
                .cause(broken.found)
                .hint(broken.advice));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub async fn list_nodes(manager: &Client) -> Result<Vec<v1::Node>> {
    let list = || async { manager.nodes().list(v1::ListNodesRequest {}).await };
    Ok(manager.retry(list).await?.into_inner().nodes)
}

/// Returns the key that unlocks a restarted manager. It is empty without autolock.
pub async fn read_unlock_key(manager: &Client) -> Result<String> {
    let get_key = || async { manager.clusters().get_unlock_key(v1::GetUnlockKeyRequest {}).await };
    Ok(manager.retry(get_key).await?.into_inner().unlock_key)
}

/// Waits until both the node and the leader have reported for a few seconds that the node meets the goal.
pub async fn wait(
    host: &Host,
    daemon: &DaemonConnection,
    manager: &Client,
    goal: HealthGoal,
    limit: Duration,
) -> Result<()> {
    let start = Instant::now();
    let mut healthy_since: Option<Instant> = None;
    let mut has_reported = false;
    loop {
        let checked = tokio::time::timeout(CALL_TIMEOUT, check(daemon, manager, goal)).await;
        match checked.unwrap_or_else(|_| Err(Failure::failed("swarmd is not responding"))) {
            Ok(()) if healthy_since.get_or_insert_with(Instant::now).elapsed() >= STABLE_PERIOD => {
                return Ok(());
            }
            Ok(()) => {}
            Err(cause) if start.elapsed() < limit => {
                healthy_since = None;
                if start.elapsed() >= WAITING_NOTICE_DELAY && !std::mem::replace(&mut has_reported, true) {
                    host.report(format_args!("still waiting: {}", cause.to_one_line()));
                }
            }
            Err(cause) => {
                let failure = Failure::failed(format!("the node is not healthy after {} s", limit.as_secs()));
                return Err(host.failure(failure).cause(cause.to_one_line()).hint(
                    "run swarmctl cluster doctor on that host, fix the cause, then run this command again",
                ));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn check(daemon: &DaemonConnection, manager: &Client, goal: HealthGoal) -> Result<()> {
    let status = daemon.refreshed().await?.status;
    if status.locked {
        return Err(Failure::failed("the manager is locked; run swarmctl cluster unlock"));
    }
    if !status.connected {
        return Err(Failure::failed(format!(
            "the node is not connected to the leader manager. {}",
            status.notice
        )));
    }
    // The node is examined directly, because its conditions show a fault only after several rounds of checks.
    if goal == HealthGoal::Healthy {
        run_doctor_checks(daemon).await?;
    }
    let nodes = list_nodes(manager).await?;
    let node = nodes.iter().find(|node| node.id == status.node_id);
    let fault = node.map_or_else(
        || Some("the node is missing from the managers' node list (swarmctl node ls)".to_owned()),
        |node| unhealthy_reason(node, goal),
    );
    fault.map_or(Ok(()), |fault| Err(Failure::failed(fault)))
}

fn unhealthy_reason(node: &v1::Node, goal: HealthGoal) -> Option<String> {
    if node.state() != NodeState::Ready || !node.state_message.is_empty() {
        return Some(format!("{} is not ready. {}", hostname(node), node.state_message));
    }
    if goal == HealthGoal::Ready {
        return non_voter_reason(node);
    }
    // Ignore failed port, mount and log checks, because an application causes those and not the node.
    let is_node_fault = |it: &&v1::NodeCondition| {
        !matches!(it.check(), NodeCheck::Ports | NodeCheck::Mounts | NodeCheck::Data | NodeCheck::Logs)
    };
    non_voter_reason(node).or_else(|| {
        node_conditions::failing_conditions(node).find(is_node_fault).map(|it| it.message.clone())
    })
}

/// Returns the reason why a manager does not count towards the quorum, if any.
pub fn non_voter_reason(node: &v1::Node) -> Option<String> {
    let state = match node.manager_status() {
        ManagerStatus::Unspecified | ManagerStatus::Leader | ManagerStatus::Reachable => return None,
        ManagerStatus::Joining => "still joining",
        ManagerStatus::Unreachable => "unreachable",
        ManagerStatus::Leaving => "being demoted",
    };
    Some(format!("manager {} is {state}", hostname(node)))
}
