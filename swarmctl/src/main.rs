//! `swarmctl`: the operator's command line. It calls a manager over gRPC and stores only contexts.
//!
//! Data goes to stdout, progress and errors to stderr. Exit codes are in [`failure::FailureCode`].
#![forbid(unsafe_code)]

#[macro_use]
mod stdio;

mod cli;
mod commands;
mod connection;
mod containers;
mod deploy;
mod display;
mod failure;
mod image_build;
mod progress;
mod services;

use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue};
use swarm_model::terminal_text::is_terminal_control;

use cli::compose_mode::ComposeMode;
use cli::docker_hints::{self, command_hint};
use cli::invocation::{self, Invocation};

fn main() -> ExitCode {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let (arguments, mode) = match Invocation::read(std::env::args_os().collect(), variable) {
        Ok(Invocation::Command(arguments, mode)) => (arguments, mode),
        Ok(Invocation::PluginMetadata) => {
            println!("{}", invocation::plugin_metadata());
            return ExitCode::SUCCESS;
        }
        Err(failure) => return report_failure(&failure),
    };
    let is_compose = arguments.iter().take(4).any(|word| word == "compose");
    let mut cli = match cli::Cli::read_in_mode(arguments.clone(), mode) {
        Ok(cli) => {
            if mode.prints_containers
                && matches!(&cli.command, cli::Command::Compose(it) if it.global.progress.as_deref() == Some("json"))
            {
                stdio::use_json_progress();
            }
            cli::Cli { command: cli.command.canonical(), ..cli }
        }
        Err(error) => {
            let code = report_usage_error(&error, arguments);
            return if mode.has_compose_exit_codes && is_compose && error.use_stderr() {
                ExitCode::FAILURE
            } else {
                code
            };
        }
    };
    let mode = cli.command.set_compose_mode(mode);
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            return report_failure(&failure::Failure::failed(format!("cannot start swarmctl: {error}")));
        }
    };
    runtime.spawn(display::plugin_signal::forward());
    let result = runtime.block_on(commands::run(cli));
    // Do not wait for threads that are blocked on a read, e.g. of stdin.
    runtime.shutdown_background();
    match result {
        Ok(code) => code,
        Err(failure) => report_failure(&with_exit_code_of(mode, failure)),
    }
}

/// Compose exits with 1 after any error of its own.
fn with_exit_code_of(mode: ComposeMode, mut failure: failure::Failure) -> failure::Failure {
    if mode.has_compose_exit_codes && !failure.is_broken_pipe() {
        failure.code = failure::FailureCode::Failed;
    }
    failure
}

fn report_failure(failure: &failure::Failure) -> ExitCode {
    if stdio::has_json_progress() {
        stdio::print_event(&serde_json::json!({"error": true, "message": failure.to_one_line()}));
    } else if !failure.is_broken_pipe() {
        eprintln!("{failure}");
    }
    failure.code.into()
}

fn report_usage_error(error: &clap::Error, arguments: Vec<std::ffi::OsString>) -> ExitCode {
    // Skip clap's suggestion, which would turn the Docker flag into an image or service name.
    if let Some(failure) = docker_hints::explain(error, arguments) {
        return report_failure(&failure);
    }
    // clap quotes arguments between its own colour codes, so only its plain text can be escaped.
    let has_control = |argument: std::ffi::OsString| argument.to_string_lossy().contains(is_terminal_control);
    if error.use_stderr() && std::env::args_os().any(has_control) {
        eprint!("{error}");
    } else {
        let _ = error.print();
    }
    if let Some(ContextValue::String(argument)) = error.get(ContextKind::InvalidSubcommand)
        && let Some(equivalent) = command_hint(argument)
    {
        eprintln!("\n  next: {equivalent}");
    }
    if error.use_stderr() { failure::FailureCode::Usage.into() } else { ExitCode::SUCCESS }
}
