//! Draws the detail screen of one object: its problems, tasks, change history and logs.

use swarm_docker::to_docker::{familiar_name, split_tag};
use swarm_proto::v1;

use super::super::rows::{BOLD, Block, DIM, ERROR, IN_PROGRESS, PLAIN, Row, width, wrap_text};
use super::super::state::{Selection, TopState};
use super::formatting::{short_time, slot_bar, slot_symbol, strip_stack_prefix, time_of_day};
use super::{SPACIOUS_HEIGHT, node_usage, problems};
use crate::progress::task_state;

const NAME_COLUMN: usize = 3;
/// The screen column at which the change history starts. Only wide terminals show the history.
const CHANGES_COLUMN: usize = 62;
const WIDE_LAYOUT_WIDTH: usize = 100;
const MAX_FAILURE_LOG_LINES: usize = 6;
const MAX_FACT_ROWS: usize = 6;
/// The number of rows that the log section keeps before the task list starts to scroll.
const MIN_LOG_ROWS: usize = 9;

pub fn screen(state: &TopState, subject: &v1::Subject, space: usize) -> Vec<Block> {
    let head = summary_rows(state, subject);
    let remaining = space.saturating_sub(head.len());
    let (tasks, changes) = (task_rows(state, subject), change_rows(state, subject));
    let failure_log = failure_log_rows(state);
    let has_logs = matches!(subject.kind(), v1::ObjectKind::Service | v1::ObjectKind::Task);
    let for_logs = failure_log.len() + if has_logs { MIN_LOG_ROWS.min(remaining / 2) } else { 0 };
    // Two rows are reserved for the heading and for a blank line after the tasks.
    let count = tasks.len().max(changes.len());
    let shown = count.min(remaining.saturating_sub(for_logs + 2));
    let heading = Row::default().text_at(1, "Tasks", BOLD);
    let heading = if changes.is_empty() { heading } else { heading.text_at(CHANGES_COLUMN, "Changes", BOLD) };
    let mut blocks = vec![
        Block::full_height(head),
        Block::full_height(if count == 0 { Vec::new() } else { vec![heading] }),
        Block { rows: tasks, height: shown, side_rows: changes },
        Block::full_height(failure_log),
    ];
    let used: usize = blocks.iter().map(|block| block.height).sum();
    if has_logs {
        blocks.push(Block::full_height(log_rows(state, subject, space.saturating_sub(used))));
    }
    blocks
}

fn explanation(state: &TopState) -> Option<&v1::Explanation> {
    state.explanation.as_ref().and_then(|details| details.as_deref().ok())
}

/// Returns the newest task of each slot in slot order, so that rows keep their position.
pub fn newest_tasks(state: &TopState) -> Vec<&v1::Task> {
    let mut tasks: Vec<&v1::Task> =
        explanation(state).map(|details| details.tasks.iter().collect()).unwrap_or_default();
    let age = |task: &v1::Task| std::cmp::Reverse(task.meta.map_or(0, |meta| meta.created_at));
    tasks.sort_by_key(|task| (&task.service_name, task.slot, age(task)));
    tasks.dedup_by_key(|task| (&task.service_name, task.slot));
    tasks
}

fn summary_rows(state: &TopState, subject: &v1::Subject) -> Vec<Row> {
    let mut rows = if state.height >= SPACIOUS_HEIGHT { vec![Row::default()] } else { Vec::new() };
    let space = state.width.saturating_sub(NAME_COLUMN + 1);
    let lines = |text: &str, style| {
        wrap_text(text, space).into_iter().map(move |line| Row::default().text_at(NAME_COLUMN, line, style))
    };
    let problems = state.problems_of(&subject.id);
    let operation = state
        .overview
        .under_way
        .iter()
        .find(|operation| operation.subject.as_ref().is_some_and(|it| it.id == subject.id));
    let (mark, style) = match problems.first() {
        Some(problem) => problems::status_mark(problem, false),
        None if operation.is_some() => ("◐", IN_PROGRESS),
        None => ("", PLAIN),
    };
    let verdict = headline_text(state, subject);
    rows.push(Row::default().text_at(1, mark, style).text_at(NAME_COLUMN, verdict, BOLD));
    if let Some(Err(reason)) = &state.explanation {
        rows.extend(lines(reason, ERROR));
    }
    if let Some(operation) = operation {
        let end = short_time(operation.expected_end, state);
        let end = if end.is_empty() { end } else { format!("ETA {end}") };
        let texts =
            [operation.what.as_str(), &operation.progress, &end].into_iter().filter(|text| !text.is_empty());
        rows.extend(lines(&texts.collect::<Vec<_>>().join(", "), PLAIN));
    }
    let mut number = 1;
    for problem in &problems {
        rows.extend(lines(&problem.cause, PLAIN));
        rows.extend(problems::detail_rows(problem, number, NAME_COLUMN, state));
        number += problem.remedies.len();
    }
    rows.extend(exclusion_rows(state));
    if state.height >= SPACIOUS_HEIGHT {
        rows.push(Row::default());
    }
    let undo = operation.and_then(|operation| operation.undo.clone());
    let replicas = state.service(&subject.id).map(|service| replica_rows(service, state)).unwrap_or_default();
    rows.extend(with_undo_command(replicas, undo.as_slice(), number, state));
    rows.extend(fact_rows(state));
    if let Some(node) = state.node(&subject.id) {
        rows.extend(node_usage::detail_rows(node, NAME_COLUMN, state));
    }
    rows.push(Row::default());
    rows
}

/// Adds the undo command beside the replica bar if it fits, and otherwise below.
fn with_undo_command(
    mut replicas: Vec<Row>,
    undo: &[v1::Remedy],
    number: usize,
    state: &TopState,
) -> Vec<Row> {
    let end = replicas.last().map_or(0, Row::end_column) + 4;
    let undo_width = undo.iter().map(|undo| width(&undo.command) + width(&undo.host) + 8).sum::<usize>();
    match replicas.last_mut() {
        Some(row) if end + undo_width < state.width => {
            let beside =
                problems::remedy_rows(undo, number, end, state).into_iter().next().unwrap_or_default();
            *row = std::mem::take(row).merged_with(beside);
        }
        _ => replicas.extend(problems::remedy_rows(undo, number, NAME_COLUMN, state)),
    }
    replicas
}

fn headline_text(state: &TopState, subject: &v1::Subject) -> String {
    match (explanation(state), state.service(&subject.id)) {
        (Some(details), _) if !details.verdict.is_empty() => details.label(),
        (_, Some(service)) if service.is_asleep() => format!("{}: asleep", service.name),
        (_, Some(service)) => format!("{}: {} of {} running", service.name, service.running, service.desired),
        _ => subject.name.clone(),
    }
}

/// Returns the scheduling rules that exclude nodes for a pending task, with the number of nodes for each.
fn exclusion_rows(state: &TopState) -> Vec<Row> {
    let exclusions = explanation(state).map(|details| details.exclusions.as_slice()).unwrap_or_default();
    let row = |exclusion: &v1::explanation::Exclusion| {
        let v1::explanation::Exclusion { nodes, rule, closest } = exclusion;
        let text = if closest.is_empty() { rule.clone() } else { format!("{rule}; {closest}") };
        let count = format!("{nodes:>4}");
        Row::default().text_at(NAME_COLUMN, count, PLAIN).text_at(NAME_COLUMN + 6, text, PLAIN)
    };
    exclusions.iter().map(row).collect()
}

/// Draws one cell per replica, with slot numbers if they fit.
fn replica_rows(service: &v1::ServiceSummary, state: &TopState) -> Vec<Row> {
    let space = state.width.saturating_sub(NAME_COLUMN + 1);
    if service.slots.is_empty() {
        return Vec::new();
    }
    if state.height < SPACIOUS_HEIGHT || service.slots.len() * 4 > space {
        return vec![Row::default().text_at(NAME_COLUMN, slot_bar(service, space), PLAIN)];
    }
    let cells = service.slots.iter().enumerate();
    let cells = cells.fold((Row::default(), Row::default()), |(numbers, cells), (at, replica)| {
        let column = NAME_COLUMN + at * 4;
        let cell = slot_symbol(service, replica).0.to_string().repeat(3);
        (numbers.text_at(column, replica.number.to_string(), DIM), cells.text_at(column, cell, PLAIN))
    });
    vec![cells.0, cells.1]
}

fn fact_rows(state: &TopState) -> Vec<Row> {
    let facts = explanation(state).map(|details| details.facts.as_slice()).unwrap_or_default();
    if state.height < SPACIOUS_HEIGHT || facts.is_empty() {
        return Vec::new();
    }
    let row = |fact: &v1::explanation::Fact| {
        Row::default().text_at(NAME_COLUMN, fact.label(), DIM).text_at(NAME_COLUMN + 18, &fact.value, PLAIN)
    };
    [Row::default()].into_iter().chain(facts.iter().take(MAX_FACT_ROWS).map(row)).collect()
}

fn task_rows(state: &TopState, subject: &v1::Subject) -> Vec<Row> {
    let tasks = newest_tasks(state);
    let service = state.service(&subject.id);
    let stack = service.map_or("", |service| &service.stack);
    let name = |task: &v1::Task| strip_stack_prefix(&task.name(), stack).to_owned();
    let widest = |min: usize, max: usize, part: &dyn Fn(&v1::Task) -> String| {
        tasks.iter().map(|task| width(&part(task))).max().unwrap_or(0).clamp(min, max)
    };
    let mark_at = NAME_COLUMN + widest(6, 24, &name) + 2;
    let state_at = mark_at + 2 + widest(6, 12, &|task| image_version(&task.image)) + 2;
    let (since_at, node_at) = (state_at + 10, state_at + 21);
    let error_at = node_at + widest(6, 16, &|task| task.node_hostname.clone()) + 2;
    let row = |task: &&v1::Task| {
        let selection = Selection::Task(task.name());
        let is_selected = state.selection().as_ref() == Some(&selection);
        let status = task.status.clone().unwrap_or_default();
        let of_service = service.and_then(|service| {
            let slot_of = service.slots.iter().find(|slot| slot.number == task.slot)?;
            Some((slot_symbol(service, slot_of), slot_of.state()))
        });
        let (mark, label) = match of_service {
            Some(((mark, label), v1::service_summary::State::Watched)) => (mark, label.to_owned()),
            Some(((mark, _), _)) => (mark, task_state(status.state())),
            None => (task_state_mark(status.state()), task_state(status.state())),
        };
        let reason = if status.error.is_empty() && status.state() != v1::TaskState::Running {
            status.message
        } else {
            status.error
        };
        Row::default()
            .mark_if_selected(is_selected)
            .text_at(NAME_COLUMN, name(task), PLAIN)
            .selectable(selection)
            .text_at(mark_at, mark.to_string(), if mark == '✕' { ERROR } else { PLAIN })
            .text_at(mark_at + 2, image_version(&task.image), PLAIN)
            .text_at(state_at, label, PLAIN)
            .text_at(since_at, short_time(status.at, state), DIM)
            .text_at(node_at, &task.node_hostname, PLAIN)
            .text_at(error_at, reason, DIM)
    };
    tasks.iter().map(row).collect()
}

fn task_state_mark(state: v1::TaskState) -> char {
    match state {
        v1::TaskState::Running => '█',
        v1::TaskState::Complete | v1::TaskState::Shutdown => '✓',
        v1::TaskState::Failed | v1::TaskState::Rejected | v1::TaskState::Orphaned => '✕',
        _ => '◐',
    }
}

/// Returns the image's tag, or the last part of its name if it has no tag.
fn image_version(image: &str) -> String {
    let image = familiar_name(image);
    let (repository, tag) = split_tag(image);
    tag.map_or_else(|| repository.rsplit('/').next().unwrap_or(repository).to_owned(), str::to_owned)
}

fn change_rows(state: &TopState, subject: &v1::Subject) -> Vec<Row> {
    let history = explanation(state).map(|details| details.history.as_slice()).unwrap_or_default();
    if state.width < WIDE_LAYOUT_WIDTH {
        return Vec::new();
    }
    let actors = history.iter().map(|event| width(&event.actor)).max().unwrap_or(0).clamp(7, 14);
    let row = |event: &v1::Event| {
        let description = if event.difference.is_empty() { &event.verb } else { &event.difference };
        let is_own = event.id == subject.id || event.name == subject.name;
        let description = if is_own { description.clone() } else { format!("{}: {description}", event.name) };
        let actor = if event.actor.is_empty() { "system" } else { &event.actor };
        let row = Row::default().text_at(CHANGES_COLUMN, short_time(event.time, state), DIM).text_at(
            CHANGES_COLUMN + 11,
            actor,
            DIM,
        );
        row.text_at(CHANGES_COLUMN + 12 + actors, description, PLAIN)
    };
    history.iter().map(row).collect()
}

fn failure_log_rows(state: &TopState) -> Vec<Row> {
    let lines = explanation(state).map(|details| details.last_words.as_slice()).unwrap_or_default();
    if lines.is_empty() {
        return Vec::new();
    }
    let heading = [Row::default(), Row::default().text_at(1, "Last log lines of the failed task", BOLD)];
    let last = lines.iter().skip(lines.len().saturating_sub(MAX_FAILURE_LOG_LINES));
    heading.into_iter().chain(last.map(|line| Row::default().text_at(NAME_COLUMN, line, PLAIN))).collect()
}

/// Returns the latest log lines that fit.
fn log_rows(state: &TopState, subject: &v1::Subject, space: usize) -> Vec<Row> {
    let heading = if subject.kind() == v1::ObjectKind::Service { "Logs of all tasks" } else { "Logs" };
    let stack = state.service(&subject.id).map_or("", |service| &service.stack);
    let shown = state.logs.iter().skip(state.logs.len().saturating_sub(space.saturating_sub(2)));
    let name =
        |line: &v1::LogEntry| format!("{}.{}", strip_stack_prefix(&line.service_name, stack), line.slot);
    let text_at =
        NAME_COLUMN + 12 + shown.clone().map(|line| width(&name(line))).max().unwrap_or(0).clamp(6, 24);
    let row = |line: &v1::LogEntry| {
        if !line.notice.is_empty() {
            return Row::default().text_at(NAME_COLUMN, &line.notice, DIM);
        }
        let text = swarm_model::terminal_text::strip(&String::from_utf8_lossy(&line.line));
        let row = Row::default().text_at(NAME_COLUMN, time_of_day(line.at, state), DIM).text_at(
            NAME_COLUMN + 10,
            name(line),
            DIM,
        );
        row.text_at(text_at, text, PLAIN)
    };
    let heading = [Row::default(), Row::default().text_at(1, heading, BOLD)];
    heading.into_iter().chain(shown.map(row)).take(space).collect()
}
