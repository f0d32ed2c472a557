//! Reads a line from the operator's terminal or from piped stdin.

use std::io::{BufRead, ErrorKind, IsTerminal, Read, Write};

use crate::display::interrupt::{EXIT_INTERRUPTED, wait_for_ctrl_c};
use crate::failure::{Failure, Result};

/// The maximum length of a key or password. Registry tokens can be several kilobytes long.
const MAX_LINE_BYTES: u64 = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Echo {
    On,
    Off,
}

/// Reads one line, which may include its newline. The prompt is shown only on a terminal.
pub async fn read_line(prompt: &str, echo: Echo) -> Result<String> {
    let is_terminal = std::io::stdin().is_terminal();
    if is_terminal {
        eprint!("{prompt}");
        let _ = std::io::stderr().flush();
    }
    let read = tokio::task::spawn_blocking(move || {
        if is_terminal && echo == Echo::Off {
            return rpassword::read_password();
        }
        let mut line = String::new();
        std::io::stdin().lock().take(MAX_LINE_BYTES).read_line(&mut line).map(|_| line)
    });
    let line = tokio::select! {
        line = read => line.map_err(|error| Failure::failed(error.to_string()))?,
        () = wait_for_ctrl_c() => Err(ErrorKind::Interrupted.into()),
    };
    match line {
        // Exit directly, because a blocked reader thread would delay a normal shutdown.
        Err(error) if error.kind() == ErrorKind::Interrupted => std::process::exit(EXIT_INTERRUPTED),
        // `rpassword` puts this character in place of invalid bytes.
        Ok(line) if line.contains(char::REPLACEMENT_CHARACTER) => {
            Err(Failure::usage("the input is not valid UTF-8").hint("set the terminal's encoding to UTF-8"))
        }
        line => Ok(line?),
    }
}

/// Asks whether to continue.
pub async fn is_confirmed() -> Result<bool> {
    Ok(matches!(read_line("Continue? [y/N] ", Echo::On).await?.trim(), "y" | "Y" | "yes"))
}

/// Fails unless `yes` is set, or the operator confirms at a terminal.
pub async fn confirm(yes: bool) -> Result<()> {
    if !yes && !std::io::stdin().is_terminal() {
        let failure =
            Failure::usage("confirmation is required, but stdin is not a terminal; nothing was changed");
        return Err(failure.hint("repeat the command with --yes"));
    }
    if yes || is_confirmed().await? { Ok(()) } else { Err(Failure::failed("cancelled; nothing was changed")) }
}
