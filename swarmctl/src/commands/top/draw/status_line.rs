//! The last line: keys, or a question.

use swarm_proto::v1;

use super::super::proposed_commands::pointed_at;
use super::super::rows::{BOLD, DIM, PLAIN, Row, width, wrapped};
use super::super::state::{Bottom, Link, Question, Screen, State};

pub fn rows(state: &State) -> Vec<Row> {
    let room = state.width.saturating_sub(2);
    let lines = |text: &str, style| {
        wrapped(text, room).iter().map(|line| Row::default().put(1, line, style)).collect()
    };
    match &state.bottom {
        Bottom::Keys => vec![keys(state)],
        Bottom::Notice(text) => lines(text, PLAIN),
        // All of it, however long: it is what will be run.
        Bottom::Ask(command) => lines(&format!("{}  run? y n", command.text), BOLD),
        Bottom::Input { question, typed } => match question {
            Question::Where => lines(&format!("Where does which service run? {typed}_"), BOLD),
            Question::Revision { service, revisions } => {
                let known: Vec<String> = revisions.iter().map(u64::to_string).collect();
                lines(&format!("Return {service} to which revision, of {}? {typed}_", known.join(" ")), BOLD)
            }
        },
    }
}

/// As many as there is room for, the less important ones left out first; and the command for what is chosen.
fn keys(state: &State) -> Row {
    let mut hints = hints(state);
    let length = |hints: &[(u8, String)]| hints.iter().map(|(_, hint)| width(hint) + 2).sum::<usize>();
    while length(&hints) > state.width {
        let Some(least) = hints.iter().map(|(rank, _)| *rank).max() else { break };
        hints.retain(|(rank, _)| *rank != least);
    }
    let room = state.width.saturating_sub(length(&hints) + 3);
    let hints: Vec<String> = hints.into_iter().map(|(_, hint)| hint).collect();
    let row = Row::default().right(hints.join("  "), DIM);
    let command =
        if matches!(state.view().screen, Screen::Find { .. }) { String::new() } else { pointed_at(state) };
    if width(&command) <= room { row.put(1, command, PLAIN) } else { row }
}

/// Keys with what they do; the greater the number, the sooner they are left out.
fn hints(state: &State) -> Vec<(u8, String)> {
    let can_run = state.may_run && !matches!(state.link, Link::Offline(_));
    let commands = match state.remedies().len().min(9) {
        0 => None,
        1 => Some("1 run".to_owned()),
        2 => Some("1 2 run".to_owned()),
        count => Some(format!("1-{count} run")),
    };
    let run = commands.filter(|_| can_run).map(|commands| (0, commands));
    let hints: &[(u8, &str)] = match &state.view().screen {
        Screen::Now => &[
            (0, "↑↓ move"),
            (0, "⏎ open"),
            (0, ""),
            (2, "c copy"),
            (3, "l logs"),
            (4, "s shell"),
            (1, "/ find or do"),
            (0, "? keys"),
            (0, "q quit"),
        ],
        Screen::Nodes { .. } => &[
            (0, "←↑↓→ move"),
            (0, "⏎ open"),
            (0, ""),
            (1, "w where does … run"),
            (1, "d drain"),
            (3, "/ find or do"),
            (2, "? keys"),
            (0, "Esc back"),
        ],
        Screen::Object(_) => &[
            (0, "↑↓ move"),
            (0, ""),
            (4, "u undo to …"),
            (1, "l logs"),
            (2, "s shell"),
            (3, "+ - scale"),
            (3, "d drain"),
            (5, "? keys"),
            (0, "Esc back"),
        ],
        Screen::Find { .. } => {
            &[(0, "↑↓ choose"), (0, "⏎ open, or run: asks first"), (1, "Tab complete"), (0, "Esc back")]
        }
        Screen::Keys => &[(0, "Esc back")],
    };
    let is_of_use = |hint: &str| match hint {
        "l logs" => !matches!(state.link, Link::Offline(_)),
        "s shell" | "u undo to …" | "+ - scale" | "d drain" => can_run,
        _ => true,
    };
    let kind = state.subject().map(v1::Subject::kind);
    let fits = |hint: &str| match hint {
        "u undo to …" | "+ - scale" => kind == Some(v1::ObjectKind::Service),
        "d drain" => kind.is_none_or(|kind| kind == v1::ObjectKind::Node),
        _ => true,
    };
    // An empty one is the place of the commands.
    hints
        .iter()
        .filter(|(_, hint)| is_of_use(hint) && fits(hint))
        .filter_map(
            |(rank, hint)| if hint.is_empty() { run.clone() } else { Some((*rank, (*hint).to_owned())) },
        )
        .collect()
}
