//! Snapshot tests of the screens, and tests of the key handling.

mod cluster;

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use jiff::tz::TimeZone;
use ratatui_core::buffer::Buffer;
use ratatui_core::layout::Rect;
use swarm_proto::v1;

use super::draw;
use super::keys::{self, KeyEffect, ResumeMode};
use super::rows::TerminalFeatures;
use super::state::{ConnectionState, FeedEvent, Screen, Selection, StatusLine, TopState};

fn state(overview: v1::ClusterOverview, width: usize, height: usize) -> TopState {
    let features = TerminalFeatures { unicode: true, colours: true };
    let mut state = TopState::new("prod".to_owned(), true, overview, features, TimeZone::UTC);
    (state.width, state.height) = (width, height);
    state
}

fn render_frame(state: &TopState) -> String {
    let size = |length: usize| u16::try_from(length).expect("a terminal's size");
    let mut buffer = Buffer::empty(Rect::new(0, 0, size(state.width), size(state.height)));
    draw::paint(state, &mut buffer);
    draw::buffer_to_text(&buffer)
}

/// Compares a frame with its snapshot file. If `UPDATE_FRAMES` is set, the file is overwritten first.
fn assert_frame(name: &str, state: &TopState) {
    let path = format!("{}/src/commands/top/tests/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let shown = render_frame(state);
    if std::env::var_os("UPDATE_FRAMES").is_some() {
        std::fs::write(&path, &shown).expect("a frame is written");
    }
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(shown == expected, "{name} is shown as\n{shown}\nand not as\n{expected}");
}

fn press(state: &mut TopState, keys: &str) -> Option<KeyEffect> {
    let mut effect = None;
    for word in keys.split(' ') {
        let code = match word {
            "down" => vec![KeyCode::Down],
            "up" => vec![KeyCode::Up],
            "left" => vec![KeyCode::Left],
            "right" => vec![KeyCode::Right],
            "enter" => vec![KeyCode::Enter],
            "esc" => vec![KeyCode::Esc],
            "tab" => vec![KeyCode::Tab],
            "space" => vec![KeyCode::Char(' ')],
            typed => typed.chars().map(KeyCode::Char).collect(),
        };
        for code in code {
            effect = keys::handle_key(state, KeyEvent::new(code, KeyModifiers::NONE));
        }
    }
    effect
}

#[test]
fn the_overview_shows_problems_and_their_remedies() {
    assert_frame("now-120x36", &state(cluster::prod(), 120, 36));
    assert_frame("now-80x24", &state(cluster::prod(), 80, 24));
    assert_frame("now-60x12", &state(cluster::prod(), 60, 12));
    let mut ascii = state(cluster::prod(), 80, 24);
    ascii.terminal_features = TerminalFeatures { unicode: false, colours: false };
    assert_frame("now-ascii", &ascii);
    let mut printed = state(cluster::prod(), 100, draw::MAX_PRINTED_LINES);
    printed.is_non_interactive = true;
    assert!(draw::render_text(&printed).contains("\n ✕ search_query"), "{}", draw::render_text(&printed));
    let mut services = state(cluster::prod(), 80, 24);
    press(&mut services, "tab tab tab down");
    assert_frame("now-services", &services);
}

#[test]
fn the_service_screen_shows_tasks_changes_and_logs() {
    for (name, width, height) in [("service-120x36", 120, 36), ("service-80x24", 80, 24)] {
        let mut state = state(cluster::prod(), width, height);
        press(&mut state, "tab enter");
        state.apply_event(FeedEvent::Explanation(Ok(Box::new(cluster::web_explanation()))));
        state.apply_event(FeedEvent::Logs(cluster::logs()));
        assert_frame(name, &state);
    }
}

#[test]
fn a_large_cluster_is_drawn_with_one_character_per_node() {
    for (name, width, height) in [("fleet-120x36", 120, 36), ("fleet-80x24", 80, 24)] {
        let mut state = state(cluster::large_cluster(), width, height);
        press(&mut state, "tab enter");
        assert!(state.overview.nodes.len() == 300 && matches!(state.view().screen, Screen::Nodes { .. }));
        assert_frame(name, &state);
        press(&mut state, "down right");
        let selected = if width == 80 { "fsn-052" } else { "hel-002" };
        assert_eq!(state.selection(), Some(Selection::Node(selected.to_owned())));
    }
}

#[test]
fn the_last_data_stays_visible_when_no_manager_responds() {
    let mut state = state(cluster::prod(), 80, 24);
    let reason =
        ["no manager can be reached", "ams-01:2377  timed out", "are they up?"].map(str::to_owned).to_vec();
    state.apply_event(FeedEvent::Connection(ConnectionState::Offline(reason)));
    assert_frame("offline-80x24", &state);
    assert_eq!(press(&mut state, "1"), None);
    assert!(matches!(&state.status_line, StatusLine::Notice(text) if text.contains("cannot run commands")));
    assert_eq!(
        press(&mut state, "c"),
        Some(KeyEffect::Copy("swarmctl service rollback shop_worker".to_owned()))
    );
}

#[test]
fn commands_run_only_after_confirmation() {
    let mut state = state(cluster::prod(), 80, 24);
    assert_eq!(press(&mut state, "2"), None);
    assert!(
        render_frame(&state).contains("\n swarmctl service update --limit-memory 3G shop_worker  run? [y/n]")
    );
    assert_eq!(press(&mut state, "n y"), None);
    let Some(KeyEffect::Run { command_line, resume: ResumeMode::AfterKeyPress }) = press(&mut state, "1 x y")
    else {
        panic!("it is not run")
    };
    assert_eq!(command_line.args, ["service", "rollback", "shop_worker"]);
    // A remedy that must run on a specific host is only copied.
    press(&mut state, "down down");
    assert_eq!(press(&mut state, "1"), Some(KeyEffect::Copy("systemctl start swarmd".to_owned())));
    state.may_run_commands = false;
    press(&mut state, "up up");
    assert!(
        matches!(press(&mut state, "1"), Some(KeyEffect::Copy(_)))
            && !render_frame(&state).contains("1 2 run")
    );
}

#[test]
fn the_selection_follows_its_object_and_resolved_problems_keep_their_position() {
    let mut state = state(cluster::prod(), 80, 24);
    press(&mut state, "down");
    let selected = state.selection();
    let mut overview = cluster::prod();
    let worker = overview.problems.remove(0);
    state.apply_event(FeedEvent::Overview(Box::new(overview.clone())));
    assert!(
        state.selection() == selected && render_frame(&state).contains("\n ✓ shop_worker     resolved"),
        "{}",
        render_frame(&state)
    );
    overview.problems.insert(0, v1::Problem { id: "new".to_owned(), ..worker });
    state.apply_event(FeedEvent::Overview(Box::new(overview)));
    let ids: Vec<&str> = state.problems.iter().map(|seen| seen.problem.id.as_str()).collect();
    assert_eq!((ids, state.selection()), (vec!["worker", "query", "ams-09", "new"], selected));
    press(&mut state, "? esc");
    assert_eq!(state.problems.len(), 3);
}

#[test]
fn shortcut_keys_propose_the_matching_commands() {
    let proposed = |keys: &str| {
        let mut state = state(cluster::prod(), 120, 36);
        let effect = press(&mut state, keys);
        match (effect, state.status_line) {
            (Some(KeyEffect::Run { command_line, resume: ResumeMode::OnExit }), _)
            | (None, StatusLine::Confirm(command_line)) => command_line.text,
            other => format!("{other:?}"),
        }
    };
    assert_eq!(proposed("+"), "swarmctl service scale 'shop_worker=7'");
    assert_eq!(proposed("-"), "swarmctl service scale 'shop_worker=5'");
    assert_eq!(proposed("l"), "swarmctl service logs -f --tail 100 shop_worker");
    assert_eq!(proposed("s"), "swarmctl exec -it shop_worker.1 sh");
    assert_eq!(proposed("tab tab down d"), "swarmctl node update --availability drain ams-01");
    assert_eq!(proposed("/ scale space web space 16 enter"), "swarmctl service scale 'shop_web=16'");
    assert_eq!(proposed("/ node space ls space -q enter"), "swarmctl node ls -q");
    assert_eq!(proposed("/ drain space 03 enter"), "swarmctl node update --availability drain ams-03");
}

#[test]
fn search_finds_objects_by_partial_name() {
    let mut state = state(cluster::prod(), 80, 24);
    press(&mut state, "/ scale space web space 16");
    assert_frame("find-80x24", &state);
    press(&mut state, "tab");
    assert!(render_frame(&state).contains("/ service scale 'shop_web=16'_"), "{}", render_frame(&state));
    press(&mut state, "esc / where space web enter");
    assert_eq!(state.highlighted_service(), "shop_web");
}

#[test]
fn every_terminal_size_shows_the_header_and_the_status_line_if_they_fit() {
    for (width, height) in [(0, 0), (1, 1), (7, 3), (30, 200), (79, 24), (100, 24), (400, 5), (500, 150)] {
        for overview in [cluster::prod(), cluster::large_cluster(), v1::ClusterOverview::default()] {
            let mut state = state(overview, width, height);
            for keys in ["tab", "enter", "?", "esc / web", "esc esc 1"] {
                press(&mut state, keys);
                let frame = render_frame(&state);
                let lines: Vec<&str> = frame.lines().collect();
                let context = format!("{width}x{height} after {keys:?}:\n{frame}");
                if width >= 30 {
                    assert!(lines[0].starts_with(" prod") && lines[0].ends_with("live"), "{context}");
                }
                if width >= 79 {
                    assert_eq!(lines.len(), height, "{context}");
                    let exits = ["q quit", "Esc back", "[y/n]"];
                    assert!(exits.iter().any(|exit| lines[height - 1].ends_with(exit)), "{context}");
                }
            }
        }
    }
}
