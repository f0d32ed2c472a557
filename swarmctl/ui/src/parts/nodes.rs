//! Renders each node's reserved capacity and measured use: as rows for up to forty nodes, otherwise as a grid.

use std::collections::BTreeMap;

use maud::{Html, html};
use swarm_proto::v1;
use swarm_proto::v1::{ManagerStatus, NodeAvailability, NodeState, NodeSummary, ObjectKind};

use super::node_bar::{Load, ServicesByName, format_amount, node_bar, resource_amount};
use super::{RenderContext, object_link};
use crate::text::{format_count, format_size, pluralize, sanitize};
use crate::view::{ResourceKind, object_url};

/// The maximum number of nodes in the grid. In larger clusters, only nodes with problems are drawn.
const MAX_GRID_CELLS: usize = 1_000;

fn is_down(node: &NodeSummary) -> bool {
    matches!(node.state(), NodeState::Down | NodeState::Unknown)
}

fn is_drained(node: &NodeSummary) -> bool {
    matches!(node.availability(), NodeAvailability::Drain | NodeAvailability::DrainWithData)
}

/// Returns the names of the shown resource and of the other one.
fn resource_names(by: ResourceKind) -> (&'static str, &'static str) {
    if by == ResourceKind::Memory { ("Memory", "CPU") } else { ("CPU", "memory") }
}

/// Renders the sums over all nodes that are up.
pub fn usage_summary(ctx: &RenderContext<'_>) -> Html {
    let by = ctx.view.resource;
    let ready = || ctx.overview.nodes.iter().filter(|node| !is_down(node));
    let used = Load::sum(ready().filter_map(|node| Load::used(node, by)));
    let reserved = Load::sum(ready().map(|node| Load::reserved(node, by))).map_or(0, |it| it.amount);
    let unreserved = resource_amount(ctx.overview.largest_free.as_ref(), by);
    let (shown, other) = resource_names(by);
    html! {
        p.soft {
            (shown) " in use: " (Load::text(used, by)) ". "
            @if reserved > 0 {
                "Reserved: " (format_amount(reserved, by)) "; a new task can reserve " (format_amount(unreserved, by)) ". "
            }
            "View " a href=(ctx.view.other_resource_url()) { "by " (other) } "."
        }
    }
}

pub fn node_rows<'a>(ctx: &RenderContext<'_>, nodes: impl IntoIterator<Item = &'a NodeSummary>) -> Html {
    let nodes: Vec<&NodeSummary> = nodes.into_iter().collect();
    let services = ctx.overview.services.iter().map(|it| (it.name.as_str(), it)).collect();
    html! {
        ul.nodes { @for node in &nodes { (render_node_row(ctx, node, &services)) } }
        @if let [node] = nodes.as_slice() { (render_disks(node)) }
    }
}

fn disk_text(node: &NodeSummary) -> Option<String> {
    Some(format!("disk {}", node.usage.as_ref()?.fullest_disk()?.text(format_size)?))
}

/// Renders what fills each file system of a node.
fn render_disks(node: &NodeSummary) -> Html {
    html! {
        @for disk in node.usage.iter().flat_map(|usage| &usage.disks) {
            p.soft {
                "Disk of " (sanitize(&disk.path)) ": " (disk.text(format_size).as_deref().unwrap_or("unknown"))
                @if let Some(parts) = disk.parts_text(format_size) { ", used by " (parts) } "."
            }
        }
    }
}

fn render_node_row(ctx: &RenderContext<'_>, node: &NodeSummary, services: &ServicesByName<'_>) -> Html {
    let by = ctx.view.resource;
    let role = match node.manager() {
        ManagerStatus::Unspecified => "",
        ManagerStatus::Leader => "leader",
        ManagerStatus::Unreachable => "unreachable",
        ManagerStatus::Joining | ManagerStatus::Reachable | ManagerStatus::Leaving => "manager",
    };
    html! {
        li {
            span {
                (object_link(ObjectKind::Node, &node.hostname)) " "
                small { (role) @if is_drained(node) { " drained" } }
            }
            @if is_down(node) {
                div.bar.down { span { (state_label(node)) " since " (ctx.clock.format_time(node.state_since)) } }
            } @else {
                div { (node_bar(ctx, node, services)) }
                span.figures { (Load::text(Load::used(node, by), by)) " " small { (disk_text(node).unwrap_or_default()) } }
            }
        }
    }
}

fn state_label(node: &NodeSummary) -> &'static str {
    match node.state() {
        NodeState::Unknown => "no heartbeat",
        NodeState::Ready => "ready",
        NodeState::Down => "down",
        NodeState::Away => "away",
    }
}

/// Renders a cell per node. Nodes are grouped by host name prefix, so each node keeps its position.
pub fn node_grid(ctx: &RenderContext<'_>) -> Html {
    let nodes = &ctx.overview.nodes;
    let is_large = nodes.len() > MAX_GRID_CELLS;
    let mut groups: BTreeMap<&str, Vec<&NodeSummary>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| !is_large || node.has_problem) {
        groups.entry(split_hostname(&node.hostname).0).or_default().push(node);
    }
    let by = ctx.view.resource;
    let (shown, other) = resource_names(by);
    // For this many nodes, the managers send no CPU measurements.
    let is_measured = by == ResourceKind::Memory && nodes.iter().any(|node| node.usage.is_some());
    let meaning = if is_measured { "in use" } else { "reserved" };
    let load =
        |node: &NodeSummary| if is_measured { Load::used(node, by) } else { Some(Load::reserved(node, by)) };
    let mut first = true;
    html! {
        p.soft {
            @if is_large { "Of " (format_count(nodes.len())) " nodes, only those with problems are shown. " }
            "Each cell is a node. " (shown) " " (meaning) " fills it. View " a href=(ctx.view.other_resource_url()) { "by " (other) } "."
        }
        @for (group, nodes) in &groups {
            section {
                h2 { (group) " " span { (pluralize(nodes.len(), "node")) ", " (meaning) ": " (Load::text(Load::sum(nodes.iter().copied().filter_map(load)), by)) } }
                div.map {
                    // Only the first cell is a tab stop.
                    @for node in nodes { (render_node_cell(ctx, node, load(node), std::mem::take(&mut first))) }
                }
            }
        }
    }
}

fn render_node_cell(ctx: &RenderContext<'_>, node: &NodeSummary, load: Option<Load>, is_stop: bool) -> Html {
    let filled = load.map_or(0.0, Load::percent);
    let class = if is_down(node) { Some("down") } else { is_drained(node).then_some("drain") };
    let here = (node.of_service > 0).then(|| node.of_service.to_string());
    let mut title = format!(
        "{}: {}, {}",
        node.hostname,
        Load::text(load, ctx.view.resource),
        pluralize(node.tasks as usize, "task")
    );
    title.extend(disk_text(node).map(|disk| format!(", {disk}")));
    if is_down(node) {
        title = format!("{}: {}", node.hostname, state_label(node));
    }
    if node.of_service > 0 {
        title = format!("{title}; tasks of service {1}: {0}", node.of_service, ctx.view.selected_service);
    }
    html! {
        a href=[object_url(ObjectKind::Node, &node.hostname)] class=[class] tabindex=[(!is_stop).then_some("-1")] data-here=[here]
            style=(format!("--f:{filled:.0}")) title=(title) { (split_hostname(&node.hostname).1) }
    }
}

/// Splits a host name into group and number, e.g. `fsn-001.example.com` into `fsn` and `001`.
fn split_hostname(hostname: &str) -> (&str, &str) {
    let host = hostname.split('.').next().unwrap_or(hostname);
    let group = host.trim_end_matches(|c: char| c.is_ascii_digit());
    match (group.trim_end_matches(['-', '_']), &host[group.len()..]) {
        ("", _) | (_, "") => ("others", host),
        parts => parts,
    }
}

/// Returns the selected service's number of tasks, its number of nodes, and its most tasks on one node.
pub fn task_distribution(overview: &v1::ClusterOverview) -> (usize, usize, u32) {
    let here = || overview.nodes.iter().filter(|node| node.of_service > 0);
    let max_per_node = here().map(|node| node.of_service).max().unwrap_or(0);
    (here().map(|node| node.of_service as usize).sum(), here().count(), max_per_node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_grouped_by_their_names() {
        assert_eq!(split_hostname("fsn-001.example.com"), ("fsn", "001"));
        assert_eq!(split_hostname("node12"), ("node", "12"));
        assert_eq!(
            (split_hostname("database"), split_hostname("17")),
            (("others", "database"), ("others", "17"))
        );
    }
}
