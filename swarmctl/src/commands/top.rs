//! `top` without a task: an interactive terminal view of the cluster.
//!
//! This file has the event loop and its I/O. [`state`], [`keys`] and [`draw`] are pure.

mod command;
mod draw;
mod feeds;
mod keys;
mod proposed_commands;
mod rows;
mod run_program;
mod search;
mod state;
mod terminal;
#[cfg(test)]
mod tests;

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use crossterm::event::{Event, KeyEventKind};
use jiff::tz::TimeZone;
use swarm_proto::v1;
use tokio::time::Instant;

use crate::connection::client::Client;
use crate::connection::context::SelectedCluster;
use crate::failure::{FailureCode, Result};
use feeds::Feeds;
use keys::KeyEffect;
use rows::TerminalFeatures;
use run_program::{CaughtSignal, Signals};
use state::{Prompt, StatusLine, TopState};
use terminal::Screen;

/// Cluster updates are drawn at most this often. Key presses are drawn at once.
const FRAME_INTERVAL: Duration = Duration::from_millis(250);
const REVISIONS_TIMEOUT: Duration = Duration::from_secs(3);
/// The width in columns when stdout is not a terminal.
const DEFAULT_PRINT_WIDTH: usize = 120;

pub async fn run(client: &Client, cluster: &SelectedCluster, once: bool) -> Result<ExitCode> {
    let overview = client.get_overview().await?;
    let features = TerminalFeatures::from_env(|name| std::env::var(name).ok());
    let can_write = cluster.has_write_access();
    let mut state = TopState::new(cluster.name.clone(), can_write, overview, features, TimeZone::system());
    let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    if once || is_dumb || !std::io::stdout().is_terminal() || !std::io::stdin().is_terminal() {
        return print_once(&mut state);
    }
    run_event_loop(client, cluster, state).await
}

/// Prints the overview screen as text. The exit code is a failure if the cluster has problems.
fn print_once(state: &mut TopState) -> Result<ExitCode> {
    let width = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(0, |size| usize::from(size.ws_col));
    (state.is_non_interactive, state.height) = (true, draw::MAX_PRINTED_LINES);
    state.width = if width == 0 { DEFAULT_PRINT_WIDTH } else { width };
    state.terminal_features.unicode |= !std::io::stdout().is_terminal();
    print!("{}", draw::render_text(state));
    Ok(if state.overview.problems.is_empty() { ExitCode::SUCCESS } else { FailureCode::Failed.into() })
}

async fn run_event_loop(client: &Client, cluster: &SelectedCluster, mut state: TopState) -> Result<ExitCode> {
    let mut signals = Signals::install()?;
    let mut screen = Screen::acquire()?;
    let mut feeds = Feeds::new(client);
    let mut last_drawn = Instant::now();
    // When the screen is next redrawn, or `None` while nothing has changed.
    let mut due = Some(last_drawn);
    loop {
        feeds.update_subscriptions(&state);
        let frame = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        let effect = tokio::select! {
            biased;
            () = frame => {
                screen.draw(&mut state)?;
                (last_drawn, due) = (Instant::now(), None);
                continue;
            }
            caught = signals.next() => match caught {
                CaughtSignal::Exit(code) => return Ok(code),
                CaughtSignal::Suspend => {
                    run_program::suspend(&mut screen)?;
                    None
                }
            },
            event = screen.next_event() => match event? {
                Event::Key(key) if key.kind != KeyEventKind::Release => keys::handle_key(&mut state, key),
                Event::Paste(text) => {
                    keys::handle_paste(&mut state, &text);
                    None
                }
                _ => None,
            },
            news = feeds.next() => {
                state.apply_event(news);
                due = due.or(Some(last_drawn + FRAME_INTERVAL));
                continue;
            }
        };
        due = Some(Instant::now());
        match effect {
            None => {}
            Some(KeyEffect::Quit) => return Ok(ExitCode::SUCCESS),
            Some(KeyEffect::Suspend) => run_program::suspend_process_group(),
            Some(KeyEffect::Redraw) => screen.reacquire()?,
            Some(KeyEffect::Copy(text)) => terminal::copy_to_clipboard(&text)?,
            Some(KeyEffect::PromptRevision(service)) => {
                state.status_line = revision_prompt(client, service).await
            }
            Some(KeyEffect::Run { command_line, resume }) => {
                // Cancel the subscriptions while the command runs, or their stale events would be shown afterwards.
                feeds = Feeds::new(client);
                if let Some(code) =
                    run_program::run(&command_line, resume, cluster, &mut screen, &mut signals).await?
                {
                    return Ok(code);
                }
            }
        }
    }
}

/// Returns a prompt for the revision to roll back to, or a notice if the service has none.
async fn revision_prompt(client: &Client, service: String) -> StatusLine {
    let mut services = client.services();
    let found = services.get(v1::GetServiceRequest { service: service.clone() });
    match tokio::time::timeout(REVISIONS_TIMEOUT, found).await {
        Ok(Ok(found)) => {
            let revisions = found.into_inner().revisions;
            match revisions.last() {
                Some(last) => {
                    let input = last.to_string();
                    StatusLine::Input { prompt: Prompt::Revision { service, revisions }, input }
                }
                None => StatusLine::Notice(format!("cannot roll back {service}: it has no earlier revision")),
            }
        }
        Ok(Err(status)) => StatusLine::Notice(status.message().to_owned()),
        Err(_) => StatusLine::Notice("timed out waiting for a manager".to_owned()),
    }
}
