//! Other programs in this terminal: our own commands, and the shell that we were started from.

use std::process::{ExitCode, ExitStatus};

use rustix::process::{
    Pid, Signal as Number, getpgrp, getpid, getsid, kill_current_process_group, kill_process,
};
use tokio::process::Command;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::command::CommandLine;
use super::keys::After;
use super::terminal::Screen;
use crate::context::{CONTEXT_VARIABLE, HOST_VARIABLE, Place};
use crate::failure::{Failure, Result};

/// A shell's exit code for a program that a signal ended: this and the signal's number.
const SIGNALLED: i32 = 128;
/// Logs that are followed end so.
const INTERRUPTED: i32 = 130;

/// Signals that would end or stop us without the terminal as it was.
pub struct Signals {
    ends: [Signal; 4],
    suspend: Signal,
}

pub enum Caught {
    End(ExitCode),
    Suspend,
}

impl Signals {
    /// # Errors
    /// The system refuses it.
    pub fn catch() -> Result<Self> {
        let suspend = signal(SignalKind::from_raw(Number::TSTP.as_raw()))?;
        let [hang_up, interrupt] = [signal(SignalKind::hangup())?, signal(SignalKind::interrupt())?];
        let [quit, terminate] = [signal(SignalKind::quit())?, signal(SignalKind::terminate())?];
        Ok(Self { ends: [hang_up, interrupt, quit, terminate], suspend })
    }

    pub async fn next(&mut self) -> Caught {
        let [hang_up, interrupt, quit, terminate] = &mut self.ends;
        let number = tokio::select! {
            _ = hang_up.recv() => Number::HUP,
            _ = interrupt.recv() => Number::INT,
            _ = quit.recv() => Number::QUIT,
            _ = terminate.recv() => Number::TERM,
            _ = self.suspend.recv() => return Caught::Suspend,
        };
        Caught::End(code(SIGNALLED + number.as_raw()))
    }

    /// Those that a terminal sends to all who run in it: the command has had them, too.
    async fn next_but_keys(&mut self) -> Caught {
        let [hang_up, interrupt, quit, terminate] = &mut self.ends;
        loop {
            let number = tokio::select! {
                _ = hang_up.recv() => Number::HUP,
                _ = terminate.recv() => Number::TERM,
                _ = self.suspend.recv() => return Caught::Suspend,
                _ = interrupt.recv() => continue,
                _ = quit.recv() => continue,
            };
            return Caught::End(code(SIGNALLED + number.as_raw()));
        }
    }
}

fn code(code: i32) -> ExitCode {
    u8::try_from(code).unwrap_or(1).into()
}

/// What Ctrl-Z does: it stops all that the operator's shell started together with us. Where no shell would let us go on, nothing.
pub fn stop_all() {
    if getsid(None).is_ok_and(|leader| leader != getpgrp()) {
        let _ = kill_current_process_group(Number::TSTP);
    }
}

/// Stops until the operator's shell lets us go on.
///
/// # Errors
/// The terminal is gone.
pub fn suspend(screen: &mut Screen) -> Result<()> {
    screen.give_back();
    let _ = kill_process(getpid(), Number::STOP);
    screen.take_anew()
}

/// Gives the terminal to a command of ours, with the same cluster, and takes it back. `Some`: we are to end.
///
/// # Errors
/// The terminal is gone.
pub async fn run(
    command: &CommandLine,
    after: After,
    place: &Place,
    screen: &mut Screen,
    signals: &mut Signals,
) -> Result<Option<ExitCode>> {
    screen.give_back();
    println!("$ {}", command.text);
    let program = std::env::current_exe()?;
    let mut child = Command::new(program);
    child.args(&place.arguments).args(&command.words).env_remove(HOST_VARIABLE).env_remove(CONTEXT_VARIABLE);
    let ended = match child.spawn() {
        Err(error) => Err(Failure::from(error)),
        Ok(mut child) => loop {
            tokio::select! {
                status = child.wait() => break status.map_err(Failure::from),
                caught = signals.next_but_keys() => match caught {
                    Caught::Suspend => { let _ = kill_process(getpid(), Number::STOP); }
                    Caught::End(code) => {
                        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                            let _ = kill_process(pid, Number::TERM);
                        }
                        return Ok(Some(code));
                    }
                },
            }
        },
    };
    // It may have been killed before it could do that.
    screen.give_back();
    let outcome = ended.map_or_else(|failure| Some(failure.to_string()), told);
    if after == After::Read || outcome.is_some() {
        println!(
            "\n{}press any key to return to swarmctl top",
            outcome.map(|outcome| outcome + "; ").unwrap_or_default()
        );
        tokio::select! {
            key = screen.any_key() => key?,
            Caught::End(code) = signals.next() => return Ok(Some(code)),
        }
    }
    screen.take_again()?;
    Ok(None)
}

/// Nothing where all went well.
fn told(status: ExitStatus) -> Option<String> {
    match status.code() {
        Some(0 | INTERRUPTED) => None,
        Some(code) => Some(format!("exit code {code}")),
        None => Some("the command was killed by a signal".to_owned()),
    }
}
