//! Hands the terminal to other programs: `swarmctl` subcommands, and the parent shell on suspension.

use std::process::{ExitCode, ExitStatus};

use rustix::process::{
    Pid, Signal as Number, getpgrp, getpid, getsid, kill_current_process_group, kill_process,
};
use tokio::process::Command;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::command::CommandLine;
use super::keys::ResumeMode;
use super::terminal::Screen;
use crate::connection::context::SelectedCluster;
use crate::connection::selection_variables::{CONTEXT_ENV_VAR, HOST_ENV_VAR};
use crate::failure::{Failure, Result};

/// By shell convention, a program that a signal killed exits with this value plus the signal number.
const SIGNAL_EXIT_BASE: i32 = 128;
/// The exit code after Ctrl-C, which is the normal way to stop following logs.
const EXIT_INTERRUPTED: i32 = 130;

/// Handlers for the signals that would kill or suspend the process without restoring the terminal.
pub struct Signals {
    exit_signals: [Signal; 4],
    suspend_signal: Signal,
}

pub enum CaughtSignal {
    Exit(ExitCode),
    Suspend,
}

impl Signals {
    pub fn install() -> Result<Self> {
        let suspend_signal = signal(SignalKind::from_raw(Number::TSTP.as_raw()))?;
        let [hang_up, interrupt] = [signal(SignalKind::hangup())?, signal(SignalKind::interrupt())?];
        let [quit, terminate] = [signal(SignalKind::quit())?, signal(SignalKind::terminate())?];
        Ok(Self { exit_signals: [hang_up, interrupt, quit, terminate], suspend_signal })
    }

    pub async fn next(&mut self) -> CaughtSignal {
        let [hang_up, interrupt, quit, terminate] = &mut self.exit_signals;
        let number = tokio::select! {
            _ = hang_up.recv() => Number::HUP,
            _ = interrupt.recv() => Number::INT,
            _ = quit.recv() => Number::QUIT,
            _ = terminate.recv() => Number::TERM,
            _ = self.suspend_signal.recv() => return CaughtSignal::Suspend,
        };
        CaughtSignal::Exit(to_exit_code(SIGNAL_EXIT_BASE + number.as_raw()))
    }

    /// Like [`Self::next`], but ignores SIGINT and SIGQUIT, which the terminal also sends to the running command.
    async fn next_ignoring_keyboard(&mut self) -> CaughtSignal {
        let [hang_up, interrupt, quit, terminate] = &mut self.exit_signals;
        loop {
            let number = tokio::select! {
                _ = hang_up.recv() => Number::HUP,
                _ = terminate.recv() => Number::TERM,
                _ = self.suspend_signal.recv() => return CaughtSignal::Suspend,
                _ = interrupt.recv() => continue,
                _ = quit.recv() => continue,
            };
            return CaughtSignal::Exit(to_exit_code(SIGNAL_EXIT_BASE + number.as_raw()));
        }
    }
}

fn to_exit_code(code: i32) -> ExitCode {
    u8::try_from(code).unwrap_or(1).into()
}

/// Sends SIGTSTP to the process group, like Ctrl-Z. Does nothing if no job-control shell could resume the group.
pub fn suspend_process_group() {
    if getsid(None).is_ok_and(|leader| leader != getpgrp()) {
        let _ = kill_current_process_group(Number::TSTP);
    }
}

/// Restores the terminal and stops the process until the shell resumes it.
pub fn suspend(screen: &mut Screen) -> Result<()> {
    screen.release();
    let _ = kill_process(getpid(), Number::STOP);
    screen.reacquire_after_suspend()
}

/// Runs a `swarmctl` command on the same cluster in this terminal. Returns an exit code if `top` must exit.
pub async fn run(
    command: &CommandLine,
    resume: ResumeMode,
    cluster: &SelectedCluster,
    screen: &mut Screen,
    signals: &mut Signals,
) -> Result<Option<ExitCode>> {
    screen.release();
    println!("$ {}", command.text);
    let program = std::env::current_exe()?;
    let mut child = Command::new(program);
    child.args(&cluster.target_args).args(&command.args);
    child.env_remove(HOST_ENV_VAR).env_remove(CONTEXT_ENV_VAR);
    let result = match child.spawn() {
        Err(error) => Err(Failure::from(error)),
        Ok(mut child) => loop {
            tokio::select! {
                status = child.wait() => break status.map_err(Failure::from),
                caught = signals.next_ignoring_keyboard() => match caught {
                    CaughtSignal::Suspend => { let _ = kill_process(getpid(), Number::STOP); }
                    CaughtSignal::Exit(code) => {
                        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                            let _ = kill_process(pid, Number::TERM);
                        }
                        return Ok(Some(code));
                    }
                },
            }
        },
    };
    // The command may have been killed before it restored the terminal.
    screen.release();
    let outcome = result.map_or_else(|failure| Some(failure.to_string()), describe_failure);
    if resume == ResumeMode::AfterKeyPress || outcome.is_some() {
        println!(
            "\n{}press any key to return to swarmctl top",
            outcome.map(|outcome| outcome + "; ").unwrap_or_default()
        );
        tokio::select! {
            key = screen.wait_for_key() => key?,
            CaughtSignal::Exit(code) = signals.next() => return Ok(Some(code)),
        }
    }
    screen.reacquire()?;
    Ok(None)
}

/// Describes a failed exit. Returns `None` for success and for Ctrl-C.
fn describe_failure(status: ExitStatus) -> Option<String> {
    match status.code() {
        Some(0 | EXIT_INTERRUPTED) => None,
        Some(code) => Some(format!("exit code {code}")),
        None => Some("the command was killed by a signal".to_owned()),
    }
}
