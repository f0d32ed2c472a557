//! Draws the measured memory and disk use of nodes. Nothing is drawn if no node reports it.

use swarm_proto::v1;

use super::super::rows::{DIM, PLAIN, Row, wrap_text};
use super::super::state::TopState;
use crate::display::output::{format_memory, format_size};

/// The width of [`short_text`], with the gap before it.
const SHORT_WIDTH: usize = 20;

/// Returns the number of columns that [`short_text`] needs in a list of nodes.
pub fn column_width(state: &TopState) -> usize {
    if state.overview.nodes.iter().any(|node| node.usage.is_some()) { SHORT_WIDTH } else { 0 }
}

/// Formats the used shares, e.g. `mem  45% disk  31%`.
pub fn short_text(node: &v1::NodeSummary) -> String {
    let Some(usage) = &node.usage else { return "use unknown".to_owned() };
    let percent = |value: Option<u64>| value.map_or_else(|| "   ?".to_owned(), |it| format!("{it:>3}%"));
    let disk = usage.fullest_disk().and_then(v1::FileSystemUsage::percent);
    format!("mem {} disk {}", percent(usage.memory_percent()), percent(disk))
}

/// Draws a node's memory, its file systems and what fills them.
pub fn detail_rows(node: &v1::NodeSummary, column: usize, state: &TopState) -> Vec<Row> {
    let row = |text: String, style| Row::default().text_at(column, text, style);
    let Some(usage) = &node.usage else {
        let unknown = row("memory and disk use unknown".to_owned(), DIM);
        return if column_width(state) > 0 { vec![unknown] } else { Vec::new() };
    };
    let or_unknown = |text: Option<String>| text.unwrap_or_else(|| "unknown".to_owned());
    let mut rows =
        vec![row(format!("memory in use {}", or_unknown(usage.memory_text(format_memory))), PLAIN)];
    for disk in &usage.disks {
        rows.push(row(format!("disk in use {} at {}", or_unknown(disk.text(format_size)), disk.path), PLAIN));
        if let Some(parts) = disk.parts_text(format_size) {
            let lines = wrap_text(&parts, state.width.saturating_sub(column + 1));
            rows.extend(lines.into_iter().map(|line| row(line, DIM)));
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_short_text_fits_its_column_and_shows_no_zero_for_a_missing_figure() {
        let disk = v1::FileSystemUsage { used_bytes: 9, ..Default::default() };
        let usage = v1::NodeUsage { disks: vec![disk], ..Default::default() };
        let text = short_text(&v1::NodeSummary { usage: Some(usage), ..Default::default() });
        assert_eq!((text.as_str(), text.len() + 2), ("mem    ? disk 100%", SHORT_WIDTH));
        assert_eq!(short_text(&v1::NodeSummary::default()), "use unknown");
    }
}
