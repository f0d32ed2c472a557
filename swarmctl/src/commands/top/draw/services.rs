//! Draws services grouped by stack, flowing from one column into the next.

use swarm_proto::v1;

use super::super::rows::{BOLD, DIM, ERROR, IN_PROGRESS, PLAIN, Row, SELECTED, width};
use super::super::state::{Selection, TopState};
use super::formatting::strip_stack_prefix;

/// The minimum number of lines before the list continues in the next column.
const MIN_COLUMN_HEIGHT: usize = 5;
const NAME_COLUMN: usize = 3;

/// A line of a column: a service (`Ok`), a stack name (`Err`) or a blank line (`None`).
type ColumnLine<'a> = Option<Result<&'a v1::ServiceSummary, &'a str>>;

/// Returns the two layouts of the service section: the full list and a one-line summary.
pub fn layouts(state: &TopState) -> Vec<Vec<Row>> {
    let services = &state.overview.services;
    let is_selected = state.selection() == Some(Selection::Services);
    let heading = |text: String| {
        let row = Row::default()
            .text_at(1, "Services", BOLD)
            .selectable(Selection::Services)
            .mark_if_selected(is_selected);
        row.text_at(if state.width >= 100 { 20 } else { 19 }, text, DIM)
    };
    if services.is_empty() {
        let hint = "none; run swarmctl up (Compose) or swarmctl service create";
        return vec![vec![heading(hint.to_owned())]; 2];
    }
    let is_starting = |service: &v1::ServiceSummary| {
        let mut changing = state.overview.under_way.iter().filter_map(|it| it.subject.as_ref());
        service.running < service.desired && changing.any(|subject| subject.id == service.id)
    };
    let healthy = services.iter().filter(|service| !service.has_problem && !is_starting(service)).count();
    let summary = format!("{healthy} of {} running normally", services.len());
    let more = if state.is_non_interactive { "" } else { ", press Tab to list them" };
    vec![full_list(state, heading(summary.clone())), vec![heading(summary + more)]]
}

fn full_list(state: &TopState, heading: Row) -> Vec<Row> {
    let mut services: Vec<&v1::ServiceSummary> = state.overview.services.iter().collect();
    // Services without a stack come last.
    services.sort_by_key(|service| (service.stack.is_empty(), &service.stack, &service.name));
    let names = services.iter().map(|service| width(strip_stack_prefix(&service.name, &service.stack)));
    let name = names.max().unwrap_or(0).clamp(10, 24);
    // The name is followed by a replica count, a status mark and a gap.
    let column = name + 6;
    let per_line = (state.width.saturating_sub(NAME_COLUMN) / column).max(1);
    let min_height = services.len().div_ceil(per_line).max(MIN_COLUMN_HEIGHT);
    let columns = (min_height..)
        .map(|height| split_into_columns(&services, height))
        .find(|columns| columns.len() <= per_line)
        .unwrap_or_default();
    let height = columns.iter().map(Vec::len).max().unwrap_or(0);
    let mut rows = vec![heading];
    for line in 0..height {
        let mut row = Row::default();
        for (number, lines) in columns.iter().enumerate() {
            let at = NAME_COLUMN + number * column;
            row = match lines.get(line).copied().flatten() {
                None => row,
                Some(Err(stack)) => row.text_at(at, stack, DIM),
                Some(Ok(service)) => add_service(row, at, name, service, state),
            };
        }
        rows.push(row);
    }
    rows
}

/// Splits the services into columns of the given height, keeping each stack together where possible.
fn split_into_columns<'a>(services: &[&'a v1::ServiceSummary], height: usize) -> Vec<Vec<ColumnLine<'a>>> {
    let mut columns: Vec<Vec<ColumnLine>> = vec![Vec::new()];
    let has_stacks = services.iter().any(|service| !service.stack.is_empty());
    for stack in services.chunk_by(|one, other| one.stack == other.stack) {
        let name = if stack[0].stack.is_empty() { "no stack" } else { &stack[0].stack };
        let heading = has_stacks.then_some(Some(Err(name)));
        let lines = heading.into_iter().chain(stack.iter().map(|service| Some(Ok(*service))));
        let last = columns.last().map_or(0, Vec::len);
        let needed_height = last + usize::from(last > 0) + stack.len() + 1;
        if last > 0 && needed_height > height {
            columns.push(Vec::new());
        }
        for (number, line) in lines.enumerate() {
            let column = columns.last_mut().expect("there is always one");
            if number == 0 && !column.is_empty() {
                column.push(None);
            }
            if column.len() < height {
                column.push(line);
            } else {
                columns.push(vec![line]);
            }
        }
    }
    columns
}

fn add_service(row: Row, at: usize, name: usize, service: &v1::ServiceSummary, state: &TopState) -> Row {
    let selection = Selection::Service(service.id.clone());
    let is_selected = state.selection().as_ref() == Some(&selection);
    let is_changing = state
        .overview
        .under_way
        .iter()
        .any(|operation| operation.subject.as_ref().is_some_and(|subject| subject.id == service.id));
    let (mark, style) = match () {
        () if service.has_problem => ("✕", ERROR),
        () if is_changing => ("◐", IN_PROGRESS),
        () if service.is_asleep() => ("z", DIM),
        () => ("", PLAIN),
    };
    let short = strip_stack_prefix(&service.name, &service.stack);
    let row = row.text_at(at, short, if is_selected { SELECTED } else { PLAIN }).selectable(selection);
    row.text_at(at + name + 1, format!("{:>3}", service.running), DIM).text_at(at + name + 4, mark, style)
}
