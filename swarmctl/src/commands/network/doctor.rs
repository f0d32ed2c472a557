//! `network doctor`: combines the nodes' reports on networks and published ports, merging identical findings.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1;
use swarm_proto::v1::FindingSeverity::{self, Failure as Failed, Fine, Warning};
use swarm_proto::v1::NetworkPart::{self, Overlay, PublishedPorts, Tables, Tunnel, Unspecified};

use super::get;
use super::node_query::{QueryResult, query_nodes};
use crate::commands::doctor::{hostname, new_finding, report_findings};
use crate::commands::{encryption, node_conditions};
use crate::connection::client::Client;
use crate::display::output::Format;
use crate::failure::Result;

const MAX_LISTED_HOSTS: usize = 5;

/// Prints one line per finding. Fails if a check failed or the managers are unreachable.
pub async fn run(client: &Client, network: Option<&str>, format: &Format) -> Result<()> {
    let mut findings = encryption::findings(&client.get_cluster().await?);
    findings.extend(check_networks(client, network).await?);
    report_findings(&findings, format)
}

/// Checks one network, or all networks and the published ports if `network` is `None`.
pub async fn check_networks(client: &Client, network: Option<&str>) -> Result<Vec<v1::Finding>> {
    let all = client.nodes().list(v1::ListNodesRequest::default()).await?.into_inner().nodes;
    let (targets, requested) = match network {
        None => (all.clone(), String::new()),
        Some(name) => {
            let network = get(client, name).await?;
            let has_task = |node: &&v1::Node| network.tasks.iter().any(|task| task.node_id == node.id);
            (all.iter().filter(has_task).cloned().collect(), network.name)
        }
    };
    if targets.is_empty() {
        let subject = format!("network {requested}");
        return Ok(vec![new_finding(&subject, Fine, "no tasks are attached to this network", "")]);
    }
    let before = fetch_table_versions(client).await?;
    let request = v1::ExamineNetworks { network: requested.clone(), ..Default::default() };
    let results = query_nodes(client, targets, &request).await;
    let mut report = Report { nodes: all, ..Report::default() };
    results.iter().for_each(|(node, result)| report.add_result(node, result));
    report.check_table_versions(&before, &fetch_table_versions(client).await?);
    Ok(report.findings(&requested))
}

async fn fetch_table_versions(client: &Client) -> Result<Vec<v1::NodeTables>> {
    Ok(client.networks().list(v1::ListNetworksRequest {}).await?.into_inner().nodes)
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Problem {
    subject: String,
    severity: i32,
    description: String,
    advice: String,
    part: NetworkPart,
}

#[derive(Debug, Default)]
struct Report {
    nodes: Vec<v1::Node>,
    response_count: usize,
    /// Each problem with the hostnames of the nodes that reported it.
    problems: BTreeMap<Problem, BTreeSet<String>>,
}

impl Report {
    fn add(
        &mut self,
        host: &str,
        (part, subject): (NetworkPart, &str),
        severity: FindingSeverity,
        description: String,
        advice: &str,
    ) {
        let (subject, advice) = (subject.to_owned(), advice.to_owned());
        let problem = Problem { subject, severity: severity as i32, description, advice, part };
        self.problems.entry(problem).or_default().insert(host.to_owned());
    }

    fn add_result(&mut self, node: &v1::Node, result: &QueryResult) {
        let host = hostname(node);
        // Port failures come from the node's continuous health checks.
        let failing = node_conditions::failing_conditions(node);
        for closed in failing.filter(|it| it.check() == v1::NodeCheck::Ports) {
            let message = closed.message.clone();
            self.add(host, (PublishedPorts, "published ports"), Failed, message, "swarmctl status");
        }
        // The nodes' periodic checks also detect the loss of only large or encrypted packets, which this query misses.
        if result.as_ref().is_ok_and(|report| report.unreached.iter().all(|it| !it.network.is_empty())) {
            for lossy in
                node_conditions::failing_conditions(node).filter(|it| it.check() == v1::NodeCheck::Tunnel)
            {
                self.add(host, (Tunnel, "tunnel"), Failed, lossy.message.clone(), "swarmctl status");
            }
        }
        let report = match result {
            Ok(report) => report,
            Err(reason) => {
                let advice = "check the node with swarmctl node ls, and run swarmctl cluster doctor on it";
                let found = format!("not checked: {reason}");
                return self.add(host, (Unspecified, "nodes"), Warning, found, advice);
            }
        };
        self.response_count += 1;
        for entry in &report.findings {
            self.add(
                host,
                (entry.network_part(), &entry.subject),
                entry.severity(),
                entry.found.clone(),
                &entry.advice,
            );
        }
        let in_tunnel = report.unreached.iter().filter(|entry| entry.network.is_empty());
        let unreachable: BTreeSet<&str> = in_tunnel.map(|entry| entry.data_address.as_str()).collect();
        for entry in &report.unreached {
            let is_unreachable =
                !entry.network.is_empty() && unreachable.contains(entry.data_address.as_str());
            if let Some(other) = self.ready_hostname(&entry.data_address).filter(|_| !is_unreachable) {
                self.add_unreachable(host, entry, &other);
            }
        }
    }

    /// Returns the hostname of the node with `address` if it is ready. `node ls` already reports the other nodes.
    fn ready_hostname(&self, address: &str) -> Option<String> {
        let has_address =
            |node: &&v1::Node| node.engine.as_ref().is_some_and(|engine| engine.data_address == address);
        let node = self.nodes.iter().find(has_address)?;
        (node.state() == v1::NodeState::Ready).then(|| hostname(node).to_owned())
    }

    fn add_unreachable(&mut self, host: &str, entry: &v1::Unreached, other: &str) {
        if entry.network.is_empty() {
            let advice = "allow the cluster's UDP data path port between these nodes in both directions; see \
                 docs/start/install.md, Firewalls";
            return self.add(
                host,
                (Tunnel, "tunnel"),
                Failed,
                format!("tunnel traffic does not reach {other}, so containers cannot connect to that node"),
                advice,
            );
        }
        let found = format!("no response from {} on {other}", entry.tasks.join(", "));
        let advice = if entry.others_answer {
            "other tasks on that node respond, so these tasks may have disabled their own \
             networking; to replace them: swarmctl service update --force SERVICE"
                .to_owned()
        } else {
            format!("restart swarmd on {other}; its containers keep running")
        };
        self.add(host, (Overlay, &format!("network {}", entry.network)), Failed, found, &advice);
    }

    /// Reports the nodes that have not yet applied the port and network configuration that was current at the start.
    fn check_table_versions(&mut self, before: &[v1::NodeTables], after: &[v1::NodeTables]) {
        for now in after {
            let Some(then) = before.iter().find(|then| then.node_id == now.node_id) else { continue };
            let host = self.nodes.iter().find(|node| node.id == now.node_id).map_or("", hostname).to_owned();
            for (what, applied, requested, newest) in [
                ("published ports", now.ports, then.newest_ports, now.newest_ports),
                ("networks", now.networks, then.newest_networks, now.newest_networks),
            ] {
                // A new leader restarts the version numbers. If `newest` is now below `requested`, the node is not
                // behind.
                if applied < requested && requested <= newest {
                    let found = format!(
                        "the node's configuration of {what} is outdated: version {applied} is \
                             applied, but the latest is {newest}"
                    );
                    self.add(
                        &host,
                        (Tables, "tables"),
                        Failed,
                        found,
                        "check the log on that node: journalctl -u swarmd",
                    );
                }
            }
        }
    }

    /// Returns the findings, with the passed checks first.
    fn findings(self, network: &str) -> Vec<v1::Finding> {
        let count = self.response_count;
        let nodes = if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
        let of_networks =
            if network.is_empty() { "networks".to_owned() } else { format!("network {network}") };
        let parts = [
            (Tunnel, "tunnel", "all other nodes are reachable through the overlay network tunnel"),
            (Tables, "tables", "the latest network configuration is applied in the kernel"),
            (PublishedPorts, "published ports", "published ports are forwarded correctly"),
            (Overlay, &of_networks, "tasks can reach each other and DNS names resolve"),
        ];
        // A check does not pass if the tunnel has a problem, except for `Tables`, which does not use the tunnel.
        let is_affected =
            |part, problem: &Problem| problem.part == part || part != Tables && problem.part == Tunnel;
        let is_fine = |part| !self.problems.keys().any(|problem| is_affected(part, problem));
        let fine = parts.iter().filter(|(part, ..)| self.response_count > 0 && is_fine(*part));
        let fine = fine.map(|(_, subject, description)| {
            new_finding(subject, Fine, &format!("{nodes}: {description}"), "")
        });
        let mut findings: Vec<v1::Finding> = fine.collect();
        findings.extend(self.problems.into_iter().map(|(problem, hosts)| {
            let Problem { subject, severity, description, advice, part } = problem;
            v1::Finding {
                subject,
                severity,
                found: format!("{}: {description}", format_hosts(&hosts)),
                advice,
                network_part: part as i32,
            }
        }));
        findings
    }
}

fn format_hosts(hosts: &BTreeSet<String>) -> String {
    let first: Vec<&str> = hosts.iter().take(MAX_LISTED_HOSTS).map(String::as_str).collect();
    let more = hosts.len() - first.len();
    let more = if more == 0 { String::new() } else { format!(" and {more} more") };
    format!("{}{more}", first.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> v1::Node {
        let (hostname, data_address) = (format!("node-{number}"), format!("192.0.2.{number}"));
        let engine = v1::EngineDescription { hostname, data_address, ..Default::default() };
        let state = v1::NodeState::Ready as i32;
        v1::Node { id: number.to_string(), engine: Some(engine), state, ..Default::default() }
    }

    fn unreached(network: &str, number: u8, tasks: &[&str]) -> v1::Unreached {
        let tasks = tasks.iter().map(|&task| task.to_owned()).collect();
        let (network, data_address) = (network.to_owned(), format!("192.0.2.{number}"));
        v1::Unreached { network, data_address, tasks, others_answer: false }
    }

    #[test]
    fn identical_findings_of_several_nodes_are_merged() {
        let nodes: Vec<v1::Node> = (1..=9).map(node).collect();
        let mut report = Report { nodes: nodes.clone(), ..Report::default() };
        for node in &nodes[1..] {
            let unreached = vec![unreached("", 1, &[]), unreached("app", 1, &["web.1"])];
            report.add_result(node, &Ok(v1::NodeNetworks { unreached, ..Default::default() }));
        }
        report.add_result(&nodes[0], &Err("it is away".to_owned()));
        let tables = |ports, newest_ports| {
            [v1::NodeTables { node_id: "2".to_owned(), ports, newest_ports, ..Default::default() }]
        };
        report.check_table_versions(&tables(3, 5), &tables(4, 6));
        let shown: Vec<String> = report
            .findings("app")
            .iter()
            .map(|entry| format!("{}: {}", entry.subject, entry.found))
            .collect();
        let expect = [
            "nodes: node-1: not checked: it is away",
            "tables: node-2: the node's configuration of published ports is outdated: version 4 is applied, but the latest is 6",
            "tunnel: node-2, node-3, node-4, node-5, node-6 and 3 more: tunnel traffic does not reach node-1, so containers cannot connect to that node",
        ];
        assert_eq!(shown, expect);
    }

    #[test]
    fn a_finding_counts_against_its_part_whatever_its_subject_is() {
        let mut report = Report::default();
        let found = v1::Finding {
            network_part: PublishedPorts as i32,
            ..new_finding("network mesh", Failed, "broken", "")
        };
        report.add_result(&node(1), &Ok(v1::NodeNetworks { findings: vec![found], ..Default::default() }));
        let fine = report.findings("").into_iter().filter(|entry| entry.severity() == Fine);
        assert_eq!(fine.map(|entry| entry.subject).collect::<Vec<_>>(), ["tunnel", "tables", "networks"]);
    }
}
