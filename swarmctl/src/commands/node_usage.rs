//! The measured memory and disk use of nodes, for `node ls`, `node inspect` and `system df`. A missing figure is
//! `unknown` in text and `null` in JSON.

use swarm_proto::v1;
use swarm_proto::v1::file_system_usage::Kind;

use super::doctor::hostname;
use crate::connection::client::Client;
use crate::display::output::{Format, Row, format_memory, format_size, print};
use crate::failure::Result;

/// Each kind with its column header, and its fields for the text and for the number of bytes.
const PART_COLUMNS: [(Kind, &str, &str, &str); Kind::ALL.len()] = [
    (Kind::Images, "IMAGES", "Images", "ImagesBytes"),
    (Kind::ImageStore, "IMAGE STORE", "ImageStore", "ImageStoreBytes"),
    (Kind::Containers, "CONTAINERS", "Containers", "ContainersBytes"),
    (Kind::Volumes, "VOLUMES", "Volumes", "VolumesBytes"),
    (Kind::WarmCopies, "WARM COPIES", "WarmCopies", "WarmCopiesBytes"),
    (Kind::Logs, "LOGS", "Logs", "LogsBytes"),
    (Kind::LogHistory, "LOG HISTORY", "LogHistory", "LogHistoryBytes"),
    (Kind::BuildCache, "BUILD CACHE", "BuildCache", "BuildCacheBytes"),
    (Kind::ClusterState, "STATE", "ClusterState", "ClusterStateBytes"),
    (Kind::Other, "OTHER", "Other", "OtherBytes"),
];

fn or_unknown(text: Option<String>) -> String {
    text.unwrap_or_else(|| "unknown".to_owned())
}

fn memory_text(node: &v1::Node) -> String {
    or_unknown(node.usage.as_ref().and_then(|usage| usage.memory_text(format_memory)))
}

/// Returns the node's file systems, or a single `None` if they are unknown.
fn disks(node: &v1::Node) -> Vec<Option<&v1::FileSystemUsage>> {
    let known: Vec<_> = node.usage.iter().flat_map(|usage| &usage.disks).map(Some).collect();
    if known.is_empty() { vec![None] } else { known }
}

/// Adds the MEMORY and DISK columns, and their figures as fields.
pub fn add_totals(row: Row, node: &v1::Node, disk: Option<&v1::FileSystemUsage>) -> Row {
    let memory = node.usage.as_ref().filter(|usage| usage.memory_total_bytes > 0);
    row.column("MEMORY", "MemoryUsage", memory_text(node))
        .column("DISK", "DiskUsage", or_unknown(disk.and_then(|it| it.text(format_size))))
        .field("MemoryUsedBytes", memory.map(|it| it.memory_used_bytes))
        .field("MemoryTotalBytes", memory.map(|it| it.memory_total_bytes))
        .field("DiskUsedBytes", disk.map(|it| it.used_bytes))
        .field("DiskAvailableBytes", disk.map(|it| it.available_bytes))
        .field("DiskTotalBytes", disk.map(|it| it.total_bytes))
}

pub fn print_pretty(node: &v1::Node) {
    println!("Memory in use:   {}", memory_text(node));
    for disk in disks(node) {
        println!("Disk in use:     {}", or_unknown(disk.and_then(|it| it.text(format_size))));
        if let Some(parts) = disk.and_then(|it| it.parts_text(format_size)) {
            println!("                 {parts}");
        }
    }
}

/// Prints one row per file system of each node.
pub async fn print_disks(client: &Client, format: &Format) -> Result<()> {
    let mut nodes = client.list_nodes().await?;
    nodes.sort_by(|a, b| hostname(a).cmp(hostname(b)));
    let shows_paths = nodes.iter().any(|node| disks(node).len() > 1);
    let rows = nodes
        .iter()
        .flat_map(|node| disks(node).into_iter().map(move |disk| disk_row(node, disk, shows_paths)));
    print(&rows.collect::<Vec<_>>(), format, &[])
}

fn disk_row(node: &v1::Node, disk: Option<&v1::FileSystemUsage>, shows_path: bool) -> Row {
    let row = Row::default().column("NODE", "Node", hostname(node)).field("NodeID", node.id.clone());
    let path = disk.map(|it| it.path.clone());
    let row = if shows_path { row.column("PATH", "Path", path) } else { row.field("Path", path) };
    PART_COLUMNS.into_iter().fold(add_totals(row, node, disk), |row, (kind, header, text, bytes)| {
        let part = disk.and_then(|disk| disk.parts.iter().find(|part| part.kind() == kind));
        row.column(header, text, or_unknown(part.map(|it| it.text(format_size))))
            .field(bytes, part.map(|it| it.bytes))
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::file_system_usage::Part;

    use super::*;

    #[test]
    fn a_node_without_a_report_shows_no_zero() {
        let row = disk_row(&v1::Node::default(), None, false).json();
        let figures = row.as_object().unwrap().iter().filter(|(field, _)| !field.starts_with("Node"));
        for (field, value) in figures {
            assert!(value.is_null() || value == "unknown", "{field}: {value}");
        }
    }

    #[test]
    fn an_incomplete_size_is_marked() {
        let parts = vec![Part { kind: Kind::Volumes.into(), bytes: 2_000, is_lower_bound: true }];
        let disk = v1::FileSystemUsage {
            total_bytes: 8_000,
            used_bytes: 2_000,
            available_bytes: 6_000,
            parts,
            path: String::new(),
        };
        let row = disk_row(&v1::Node::default(), Some(&disk), false);
        assert_eq!(row.field_text("DiskUsage").unwrap(), "2.00kB / 8.00kB (25%)");
        assert_eq!(row.field_text("Volumes").unwrap(), "2.00kB+");
    }
}
