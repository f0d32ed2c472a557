//! `cluster doctor`: the node's own checks, and checks of the other nodes based on the cluster state.

use swarm_proto::v1;
use swarm_proto::v1::FindingSeverity::{self, Failure as Failed, Fine, Warning};

use super::node::state_reason;
use super::volume::{backup, warm_copies};
use super::{encryption, network, node_conditions};
use crate::connection::client::Client;
use crate::display::output::{Format, Row, print};
use crate::failure::{Failure, FailureCode, Result};

/// Prints one line per finding. Fails if a check failed or the node is unreachable.
pub async fn run(client: &Client, format: &Format) -> Result<()> {
    if client.is_remote() {
        let mut findings = check_cluster(client).await;
        let advice = "for a host's kernel, firewall and installation: swarmctl -H ssh://HOST cluster doctor";
        let is_healthy = |it: &v1::Node| {
            it.state() == v1::NodeState::Ready
                && it.state_message.is_empty()
                && check_conditions(it).next().is_none()
        };
        for node in client.list_nodes().await.unwrap_or_default().into_iter().filter(is_healthy) {
            findings.push(new_finding(
                "nodes",
                Fine,
                &format!("{} reports no failed health check", hostname(&node)),
                "",
            ));
        }
        eprintln!("note: {advice}");
        return report_findings(&findings, format);
    }
    let mut findings =
        client.local("cluster doctor")?.examine(v1::ExamineRequest {}).await?.into_inner().findings;
    let local = client.local("cluster doctor")?.status(v1::LocalStatusRequest {}).await?.into_inner();
    if local.cluster_id.is_empty() {
        findings.push(new_finding(
            "cluster",
            Warning,
            "this node is not part of a cluster",
            "swarmctl cluster init, or cluster join",
        ));
    } else if local.role() == v1::NodeRole::Manager && !local.locked {
        findings.extend(check_cluster(client).await);
    }
    if local.locked {
        show(&findings, format)?;
        return Err(
            Failure::new(FailureCode::Locked, "this manager is locked").hint("swarmctl cluster unlock")
        );
    }
    report_findings(&findings, format)
}

/// Prints the findings, and fails if any check failed.
pub fn report_findings(findings: &[v1::Finding], format: &Format) -> Result<()> {
    show(findings, format)?;
    match findings.iter().filter(|item| item.severity() == Failed).count() {
        0 => Ok(()),
        count => Err(Failure::failed(format!("{count} of {} checks failed", findings.len()))),
    }
}

/// Checks the cluster state through a manager. An unreachable manager is a finding too.
async fn check_cluster(client: &Client) -> Vec<v1::Finding> {
    let nodes = match client.nodes().list(v1::ListNodesRequest::default()).await {
        Ok(response) => response.into_inner().nodes,
        Err(status) => {
            let advice = "a majority of the managers must run and reach each other; after an address change: swarmctl cluster reconnect";
            return vec![new_finding("quorum", Failed, status.message(), advice)];
        }
    };
    let managers =
        nodes.iter().filter(|node| node.manager_status() != v1::ManagerStatus::Unspecified).count();
    let mut findings = vec![if managers == 2 {
        let found = "the cluster has only two managers and loses quorum if either fails";
        new_finding(
            "quorum",
            Warning,
            found,
            "add a third manager: swarmctl node promote NODE, or swarmctl cluster join-token manager",
        )
    } else {
        new_finding("quorum", Fine, "the managers accept changes (a majority is reachable)", "")
    }];
    let away = |node: &&v1::Node| node.state() == v1::NodeState::Away;
    let missing = |node: &&v1::Node| node.state() != v1::NodeState::Ready && !away(node);
    let down: Vec<&v1::Node> = nodes.iter().filter(missing).collect();
    findings.push(if down.is_empty() {
        let away = nodes.iter().filter(away).count();
        new_finding("nodes", Fine, &format!("all {} ready", nodes.len() - away), "")
    } else {
        let names: Vec<&str> = down.iter().map(|node| hostname(node)).collect();
        let found = format!("{} of {} not ready: {}", down.len(), nodes.len(), names.join(", "));
        let advice = "start swarmd on those nodes, or remove them: swarmctl node rm NODE";
        new_finding("nodes", Warning, &found, advice)
    });
    // Nodes that are away for a planned restart or shutdown are not a problem.
    findings.extend(nodes.iter().filter(away).map(|node| {
        let found =
            format!("{} is away (planned restart or shutdown): {}", hostname(node), state_reason(node));
        new_finding("nodes", Fine, &found, "")
    }));
    let unresponsive =
        nodes.iter().filter(|it| it.state() == v1::NodeState::Ready && !it.state_message.is_empty());
    findings.extend(unresponsive.map(|node| {
        let found = format!("{}: {}", hostname(node), node.state_message);
        new_finding("nodes", Warning, &found, "on that node: swarmctl cluster doctor")
    }));
    findings.extend(nodes.iter().flat_map(check_conditions));
    findings.push(check_versions(&nodes));
    let volumes = client.volumes().list(v1::ListVolumesRequest {}).await;
    let volumes = volumes.map(|response| response.into_inner().volumes).unwrap_or_default();
    let warm_copy_warning =
        |text: String| new_finding("warm copies", Warning, &text, "swarmctl volume inspect shows all copies");
    findings.extend(volumes.iter().flat_map(warm_copies::problems).map(warm_copy_warning));
    findings.extend(check_backups(&volumes));
    if let Ok(cluster) = client.get_cluster().await {
        findings.extend(encryption::findings(&cluster));
    }
    let networks = client.networks().list(v1::ListNetworksRequest {}).await;
    if networks.is_ok_and(|response| !response.into_inner().networks.is_empty()) {
        findings.extend(network::doctor::check_networks(client, None).await.unwrap_or_default());
    }
    findings
}

fn check_versions(nodes: &[v1::Node]) -> v1::Finding {
    let mut versions: Vec<&str> =
        nodes.iter().filter_map(|node| node.engine.as_ref()).map(|it| it.version.as_str()).collect();
    versions.sort_unstable();
    versions.dedup();
    match &versions[..] {
        [_] | [] => new_finding("versions", Fine, &format!("all nodes run swarmd {}", versions.concat()), ""),
        _ => new_finding(
            "versions",
            Warning,
            &versions.join(", "),
            "upgrade all nodes to the same swarmd version",
        ),
    }
}

fn check_conditions(node: &v1::Node) -> impl Iterator<Item = v1::Finding> {
    node_conditions::failing_conditions(node).map(|condition| {
        let severity = match condition.check() {
            v1::NodeCheck::Clock | v1::NodeCheck::Disk => Warning,
            _ => Failed,
        };
        let found = format!("{}: {}", hostname(node), condition.message);
        new_finding(node_conditions::check_name(condition.check()), severity, &found, "swarmctl status")
    })
}

/// Checks the volumes that have a backup schedule. Without any schedule, there are no findings.
fn check_backups(volumes: &[v1::Volume]) -> Vec<v1::Finding> {
    let scheduled: Vec<_> =
        volumes.iter().filter_map(|volume| Some((&volume.name, volume.backups.as_ref()?))).collect();
    let problem = |(name, schedule): &(&String, &v1::BackupSchedule)| {
        let found = format!("volume {name}: {}", backup::schedule_problem(schedule)?);
        Some(new_finding("backups", Warning, &found, &format!("swarmctl volume backup {name}")))
    };
    let problems: Vec<v1::Finding> = scheduled.iter().filter_map(problem).collect();
    if problems.is_empty() && !scheduled.is_empty() {
        let found = format!("{} volumes have a recent backup", scheduled.len());
        return vec![new_finding("backups", Fine, &found, "")];
    }
    problems
}

pub fn hostname(node: &v1::Node) -> &str {
    node.engine.as_ref().map_or(node.id.as_str(), |engine| &engine.hostname)
}

pub fn new_finding(subject: &str, severity: FindingSeverity, found: &str, advice: &str) -> v1::Finding {
    v1::Finding {
        subject: subject.to_owned(),
        severity: severity as i32,
        found: found.to_owned(),
        advice: advice.to_owned(),
        ..v1::Finding::default()
    }
}

fn severity_label(severity: FindingSeverity) -> &'static str {
    match severity {
        FindingSeverity::Unspecified | Fine => "ok",
        Warning => "warning",
        Failed => "FAILED",
    }
}

fn show(findings: &[v1::Finding], format: &Format) -> Result<()> {
    if *format == Format::Table {
        for item in findings {
            println!("{:<15} {:<8} {}", item.subject, severity_label(item.severity()), item.found);
            if !item.advice.is_empty() {
                println!("{:<24} -> {}", "", item.advice);
            }
        }
        return Ok(());
    }
    let row = |item: &v1::Finding| {
        Row::default()
            .field("Subject", item.subject.clone())
            .field("Result", severity_label(item.severity()).to_owned())
            .field("Found", item.found.clone())
            .field("Advice", item.advice.clone())
    };
    let rows: Vec<Row> = findings.iter().map(row).collect();
    print(&rows, format, &[])
}
