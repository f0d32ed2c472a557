//! Reports on which nodes and ports routes are served.

use std::collections::BTreeMap;

use swarm_model::ProxyOptions;
use swarm_proto::v1;
use swarm_proto::v1::proxy_status::Node;

use crate::connection::client::Client;
use crate::failure::{Failure, Result};

/// The maximum number of node names in one line.
const MAX_LISTED_NODES: usize = 10;

#[derive(Debug, Default)]
pub struct ProxyNodes {
    pub options: ProxyOptions,
    nodes: Vec<Node>,
}

impl ProxyNodes {
    pub async fn fetch(client: &Client) -> Result<Self> {
        let v1::ProxyStatus { options, nodes } = client.snapshot().get_proxy().await?;
        Ok(Self { options: options.and_then(|it| it.try_into().ok()).unwrap_or_default(), nodes })
    }

    /// Warns about nodes that a service's port excludes, and fails if no node serves routes.
    pub fn check(&self) -> Result<()> {
        self.exclusions(|node| node.has_port_conflict).iter().for_each(|line| eprintln!("warning: {line}"));
        if self.nodes.iter().any(|node| node.exclusion.is_empty() && !node.is_down) {
            return Ok(());
        }
        Err(Failure::failed("the routes are deployed, but no node serves them")
            .cause("every node is down or excluded from running the HTTP proxy")
            .hint("swarmctl route ls"))
    }

    /// Prints to stderr which nodes serve routes and why the others do not, unless all nodes do.
    pub fn print_summary(&self) {
        self.summary().iter().for_each(|line| eprintln!("{line}"));
    }

    fn summary(&self) -> Vec<String> {
        let mut lines = self.exclusions(|_| true);
        if !lines.is_empty() {
            let chosen: Vec<&Node> = self.nodes.iter().filter(|node| node.exclusion.is_empty()).collect();
            lines.insert(0, format!("Nodes that serve routes: {}", names(&chosen)));
        }
        lines
    }

    /// Returns one sentence for each reason that excludes any of the selected nodes.
    fn exclusions(&self, is_selected: impl Fn(&Node) -> bool) -> Vec<String> {
        let mut by_reason: BTreeMap<&str, Vec<&Node>> = BTreeMap::new();
        for node in self.nodes.iter().filter(|node| !node.exclusion.is_empty() && is_selected(node)) {
            by_reason.entry(&node.exclusion).or_default().push(node);
        }
        let sentence = |(reason, nodes): (&str, Vec<&Node>)| {
            format!(
                "{} {} not serve routes: {reason}",
                names(&nodes),
                if nodes.len() == 1 { "does" } else { "do" }
            )
        };
        by_reason.into_iter().map(sentence).collect()
    }
}

fn names(nodes: &[&Node]) -> String {
    let name = |node: &&Node| {
        format!("{}{}", node.hostname.escape_debug(), if node.is_down { " (down)" } else { "" })
    };
    let listed = nodes.iter().take(MAX_LISTED_NODES).map(name).collect::<Vec<_>>().join(", ");
    match nodes.len() {
        0 => "none".to_owned(),
        1..=MAX_LISTED_NODES => listed,
        count => format!("{listed} and {} more", count - MAX_LISTED_NODES),
    }
}
