//! Draws problems and operations in progress, one line each in shared columns. The selected entry is expanded.

use ratatui_core::style::Style;
use swarm_proto::v1;

use super::super::rows::{DIM, ERROR, IN_PROGRESS, PLAIN, Row, WARNING, sanitize, width, wrap_text};
use super::super::state::{ListedProblem, Selection, TopState};
use super::formatting::{short_time, slot_bar};

/// The number of problems listed. The rest appear as "and N more" until one of them is selected.
const MAX_LISTED_PROBLEMS: usize = 7;
const MAX_LISTED_OPERATIONS: usize = 5;
const BAR_WIDTH: usize = 12;
const NAME_COLUMN: usize = 3;

struct ListEntry {
    selection: Selection,
    symbol: (&'static str, Style),
    name: String,
    state: String,
    since: String,
    text: String,
}

struct ColumnOffsets {
    state: usize,
    since: usize,
    text: usize,
    /// The indentation of the detail lines below an expanded entry.
    details_indent: usize,
}

impl ColumnOffsets {
    /// Sizes the columns to their content, within limits, for both the problem list and the operation list.
    fn new(state: &TopState) -> Self {
        let entries: Vec<ListEntry> =
            state.problems.iter().map(|listed| problem_entry(listed, state)).collect();
        let operations = state.overview.under_way.iter().map(|operation| in_progress_entry(operation, state));
        let entries: Vec<ListEntry> = entries.into_iter().chain(operations).collect();
        let gap = if state.width >= 100 { 3 } else { 2 };
        let widest = |min: usize, max: usize, part: fn(&ListEntry) -> &String| {
            let widths = entries.iter().map(|entry| width(part(entry)));
            widths.max().unwrap_or(0).clamp(min, max.max(min)) + gap
        };
        let state_at = NAME_COLUMN + widest(14, state.width / 4, |entry| &entry.name);
        let since = state_at + widest(10, state.width / 6, |entry| &entry.state);
        let text = since + widest(5, 11, |entry| &entry.since);
        Self {
            state: state_at,
            since,
            text,
            details_indent: if state.width >= 100 { text } else { state_at },
        }
    }
}

pub fn problem_rows(state: &TopState) -> Vec<Row> {
    let columns = ColumnOffsets::new(state);
    let selection = state.selection();
    let is_selected_entry =
        |listed: &ListedProblem| selection == Some(Selection::Problem(listed.problem.id.clone()));
    let all =
        state.is_non_interactive || state.problems.iter().skip(MAX_LISTED_PROBLEMS).any(is_selected_entry);
    let shown = if all { state.problems.len() } else { MAX_LISTED_PROBLEMS };
    let mut rows = Vec::new();
    for listed in state.problems.iter().take(shown) {
        let entry = problem_entry(listed, state);
        let is_selected = selection.as_ref() == Some(&entry.selection);
        let is_expanded = (is_selected || state.is_non_interactive) && !listed.is_resolved;
        let details = if is_expanded {
            detail_rows(&listed.problem, 1, columns.details_indent, state)
        } else {
            Vec::new()
        };
        rows.extend(entry_rows(entry, &columns, is_expanded, state));
        rows.extend(details);
        if listed.is_resolved
            && let Some(row) = rows.last_mut()
        {
            *row = std::mem::take(row).dimmed();
        }
    }
    if let Some(next) = state.problems.get(shown) {
        let more = format!("and {} more", state.problems.len() - shown);
        let row = Row::default().text_at(NAME_COLUMN, more, DIM);
        rows.push(row.selectable(Selection::Problem(next.problem.id.clone())));
    }
    mark_selected(rows, selection.filter(|selection| matches!(selection, Selection::Problem(_))).as_ref())
}

pub fn in_progress_rows(state: &TopState) -> Vec<Row> {
    let columns = ColumnOffsets::new(state);
    let selection = state.selection();
    let operations = &state.overview.under_way;
    let is_selected_entry = |operation: &v1::UnderWay| selection == Some(in_progress_selection(operation));
    let all =
        state.is_non_interactive || operations.iter().skip(MAX_LISTED_OPERATIONS).any(is_selected_entry);
    let shown = if all { operations.len() } else { MAX_LISTED_OPERATIONS };
    let mut rows = Vec::new();
    for operation in operations.iter().take(shown) {
        let entry = in_progress_entry(operation, state);
        let is_expanded = state.is_non_interactive || selection.as_ref() == Some(&entry.selection);
        rows.extend(entry_rows(entry, &columns, is_expanded, state));
        if is_expanded {
            rows.extend(remedy_rows(operation.undo.as_slice(), 1, columns.details_indent, state));
        }
    }
    if let Some(next) = operations.get(shown) {
        let more = format!("and {} more", operations.len() - shown);
        rows.push(Row::default().text_at(NAME_COLUMN, more, DIM).selectable(in_progress_selection(next)));
    }
    mark_selected(rows, selection.filter(|selection| matches!(selection, Selection::InProgress(_))).as_ref())
}

fn mark_selected(mut rows: Vec<Row>, selection: Option<&Selection>) -> Vec<Row> {
    let mut is_selected = false;
    for row in &mut rows {
        if row.selectable_items().next().is_some() {
            is_selected = selection.is_some_and(|selection| row.has_item(selection));
        }
        *row = std::mem::take(row).mark_if_selected(is_selected);
    }
    rows
}

/// Returns the entry's line and, if the entry is expanded, the rest of its text on further lines.
fn entry_rows(entry: ListEntry, columns: &ColumnOffsets, is_expanded: bool, state: &TopState) -> Vec<Row> {
    let ListEntry { selection, symbol, name, state: condition, since, text } = entry;
    let row = Row::default()
        .text_at(1, symbol.0, symbol.1)
        .text_at(NAME_COLUMN, name, PLAIN)
        .selectable(selection)
        .text_at(columns.state, condition, PLAIN)
        .text_at(columns.since, since, DIM);
    if !is_expanded {
        return vec![row.text_at(columns.text, text, PLAIN)];
    }
    let first = wrap_text(&text, state.width.saturating_sub(columns.text + 1)).swap_remove(0);
    let rest = sanitize(&text).strip_prefix(&first).unwrap_or_default().trim().to_owned();
    let rest = wrap_text(&rest, state.width.saturating_sub(columns.details_indent + 1))
        .into_iter()
        .filter(|line| !line.is_empty());
    let rest = rest.map(|line| Row::default().text_at(columns.details_indent, line, PLAIN));
    [row.text_at(columns.text, first, PLAIN)].into_iter().chain(rest).collect()
}

/// Returns a problem's details: the related change, the other affected objects and the remedies.
pub fn detail_rows(problem: &v1::Problem, first: usize, column: usize, state: &TopState) -> Vec<Row> {
    let others: Vec<&str> = problem.others.iter().map(|other| other.name.as_str()).collect();
    let others =
        if others.is_empty() { String::new() } else { format!("also affects {}", others.join(", ")) };
    let texts = [&problem.change, &others].into_iter().filter(|text| !text.is_empty());
    let max_width = state.width.saturating_sub(column + 1);
    let lines = texts
        .flat_map(|text| wrap_text(text, max_width))
        .map(|line| Row::default().text_at(column, line, DIM));
    lines.chain(remedy_rows(&problem.remedies, first, column, state)).collect()
}

/// Returns the remedy commands with their number keys. Commands wrap, so that the operator sees all that will run.
pub fn remedy_rows(remedies: &[v1::Remedy], first: usize, column: usize, state: &TopState) -> Vec<Row> {
    let mut rows = Vec::new();
    for (number, remedy) in (first..).zip(remedies) {
        let v1::Remedy { command, host, caution } = remedy;
        let text = if host.is_empty() { command.clone() } else { format!("on {host}: {command}") };
        let text = if caution.is_empty() { text } else { format!("{text}  # {caution}") };
        let has_key = number <= 9 && state.may_run_commands && !state.is_non_interactive;
        let text_at = if state.is_non_interactive { column } else { column + 3 };
        let lines = wrap_text(&text, state.width.saturating_sub(text_at + 1));
        rows.extend(lines.iter().map(|line| Row::default().text_at(text_at, line, IN_PROGRESS)));
        if has_key {
            let at = rows.len() - lines.len();
            rows[at] = std::mem::take(&mut rows[at]).text_at(column, number.to_string(), PLAIN);
        }
    }
    rows
}

fn problem_entry(listed: &ListedProblem, state: &TopState) -> ListEntry {
    let ListedProblem { problem, is_resolved } = listed;
    ListEntry {
        selection: Selection::Problem(problem.id.clone()),
        symbol: status_mark(problem, *is_resolved),
        name: problem.subject.as_ref().map(|subject| subject.name.clone()).unwrap_or_default(),
        state: if *is_resolved { "resolved".to_owned() } else { problem.label() },
        since: short_time(problem.since, state),
        text: problem.cause.clone(),
    }
}

pub fn status_mark(problem: &v1::Problem, is_resolved: bool) -> (&'static str, Style) {
    match (is_resolved, problem.is_warning) {
        (true, _) => ("✓", DIM),
        (false, true) => ("▲", WARNING),
        (false, false) => ("✕", ERROR),
    }
}

fn in_progress_selection(operation: &v1::UnderWay) -> Selection {
    Selection::InProgress(operation.subject.as_ref().map(|subject| subject.id.clone()).unwrap_or_default())
}

/// Builds an operation's list entry. Its progress text is split between the state and text columns.
fn in_progress_entry(operation: &v1::UnderWay, state: &TopState) -> ListEntry {
    let subject = operation.subject.clone().unwrap_or_default();
    let mut progress = operation.progress_parts.iter().map(String::as_str);
    let first_part = progress.next().unwrap_or_default();
    let bar = state.service(&subject.id).filter(|service| !service.slots.is_empty());
    let end = short_time(operation.expected_end, state);
    let end = if end.is_empty() { end } else { format!("ETA {end}") };
    let texts = [operation.what.as_str()]
        .into_iter()
        .chain(progress)
        .chain([end.as_str()])
        .filter(|text| !text.is_empty());
    let text = texts.collect::<Vec<_>>().join(", ");
    ListEntry {
        selection: in_progress_selection(operation),
        symbol: ("◐", IN_PROGRESS),
        name: subject.name,
        state: first_part.to_owned(),
        since: short_time(operation.since, state),
        text: bar.map_or(text.clone(), |service| format!("{}  {text}", slot_bar(service, BAR_WIDTH))),
    }
}
