//! Draws nodes. Depending on the space, a node gets a row with its tasks, a short entry or a single character.

use ratatui_core::style::{Modifier, Style};
use swarm_proto::v1;

use super::super::rows::{
    BOLD, Block, DIM, ERROR, IN_PROGRESS, PLAIN, Row, SELECTED, WARNING, width, wrap_text,
};
use super::super::state::{Selection, TopState};
use super::formatting::{
    filled_length, format_memory, format_usage, reserved_fraction, short_time, strip_stack_prefix, usage_bar,
};
use super::{node_usage, problems};

/// Larger clusters are drawn as a grid with one character per node.
const MAX_LISTED_NODES: usize = 40;
/// Narrower terminals do not show the tasks of each node.
const WIDE_LAYOUT_WIDTH: usize = 100;
const NAME_COLUMN: usize = 3;
const BAR_WIDTH: usize = 18;
/// The maximum number of unhealthy nodes that are listed above the grid.
const MAX_UNHEALTHY_LISTED: usize = 6;
const USAGE_GLYPHS: [char; 9] = ['▁', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Returns the layouts of the overview's node section, from the most detailed to a single line.
pub fn layouts(state: &TopState) -> Vec<Vec<Row>> {
    let is_selected = state.selection() == Some(Selection::Nodes);
    let column = if state.width >= WIDE_LAYOUT_WIDTH { 20 } else { 19 };
    let heading =
        Row::default().text_at(1, "Nodes", BOLD).selectable(Selection::Nodes).mark_if_selected(is_selected);
    let heading = heading.text_at(column, reservation_summary(state), DIM);
    let with = |rows: Vec<Row>| [heading.clone()].into_iter().chain(rows).collect::<Vec<_>>();
    let mut all_layouts = list_layouts(state).into_iter().map(with).collect::<Vec<_>>();
    all_layouts.extend([with(grid_rows(state)), vec![heading.clone()]]);
    all_layouts
}

/// Returns the layouts that list each node by name, most detailed first. Empty if the cluster has too many nodes.
fn list_layouts(state: &TopState) -> Vec<Vec<Row>> {
    let nodes = &state.overview.nodes;
    if nodes.len() > MAX_LISTED_NODES {
        return Vec::new();
    }
    let name = nodes.iter().map(|node| width(&node.hostname)).max().unwrap_or(0).clamp(6, 24);
    let mut lists = Vec::new();
    if state.width >= WIDE_LAYOUT_WIDTH {
        lists.push(nodes.iter().map(|node| row_with_tasks(node, name, state)).collect());
    }
    // A column holds a status mark, the name, a usage bar, the unreserved memory, the measured use and a gap.
    let column = 2 + name + 2 + short_bar_width(state) + 11 + node_usage::column_width(state);
    let columns = (state.width.saturating_sub(1) / column).max(1);
    let lines = nodes.len().div_ceil(columns);
    let line = |line: usize| {
        let nodes = nodes.iter().skip(line).step_by(lines.max(1)).enumerate();
        nodes.fold(Row::default(), |row, (number, node)| {
            add_short_entry(row, 1 + number * column, node, name, state)
        })
    };
    lists.push((0..lines).map(line).collect());
    lists
}

fn reservation_summary(state: &TopState) -> String {
    let ready = state.overview.nodes.iter().filter(|node| node.state() == v1::NodeState::Ready);
    let sum = |of: fn(&v1::NodeSummary) -> Option<v1::Resources>| -> u64 {
        ready.clone().filter_map(of).map(|resources| resources.memory_bytes).sum()
    };
    let part = format_usage(sum(|node| node.reserved), sum(|node| node.total));
    let free = state.overview.largest_free.map_or(0, |free| free.memory_bytes);
    format!("{part} reserved, at most {} unreserved per node", format_memory(free))
}

/// Returns the mark, style and text for a node that is not both ready and active.
fn abnormal_condition(node: &v1::NodeSummary, state: &TopState) -> Option<(&'static str, Style, String)> {
    let since = || short_time(node.state_since, state);
    let reason = if node.message.is_empty() { String::new() } else { format!(", {}", node.message) };
    let tasks = if node.tasks == 0 { String::new() } else { format!(", {} tasks left", node.tasks) };
    use v1::{NodeAvailability as Availability, NodeState};
    match (node.state(), node.availability()) {
        (NodeState::Down, _) => Some(("✕", ERROR, format!("down since {}{reason}", since()))),
        (NodeState::Unknown, _) => Some(("✕", ERROR, format!("no heartbeat since {}{reason}", since()))),
        (NodeState::Away, _) => Some(("◐", IN_PROGRESS, format!("away since {}{reason}", since()))),
        (NodeState::Ready, Availability::Drain | Availability::DrainWithData) => {
            Some(("◐", IN_PROGRESS, format!("drained{tasks}")))
        }
        (NodeState::Ready, Availability::Pause) => {
            Some(("◐", IN_PROGRESS, "paused, no new tasks".to_owned()))
        }
        (NodeState::Ready, Availability::Active | Availability::Unspecified) => None,
    }
}

/// Adds the host name: in reverse video if selected, and dim if the node lacks the highlighted service.
fn add_hostname(row: Row, column: usize, node: &v1::NodeSummary, state: &TopState) -> Row {
    let selection = Selection::Node(node.id.clone());
    let style =
        if state.selection().as_ref() == Some(&selection) { SELECTED } else { node_style(node, state) };
    row.text_at(column, &node.hostname, style).selectable(selection)
}

fn node_style(node: &v1::NodeSummary, state: &TopState) -> Style {
    match (state.highlighted_service().is_empty(), node.of_service) {
        (true, _) => PLAIN,
        (false, 0) => DIM,
        (false, _) => BOLD,
    }
}

fn add_status_mark(row: Row, column: usize, node: &v1::NodeSummary, state: &TopState) -> Row {
    match abnormal_condition(node, state) {
        Some((mark, style, _)) => row.text_at(column, mark, style),
        None if node.has_problem => row.text_at(column, "▲", WARNING),
        None => row,
    }
}

/// Adds a short node entry, e.g. `ams-01 █████░░░ 14 GiB`.
fn add_short_entry(row: Row, column: usize, node: &v1::NodeSummary, name: usize, state: &TopState) -> Row {
    let row = add_hostname(add_status_mark(row, column, node, state), column + 2, node, state);
    let at = column + 2 + name + 2;
    if let Some((_, _, text)) = abnormal_condition(node, state) {
        return row.text_at(at, text, PLAIN);
    }
    let (style, bar) = (node_style(node, state), short_bar_width(state));
    let row = row.text_at(at, usage_bar(reserved_fraction(node), bar), style);
    let text = if state.highlighted_service().is_empty() {
        format_memory(unreserved_memory(node))
    } else {
        format_task_count(node.of_service)
    };
    add_usage(row.text_at(at + bar + 1, format!("{text:>8}"), style), at + bar + 11, node, state)
}

/// The bar is shorter if the measured use is shown beside it.
fn short_bar_width(state: &TopState) -> usize {
    if node_usage::column_width(state) > 0 { BAR_WIDTH / 2 } else { BAR_WIDTH }
}

fn add_usage(row: Row, column: usize, node: &v1::NodeSummary, state: &TopState) -> Row {
    if node_usage::column_width(state) == 0 {
        return row;
    }
    row.text_at(column, node_usage::short_text(node), node_style(node, state))
}

fn format_task_count(tasks: u32) -> String {
    format!("{tasks} task{}", if tasks == 1 { "" } else { "s" })
}

fn unreserved_memory(node: &v1::NodeSummary) -> u64 {
    let (total, reserved) = (node.total.unwrap_or_default(), node.reserved.unwrap_or_default());
    total.memory_bytes.saturating_sub(reserved.memory_bytes)
}

fn role_label(node: &v1::NodeSummary) -> &'static str {
    match node.manager() {
        v1::ManagerStatus::Unspecified => "",
        v1::ManagerStatus::Leader => "leader",
        v1::ManagerStatus::Unreachable => "unreach.",
        v1::ManagerStatus::Reachable | v1::ManagerStatus::Joining | v1::ManagerStatus::Leaving => "manager",
    }
}

/// Draws a node as a bar in which each service's width is proportional to its memory reservation.
fn row_with_tasks(node: &v1::NodeSummary, name: usize, state: &TopState) -> Row {
    let row = add_hostname(add_status_mark(Row::default(), 1, node, state), NAME_COLUMN, node, state);
    let (role_at, bar_column) = (NAME_COLUMN + name + 2, NAME_COLUMN + name + 11);
    let row = row.text_at(role_at, role_label(node), DIM);
    if let Some((_, _, text)) = abnormal_condition(node, state) {
        return row.text_at(bar_column, text, PLAIN);
    }
    let row = add_usage(row, bar_column, node, state);
    let bar_column = bar_column + node_usage::column_width(state);
    let space = state.width.saturating_sub(bar_column + 20);
    let total = node.total.map_or(0, |total| total.memory_bytes).max(1);
    let style = node_style(node, state);
    let (mut row, mut at, mut reserved, mut unlabelled) = (row, 0, 0, Vec::new());
    for share in &node.shares {
        let stack = state.overview.services.iter().find(|service| service.name == share.service);
        let short = strip_stack_prefix(&share.service, stack.map_or("", |service| &service.stack));
        let label = if share.tasks > 1 { format!("{short}×{}", share.tasks) } else { short.to_owned() };
        reserved += share.reserved.map_or(0, |reserved| reserved.memory_bytes);
        #[expect(clippy::cast_precision_loss, reason = "it becomes some characters")]
        let end = filled_length(reserved as f64 / total as f64, space);
        if end <= at + 1 {
            unlabelled.push(label);
            continue;
        }
        let length = end - at - 1;
        let label: String = if width(&label) <= length { label } else { String::new() };
        row = row.text_at(bar_column + at, "▏", style);
        row = row.text_at(bar_column + at + 1, label, if share.is_bad { ERROR } else { style });
        at = end;
    }
    // Services whose reservation is too small for a segment are named in the free part of the bar.
    let names = wrap_text(&unlabelled.join(" "), space.saturating_sub(at + 4)).swap_remove(0);
    let names = if names.is_empty() { names } else { format!(" {names} ") };
    let free_space = "░".repeat(space.saturating_sub(at + width(&names)));
    let row = row.text_at(bar_column + at, names + &free_space, style);
    let text = if state.highlighted_service().is_empty() {
        format!("{} unreserved", format_memory(unreserved_memory(node)))
    } else {
        format_task_count(node.of_service)
    };
    row.text_right(text, style)
}

/// Draws a grid with one character per node, grouped by host name prefix.
fn grid_rows(state: &TopState) -> Vec<Row> {
    let groups = group_by_prefix(&state.overview.nodes);
    let prefix = groups.iter().map(|(prefix, _)| width(prefix)).max().unwrap_or(0).clamp(3, 12);
    let cells = NAME_COLUMN + prefix + 7;
    let space = state.width.saturating_sub(cells + 1).max(10);
    let per_line = if space >= 50 { space / 50 * 50 } else { space / 10 * 10 };
    let mut rows = Vec::new();
    for (prefix, nodes) in groups {
        for (line, nodes) in nodes.chunks(per_line).enumerate() {
            let number = nodes[0].hostname.strip_prefix(prefix).unwrap_or_default();
            let number = number.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
            let row =
                if line == 0 { Row::default().text_at(NAME_COLUMN, prefix, PLAIN) } else { Row::default() };
            let row = row.text_at(cells - 5, number, DIM);
            let numbered = nodes.iter().enumerate();
            rows.push(numbered.fold(row, |row, (at, node)| add_grid_cell(row, cells + at, node, state)));
        }
    }
    rows
}

fn add_grid_cell(row: Row, column: usize, node: &v1::NodeSummary, state: &TopState) -> Row {
    let selection = Selection::Node(node.id.clone());
    let (character, style) = match abnormal_condition(node, state) {
        Some((mark, style, _)) => (mark.to_owned(), style),
        None => {
            (USAGE_GLYPHS[filled_length(reserved_fraction(node), 8)].to_string(), node_style(node, state))
        }
    };
    let is_selected = state.selection().as_ref() == Some(&selection);
    let style = if is_selected { style.add_modifier(Modifier::REVERSED) } else { style };
    row.text_at(column, character, style).selectable(selection)
}

/// Groups nodes by the part of the host name before the first digit. Too many prefixes result in a single group.
fn group_by_prefix(nodes: &[v1::NodeSummary]) -> Vec<(&str, Vec<&v1::NodeSummary>)> {
    const MAX_GROUPS: usize = 12;
    let prefix = |node: &v1::NodeSummary| {
        let end = node.hostname.find(|c: char| c.is_ascii_digit()).unwrap_or(node.hostname.len());
        node.hostname[..end].trim_end_matches(['-', '_', '.']).len()
    };
    let mut groups: Vec<(&str, Vec<&v1::NodeSummary>)> = Vec::new();
    for node in nodes {
        let prefix = &node.hostname[..prefix(node)];
        match groups.iter().position(|(known, _)| *known == prefix) {
            Some(at) => groups[at].1.push(node),
            None if groups.len() < MAX_GROUPS => groups.push((prefix, vec![node])),
            None => return vec![("", nodes.iter().collect())],
        }
    }
    groups
}

pub fn screen(state: &TopState, height: usize) -> Vec<Block> {
    let nodes = &state.overview.nodes;
    let mut head = vec![Row::default(), title_row(state)];
    head.push(Row::default().text_at(NAME_COLUMN, reservation_summary(state), DIM));
    head.push(Row::default());
    let unhealthy: Vec<&v1::NodeSummary> =
        nodes.iter().filter(|node| node.has_problem || abnormal_condition(node, state).is_some()).collect();
    // Unhealthy nodes are listed only above the grid, because a node's own row already shows its condition.
    let is_grid = nodes.len() > MAX_LISTED_NODES;
    for node in unhealthy.iter().take(MAX_UNHEALTHY_LISTED).filter(|_| is_grid) {
        let text = abnormal_condition(node, state).map_or_else(|| node.message.clone(), |(_, _, text)| text);
        let row = add_status_mark(Row::default(), 1, node, state).text_at(NAME_COLUMN, &node.hostname, PLAIN);
        head.push(row.text_at(NAME_COLUMN + 25, text, PLAIN));
    }
    if is_grid && unhealthy.len() > MAX_UNHEALTHY_LISTED {
        head.push(Row::default().text_at(
            NAME_COLUMN,
            format!("and {} more", unhealthy.len() - MAX_UNHEALTHY_LISTED),
            DIM,
        ));
    }
    if is_grid && !unhealthy.is_empty() {
        head.push(Row::default());
    }
    let detail = selected_node_rows(state);
    let remaining = height.saturating_sub(head.len() + detail.len() + 1);
    let rows = list_layouts(state).into_iter().next().unwrap_or_else(|| grid_rows(state));
    let height = remaining.min(rows.len());
    let rows = Block { rows, height, ..Block::default() };
    let detail = Block::full_height([Row::default()].into_iter().chain(detail).collect());
    vec![Block::full_height(head), rows, detail]
}

fn title_row(state: &TopState) -> Row {
    let nodes = &state.overview.nodes;
    let service = state.highlighted_service();
    if !service.is_empty() {
        let with = nodes.iter().filter(|node| node.of_service > 0).count();
        let text = format!("{service} runs on {with} of {} nodes", nodes.len());
        return Row::default().text_at(NAME_COLUMN, text, BOLD);
    }
    let ready = nodes.iter().filter(|node| node.state() == v1::NodeState::Ready).count();
    let (mark, style) = if ready == nodes.len() { ("✓", DIM) } else { ("✕", ERROR) };
    let tasks: u64 = nodes.iter().map(|node| u64::from(node.tasks)).sum();
    let text = format!("{ready} of {} nodes are ready, with {tasks} tasks", nodes.len());
    Row::default().text_at(1, mark, style).text_at(NAME_COLUMN, text, BOLD)
}

fn selected_node_rows(state: &TopState) -> Vec<Row> {
    let Some(Selection::Node(id)) = state.selection() else { return Vec::new() };
    let Some(node) = state.node(&id) else { return Vec::new() };
    let condition = abnormal_condition(node, state)
        .map_or_else(|| format!("ready since {}", short_time(node.state_since, state)), |(_, _, text)| text);
    let total = format_usage(
        node.reserved.map_or(0, |it| it.memory_bytes),
        node.total.map_or(0, |it| it.memory_bytes),
    );
    let text = format!("{total} reserved, {}, {condition}", format_task_count(node.tasks));
    let mut rows =
        vec![Row::default().mark_if_selected(true).text_at(NAME_COLUMN, &node.hostname, BOLD).text_at(
            NAME_COLUMN + width(&node.hostname) + 3,
            text,
            PLAIN,
        )];
    rows.extend(node_usage::detail_rows(node, NAME_COLUMN, state));
    let shares = node.shares.iter().map(|share| format!("{} {}", share.service, share.tasks));
    let shares = shares.collect::<Vec<_>>().join("   ");
    if !shares.is_empty() {
        rows.push(Row::default().text_at(NAME_COLUMN, shares, DIM));
    }
    let mut number = 1;
    for problem in state.problems_of(&id) {
        let (mark, style) = problems::status_mark(&problem, false);
        let cause = wrap_text(&problem.cause, state.width.saturating_sub(NAME_COLUMN + 1));
        rows.extend(cause.iter().enumerate().map(|(line, text)| {
            let mark = if line == 0 { mark } else { "" };
            Row::default().text_at(1, mark, style).text_at(NAME_COLUMN, text, PLAIN)
        }));
        rows.extend(problems::detail_rows(&problem, number, NAME_COLUMN, state));
        number += problem.remedies.len();
    }
    rows
}
