//! Renders the screens of `top` as a pure function of its state.

mod formatting;
mod node_usage;
mod nodes;
mod object;
mod problems;
mod services;
mod status_line;

use ratatui_core::buffer::Buffer;
use ratatui_core::layout::Rect;

use super::rows::{BOLD, Block, DIM, ERROR, IN_PROGRESS, PLAIN, Row, WARNING, width, wrap_text};
use super::search;
use super::state::{ConnectionState, Screen, Selection, TopState};

pub use object::newest_tasks;

/// The smallest terminal (columns, lines) that shows more than the status headline and the problems.
const MIN_FULL_LAYOUT_SIZE: (usize, usize) = (80, 24);
/// From this terminal height on, sections get extra blank lines and details.
const SPACIOUS_HEIGHT: usize = 30;
pub const MAX_PRINTED_LINES: usize = 5_000;

const KEY_HELP: [(&str, &str); 19] = [
    ("↑ ↓  j k", "move the selection; a problem shows its cause and fixes"),
    ("← →", "move between nodes or services"),
    ("Enter  Esc", "open the selected item, go back"),
    ("Tab", "next section: problems, in progress, nodes, services"),
    ("1 to 9", "run the numbered command (asks for confirmation)"),
    ("c", "copy the suggested command to the clipboard"),
    ("/", "search by name, or run a swarmctl command, e.g. scale web 3"),
    ("l", "follow logs until Ctrl-C"),
    ("s", "open a shell in a task"),
    ("+ -", "add or remove one replica (asks for confirmation)"),
    ("u", "roll back to an earlier revision (prompts for the revision)"),
    ("w", "show the nodes that run a service"),
    ("d", "drain or reactivate the node (asks for confirmation)"),
    ("Ctrl-L", "redraw the screen"),
    ("q", "quit"),
    ("", ""),
    ("✕ ▲ ◐ ✓", "error, warning, in progress, resolved"),
    ("█ ▓ ░", "update bar: done, monitored, pending; memory bar: reserved or not"),
    ("", "container output is shown without colours"),
];

pub fn paint(state: &TopState, buffer: &mut Buffer) {
    let mut rows = visible_rows(state);
    let status_rows = status_line::rows(state);
    let height = usize::from(buffer.area.height);
    rows.resize(height.saturating_sub(status_rows.len()), Row::default());
    rows.extend(status_rows);
    paint_rows(state, &rows, buffer);
}

/// Returns the overview screen as plain text, for non-interactive output.
pub fn render_text(state: &TopState) -> String {
    let rows = visible_rows(state);
    let size = |length: usize| u16::try_from(length.min(MAX_PRINTED_LINES)).unwrap_or(u16::MAX);
    let mut buffer = Buffer::empty(Rect::new(0, 0, size(state.width), size(rows.len())));
    paint_rows(state, &rows, &mut buffer);
    buffer_to_text(&buffer)
}

/// Converts the buffer to text, without trailing spaces and trailing empty lines.
pub fn buffer_to_text(buffer: &Buffer) -> String {
    let cells = buffer.content().chunks(usize::from(buffer.area.width).max(1));
    let line = |cells: &[ratatui_core::buffer::Cell]| -> String {
        let mut line = String::new();
        let mut covered = 0;
        for cell in cells {
            // A wide character covers the next cell.
            if covered == 0 {
                line.push_str(cell.symbol());
                covered = width(cell.symbol());
            }
            covered = covered.saturating_sub(1);
        }
        line.trim_end().to_owned() + "\n"
    };
    cells.map(line).collect::<String>().trim_end().to_owned() + "\n"
}

fn paint_rows(state: &TopState, rows: &[Row], buffer: &mut Buffer) {
    for (y, row) in (0..buffer.area.height).zip(rows) {
        row.paint(y, state.terminal_features, buffer);
    }
    if !state.terminal_features.colours {
        buffer.content.iter_mut().for_each(|cell| cell.fg = ratatui_core::style::Color::Reset);
    }
}

/// Returns all visible rows except the status line.
fn visible_rows(state: &TopState) -> Vec<Row> {
    let mut rows = if state.is_non_interactive { Vec::new() } else { vec![header_row(state)] };
    rows.extend(offline_notice(state));
    let selection = state.selection();
    let body = body_blocks(state).into_iter().flat_map(|block| block.visible_rows(selection.as_ref()));
    let is_offline = matches!(state.connection, ConnectionState::Offline(_));
    rows.extend(body.map(|row| if is_offline { row.dimmed() } else { row }));
    rows
}

/// Returns the scrollable groups of rows between the header and the status line.
pub fn body_blocks(state: &TopState) -> Vec<Block> {
    let height = state.height.saturating_sub(2 + offline_notice(state).len());
    match &state.view().screen {
        Screen::Overview => vec![Block { rows: overview_rows(state, height), height, ..Block::default() }],
        Screen::Nodes { .. } => nodes::screen(state, height),
        Screen::Object(subject) => object::screen(state, subject, height),
        Screen::Search { input } => {
            vec![Block { rows: search_rows(state, input), height, ..Block::default() }]
        }
        Screen::Help => {
            let key = |(key, description): &(&str, &str)| {
                Row::default().text_at(3, key, BOLD).text_at(16, description, PLAIN)
            };
            vec![Block::full_height([Row::default()].into_iter().chain(KEY_HELP.iter().map(key)).collect())]
        }
    }
}

fn header_row(state: &TopState) -> Row {
    let mut path = state.cluster_name.clone();
    match &state.view().screen {
        Screen::Nodes { service: whose } => {
            path += " / nodes";
            path.extend(whose.iter().flat_map(|whose| [" / ", whose]));
        }
        Screen::Object(subject) => {
            let stack = state.service(&subject.id).map_or("", |service| &service.stack);
            let short = formatting::strip_stack_prefix(&subject.name, stack);
            path += &if stack.is_empty() { format!(" / {short}") } else { format!(" / {stack} / {short}") };
        }
        Screen::Overview | Screen::Search { .. } | Screen::Help => {}
    }
    let link = match state.connection {
        ConnectionState::Live => "live".to_owned(),
        ConnectionState::Stale => format!("as of {}", formatting::overview_time(state)),
        ConnectionState::Offline(_) => format!("as of {}   offline", formatting::overview_time(state)),
    };
    let link = if state.may_run_commands { link } else { format!("read-only   {link}") };
    let row = Row::default().text_at(1, path, BOLD);
    let count = state.problems.iter().filter(|listed| !listed.is_resolved).count();
    let column = |text: &str| state.width.saturating_sub(width(text) + width(&link) + 4);
    let problems = format!("✕ {count} problem{}", if count == 1 { "" } else { "s" });
    let row = if count == 0 { row } else { row.text_at(column(&problems), &problems, ERROR) };
    row.text_right(link, DIM)
}

/// Returns the rows that explain why no manager responds and what to do.
fn offline_notice(state: &TopState) -> Vec<Row> {
    let ConnectionState::Offline(lines) = &state.connection else { return Vec::new() };
    let line = |(number, line): (usize, &String)| match number {
        0 => Row::default().text_at(1, "!", ERROR).text_at(3, format!("{line}; retrying"), PLAIN),
        _ => Row::default().text_at(3, line, PLAIN),
    };
    let lines = lines.iter().take(4).enumerate().map(line);
    lines.chain([Row::default()]).collect()
}

fn overview_rows(state: &TopState, max_rows: usize) -> Vec<Row> {
    let is_spacious = state.height >= SPACIOUS_HEIGHT;
    let gap = || [Row::default()];
    let mut rows = if is_spacious && !state.is_non_interactive { gap().to_vec() } else { Vec::new() };
    rows.push(status_headline_row(state));
    if is_spacious {
        let detail = wrap_text(&state.overview.detail, state.width.saturating_sub(4));
        rows.extend(detail.iter().map(|line| Row::default().text_at(3, line, DIM)));
    }
    let problems = problems::problem_rows(state);
    if !problems.is_empty() {
        rows.extend(gap().into_iter().chain(problems));
    }
    if state.width < MIN_FULL_LAYOUT_SIZE.0 || state.height < MIN_FULL_LAYOUT_SIZE.1 {
        return rows;
    }
    let in_progress = problems::in_progress_rows(state);
    if !in_progress.is_empty() {
        rows.extend(gap().into_iter().chain(in_progress));
    }
    // Reserve a blank line before both the node section and the service section.
    let max_rows = max_rows.saturating_sub(rows.len() + 2);
    let (nodes, services) = (nodes::layouts(state), services::layouts(state));
    let selection = state.selection();
    let (nodes, services) = if matches!(selection, Some(Selection::Services | Selection::Service(_))) {
        let services = pick_layout(services, max_rows.saturating_sub(1), true);
        (pick_layout(nodes, max_rows.saturating_sub(services.len()), false), services)
    } else {
        let is_selected = matches!(selection, Some(Selection::Nodes | Selection::Node(_)));
        let nodes = pick_layout(nodes, max_rows.saturating_sub(1), is_selected);
        let services = pick_layout(services, max_rows.saturating_sub(nodes.len()), false);
        (nodes, services)
    };
    rows.extend(gap().into_iter().chain(nodes).chain(gap()).chain(services));
    rows
}

/// Picks the first layout that fits. `layouts` is ordered by decreasing detail, and the last is a summary.
fn pick_layout(mut layouts: Vec<Vec<Row>>, max_rows: usize, is_selected: bool) -> Vec<Row> {
    let fits = layouts.iter().position(|rows| rows.len() <= max_rows);
    let last = layouts.len().saturating_sub(1);
    // The selected section scrolls instead of collapsing to its summary.
    let chosen = match fits {
        Some(fits) if !is_selected || fits < last => fits,
        _ if is_selected => last.saturating_sub(1),
        _ => last,
    };
    layouts.swap_remove(chosen)
}

fn status_headline_row(state: &TopState) -> Row {
    let is_healthy = state.overview.problems.is_empty();
    let has_only_warnings = state.overview.problems.iter().all(|problem| problem.is_warning);
    let (mark, style) = match (is_healthy, has_only_warnings) {
        (true, _) if state.overview.under_way.is_empty() => ("✓", DIM),
        (true, _) => ("◐", IN_PROGRESS),
        (false, true) => ("▲", WARNING),
        (false, false) => ("✕", ERROR),
    };
    Row::default().text_at(1, mark, style).text_at(3, &state.overview.verdict, BOLD)
}

fn search_rows(state: &TopState, input: &str) -> Vec<Row> {
    let mut rows =
        vec![Row::default(), Row::default().text_at(1, format!("/ {input}_"), BOLD), Row::default()];
    let found = search::find(state, input);
    if found.is_empty() {
        let hint = if input.trim().is_empty() {
            "type a name or a swarmctl command, or e.g. scale web 3, logs web, shell web 2, drain \
             node-2, where web"
        } else {
            "no matching name or swarmctl command"
        };
        rows.extend(
            wrap_text(hint, state.width.saturating_sub(4))
                .iter()
                .map(|line| Row::default().text_at(3, line, DIM)),
        );
    }
    let description_column =
        5 + found.iter().map(|found| width(&found.label)).max().unwrap_or(0).clamp(20, 60);
    rows.extend(found.iter().enumerate().map(|(number, found)| {
        let selection = Selection::SearchResult(number);
        let is_selected = state.selection().as_ref() == Some(&selection);
        Row::default()
            .text_at(3, &found.label, PLAIN)
            .selectable(selection)
            .text_at(description_column, &found.description, DIM)
            .mark_if_selected(is_selected)
    }));
    rows
}
