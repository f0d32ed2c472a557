//! Reads a line from the operator's terminal or from piped stdin.

use std::io::{BufRead, IsTerminal, Read, Write};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::display::interrupt::{EXIT_INTERRUPTED, wait_for_ctrl_c};
use crate::failure::{Failure, Result};

/// The maximum length of a key or password. Registry tokens can be several kilobytes long.
const MAX_LINE_BYTES: u64 = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Echo {
    On,
    Off,
}

/// Reads one line, including its newline. The prompt is shown only on a terminal.
pub async fn read_line(prompt: &str, echo: Echo) -> Result<String> {
    let is_terminal = std::io::stdin().is_terminal();
    if is_terminal {
        eprint!("{prompt}");
        let _ = std::io::stderr().flush();
    }
    let hidden = (is_terminal && echo == Echo::Off).then(NoEchoGuard::new);
    let read = tokio::task::spawn_blocking(|| {
        let mut line = String::new();
        std::io::stdin().lock().take(MAX_LINE_BYTES).read_line(&mut line).map(|_| line)
    });
    let line = tokio::select! {
        line = read => line.map_err(|error| Failure::failed(error.to_string()))??,
        () = wait_for_ctrl_c() => {
            drop(hidden);
            // Exit directly, because the blocked reader thread would delay a normal shutdown.
            std::process::exit(EXIT_INTERRUPTED);
        }
    };
    if hidden.is_some() {
        eprintln!();
    }
    Ok(line)
}

struct NoEchoGuard(Option<Termios>);

impl NoEchoGuard {
    fn new() -> Self {
        let Ok(saved) = tcgetattr(std::io::stdin()) else { return Self(None) };
        let mut quiet = saved.clone();
        quiet.local_modes.remove(LocalModes::ECHO);
        let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &quiet);
        Self(Some(saved))
    }
}

impl Drop for NoEchoGuard {
    fn drop(&mut self) {
        if let Some(saved) = &self.0 {
            let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, saved);
        }
    }
}
